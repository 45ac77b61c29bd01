"""Jobs and their workers, without I/O, for both clients."""

from __future__ import annotations

import inspect
import logging
import os
import sys
import time
import traceback
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Literal, TypeAlias, TypedDict
from urllib.parse import unquote

from . import operations
from .caller import Caller
from .calls import Answer, Call, Query, Seconds, Steps, range_of, segment, since_of
from .errors import MayHaveArrived, RolecastError, is_unknown_parameter
from .headers import Headers, conditions_of, from_fields
from .payload import Body, Readable, body_of_result
from .pool import CallKind
from .retry import Retry

logger = logging.getLogger("rolecast")

Returned: TypeAlias = object
"""What the function of a worker may return: a payload, None, or what JSON can encode."""

LEAVE_WITHIN_S = 1.0
"""A worker that stops does not wait longer for its node."""

WATCHED_AFTER_S = 0.05
"""A job that takes longer is watched, so that it learns at once when it is cancelled."""

# A worker that is draining gives a keyed job back if no part comes for this long.
_PART_WITHIN_S = 5.0
# The sender of a streamed part may pause for 30 s.
_PART_SILENT_S = 35.0
# Of so many chances to say in time that somebody works on a job, one is enough.
_HEARTBEATS = 3
_TELL_WITHIN_S = 30.0
_REASON_CHARS_MAX = 4_000
# A worker can do without these parameters. Release 0.1.2 lacks both, and 0.1.3 lacks `worker`.
_DISPENSABLE = ("parts", "worker")


class ConsumerOptions(TypedDict, total=False):
    """The keyword arguments of `Mesh.work` for a consumer of kept messages."""

    kept_as: str | None
    where: Mapping[str, str] | None
    attempts: int | None
    back_off: tuple[float, float] | None
    in_order: bool | None
    start: int | Literal["new"] | None
    since: Seconds | datetime | None


