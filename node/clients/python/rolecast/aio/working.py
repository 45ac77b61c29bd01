"""Doing the jobs of a queue, with asyncio: the part that runs on the program's event loop."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import cached_property, partial
from typing import Any, TypeAlias

from .. import databases
from .. import working as blocking_working
from ..draining import echo_wait_s
from ..feed import STOPPED_WITHIN_S, Feed, JobT
from ..frames import Item
from ..jobs import (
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
from .threads import Background, Pool


class Job(BaseJob):
    """A job, which is this program's until it says `done` or `failed`."""

    def __init__(self, caller: Caller, queue: str, item: Item) -> None:
        super().__init__(queue, item)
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
        body, feed = body_of(result, json, b""), self._worker
        if feed.finish_ahead(self, body):
            return bool(await self._caller.until(feed, partial(feed.poll_taken, self)))
        return await self._caller.run(self._end("done", body))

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
    """Does up to `at_once` jobs of a feed at a time."""

    _feed: Feed[Any]

    def __init__(
        self, caller: Caller, config: WorkerConfig, workers: Workers, at_once: int
    ) -> None:
        self._caller = caller
        self._config = config
        self._workers = workers
        self._at_once = at_once
        self._tasks: dict[BaseJob, asyncio.Task[None]] = {}
        self._pool = Pool()
        self._is_leaving = False
        self._error: BaseException | None = None

    async def jobs(self) -> AsyncGenerator[Job, None]:
        """Give jobs, one after the other, for as long as they are wanted."""
        async with self._working(partial(Job, self._caller)) as feed:
            while job := feed.poll() or await self._caller.until(feed, feed.poll):
                if not feed.begin(job):
                    continue
                try:
                    async with databases.renewed():
                        yield job
                except BaseException:
                    feed.drain()
                    raise
                finally:
                    feed.move_on(job)

    async def run(self, function: Callable[[Any], Any]) -> None:
        """Do jobs with a function. A plain one runs in a thread, and gets a job with plain methods."""
        is_async = any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))
        make: Callable[[str, Item], BaseJob] = (
            partial(Job, self._caller)
            if is_async
            else partial(blocking_working.Job, self._caller.blocking)
        )
        loop = asyncio.get_running_loop()
        async with self._working(make) as feed:
            feed.on_hang = lambda _: None
            while job := feed.poll() or await self._caller.until(feed, feed.poll):
                # A task gives each job its own context and its own cancellation.
                task = loop.create_task(self._attempt(job, function, is_async))
                if not task.done():
                    self._tasks[job] = task

    @asynccontextmanager
    async def _working(self, make: Callable[[str, Item], JobT]) -> AsyncIterator[Feed[JobT]]:
        guest = self._caller.guest()
        feed = self._feed = Feed(self._caller.blocking, self._config, make, self._at_once)
        feed.post, feed.is_abandoned = guest.post, guest.loop.is_closed
        with self._workers.running(feed):
            try:
                feed.start()
                yield feed
                if self._error is not None:
                    raise self._error
                await asyncio.sleep(echo_wait_s())
            finally:
                await self._leave()

    async def _leave(self) -> None:
        """Cancel the running jobs, and give the feed a moment to tell the node."""
        self._is_leaving = True
        self._feed.drain()
        for task in self._tasks.values():
            task.cancel()
        self._pool.close()
        if awaited := [task for job, task in self._tasks.items() if not job._is_left]:
            await asyncio.wait(awaited)
        await self._caller.until(self._feed, self._feed.poll_confirmed)
        await self._caller.until(self._feed, self._feed.poll_ended, STOPPED_WITHIN_S)

    async def _attempt(self, job: BaseJob, function: Callable[[Any], Any], is_async: bool) -> None:
        """Run the function, and end its job before another one can block the loop."""
        try:
            if not self._feed.begin(job):
                return
            if is_async:
                result = function(job)
            else:
                result = await Background(
                    partial(databases.call_renewed, function, job), self._pool
                )
            if is_async or inspect.isawaitable(result):
                result = await await_result(job, result)
        except GeneratorExit:
            raise
        except BaseException as error:
            self._on_raised(job, error)
            if isinstance(error, (KeyboardInterrupt, SystemExit)) and job in self._tasks:
                # These stop the loop, which reports them. The task need not do so again.
                self._tasks[job].add_done_callback(asyncio.Task.exception)
                raise
        else:
            if job._is_unfinished(result):
                self._feed.end(job, job._end_unfinished())
            else:
                self._feed.finish(job, result)
        finally:
            self._tasks.pop(job, None)

    def _on_raised(self, job: BaseJob, error: BaseException) -> None:
        if not is_failure(error):
            self._error = self._error or error
            self._feed.drain()
        is_cancelled = isinstance(error, asyncio.CancelledError)
        # A plain function goes on in its thread, while the node may pass its job on.
        job.is_lost |= is_cancelled and not job.has_ended
        is_own = is_failure(error) and not (self._is_leaving and is_cancelled)
        self._feed.end(job, job._fail(error) if is_own else job._abandon())
