"""Doing the jobs of a queue, with asyncio.

A job may block the program's event loop, so another loop in a thread sends the heartbeats. That loop
also takes the jobs, because one that arrived at the blocked loop would lie unread and get no
heartbeats. It sends the result of a function too, so that a job crosses between the loops only twice.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import cached_property, partial
from typing import Any, TypeAlias, TypeVar

from .. import caller as blocking_caller
from .. import working as blocking_working
from ..calls import Answer, Endpoint, Steps
from ..draining import drained_on_sigterm, echo_wait_s
from ..errors import RolecastError
from ..jobs import (
    LEAVE_WITHIN_S,
    WATCHED_AFTER_S,
    BaseJob,
    BaseWorker,
    Part,
    Returned,
    WorkerConfig,
    Workers,
    await_result,
    is_failure,
)
from ..payload import NO_JSON, Payload, body_of
from .caller import Caller, Withdrawal
from .threads import Background, LoopThread, call_soon

J = TypeVar("J", bound=BaseJob)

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


class Poller(LoopThread):
    """The loop and the connections on which the workers of one `work` poll and send heartbeats."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.caller = Caller(endpoint)
        super().__init__("rolecast-poller", self.caller.abort)


class Worker(BaseWorker):
    """Does one job at a time on the program's loop."""

    def __init__(
        self,
        caller: Caller,
        blocking: blocking_caller.Caller,
        poller: Poller,
        config: WorkerConfig,
        workers: Workers,
    ) -> None:
        super().__init__(blocking, config)
        self._caller = caller
        self._poller = poller
        self._workers = workers
        # These belong to the poller's loop.
        self._withdrawal = Withdrawal()
        self._has_news = asyncio.Event()
        self._woken: asyncio.Future[None] | None = None

    async def jobs(self) -> AsyncGenerator[Job, None]:
        """Give jobs, one after the other, for as long as they are wanted."""
        async with self._working():
            while job := await self._next_job(partial(Job, self._caller), None):
                yield job
                await self._let_go()

    async def run(self, function: Callable[[Any], Any]) -> None:
        """Do jobs with a function. A plain one runs in a thread, and gets a job with plain methods."""
        is_async = any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))
        make: Callable[[str, Answer], BaseJob] = (
            partial(Job, self._caller) if is_async else partial(blocking_working.Job, self.blocking)
        )
        async with self._working():
            end = None
            while job := await self._next_job(make, end):
                end = await self._attempt(job, function, is_async)

    def drain(self) -> None:
        """Take no more jobs. Any thread and any signal handler may call this."""
        super().drain()
        if self._woken is not None:
            call_soon(self._woken.get_loop(), self._woken.cancel)

    @asynccontextmanager
    async def _working(self) -> AsyncIterator[None]:
        with self._poller, drained_on_sigterm(self):
            heartbeats = self._poller.start(self._send_heartbeats(asyncio.get_running_loop()))
            self._workers.add(self)
            try:
                yield
                await asyncio.sleep(echo_wait_s())
            finally:
                try:
                    await self._let_go()
                finally:
                    self._workers.running.discard(self)
                    heartbeats.cancel()

    async def _let_go(self) -> None:
        """Fail the job in hand, unless it has ended."""
        if (job := self.job) is not None:
            await self._caller.run(job._abandon())
            self.job = None

    async def _attempt(
        self, job: BaseJob, function: Callable[[Any], Any], is_async: bool
    ) -> Steps[None]:
        """Run the function, and give the steps that end its job."""
        # With a task for the function, its cancellation is told apart from that of the worker.
        task = asyncio.create_task(self._call(job, function, is_async))
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            super().drain()
            task.cancel()
            await asyncio.wait([task])
            if not task.cancelled():
                await self._caller.run(_end_of(job, task))
            raise
        return _end_of(job, task)

    async def _call(
        self, job: BaseJob, function: Callable[[Any], Any], is_async: bool
    ) -> Steps[None]:
        result = function(job) if is_async else await Background(partial(function, job))
        if inspect.isawaitable(result):
            result = await await_result(job, result, self.config.time_limit)
        return job._finish(result, self.config)

    async def _next_job(
        self, make: Callable[[str, Answer], J], end: Steps[None] | None
    ) -> J | None:
        """Have the poller end the last job and take the next one; None once the worker is drained."""
        while end is not None or not self.is_draining:
            taking = asyncio.wrap_future(self._poller.start(self._take_job(make, end)))
            end = None
            try:
                job = await asyncio.shield(taking)
            except asyncio.CancelledError:
                await self._cancel(taking)
                raise
            if job is not None:
                # While this loop was blocked, the job may have been cancelled or have run out of time.
                if not self.is_draining and not job.is_lost:
                    return job
                await self._caller.run(job._leave("back"))
                self.job = None
        return None

    async def _cancel(self, taking: asyncio.Future[J | None]) -> None:
        """Let the poller finish what it has begun, and give back a job that it has taken."""
        self.drain()
        try:
            await asyncio.wait([taking], timeout=_CANCELLED_WITHIN_S)
        finally:
            is_unfinished = taking.cancel()
        if not is_unfinished and not taking.exception() and (job := taking.result()):
            await self._caller.run(job._leave("back"))

    # The methods below run on the poller's loop.

    async def _take_job(
        self, make: Callable[[str, Answer], J], end: Steps[None] | None
    ) -> J | None:
        if end is not None:
            await self._poller.caller.run(end)
            self.job = None
        if self._woken is None:
            self._woken = asyncio.get_running_loop().create_future()
        answer = await self._next_answer(self._woken)
        if answer is None:
            return None
        self._begin(job := make(self.config.queue, answer))
        self._has_news.set()
        return job

    async def _next_answer(self, woken: asyncio.Future[None]) -> Answer | None:
        while not self.is_draining:
            poll = asyncio.create_task(
                self._poller.caller.call(self._poll_call(), withdrawal=self._withdrawal)
            )
            either: list[asyncio.Future[Any]] = [poll, woken]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if self.is_draining:
                await self._withdraw(poll)
                break
            try:
                if self._has_job(answer := poll.result()):
                    return answer
            except RolecastError as error:
                await asyncio.wait([woken], timeout=self._pause_after(error))
        return None

    async def _withdraw(self, poll: asyncio.Task[Answer]) -> None:
        """End a poll, and give back a job that was already on its way."""
        self._withdrawal.request()
        try:
            await asyncio.wait([poll], timeout=LEAVE_WITHIN_S)
        finally:
            is_unfinished = poll.cancel()
        if is_unfinished or poll.cancelled() or poll.exception():
            return
        if "rolecast-job" in poll.result().headers:
            await self._poller.caller.run(BaseJob(self.config.queue, poll.result())._leave("back"))

    async def _send_heartbeats(self, home: asyncio.AbstractEventLoop) -> None:
        while await self._has_news.wait():
            self._has_news.clear()
            job = self.job
            await asyncio.sleep(min(WATCHED_AFTER_S, self.config.heartbeat_s))
            while job is not None and job is self.job and not home.is_closed():
                await asyncio.sleep(await self._poller.caller.run(self._heartbeat(job)))


def _end_of(job: BaseJob, task: asyncio.Task[Steps[None]]) -> Steps[None]:
    """Give the steps that end a job whose function has returned or raised."""
    try:
        return task.result()
    except BaseException as error:
        if not is_failure(error):
            raise
        return job._fail(error)


async def run_all(workers: list[Worker], function: Handler) -> None:
    """Run workers until all have returned. An error of one drains the others, and is then raised."""
    tasks = [asyncio.create_task(worker.run(function)) for worker in workers]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        for worker in workers:
            worker.drain()
        await asyncio.wait(tasks)
    finally:
        for task in tasks:
            task.cancel()
        outcomes = await asyncio.gather(*tasks, return_exceptions=True)
    for outcome in outcomes:
        if outcome is not None:
            raise outcome