@dataclass(frozen=True)
class WorkerConfig:
    """A queue and the options of its worker, as `Mesh.work` describes them."""

    queue: str
    alive: float
    time_limit: float | None
    rate: float | str | None
    consumer: ConsumerOptions

    def __post_init__(self) -> None:
        operations.check_keywords("work", self.consumer, ConsumerOptions)
        segment(self.queue)

    @property
    def heartbeat_s(self) -> float:
        """How often the node is told that the job is still worked on."""
        return min(self.alive, self.time_limit or self.alive) / _HEARTBEATS

    @property
    def has_results(self) -> bool:
        """Whether a client may wait for the results. Only the consumer `default` runs kept jobs."""
        return self.consumer.get("kept_as") in (None, "default")

    def take(self) -> Call:
        """Describe the call that waits for a job."""
        path, wait = f"/v1/queues/{segment(self.queue)}/take", operations.POLL_S
        where = self.consumer.get("where")
        start = self.consumer.get("start")
        query: Query = {
            "wait": wait,
            "parts": True,
            "alive": float(self.alive),
            "time_limit": self.time_limit,
            "rate": self.rate,
            "as": self.consumer.get("kept_as"),
            "where": None if where is None else conditions_of(where) or [""],
            "attempts": self.consumer.get("attempts"),
            "back_off": range_of(self.consumer.get("back_off")),
            "in_order": self.consumer.get("in_order"),
            "from": None if start == "new" else start,
            "new": start == "new" or None,
            "since": since_of(self.consumer.get("since")),
        }
        accept = "application/octet-stream"
        return Call("POST", path, query, accept=accept, timeout=wait, patience=0, kind=None)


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

    is_lost: bool
    """Whether it is of no use to go on: it was cancelled, its client has gone, or another worker has the job."""

    def __init__(self, queue: str, answer: Answer) -> None:
        self.queue = queue
        self.job_key = unquote(answer.headers.get("rolecast-job-key", "")) or None
        if self.job_key is None:
            self.payload = answer.body
        self.headers = from_fields(answer.headers)
        self.attempt = int(answer.headers.get("rolecast-attempt", "1"))
        position = answer.headers.get("rolecast-position")
        self.position = None if position is None else int(position)
        self.id = unquote(answer.headers.get("rolecast-id", "")) or None
        self.key = unquote(answer.headers.get("rolecast-key", "")) or None
        self.group = unquote(answer.headers.get("rolecast-group", "")) or None
        self.is_lost = False
        self.has_ended = False
        self._path = f"/v1/jobs/{answer.headers['rolecast-job']}"
        self._parts_read = 0
        self._is_end_settled = False
        self._taken_at = self._heard_at = time.monotonic()
        self._is_draining: Callable[[], bool] = lambda: False

    def __repr__(self) -> str:
        what = f"job_key={self.job_key!r}" if self.job_key else f"payload={self.payload[:50]!r}"
        return f"Job(queue={self.queue!r}, attempt={self.attempt}, {what})"

    def _next_part(self) -> Steps[Part | None]:
        """Wait for the next part; None if all have been read."""
        path = f"{self._path}/parts/{self._parts_read + 1}"
        query: Query = {"wait": _PART_WITHIN_S}
        while self.job_key is not None:
            was_draining = self._is_draining()
            try:
                answer = yield Call(
                    "GET", path, query, timeout=_PART_SILENT_S, patience=0, kind=None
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
        self, how: str, body: Body, timeout: float = _TELL_WITHIN_S, alive: float = 0.0
    ) -> Steps[bool]:
        """Tell the node of its end. With `alive`, keep trying while the node may still hold it."""
        if self.has_ended:
            raise ValueError("the job has ended already")
        what = f"{how!r} of a job of {self.queue}"
        until = time.monotonic() + alive

        def persists() -> bool:
            return time.monotonic() < until and not self._is_draining()

        # First, so that a heartbeat on its way is not told that the job is lost.
        self.has_ended = True
        try:
            was_taken = yield from operations.tell(
                f"{self._path}/{how}", body, timeout, what, persists
            )
        except BaseException:
            self.has_ended = False
            raise
        self.is_lost |= not was_taken
        self._is_end_settled = True
        return was_taken

    def _end_without_result(self, how: str, reason: str, alive: float = 0.0) -> Steps[bool]:
        # A reason may quote a file name that is not UTF-8.
        encoded = reason.encode(errors="backslashreplace") if isinstance(reason, str) else reason
        return self._end(how, Body(encoded), alive=alive)

    def _finish(self, result: Returned, config: WorkerConfig) -> Steps[None]:
        """End it with what its function returned. The work is done, so it is never retried.

        The result is encoded at once, because the program may change it before the steps run.
        """
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            return self._fail(TypeError("the function is a generator, whose body has not run"))
        try:
            return self._send_result(body_of_result(result), config)
        except Exception as error:
            return self._end_without_retry(error, config)

    def _send_result(self, result: Body, config: WorkerConfig) -> Steps[None]:
        try:
            if not self.has_ended:
                yield from self._deliver(result, config.alive)
        except Exception as error:
            yield from self._end_without_retry(error, config)

    def _end_without_retry(self, error: Exception, config: WorkerConfig) -> Steps[None]:
        """End it although its result cannot be sent."""
        if self.has_ended:
            return
        is_too_large = isinstance(error, RolecastError) and error.type == "too-large"
        problem = f"is too large: {error}" if is_too_large else f"cannot be sent: {error}"
        logger.warning("the result of a job of %s %s", self.queue, problem)
        if config.has_results:
            reason = f"its result {problem}"[:_REASON_CHARS_MAX]
            yield from self._end_without_result("reject", reason, config.alive)
        else:
            yield from self._deliver(Body(b""), config.alive)

    def _deliver(self, result: Body, alive: float) -> Steps[None]:
        try:
            yield from self._end("done", result, alive=alive)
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
        if not self.has_ended:
            reason = "".join(traceback.format_exception_only(type(error), error)).strip()
            yield from self._end_without_result("failed", reason[:_REASON_CHARS_MAX])

    def _abandon(self) -> Steps[None]:
        """Fail it unless it has ended, because its worker let go of it."""
        if not self.has_ended:
            reason = "its worker went on, or ended, with neither a result nor a reason"
            logger.warning("a job of %s has failed: %s", self.queue, reason)
            yield from self._leave("failed", Body(reason))

    def _leave(self, how: str, body: Body | None = None) -> Steps[None]:
        try:
            if not self.has_ended:
                yield from self._end(how, body or Body(b""), LEAVE_WITHIN_S)
        except RolecastError as error:
            logger.warning("the node could not be told %r of a job: %s", how, error)

    def _heartbeat(self, wait: float | None) -> Steps[bool]:
        """Say that the job goes on, and wait to hear that it is lost. Say whether that worked."""
        # An end that is on its way may be held up, for example by a blocked event loop.
        if self._is_end_settled or self.is_lost:
            return False
        try:
            path = f"{self._path}/alive"
            timeout = wait or _TELL_WITHIN_S
            kind = None if wait else CallKind.ANSWER
            yield Call("POST", path, {"wait": wait}, timeout=timeout, patience=0, kind=kind)
        except RolecastError as error:
            if not error.is_temporary and not self.has_ended:
                self.is_lost = True
                logger.warning("a job of %s is lost: %s", self.queue, error)
            return False
        self._heard_at = time.monotonic()
        return True

    def _give_up_after(self, silence: float) -> None:
        """Count it as lost if its node has not answered for this long."""
        if time.monotonic() - self._heard_at >= silence and not (self.has_ended or self.is_lost):
            self.is_lost = True
            logger.warning("a job of %s is lost: its node does not answer", self.queue)


