"""Jobs and their workers, without I/O, for both clients."""

from __future__ import annotations

import contextlib
import logging
import sys
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from math import inf
from types import AsyncGeneratorType, GeneratorType
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypedDict
from urllib.parse import unquote

from . import databases, operations, tracebacks
from .calls import Call, Query, Steps, segment
from .connection import Connection
from .draining import Drainable, drained_on_sigterm
from .errors import MayHaveArrived, RolecastError
from .frames import Item
from .headers import NO_HEADERS, Headers, conditions_of
from .lease import now
from .options import check_keywords, check_types
from .payload import Body, Readable, body_of_result
from .times import BackOff, Moment, Seconds, moment_of, range_of, seconds_of

if TYPE_CHECKING:
    from .feed import Feed

logger = logging.getLogger("rolecast")

Returned: TypeAlias = object
"""What the function of a worker may return: a payload, None, or what JSON can encode."""

LEAVE_WITHIN_S = 1.0
"""A worker that stops does not wait longer for its node."""

# A worker that is draining gives a keyed job back if no part comes for this long.
_PART_WITHIN_S = 5.0
# The sender of a streamed part may pause for 30 s.
_PART_SILENT_S = 35.0
# Of so many chances to say in time that somebody works on a job, one is enough.
_HEARTBEATS = 3
_TELL_WITHIN_S = 30.0
_REASON_CHARS_MAX = 4_000
# A job hangs if it goes on for this long after its node has given it up. For a schedule's job, the
# timeout counts instead if that is shorter.
_HANGS_AFTER_S = 10.0
_CAUSES_MAX = 8
_NO_RESULT = Body(b"")
_KEPT_RESULT_BYTES_MAX = 1 << 20


class ConsumerSettings(TypedDict, total=False):
    """The settings of a consumer of kept messages."""

    where: Mapping[str, str] | None
    attempts: int | None
    back_off: BackOff | None
    in_order: bool | None
    start: int | Literal["new"] | None
    since: Moment | None
    lease: Seconds | None
    keep_results: Seconds | None


class ConsumerOptions(ConsumerSettings, total=False):
    """The keyword arguments of `Mesh.work` for a consumer of kept messages."""

    kept_as: str | None


@dataclass(frozen=True)
class WorkerConfig:
    """A queue and the options of its worker, as `Mesh.work` describes them."""

    queue: str
    alive: float
    time_limit: float | None
    rate: float | str | None
    consumer: ConsumerOptions

    @classmethod
    def of(
        cls,
        queue: str,
        alive: Seconds,
        time_limit: Seconds | None,
        rate: float | str | None,
        consumer: ConsumerOptions,
    ) -> WorkerConfig:
        """Read the arguments of `Mesh.work`."""
        return cls(queue, seconds_of(alive), seconds_of(time_limit), rate, consumer)

    def __post_init__(self) -> None:
        check_keywords("work", self.consumer, ConsumerOptions)
        check_types(rate=self.rate)
        segment(self.queue)

    @property
    def heartbeat_s(self) -> float:
        """How often the node is told that the job is still worked on."""
        return min(self.alive, self.time_limit or self.alive) / _HEARTBEATS

    @property
    def has_results(self) -> bool:
        """Whether submitters can fetch its results, which those of a named consumer cannot."""
        return self.consumer.get("kept_as") in (None, "default")

    def call(self, worker: str, era: str | None) -> Call:
        """Describe the stream of its jobs."""
        query: Query = {
            "worker": worker,
            "era": era,
            "parts": True,
            "alive": float(self.alive),
            "time_limit": self.time_limit,
            # Other numbers are times, which a query rounds to milliseconds.
            "rate": None if self.rate is None else str(self.rate),
            "as": self.consumer.get("kept_as"),
            **query_of_settings(self.consumer),
        }
        return Call("POST", f"/v1/queues/{segment(self.queue)}/work", query, patience=0)


@dataclass(frozen=True)
class Part(Readable):
    """One part of a job that many clients fill together."""

    payload: bytes
    name: str | None
    """The name that its client has given it."""
    node: str
    """The node of that client."""


