"""Jobs and their workers, without I/O, for both clients."""

from __future__ import annotations

import contextlib
import logging
import sys
import time
import traceback
from collections.abc import Awaitable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from math import inf
from types import AsyncGeneratorType, GeneratorType
from typing import Literal, TypeAlias, TypedDict
from urllib.parse import unquote

from . import operations, tracebacks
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
# A schedule's job hangs if it exceeds its timeout by that timeout again, or by this time.
_HANGS_AFTER_S = 10.0
_CAUSES_MAX = 8
_NO_RESULT = Body(b"")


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

    def _limit(self, time_limit: float | None) -> float | None:
        """Give the time limit, or that after which a schedule's job hangs, if that is shorter."""
        timeout_ms = self.headers.get("schedule-timeout-ms", "") if self.position else ""
        if not timeout_ms.isdecimal():
            return time_limit
        timeout = int(timeout_ms) / 1_000
        return min(time_limit or inf, timeout + min(timeout, _HANGS_AFTER_S))

    def _attach(self, worker: Drainable, alive: float, via: Connection | None, sent: float) -> None:
        """Record that it has just arrived. Its lease counts from when the node has `sent` it."""
        self._worker = worker
        self._alive = alive
        self._via = via
        self._taken_at = time.monotonic()
        self._extend(sent, sent, via)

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
        if self.position is not None:
            # A dead letter would invite running it again.
            return self._deliver(_NO_RESULT)
        return self._give_reason("reject", f"its result {problem}")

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


async def await_result(job: BaseJob, result: Awaitable[object], limit: float | None) -> Returned:
    """Await what a job's function returned, in a task of its own, which the time limit cancels."""
    if limit is None:
        return await result
    # Most programs of the blocking client never need asyncio, which is slow to import.
    import asyncio

    task = asyncio.current_task()
    is_overdue = False

    def cancel() -> None:
        nonlocal is_overdue
        assert task is not None, "a coroutine runs in a task"
        is_overdue = job.is_lost = True
        task.cancel()

    timer = asyncio.get_running_loop().call_later(job._taken_at + limit - time.monotonic(), cancel)
    try:
        return await result
    except asyncio.CancelledError as error:
        if is_overdue:
            raise TimeoutError(f"the time limit of {limit:g} s was exceeded") from error
        raise
    finally:
        timer.cancel()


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
