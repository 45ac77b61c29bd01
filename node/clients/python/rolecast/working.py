"""Doing the jobs of a queue."""

from __future__ import annotations

import logging
import threading
import time
import traceback
from collections.abc import Callable, Generator
from contextlib import closing

from .calls import Answer, Call, Caller, segment
from .errors import RolecastError
from .payload import Payload, Readable
from .retry import Retry

logger = logging.getLogger("rolecast")

# The node waits so long for a job before it says that there is none.
_WAIT_S = 20.0
# Of so many chances to say in time that somebody works on a job, one is enough.
_SIGNS_OF_LIFE = 3
_TELL_WITHIN_S = 30.0
# A program that ends does not wait longer to give its job back.
_LEAVE_WITHIN_S = 1.0
_REASON_CHARS_MAX = 4_000


class Job(Readable):
    """A job, which is this program's until it says `done` or `failed`."""

    payload: bytes
    """What is to be done."""

    attempt: int
    """1 at first; with a larger number, some of it may have been done already."""

    is_lost: bool
    """Whether it is of no use to go on: its client has gone, or another worker has the job."""

    def __init__(self, caller: Caller, queue: str, answer: Answer) -> None:
        self.queue = queue
        self.payload = answer.body
        self.attempt = int(answer.headers.get("Rolecast-Attempt", "1"))
        self.is_lost = False
        self.has_ended = False
        self._number = answer.headers["Rolecast-Job"]
        self._caller = caller

    def __repr__(self) -> str:
        return f"Job(queue={self.queue!r}, attempt={self.attempt}, payload={self.payload[:50]!r})"

    def done(self, result: Payload = b"") -> bool:
        """End it with its result; say whether the node took that.

        It did not if the job is lost. `NotSent` says that the result is too large, or the token
        is wrong, and the job has not ended.
        """
        return self._end("done", result)

    def failed(self, reason: str) -> bool:
        """End it without a result. It is tried again, as often as its client wants."""
        return self._end("failed", _encoded(reason))

    def reject(self, reason: str) -> bool:
        """End it without a result, and without another attempt: for a job that cannot be done."""
        return self._end("reject", _encoded(reason))

    def _end(self, how: str, what: Payload, timeout: float = _TELL_WITHIN_S) -> bool:
        if self.has_ended:
            raise ValueError("the job has ended already")
        path = f"/v1/jobs/{self._number}/{how}"
        # First, so that a sign of life on its way is not told that the job is lost.
        self.has_ended = True
        try:
            was_taken = self._caller.tell(path, what, timeout, f"{how!r} of a job of {self.queue}")
        except BaseException:
            self.has_ended = False
            raise
        self.is_lost = not was_taken
        return was_taken

    def _give_back(self) -> None:
        """End it because its worker let go of it."""
        reason = "its worker went on, or ended, with neither a result nor a reason"
        logger.warning("a job of %s has failed: %s", self.queue, reason)
        try:
            self._end("failed", reason, timeout=_LEAVE_WITHIN_S)
        except RolecastError as error:
            logger.warning("the node could not be told so: %s", error)

    def _say_alive(self) -> None:
        call = Call("POST", f"/v1/jobs/{self._number}/alive", timeout=_TELL_WITHIN_S, patience=0)
        try:
            self._caller.call(call)
        except RolecastError as error:
            if not error.is_temporary and not self.has_ended:
                self.is_lost = True
                logger.warning("a job of %s is lost: %s", self.queue, error)


def _encoded(reason: str) -> bytes:
    """Encode a reason, which may quote a file name that is not UTF-8."""
    return reason.encode(errors="backslashreplace") if isinstance(reason, str) else reason


class _SignsOfLife:
    """A thread that says from time to time that a worker still has its job."""

    def __init__(self, alive: float) -> None:
        self.job: Job | None = None
        self._every = alive / _SIGNS_OF_LIFE
        self._is_over = threading.Event()
        threading.Thread(target=self._run, name="rolecast-alive", daemon=True).start()

    def _run(self) -> None:
        while not self._is_over.wait(self._every):
            job = self.job
            if job is not None and not job.has_ended and not job.is_lost:
                job._say_alive()

    def end(self) -> None:
        self._is_over.set()


def jobs_of(
    caller: Caller, queue: str, alive: float, time_limit: float | None, rate: float | str | None
) -> Generator[Job, None, None]:
    """Give jobs, one after the other, for as long as they are wanted."""
    path = f"/v1/queues/{segment(queue)}/take"
    query: dict[str, str | int | float | bool | None] = {
        "wait": _WAIT_S,
        "alive": float(alive),
        "time_limit": time_limit,
        "rate": rate,
    }
    take = Call("POST", path, query, accept="application/octet-stream", timeout=_WAIT_S, patience=0)
    return _jobs(caller, queue, take, alive if time_limit is None else min(alive, time_limit))


def _jobs(caller: Caller, queue: str, take: Call, alive: float) -> Generator[Job, None, None]:
    retry = Retry(f"the worker of {queue}", caller.patience)
    if caller.is_supervised:
        retry.worked()
    signs = _SignsOfLife(alive)
    try:
        while True:
            try:
                answer = caller.call(take)
            except RolecastError as error:
                # A job that did not get here goes back to the queue.
                time.sleep(retry.pause_after(error))
                continue
            retry.worked()
            if answer.status == 204:
                continue
            job = Job(caller, queue, answer)
            signs.job = job
            try:
                yield job
            finally:
                signs.job = None
                if not job.has_ended:
                    job._give_back()
    finally:
        signs.end()


def _end_with(job: Job, result: Payload) -> None:
    """End a job that is done. Doing it again would not make its result smaller."""
    try:
        job.done(result)
    except RolecastError as error:
        if error.type != "too-large" or job.has_ended:
            raise
        logger.warning("the result of a job of %s is too large: %s", job.queue, error)
        job.reject(f"its result is too large: {error}")


def do_jobs(jobs: Generator[Job, None, None], function: Callable[[Job], Payload | None]) -> None:
    """Do jobs with a function, whose exceptions are failures."""
    # Also after Ctrl-C, whose traceback would keep the last job in hand.
    with closing(jobs):
        for job in jobs:
            try:
                result = function(job)
                if not job.has_ended:
                    _end_with(job, b"" if result is None else result)
            except Exception as error:
                logger.warning("a job of %s has failed", job.queue, exc_info=True)
                if not job.has_ended:
                    reason = "".join(traceback.format_exception_only(type(error), error)).strip()
                    job.failed(reason[:_REASON_CHARS_MAX])