class BaseJob(Readable):
    """A job, which is this program's until it says `done` or `failed`."""

    payload: bytes
    """What is to be done. A job with a `job_key` has parts instead."""

    job_key: str | None
    """Of a job that many clients fill together: its key."""

    headers: Headers
    """The headers with which it was submitted."""

    attempt: int
    """1 at first; with a larger number, some of it may have been done already."""

    position: int | None
    """Of a kept message or job: its place in the store, which is the same in every attempt."""

    id: str | None
    """Of a kept message or job: the id that its sender gave it, or else `ROLE@POSITION`."""

    key: str | None
    """Of a kept message: its key."""

    group: str | None
    """Of a kept message or job: its group."""

    failure: str | None = None
    """The reason that was given to `failed` or `reject`, once one of them has been called."""

    has_ended = False
    _is_lost = False
    _has_shown_loss = False
    _needs_heartbeats = True
    _parts_read = 0
    _hangs_at = inf
    """When its worker gives up on its function."""
    _interrupt: Callable[[], object] | None = None
    """Cancels its coroutine, from any thread."""
    _is_running = True
    """False once its function has returned, although its end may take long to send."""
    _has_returned = False
    """Whether the program has let go of it, so that only its end is left to tell."""
    _is_finished = False
    """Whether that end is a short result."""
    _is_overdue = False
    _is_left = False
    """Whether its worker has gone on without it."""
    _is_taken = False
    """Whether the node has confirmed its end."""

    def __init__(self, queue: str, item: Item) -> None:
        get = item.get
        self.queue = queue
        self.job_key = get("job_key") or None
        if self.job_key is None:
            self.payload = item["payload"]
        self.headers = Headers(headers) if (headers := get("headers")) else NO_HEADERS
        self.attempt = item["attempt"]
        self.position = get("position")
        self.id = get("id") or None
        self.key = get("key") or None
        self.group = get("group") or None
        self._number: int = item["job"]
        self._lease_s: float = (get("lease_ms") or inf) / 1000
        self._is_ordered = bool(get("ordered"))

    @property
    def scheduled_for(self) -> datetime | None:
        """Of a schedule's job: its time, with the zone's offset. It is the same in every attempt."""
        try:
            return datetime.strptime(self.headers["scheduled-for"], "%Y-%m-%dT%H:%M:%S%z")
        except (KeyError, ValueError):
            return None

    @property
    def is_lost(self) -> bool:
        """Whether it is of no use to go on, by the clock at this moment.

        The job was cancelled, its client has gone, or another worker may have it.
        """
        self._check_clock()
        self._has_shown_loss = is_lost = self._is_lost
        return is_lost

    @is_lost.setter
    def is_lost(self, is_lost: bool) -> None:
        self._is_lost = is_lost

    def __repr__(self) -> str:
        what = f"job_key={self.job_key!r}" if self.job_key else f"payload={self.payload[:50]!r}"
        return f"Job(queue={self.queue!r}, attempt={self.attempt}, {what})"

    @property
    def _path(self) -> str:
        return f"/v1/jobs/{self._number}"

    @property
    def _schedule_timeout(self) -> float:
        timeout_ms = self.headers.get("schedule-timeout-ms", "") if self.position else ""
        return int(timeout_ms) / 1_000 if timeout_ms.isdecimal() else inf

    def _attach(
        self, worker: Feed[Any], config: WorkerConfig, via: Connection | None, sent: float
    ) -> None:
        """Record that it has just arrived. Its lease counts from when the node has `sent` it."""
        self._worker = worker
        self._config = config
        self._alive = config.alive
        self._via = via
        self._taken_at = time.monotonic()
        self._extend(sent, sent, via)

    def _start_limits(self) -> None:
        """Work out when it hangs. Most jobs end before that is needed."""
        timeout = self._schedule_timeout
        limit = min(self._config.time_limit or inf, timeout + min(timeout, _HANGS_AFTER_S))
        self._hangs_at = self._taken_at + limit

    def _give_up(self, why: str) -> None:
        """Record that the node has ended it, as it does at the submitter's timeout."""
        self._needs_heartbeats = False
        self._hangs_at = min(self._hangs_at, time.monotonic() + _HANGS_AFTER_S)
        self._lose(why)

    def _extend(self, sent: float, answered: float, via: Connection | None) -> None:
        """Take a heartbeat. The node counts `alive` from its start, and renews the lease meanwhile."""
        self._valid_until = sent + self._alive
        if self._is_ordered:
            # A node that has lost the keepers stops such a job, and waits only one lease for it.
            self._valid_until = min(self._valid_until, answered + self._lease_s)
        if self.position is None and via is not None:
            via.rely_on(self._alive)

    def _check_clock(self) -> None:
        if now() >= self._valid_until:
            self._lose("its node has confirmed no heartbeat in time")

    def _lose(self, why: str) -> None:
        if not (self.has_ended or self._is_lost):
            self._is_lost = True
            logger.warning("a job of %s is lost: %s", self.queue, why)

    def _next_part(self) -> Steps[Part | None]:
        """Wait for the next part; None if all have been read."""
        path = f"{self._path}/parts/{self._parts_read + 1}"
        query: Query = {"wait": _PART_WITHIN_S}
        while self.job_key is not None:
            was_draining = self._worker.is_draining
            try:
                answer = yield Call(
                    "GET", path, query, timeout=_PART_SILENT_S, patience=0, via=self._via
                )
            except RolecastError as error:
                self.is_lost |= error.type == "gone"
                raise
            if answer.status == 204:
                break
            if answer.status != 202:
                self._parts_read += 1
                name = unquote(answer.headers.get("rolecast-part", "")) or None
                return Part(answer.body, name, answer.headers.get("rolecast-node", ""))
            if was_draining:
                yield from self._leave("back")
                self.is_lost = True
                detail = "this worker stops, and leaves the job to another one"
                raise MayHaveArrived(detail, type="gone")
        return None

    def _end(
        self, how: str, body: Body, is_hurried: bool = False, error: BaseException | None = None
    ) -> Steps[bool]:
        """Tell the node of its end. Unless it `is_hurried`, try while the node may still hold it."""
        if self.has_ended:
            raise ValueError("the job has ended already")
        what = f"{how!r} of a job of {self.queue}"
        until = time.monotonic() + self._alive
        timeout = LEAVE_WITHIN_S if is_hurried else _TELL_WITHIN_S

        def persists() -> bool:
            # Keepers that return grant full leases, however long they were away.
            is_awaited = self.position is not None and not self._worker.is_draining
            return not is_hurried and (is_awaited or time.monotonic() < until)

        # First, so that a heartbeat on its way is not told that the job is lost.
        self.has_ended = True
        try:
            call = operations.telling(f"{self._path}/{how}", body, timeout, self._via)
            # Only a kept job can become a dead letter.
            if error is not None and self.position is not None:
                call.fields = tracebacks.fields_of(error)
            was_taken = yield from operations.tell(call, what, persists)
        except BaseException:
            self.has_ended = False
            raise
        self.is_lost |= not was_taken
        self._is_taken = was_taken
        self._needs_heartbeats = False
        return was_taken

    def _end_without_result(
        self, how: str, reason: str, error: BaseException | None = None
    ) -> Steps[bool]:
        if not self.has_ended:
            self.failure = reason
        # A reason may quote a file name that is not UTF-8.
        encoded = reason.encode(errors="backslashreplace") if isinstance(reason, str) else reason
        return self._end(how, Body(encoded), error=error)

    def _is_unfinished(self, result: Returned) -> bool:
        """Say whether its function has returned because it saw the loss.

        After the machine has slept, the node may still accept a result, and would count it as done.
        """
        return result is None and self._has_shown_loss

    def _end_unfinished(self) -> Steps[None]:
        return self._give_reason("failed", "its function has stopped, because the job was lost")

    def _encode(self, result: Returned) -> Body | Steps[None]:
        """Encode what its function returned, or give the steps that end it without that."""
        if result is None:
            return _NO_RESULT
        if isinstance(result, (GeneratorType, AsyncGeneratorType)):
            return self._fail(TypeError("the function is a generator, whose body has not run"))
        try:
            return body_of_result(result)
        except Exception as error:
            return self._end_without_retry(error)

    def _send_result(self, result: Body) -> Steps[None]:
        try:
            if not self.has_ended:
                yield from self._deliver(result)
        except Exception as error:
            yield from self._end_without_retry(error)

    def _end_without_retry(self, error: Exception) -> Steps[None]:
        """End it although its result cannot be sent. The work is done, so it is never retried."""
        if self.has_ended:
            return self._abandon()
        is_too_large = isinstance(error, RolecastError) and error.type == "too-large"
        problem = f"is too large: {error}" if is_too_large else f"cannot be sent: {error}"
        logger.warning("the result of a job of %s %s", self.queue, problem)
        return self._drop_result(f"its result {problem}")

    def _drop_result(self, reason: str) -> Steps[None]:
        """Have its submitter get an error. A kept job counts as done, or an operator would retry it."""
        if self.position is not None:
            # The keepers drop a result that exceeds their limit, and tell the submitter so.
            length = _KEPT_RESULT_BYTES_MAX + 1 if self._config.has_results else 0
            try:
                yield from self._deliver(Body(bytes(length)))
            except RolecastError as error:
                if error.status != 413:
                    raise
        yield from self._give_reason("reject", reason)

    def _give_reason(
        self, how: str, reason: str, error: BaseException | None = None
    ) -> Steps[None]:
        if not self.has_ended:
            yield from self._end_without_result(how, reason[:_REASON_CHARS_MAX], error)

    def _deliver(self, result: Body) -> Steps[None]:
        try:
            yield from self._end("done", result)
        except (Exception, GeneratorExit):
            raise
        except BaseException:
            # The worker was cancelled or interrupted, which must not fail a finished job.
            if result.is_repeatable:
                yield from self._leave("done", result)
            raise

    def _fail(self, error: BaseException) -> Steps[None]:
        """End it with what its function raised."""
        logger.warning("a job of %s has failed", self.queue, exc_info=error)
        return self._give_reason("failed", _reason_of(error), error)

    def _abandon(self) -> Steps[None]:
        """Fail it unless it has ended, because its worker let go of it."""
        reason = "its worker went on, or ended, with neither a result nor a reason"
        if not self.has_ended:
            logger.warning("a job of %s has failed: %s", self.queue, reason)
        return self._leave("failed", Body(reason))

    def _leave(self, how: str, body: Body | None = None) -> Steps[None]:
        try:
            if not self.has_ended:
                yield from self._end(how, body or Body(b""), is_hurried=True)
        except RolecastError as error:
            logger.warning("the node could not be told %r of a job: %s", how, error)


