"""Doing the jobs of a queue, with asyncio."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from functools import cached_property, partial
from typing import Any, TypeAlias, TypeVar

from .. import caller as blocking_caller
from .. import working as blocking_working
from ..calls import Answer
from ..draining import drained_on_sigterm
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
)
from ..payload import NO_JSON, Payload, body_of
from .caller import Caller, Withdrawal
from .threads import Background, call_soon

J = TypeVar("J", bound=BaseJob)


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


class Worker(BaseWorker):
    """Takes one job at a time, while a task sends the heartbeats."""

    def __init__(
        self,
        caller: Caller,
        blocking: blocking_caller.Caller,
        config: WorkerConfig,
        workers: Workers,
    ) -> None:
        super().__init__(blocking, config)
        self._caller = caller
        self._workers = workers
        self._withdrawal = Withdrawal()
        self._woken: asyncio.Future[None] | None = None

    def jobs(self) -> AsyncGenerator[Job, None]:
        """Give jobs, one after the other, for as long as they are wanted."""
        return self._jobs(partial(Job, self._caller))

    async def run(self, function: Callable[[Any], Any]) -> None:
        """Do jobs with a function. A plain one runs in a thread, and gets a job with plain methods."""
        is_async = any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))
        jobs: AsyncGenerator[BaseJob, None] = (
            self.jobs() if is_async else self._jobs(partial(blocking_working.Job, self.blocking))
        )
        async with aclosing(jobs):
            async for job in jobs:
                try:
                    result = function(job) if is_async else await Background(partial(function, job))
                    if inspect.isawaitable(result):
                        result = await result
                    await self._caller.run(job._finish(result))
                except Exception as error:
                    await self._caller.run(job._fail(error))

    def drain(self) -> None:
        """Take no more jobs. Any thread and any signal handler may call this."""
        super().drain()
        if self._woken is not None:
            call_soon(self._woken.get_loop(), self._woken.cancel)

    async def _jobs(self, make: Callable[[str, Answer], J]) -> AsyncGenerator[J, None]:
        self._woken = woken = asyncio.get_running_loop().create_future()
        has_job = asyncio.Event()
        heartbeats = asyncio.create_task(self._send_heartbeats(has_job))
        self._workers.add(self)
        try:
            with drained_on_sigterm(self):
                while answer := await self._next_answer(woken):
                    self._begin(job := make(self.config.queue, answer))
                    has_job.set()
                    try:
                        yield job
                    finally:
                        await self._caller.run(job._abandon())
                        self.job = None
        finally:
            self._workers.running.discard(self)
            heartbeats.cancel()

    async def _next_answer(self, woken: asyncio.Future[None]) -> Answer | None:
        while not self.is_draining:
            poll = asyncio.create_task(
                self._caller.call(self._poll_call(), withdrawal=self._withdrawal)
            )
            try:
                either: list[asyncio.Future[Any]] = [poll, woken]
                await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            except asyncio.CancelledError:
                await self._withdraw(poll)
                raise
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
            await self._caller.run(BaseJob(self.config.queue, poll.result())._leave("back"))

    async def _send_heartbeats(self, has_job: asyncio.Event) -> None:
        while await has_job.wait():
            has_job.clear()
            job = self.job
            await asyncio.sleep(min(WATCHED_AFTER_S, self.config.heartbeat_s))
            while job is not None and job is self.job:
                await asyncio.sleep(await self._caller.run(self._heartbeat(job)))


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