class BaseWorker:
    """Takes one job after the other, until it is drained."""

    def __init__(self, blocking: Caller, config: WorkerConfig) -> None:
        self.config = config
        self.is_draining = False
        self.job: BaseJob | None = None
        """The job in hand."""
        self.blocking = blocking
        self._take = config.take()
        self._refused: set[str] = set()
        self._id = ""
        self._id_process: int | None = None
        # A take that fails is repeated with its number, so that the node requeues the jobs in it.
        self._take_number = 1
        self._is_first_answer = True
        self._is_standby = False
        self._notice: str | None = None
        # It tells a node that has restarted that this worker has applied its settings.
        self._era: str | None = None
        self._retry = Retry(f"the worker of {config.queue}", blocking.endpoint.worker_patience)

    def drain(self) -> None:
        """Take no more jobs. Any thread and any signal handler may call this."""
        self.is_draining = True

    def give_back(self) -> None:
        """Give the jobs in hand back to their queue, which counts as no attempt."""
        for job in self._jobs_in_hand():
            is_begun = self._has_begun(job) and "worker" not in self._refused
            self.blocking.run(job._leave("back?begun=true" if is_begun else "back"))

    def _has_begun(self, job: BaseJob) -> bool:
        return job is self.job

    def _jobs_in_hand(self) -> list[BaseJob]:
        return [] if (job := self.job) is None else [job]

    def _poll_call(self) -> Call:
        """Describe the call that waits for a job, without the parameters that the node has refused."""
        # A forked child is another worker.
        if self._id_process != os.getpid():
            self._id, self._id_process = os.urandom(8).hex(), os.getpid()
        query: Query = {**self._take.query, "program": self.blocking.endpoint.program}
        if "parts" in self._refused:
            del query["parts"]
        if "worker" not in self._refused:
            query |= {"worker": self._id, "take_id": self._take_number, "era": self._era}
        if self._is_first_answer and query["as"] is not None:
            # The answer has the era, which the worker needs as soon as its node restarts.
            query["wait"] = 0
        return replace(self._take, query=query)

    def _begin(self, job: BaseJob) -> None:
        job._is_draining = lambda: self.is_draining
        self.job = job

    def _heartbeat(self, job: BaseJob, watches: bool = True) -> Steps[float]:
        """Send a heartbeat, and give the pause before the next one. Watching takes a connection."""
        interval = self.config.heartbeat_s
        can_watch = watches and "parts" not in self._refused
        wait = min(interval, operations.POLL_S) if can_watch else None
        is_heard = yield from job._heartbeat(wait)
        job._give_up_after(self.config.alive)
        if not is_heard:
            return min(interval, 2 * WATCHED_AFTER_S)
        return interval if wait is None else 0.0

    def _has_job(self, answer: Answer, is_batch: bool = False) -> bool:
        """Record that a poll has succeeded, and say whether its answer has a job."""
        if answer.status != 204 and "rolecast-job" not in answer.headers and not is_batch:
            raise self.blocking.endpoint.foreign("it sends no jobs", answer.status)
        self._take_number += 1
        self._era = answer.headers.get("rolecast-era", self._era)
        self._retry.worked()
        self._log_warnings(answer)
        return answer.status != 204

    def _log_warnings(self, answer: Answer) -> None:
        """Log once what the node repeats with every answer."""
        queue, name = self.config.queue, self.config.consumer.get("kept_as")
        # Later polls find the consumer that the first one has created.
        if self._is_first_answer and "rolecast-start-ignored" in answer.headers:
            logger.warning(
                "start= and since= have no effect, because the consumer %s of %s exists and goes "
                "on where it was; mesh.kept(%r).rewind(%r, start=...) moves it back",
                name,
                queue,
                queue,
                name,
            )
        warning = answer.headers.get("rolecast-warning")
        if warning and not self._is_standby:
            logger.warning("the worker of %s waits: %s; here: kept_as=...", queue, warning)
        notice = answer.headers.get("rolecast-notice")
        if notice and notice != self._notice:
            logger.warning("%s", notice)
        self._notice = notice
        self._is_first_answer = False
        self._is_standby = bool(warning)

    def _pause_after(self, error: RolecastError) -> float:
        """Say how long to wait after a poll that failed; a job in it goes back to the queue."""
        refused = {name for name in _DISPENSABLE if is_unknown_parameter(error, name)}
        if refused - self._refused:
            self._refused |= refused
            return 0.0
        # After any other error, the node may come back with another release.
        self._refused = set()
        return 0.0 if self.is_draining else self._retry.pause_for_node(operations.explained(error))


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

    def __init__(self) -> None:
        self.running: set[BaseWorker] = set()
        self._is_drained = False

    def add(self, worker: BaseWorker) -> None:
        """Note a worker; one that starts after `drain` takes no job."""
        self.running.add(worker)
        if self._is_drained:
            worker.drain()

    def drain(self) -> None:
        """Drain them all."""
        self._is_drained = True
        for worker in list(self.running):
            worker.drain()
