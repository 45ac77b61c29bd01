"""Several jobs in hand at a time, for a program that has an event loop or a pool of its own."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from .caller import Caller
from .feed import Feed
from .jobs import Returned, WorkerConfig
from .times import Seconds, seconds_of
from .working import Job


class Prefetcher:
    """A worker whose program takes jobs when it has room, and ends them in any order.

    One thread calls `take` and `resume`; any thread may call the other methods.
    Only `take` with a timeout and `close` wait for the node.
    A `with` block closes it.
    """

    def __init__(
        self,
        caller: Caller,
        config: WorkerConfig,
        at_once: int,
        on_ready: Callable[[], object] | None,
    ) -> None:
        self._feed = Feed(caller, config, partial(Job, caller), _checked(at_once))
        self._feed.on_hang = lambda _: None
        if on_ready is not None:
            self._feed.wakers.add(on_ready)
        self._feed.start()

    def __enter__(self) -> Prefetcher:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def take(self, timeout: Seconds | None = 0) -> Job | None:
        """Give the next job; None if none has come within `timeout` seconds, or after `drain`.

        A job that is not taken within a second goes back to its queue, which costs no attempt.
        No further one comes until the next call. A job that outlasts a time limit frees its slot.
        If the node refuses the worker, this raises the error once the taken jobs have ended.
        """
        timeout_s = seconds_of(timeout)
        job = self._poll() if timeout_s == 0 else self._feed.until(self._poll, timeout_s)
        return job if isinstance(job, Job) else None

    def resume(self) -> bool:
        """Ask for jobs again, as `take` does. Say whether one has gone back since the last call.

        A program with several queues can then wait briefly for this one, so that it gets its turn.
        """
        return self._feed.resume()

    def done(self, job: Job, result: Returned = None) -> None:
        """End a job with its result. Use this and not `job.done`, which would not free its slot."""
        self._feed.finish(job, result)

    def failed(self, job: Job, reason: str) -> None:
        """End a job without a result. It is tried again, as often as its client wants."""
        self._feed.end(job, job._give_reason("failed", reason))

    def reject(self, job: Job, reason: str) -> None:
        """End a job without a result, and without another attempt."""
        self._feed.end(job, job._give_reason("reject", reason))

    def give_back(self, job: Job) -> None:
        """Put a job back into its queue, which does not count against its attempts."""
        self._feed.end(job, job._give_reason("back?begun=true", ""))

    def resize(self, at_once: int) -> None:
        """Change how many jobs it holds. Those that it has already asked for still come."""
        self._feed.resize(_checked(at_once))

    def drain(self) -> None:
        """Ask for no more jobs. The taken ones stay with the program until it ends them."""
        self._feed.drain()

    def close(self) -> None:
        """Give back the jobs that have not ended, and wait briefly until the node knows all ends."""
        if not self._feed.driver.is_forked:
            self._feed.give_back()

    @property
    def has_ended(self) -> bool:
        """Whether it is drained, and has nothing left to tell the node."""
        return bool(self._feed.poll_ended())

    def _poll(self) -> Job | bool | None:
        while job := self._feed.poll():
            if self._feed.begin(job):
                return job
        return False if self._feed.is_draining else None


def _checked(at_once: int) -> int:
    if at_once < 1:
        raise ValueError(f"at_once is at least 1, and not {at_once}")
    return at_once
