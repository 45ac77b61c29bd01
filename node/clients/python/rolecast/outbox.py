"""The messages of `publish_nowait`, from their turn until the node has answered. It does no I/O.

The program posts each message to the driver like a call, which keeps both in order. The session
then sends the messages of a turn in batches, and keeps no result for a single message.
Each attribute is written by only one of the two sides.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Any, NamedTuple, TypeAlias
from urllib.parse import unquote

from . import batches
from .calls import Answer, Call, Endpoint
from .connection import Exchange, Outcome
from .errors import MayHaveArrived, RolecastError, reason_of
from .headers import from_fields
from .operations import Sent
from .payload import NO_JSON, Body, Payload, body_of, with_headers
from .session import Session

logger = logging.getLogger("rolecast")

Buffered: TypeAlias = tuple[Call, bytes, Mapping[str, str] | None]
"""A message on its way to the session: its call, its payload, and the fields with its headers."""

# These are guesses. The second stands for the objects that hold a message.
_BYTES_MAX = 4 << 20
_BYTES_PER_MESSAGE = 256
# For so long after a turn with messages, further ones wait for the next turn instead of causing it.
_COLLECTED_FOR_S = 0.001

_call_of, _payload_of, _fields_of = itemgetter(0), itemgetter(1), itemgetter(2)


class Failures(NamedTuple):
    """How many messages have failed so far, and the latest errors."""

    total: int = 0
    latest: RolecastError | None = None
    unknown_total: int = 0
    """How many of them may have arrived."""
    latest_unknown: RolecastError | None = None


_NO_FAILURES = Failures()


@dataclass
class Flush:
    """A wait for the messages that were posted before it."""

    reported: Failures
    """What earlier flushes had raised when it began."""
    last_number: int | None = None
    """The last call that it waits for, once the session has reached it."""


@dataclass(slots=True)
class _Part:
    """The messages of one call."""

    call: Call
    body: Body
    count: int
    """How many of them the node has not taken yet."""
    size: int
    """What all of them count towards the limit."""
    messages: list[Buffered]


class _Failed(NamedTuple):
    """Messages that have failed with one error, until a flush reports them."""

    total: int
    """How many messages had failed in all, with these."""
    number: int
    """The number of their call."""
    error: RolecastError
    messages: list[Buffered]
    size: int


class Outbox:
    """Sends messages for which the program does not wait, and counts their bytes and failures."""

    def __init__(self, endpoint: Endpoint, session: Session) -> None:
        self.wakers: set[Callable[[], object]] = set()
        self._endpoint = endpoint
        self._session = session

        # The program's side.
        self.added_bytes = 0
        self._reported = _NO_FAILURES
        self._reported_bytes = 0
        self._reporting = threading.Lock()

        # The session's side.
        self.taken: list[Buffered] = []
        """What the driver has taken from its posts, for `send_taken`."""
        self.is_collecting = False
        """Whether a turn is about to come, so that a message need not wake the driver."""
        self._ended_bytes = 0
        self._failures = _NO_FAILURES
        self._failed: deque[_Failed] = deque()
        """The session appends to it, and the program takes from its other end."""
        self._failed_bytes = 0
        self._open: set[int] = set()
        self._last_number = 0
        self._oldest_open = 1

    @property
    def is_idle(self) -> bool:
        """Whether it has neither messages nor unreported failures, while no thread adds any."""
        return self.added_bytes == self._ended_bytes and self._reported is self._failures

    def count_added(self, message: Buffered) -> bool:
        """Count a message that has been posted, and say whether there is room for more."""
        size = len(message[1]) + _BYTES_PER_MESSAGE
        self.added_bytes += size
        return self.added_bytes - self._ended_bytes <= _BYTES_MAX

    def poll_room(self) -> bool | None:
        """Give True once there is room for more messages."""
        return self.added_bytes - self._ended_bytes <= _BYTES_MAX or None

    def begin_flush(self, post: Callable[[Callable[[], object]], None]) -> Flush:
        """Mark the messages so far, given the function that posts to the driver."""
        flush = Flush(self._reported)
        post(partial(self._on_flush, flush))
        return flush

    def poll_flushed(self, flush: Flush) -> bool | None:
        """Give True once the messages before the flush have ended."""
        return (flush.last_number is not None and flush.last_number < self._oldest_open) or None

    def end_flush(self, flush: Flush) -> None:
        """Raise an error for the failures that no earlier flush has raised, or for unfinished messages."""
        is_flushed = self.poll_flushed(flush)
        failures = self._reported = self._failures
        is_unknown = failures.unknown_total > flush.reported.unknown_total
        cause = failures.latest_unknown if is_unknown else failures.latest
        count = failures.total - flush.reported.total
        outcomes = self._take_outcomes(failures.total)
        if not is_flushed:
            detail = "the client cannot wait any longer for the messages of publish_nowait"
            failed = f"; {_messages(count)} failed: {cause}" if count else ""
            raise MayHaveArrived(detail + failed, type="timeout")
        if count and cause is not None:
            detail = f"{_messages(count)} of publish_nowait failed: {cause.detail}"
            error = type(cause)(detail, type=cause.type, status=cause.status)
            error.outcomes = outcomes
            raise error

    def _take_outcomes(self, total: int) -> list[Sent | RolecastError]:
        """Give an error for each message among the first `total` failed ones that is still kept."""
        failed: list[_Failed] = []
        with self._reporting:
            while self._failed and self._failed[0].total <= total:
                failed.append(self._failed.popleft())
                self._reported_bytes += failed[-1].size
        # Calls can fail in any order, and a program that sends the messages again needs theirs.
        failed.sort(key=lambda own: own.number)
        return [_outcome_of(own.error, message) for own in failed for message in own.messages]

    def send_taken(self, collects: bool) -> None:
        """Start the calls for `taken`. If it `collects`, the thread takes a turn soon afterwards."""
        taken, self.taken = self.taken, []
        count, size = len(taken), _size_of(list(map(_payload_of, taken)))
        try:
            for run in _runs_of(taken):
                for part in self._parts_of(run):
                    self._start(part)
                    count, size = count - part.count, size - part.size
        except BaseException as error:
            # A signal handler has raised in the turn of an event loop.
            self._ended_bytes += size
            self._count_failure(self._last_number, count, error, [])
            self._notify()
            raise
        if collects and not self.is_collecting:
            self.is_collecting = True
            self._session.call_later(_COLLECTED_FOR_S, self._stop_collecting)

    def _stop_collecting(self) -> None:
        self.is_collecting = False

    def _parts_of(self, run: list[Buffered]) -> Iterator[_Part]:
        if len(run) == 1 or self._endpoint.is_visitor:
            for message in run:
                call, payload, fields = message
                body = Body(payload)
                body.fields = fields
                yield _Part(call, body, 1, _size_of([payload]), [message])
            return
        payloads = list(map(_payload_of, run))
        items = batches.items_of(payloads, list(map(_fields_of, run)))
        call = batches.call_for_batch(_call_of(run[0]))
        for span in batches.parts_of(items, payloads):
            body = Body(batches.join(items[span], payloads[span]))
            yield _Part(call, body, span.stop - span.start, _size_of(payloads[span]), run[span])

    def _start(self, part: _Part) -> None:
        number = self._last_number + 1
        exchange = Exchange(part.call, part.body, partial(self._on_outcome, number, part))
        exchange.is_ordered = True
        if part.count > 1:
            exchange.check = partial(self._check, part)
        self._session.start(exchange)
        self._open.add(number)
        self._last_number = number

    def _check(self, part: _Part, exchange: Exchange, answer: Answer) -> Outcome:
        """Turn a batch with a failed message into the unsent rest and that message's error."""
        if answer.body.startswith(b'{"results"') and b'"status"' not in answer.body:
            return answer
        try:
            results = batches.results_of(self._endpoint, answer, part.count)
        except RolecastError as error:
            return error
        for index, said in enumerate(results):
            if "status" in said:
                part.count -= index
                exchange.body = part.body = batches.rest_of(part.body, index)
                return batches.failure_of(said)
        return answer

    def _on_outcome(self, number: int, part: _Part, outcome: Outcome) -> None:
        if not isinstance(outcome, Answer):
            role = _role_of(part.call)
            logger.warning("publishing %s to %r failed: %s", _messages(part.count), role, outcome)
            self._count_failure(number, part.count, outcome, part.messages[-part.count :])
        self._ended_bytes += part.size
        self._open.discard(number)
        while self._oldest_open <= self._last_number and self._oldest_open not in self._open:
            self._oldest_open += 1
        self._notify()

    def _count_failure(
        self, number: int, count: int, error: BaseException, messages: list[Buffered]
    ) -> None:
        if not isinstance(error, RolecastError):
            error = MayHaveArrived(reason_of(error), type="cut-off")
        total, _, unknown_total, latest_unknown = self._failures
        if error.may_have_arrived:
            unknown_total, latest_unknown = unknown_total + count, error
        # A program that never flushes must not run out of memory.
        if self._failed_bytes - self._reported_bytes <= _BYTES_MAX and messages:
            size = _size_of(list(map(_payload_of, messages)))
            self._failed_bytes += size
            self._failed.append(_Failed(total + count, number, error, messages, size))
        self._failures = Failures(total + count, error, unknown_total, latest_unknown)

    def _on_flush(self, flush: Flush) -> None:
        flush.last_number = self._last_number
        self._notify()

    def _notify(self) -> None:
        for wake in list(self.wakers):
            wake()


