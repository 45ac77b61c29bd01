"""Doing the jobs of a queue."""

from __future__ import annotations

import contextvars
import inspect
import os
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import ExitStack, closing
from functools import cached_property, partial
from typing import Any, TypeAlias

from .caller import Caller
from .draining import echo_wait_s, exit_without, note_hung
from .feed import STOPPED_WITHIN_S, Feed
from .frames import Item
from .jobs import BaseJob, Part, Returned, WorkerConfig, Workers, await_result, is_failure
from .payload import NO_JSON, Body, Payload, body_of


class Job(BaseJob):
    """A job, which is this program's until it says `done` or `failed`."""

    def __init__(self, caller: Caller, queue: str, item: Item) -> None:
        super().__init__(queue, item)
        self._caller = caller

    @cached_property
    def payload(self) -> bytes:  # type: ignore[override]
        """What is to be done. Of a job with a `job_key`: all its parts, one after the other."""
        return b"".join(part.payload for part in self.parts())

    def parts(self) -> Iterator[Part]:
        """Give the parts of a job with a `job_key`, each as soon as it has arrived.

        It ends only when the job is complete. If the job starts over instead, or a part is cut
        short, it raises `RolecastError`.
        """
        while part := self._caller.run(self._next_part()):
            yield part

    def done(self, result: Payload | None = None, *, json: Any = NO_JSON) -> bool:
        """End it with its result; say whether the node took that.

        It did not if the job is lost. `NotSent` says that the result is too large, or the token
        is wrong, and the job has not ended.
        """
        return self._caller.run(self._end("done", body_of(result, json, b"")))

    def failed(self, reason: str) -> bool:
        """End it without a result. It is tried again, as often as its client wants."""
        return self._caller.run(self._end_without_result("failed", reason))

    def reject(self, reason: str) -> bool:
        """End it without a result, and without another attempt: for a job that cannot be done."""
        return self._caller.run(self._end_without_result("reject", reason))


Handler: TypeAlias = Callable[[Job], Returned | Awaitable[Returned]]


class Worker:
    """Does the jobs of a feed, one after the other."""

    def __init__(self, caller: Caller, config: WorkerConfig, workers: Workers) -> None:
        self._caller = caller
        self._config = config
        self._workers = workers
        self._feed: Feed[Job] | None = None
        self._is_drained = False

    def drain(self) -> None:
        """Take no more jobs. Any thread may call this."""
        self._is_drained = True
        if self._feed is not None:
            self._feed.drain()

    def jobs(self, on_hang: Callable[[BaseJob], None] | None = None) -> Generator[Job, None, None]:
        """Give jobs, one after the other, for as long as they are wanted."""
        while True:
            feed = self._feed = Feed(self._caller, self._config, partial(Job, self._caller))
            feed.on_hang = on_hang
            if self._is_drained:
                feed.drain()
            in_hand: list[Job] = []
            # A generator that is still open at the exit is closed only when no thread runs any more.
            stop = weakref.finalize(self, _stop, feed, in_hand)
            stop.atexit = threading.current_thread() is threading.main_thread()
            with self._workers.running(feed):
                try:
                    yield from _jobs_of(feed, in_hand)
                finally:
                    stop()
                if seconds := echo_wait_s():
                    time.sleep(seconds)
            # A forked child that asks for a job is another worker.
            if not feed.driver.is_forked:
                return

    def run(self, function: Handler) -> None:
        """Do jobs with a function, whose exceptions are failures."""
        process = os.getpid()
        substitute = _Substitute(
            partial(Worker, self._caller, self._config, self._workers), function
        )
        jobs = self.jobs(substitute.start)
        # The jobs are closed also after Ctrl-C, whose traceback would keep the last one in hand.
        with closing(_Coroutines(function)) as coroutines, closing(jobs):
            for job in jobs:
                try:
                    # What one job sets must not reach the next.
                    context = contextvars.copy_context()
                    substitute.job = job
                    try:
                        result = context.run(function, job)
                        if isinstance(result, Awaitable):
                            limited = await_result(job, result, job._limit(self._config.time_limit))
                            result = context.run(coroutines.run, limited)
                    finally:
                        substitute.dismiss()
                except BaseException as error:
                    if not is_failure(error) or process != os.getpid():
                        raise
                    self._caller.run(job._fail(error))
                else:
                    is_unfinished = job._is_unfinished(result)
                    body = job._end_unfinished() if is_unfinished else job._encode(result)
                    self._caller.run(job._send_result(body) if isinstance(body, Body) else body)
                substitute.join()


class _Substitute:
    """Does the jobs in another thread, for as long as a schedule's job hangs in the worker's own."""

    def __init__(self, make_worker: Callable[[], Worker], function: Handler) -> None:
        self.job: BaseJob | None = None
        """The job whose function the worker's own thread is running."""
        self._make_worker = make_worker
        self._function = function
        self._context = contextvars.copy_context()
        self._running: tuple[Worker, threading.Thread] | None = None

    def start(self, hung: BaseJob) -> None:
        if hung is not self.job:
            return
        worker = self._make_worker()
        note_hung(hung._worker, True)
        run = partial(self._context.copy().run, self._run, worker, hung)
        thread = threading.Thread(target=run, name="rolecast-substitute", daemon=True)
        thread.start()
        self._running = worker, thread
        # The function may have returned meanwhile.
        if hung is not self.job:
            note_hung(hung._worker, False)
            worker.drain()

    def dismiss(self) -> None:
        job, self.job = self.job, None
        if self._running is not None and job is not None:
            note_hung(job._worker, False)
            self._running[0].drain()

    def _run(self, worker: Worker, hung: BaseJob) -> None:
        worker.run(self._function)
        exit_without(hung._worker)

    def join(self) -> None:
        """Wait for its last job, so that the worker's next one does not overlap that."""
        if self._running is not None:
            self._running[1].join()
            self._running = None


def _jobs_of(feed: Feed[Job], in_hand: list[Job]) -> Iterator[Job]:
    feed.start()
    while job := feed.until(feed.poll):
        if feed.begin(job):
            in_hand.append(job)
            yield job
            if feed.driver.is_forked:
                return
            feed.end(in_hand.pop(), job._abandon())


def _stop(feed: Feed[Job], in_hand: list[Job]) -> None:
    # A child that a job has forked passes here when it exits.
    if not feed.driver.is_forked:
        feed.drain()
        for job in in_hand:
            feed.end(job, job._abandon())
        feed.until(feed.poll_ended, STOPPED_WITHIN_S)


class _Coroutines:
    """Runs the coroutines of an `async def` handler, all on one event loop."""

    def __init__(self, function: Handler) -> None:
        self._cleanup = ExitStack()
        self._loop: Any = None
        if inspect.iscoroutinefunction(function):
            self._start()

    def run(self, awaitable: Awaitable[Returned]) -> Returned:
        if self._loop is None:
            self._start()
        result: Returned = self._loop.run_until_complete(awaitable)
        return result

    def close(self) -> None:
        self._cleanup.close()

    def _start(self) -> None:
        # Most programs of this client never need asyncio, which is slow to import.
        import asyncio

        if asyncio._get_running_loop() is not None:
            raise RuntimeError("inside an event loop, use `from rolecast.aio import Mesh`")
        self._loop = loop = asyncio.new_event_loop()
        self._cleanup.callback(loop.close)
        self._cleanup.callback(lambda: loop.run_until_complete(loop.shutdown_asyncgens()))
