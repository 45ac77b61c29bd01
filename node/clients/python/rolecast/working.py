"""Doing the jobs of a queue."""

from __future__ import annotations

import contextvars
import inspect
import os
import threading
import time
import weakref
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property, partial
from typing import Any, TypeAlias

from . import databases
from .caller import Caller
from .draining import echo_wait_s, exit_without, note_hung
from .feed import STOPPED_WITHIN_S, Feed
from .frames import Item
from .greenlets import Flag, native_lock, own_flag, start_thread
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
        is wrong, and the job has not ended. In a loop that runs through short kept jobs, it returns
        when the next job arrives, and only the loop's end waits until the keepers have the result.
        """
        body, feed = body_of(result, json, b""), self._worker
        if feed.finish_ahead(self, body):
            return bool(feed.until(partial(feed.poll_taken, self)))
        return self._caller.run(self._end("done", body))

    def failed(self, reason: str) -> bool:
        """End it without a result. It is tried again, as often as its client wants."""
        return self._caller.run(self._end_without_result("failed", reason))

    def reject(self, reason: str) -> bool:
        """End it without a result, and without another attempt: for a job that cannot be done."""
        return self._caller.run(self._end_without_result("reject", reason))


Handler: TypeAlias = Callable[[Job], Returned | Awaitable[Returned]]


class Worker:
    """Takes the jobs of a queue, for a loop or for a function."""

    def __init__(self, caller: Caller, config: WorkerConfig, workers: Workers) -> None:
        self._caller = caller
        self._config = config
        self._workers = workers

    def jobs(self) -> Generator[Job, None, None]:
        """Give jobs, one after the other, for as long as they are wanted."""
        while True:
            with self._working(1) as (feed, in_hand):
                while job := feed.poll() or feed.until(feed.poll):
                    if feed.begin(job):
                        in_hand.add(job)
                        databases.renew()
                        yield job
                        if feed.driver.is_forked:
                            break
                        in_hand.remove(job)
                        feed.move_on(job)
                        databases.renew()
            # A forked child that asks for a job is another worker.
            if not feed.driver.is_forked:
                return

    def run(self, function: Handler, at_once: int) -> None:
        """Do jobs with a function, whose exceptions are failures."""
        while True:
            with self._working(at_once) as (feed, in_hand):
                _Threads(self._caller, feed, function, at_once, in_hand).run()
            if not feed.driver.is_forked:
                return

    @contextmanager
    def _working(self, at_once: int) -> Iterator[tuple[Feed[Job], set[Job]]]:
        """Give a running feed, and a set for the jobs that fail if the block ends before they do."""
        feed = Feed(self._caller, self._config, partial(Job, self._caller), at_once)
        in_hand: set[Job] = set()
        # A generator that is still open at the exit is closed only when no thread runs any more.
        stop = weakref.finalize(self, _stop, feed, in_hand)
        stop.atexit = threading.current_thread() is threading.main_thread()
        with self._workers.running(feed):
            try:
                feed.start()
                yield feed, in_hand
            finally:
                stop()
            if seconds := echo_wait_s():
                time.sleep(seconds)


def _stop(feed: Feed[Job], in_hand: set[Job]) -> None:
    # A child that a job has forked passes here when it exits.
    if not feed.driver.is_forked:
        feed.drain()
        for job in [job for job in list(in_hand) if not job._is_left]:
            # Its function may go on in another thread, while the node passes the job on.
            job.is_lost |= not (job.has_ended or job._has_returned)
            feed.move_on(job)
        feed.until(feed.poll_confirmed)
        feed.until(feed.poll_ended, STOPPED_WITHIN_S)


class _Threads:
    """Runs a function for the jobs of a feed, in a thread for each slot.

    With one slot, that is the caller's thread, to which the function may be tied. A thread that hangs
    in a job gets a substitute until it returns.
    """

    def __init__(
        self, caller: Caller, feed: Feed[Job], function: Handler, at_once: int, in_hand: set[Job]
    ) -> None:
        self._caller = caller
        self._feed = feed
        self._function = function
        self._at_once = at_once
        self._in_hand = in_hand
        self._context = contextvars.copy_context()
        self._process = os.getpid()
        self._idle: dict[Flag, None] = {}
        self._callers_job: Job | None = None
        self._error: BaseException | None = None
        self._lock = native_lock()
        self._hung: set[BaseJob] = set()
        self._surplus = 0
        """How many threads have to end, because as many have returned from jobs that hung."""

    def run(self) -> None:
        """Work until the feed has ended."""
        feed = self._feed
        feed.on_hang = self._replace
        feed.wakers.add(self._wake)
        try:
            if self._at_once == 1:
                self._take_jobs(is_caller=True)
            else:
                for _ in range(self._at_once):
                    threading.Thread(target=self._help, name="rolecast-worker", daemon=True).start()
                feed.until(feed.poll_ended)
                feed.poll()
        finally:
            note_hung(feed, False)
        if self._error is not None:
            raise self._error

    def _help(self) -> None:
        try:
            self._context.copy().run(self._take_jobs, is_caller=False)
        except BaseException as error:
            if self._process != os.getpid():
                raise
            self._fail(error)
        with self._lock:
            is_stuck = self._callers_job in self._hung and bool(self._feed.poll_ended())
            if is_stuck:
                note_hung(self._feed, True)
        if is_stuck:
            exit_without(self._feed)

    def _take_jobs(self, is_caller: bool) -> None:
        feed, flag = self._feed, own_flag()
        with closing(_Coroutines(self._function)) as coroutines:
            while not feed.driver.is_forked and (is_caller or not self._retires()):
                if (job := feed.poll()) is False:
                    return
                if job is None:
                    self._idle[flag] = None
                    if not feed.due_polls and (is_caller or not self._surplus):
                        flag.wait()
                    self._idle.pop(flag, None)
                elif feed.begin(job):
                    if is_caller:
                        self._callers_job = job
                    self._attempt(job, coroutines)

    def _attempt(self, job: Job, coroutines: _Coroutines) -> None:
        self._in_hand.add(job)
        try:
            result = self._call(job, coroutines)
        except BaseException as error:
            if self._process != os.getpid():
                raise
            if not is_failure(error):
                # Before this job ends, which frees its slot and may let the caller return.
                self._fail(error)
                raise
            self._caller.run(job._fail(error))
        else:
            body = job._end_unfinished() if job._is_unfinished(result) else job._encode(result)
            if not isinstance(body, Body):
                self._caller.run(body)
            elif self._feed.driver.is_forked or not self._feed.finish_if_short(job, body):
                # A file may belong to this thread or greenlet.
                self._caller.run(job._send_result(body))
        finally:
            self._in_hand.remove(job)
            if not (job._has_returned or self._feed.driver.is_forked):
                self._feed.end(job, job._abandon())

    def _call(self, job: Job, coroutines: _Coroutines) -> Returned:
        # What one job sets must not reach the next.
        context = contextvars.copy_context()
        try:
            result = context.run(databases.call_renewed, self._function, job)
            if isinstance(result, Awaitable):
                return context.run(coroutines.run, await_result(job, result))
            return result
        finally:
            job._is_running = False
            if job._is_left and self._process == os.getpid():
                self._recover(job)

    def _wake(self) -> None:
        """Wake only as many threads as have something to do."""
        for _ in range(int(min(len(self._idle), self._feed.due_polls))):
            with suppress(KeyError):
                self._idle.popitem()[0].set()

    def _replace(self, job: BaseJob) -> None:
        with self._lock:
            # Its function may have returned just now.
            if not job._is_running:
                return
            self._hung.add(job)
        try:
            start_thread(self._help, "rolecast-substitute")
        except RuntimeError as error:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        self._error = self._error or error
        self._feed.drain()

    def _recover(self, job: Job) -> None:
        with self._lock:
            if job not in self._hung:
                return
            self._hung.remove(job)
            self._surplus += 1
            if job is self._callers_job:
                note_hung(self._feed, False)
        for flag in list(self._idle):
            flag.set()

    def _retires(self) -> bool:
        """Say whether this thread is one too many, and count it out if so."""
        if not self._surplus:
            return False
        with self._lock:
            retires = self._surplus > 0
            self._surplus -= retires
        # It may have been woken for a job.
        self._wake()
        return retires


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