def check_at_once(at_once: int, function: object) -> None:
    """Check the argument `at_once` of `Mesh.work`."""
    if at_once < 1 or (function is None and at_once > 1):
        raise ValueError("at_once is at least 1, and more than 1 needs a function")


def query_of_settings(settings: ConsumerSettings) -> Query:
    """Give the parameters for a consumer's settings."""
    where, start = settings.get("where"), settings.get("start")
    return {
        "where": None if where is None else conditions_of(where) or [""],
        "attempts": settings.get("attempts"),
        "back_off": range_of(settings.get("back_off")),
        "in_order": settings.get("in_order"),
        "lease": settings.get("lease"),
        "keep_results": settings.get("keep_results"),
        "from": None if start == "new" else start,
        "new": start == "new" or None,
        "since": moment_of(settings.get("since")),
    }


def is_failure(error: BaseException) -> bool:
    """Say whether what a job's function raised fails only that job, and does not stop the worker."""
    if isinstance(error, Exception):
        return True
    if grouped := getattr(error, "exceptions", ()):
        return all(map(is_failure, grouped))
    # These do not derive from `Exception`, and only a program that has their module can raise them.
    return any(
        isinstance(error, getattr(sys.modules.get(module), name, ()))
        for module, name in (("asyncio", "CancelledError"), ("gevent", "Timeout"))
    )