def buffered(
    call: Call, payload: Payload | None, value: Any, headers: Mapping[str, str] | None
) -> Buffered:
    """Make a message that the program cannot change after `publish_nowait` has returned."""
    if type(payload) is bytes and value is NO_JSON and not headers:
        return call, payload, None
    body = with_headers(body_of(payload, value), headers)
    if body.data is None:
        raise TypeError("publish_nowait takes bytes or str; send a file with publish")
    return call, bytes(body.data), body.fields


def _runs_of(messages: list[Buffered]) -> list[list[Buffered]]:
    """Group the messages that can share a call, without changing the order within a role."""
    runs: list[list[Buffered]] = []
    latest: dict[str, list[Buffered] | None] = {}
    for call, group in groupby(messages, _call_of):
        run = latest.get(call.path)
        if run is not None and _call_of(run[0]) is not call:
            run = None
        for message in group:
            if len(message[1]) > batches.SHORT_BYTES_MAX:
                runs.append([message])
                run = None
            elif run is None:
                runs.append(run := [message])
            else:
                run.append(message)
        latest[call.path] = run
    return runs


def _outcome_of(error: RolecastError, message: Buffered) -> RolecastError:
    call, payload, fields = message
    outcome = type(error)(error.detail, type=error.type, status=error.status)
    outcome.role = _role_of(call)
    outcome.message = {"payload": payload, "headers": dict(from_fields(dict(fields or {})))}
    return outcome


def _role_of(call: Call) -> str:
    return unquote(call.path.split("/")[3])


def _size_of(payloads: list[bytes]) -> int:
    return sum(map(len, payloads)) + len(payloads) * _BYTES_PER_MESSAGE


def _messages(count: int) -> str:
    return "1 message" if count == 1 else f"{count} messages"
