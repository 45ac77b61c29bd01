"""Doing the jobs of a queue, with asyncio: the part that runs on the program's event loop."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import cached_property, partial
from typing import Any, TypeAlias, cast

from .. import caller as blocking_caller
from .. import working as blocking_working
from ..calls import Answer
from ..draining import drained_on_sigterm, echo_wait_s
from ..jobs import (
    LEAVE_WITHIN_S,
    BaseJob,
    Part,
    Returned,
    WorkerConfig,
    Workers,
    await_result,
    is_failure,
)
from ..payload import NO_JSON, Payload, body_of
from .caller import Caller
from .polling import MakeJob, Poller
from .threads import Background

# A cancelled worker may have to end a job, withdraw a poll, and give back another job.
_CANCELLED_WITHIN_S = 3 * LEAVE_WITHIN_S


class Job(BaseJob):
    """A job, which is this program's until it says `done` or `failed`."""

    def __init__(self, caller: Caller, queue: str, answer: Answer) -> None:
        super().__init__(queue, answer)
        self._caller = caller

    @cached_property
    def payload(self) -> bytes:  # type: ignore[override]
        """What is to be done. A job with a `job_key` has `parts` instead."""
        raise ValueError("many clients fill this job: read it with `async for part in job.parts()`")

    async def parts(self) -> AsyncIterator[Part]:
        """Give the parts of a job with a `job_key`, as `rolecast.Job.parts` does."""
        while part := await self._caller.run(self._next_part()):
            yield part

    async def done(self, result: Payload | None = None, *, json: Any = NO_JSON) -> bool:
        """End it with its result; say whether the node took that, as `rolecast.Job.done` does."""
        return await self._caller.run(self._end("done", body_of(result, json, b"")))

    async def failed(self, reason: str) -> bool:
        """End it without a result. It is tried again, as often as its client wants."""
        return await self._caller.run(self._end_without_result("failed", reason))

    async def reject(self, reason: str) -> bool:
        """End it without a result, and without another attempt: for a job that cannot be done."""
        return await self._caller.run(self._end_without_result("reject", reason))


Handler: TypeAlias = (
    Callable[[Job], Awaitable[Returned]] | Callable[[blocking_working.Job], Returned]
)


class Worker:
    """Does up to `at_once` jobs at a time, which a `Poller` takes and ends."""

    def __init__(
        self,
        caller: Caller,
        blocking: blocking_caller.Caller,
        config: WorkerConfig,
        workers: Workers,
        at_once: int,
    ) -> None:
        self._caller = caller
        self._workers = workers
        self._poller = Poller(blocking, config, at_once)
        self._tasks: dict[BaseJob, asyncio.Task[None]] = {}
        self._is_leaving = False
        self._error: BaseException | None = None

    async def jobs(self) -> AsyncGenerator[Job, None]:
        """Give jobs, one after the other, for as long as they are wanted."""
        arrived: asyncio.Queue[BaseJob | None] = asyncio.Queue()
        async with self._working(partial(Job, self._caller), arrived.put_nowait) as polling:
            polling.add_done_callback(lambda _: arrived.put_nowait(None))
            try:
                while job := await arrived.get():
                    if not self._poller.begin(job):
                        self._poller.end(job, job._leave("back"))
                        continue
                    try:
                        yield cast(Job, job)
                    finally:
                        self._poller.end(job, job._abandon())
            finally:
                self._poller.drain()
                while not arrived.empty():
                    if job := arrived.get_nowait():
                        self._poller.end(job, job._leave("back"))

    async def run(self, function: Callable[[Any], Any]) -> None:
        """Do jobs with a function. A plain one runs in a thread, and gets a job with plain methods."""
        is_async = any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))
        make: MakeJob = (
            partial(Job, self._caller)
            if is_async
            else partial(blocking_working.Job, self._poller.blocking)
        )

        def begin(job: BaseJob) -> None:
            # With a task for the function, its cancellation is told apart from that of the worker.
            task = self._tasks[job] = asyncio.create_task(self._attempt(job, function, is_async))
            task.add_done_callback(partial(self._on_attempted, job))

        async with self._working(make, begin) as polling:
            await asyncio.wait([polling])

    @asynccontextmanager
    async def _working(
        self, make: MakeJob, begin: Callable[[BaseJob], None]
    ) -> AsyncIterator[asyncio.Future[None]]:
        """Run the poller. Its future is done when it is drained, and all its jobs have ended."""

        def on_jobs(jobs: list[BaseJob]) -> None:
            for job in jobs:
                if self._is_leaving:
                    self._poller.end(job, job._leave("back"))
                else:
                    begin(job)

        poller = self._poller
        with poller.thread, drained_on_sigterm(poller):
            self._workers.add(poller)
            polling = poller.start(make, on_jobs)
            try:
                yield polling
                polling.result()
                if self._error is not None:
                    raise self._error
                await asyncio.sleep(echo_wait_s())
            finally:
                self._workers.running.discard(poller)
                await self._leave(polling)

    async def _leave(self, polling: asyncio.Future[None]) -> None:
        """Cancel the running jobs, and give the poller a moment to tell the node."""
        self._is_leaving = True
        self._poller.drain()
        for task in self._tasks.values():
            task.cancel()
        try:
            if self._tasks:
                await asyncio.wait(self._tasks.values())
            await asyncio.wait([polling], timeout=_CANCELLED_WITHIN_S)
        finally:
            if not polling.cancel() and not polling.cancelled():
                polling.exception()

    async def _attempt(self, job: BaseJob, function: Callable[[Any], Any], is_async: bool) -> None:
        """Run the function, and end its job before another one can block the loop."""
        if not self._poller.begin(job):
            return self._poller.end(job, job._leave("back"))
        config = self._poller.config
        try:
            result = function(job) if is_async else await Background(partial(function, job))
            if inspect.isawaitable(result):
                result = await await_result(job, result, config.time_limit)
        except Exception as error:
            return self._poller.end(job, job._fail(error))
        return self._poller.end(job, job._finish(result, config))

    def _on_attempted(self, job: BaseJob, task: asyncio.Task[None]) -> None:
        """End the job of a task that was cancelled, or has raised what is no `Exception`."""
        del self._tasks[job]
        try:
            task.result()
        except BaseException as error:
            if not is_failure(error):
                self._error = self._error or error
                self._poller.drain()
            # A plain function goes on in its thread, while the node may pass its job on.
            job.is_lost |= task.cancelled() and not job.has_ended
            is_own = is_failure(error) and not (self._is_leaving and task.cancelled())
            self._poller.end(job, job._fail(error) if is_own else job._abandon())