async def await_result(job: BaseJob, result: Awaitable[object]) -> Returned:
    """Await what a job's function returned, in a task of its own, which is cancelled if it hangs."""
    # Most programs of the blocking client never need asyncio, which is slow to import.
    import asyncio

    task, loop = asyncio.current_task(), asyncio.get_running_loop()
    is_running, is_overdue = True, False

    def cancel() -> None:
        nonlocal is_overdue
        assert task is not None, "a coroutine runs in a task"
        if is_running:
            is_overdue = True
            task.cancel()

    def interrupt() -> None:
        # The loop may be closed.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(cancel)

    job._interrupt = interrupt
    try:
        if not databases.is_used():
            return await result
        async with databases.renewed():
            return await result
    except asyncio.CancelledError as error:
        if is_overdue:
            raise TimeoutError("its time limit was exceeded, or the job was lost") from error
        raise
    finally:
        is_running, job._interrupt = False, None


class Workers:
    """The workers of one `Mesh`, which the program can drain together."""

    def __init__(self, drain_on_sigterm: bool) -> None:
        self._drain_on_sigterm = drain_on_sigterm
        self._running: set[Drainable] = set()
        self._is_drained = False

    @contextlib.contextmanager
    def running(self, worker: Drainable) -> Iterator[None]:
        """Note a worker during this block; one that starts after `drain` takes no job."""
        self._running.add(worker)
        try:
            if self._is_drained:
                worker.drain()
            with drained_on_sigterm(worker) if self._drain_on_sigterm else contextlib.nullcontext():
                yield
        finally:
            self._running.discard(worker)

    def drain(self) -> None:
        """Drain them all."""
        self._is_drained = True
        for worker in list(self._running):
            worker.drain()


def _reason_of(error: BaseException | None) -> str:
    """Describe an exception and those that it was raised from."""
    reasons: list[str] = []
    while error is not None and len(reasons) < _CAUSES_MAX:
        reasons.append("".join(traceback.format_exception_only(type(error), error)).strip())
        error = error.__cause__
    return "; caused by ".join(reasons)
