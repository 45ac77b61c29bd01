"""Doing the jobs of a queue."""

from __future__ import annotations

import _thread
import inspect
import os
import socket
import threading
import time
from collections.abc import Awaitable, Callable, Generator, Iterator
from contextlib import ExitStack, closing
from functools import cached_property
from typing import Any, TypeAlias

from .caller import Caller
from .calls import Answer
from .connection import Interrupt
from .draining import drained_on_sigterm, echo_wait_s
from .errors import RolecastError
from .greenlets import NativeFlag, native_thread
from .jobs import (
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
from .payload import NO_JSON, Payload, body_of


class Job(BaseJob):
    """A job, which is this program's until it says `done` or `failed`."""

    def __init__(self, caller: Caller, queue: str, answer: Answer) -> None:
        super().__init__(queue, answer)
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


class Worker(BaseWorker):
    """Takes jobs on blocking connections, while a thread sends the heartbeats."""

    def __init__(self, caller: Caller, config: WorkerConfig, workers: Workers) -> None:
        super().__init__(caller, config)
        self._workers = workers
        self._poll = Interrupt()
        self._is_woken = threading.Event()
        self._is_over = threading.Event()
        self._has_news = NativeFlag()
        self._has_stopped = NativeFlag()

    def jobs(self) -> Generator[Job, None, None]:
        """Give jobs, one after the other, for as long as they are wanted."""
        with native_thread(self._send_heartbeats, "rolecast-alive"):
            yield from self._jobs()

    def run(self, function: Handler) -> None:
        """Do jobs with a function, whose exceptions are failures."""
        process = os.getpid()
        # The jobs are closed also after Ctrl-C, whose traceback would keep the last one in hand.
        with closing(_Coroutines(function)) as coroutines, closing(self.jobs()) as jobs:
            for job in jobs:
                try:
                    result = function(job)
                    if isinstance(result, Awaitable):
                        result = coroutines.run(await_result(job, result, self.config.time_limit))
                except BaseException as error:
                    if not is_failure(error) or process != os.getpid():
                        raise
                    self.blocking.run(job._fail(error))
                else:
                    self.blocking.run(job._finish(result, self.config))

    def drain(self) -> None:
        """Take no more jobs. Any thread and any signal handler may call this."""
        if not self.is_draining:
            super().drain()
            # Events and `threading.Thread` take locks that the interrupted code may hold.
            _thread.start_new_thread(self._withdraw_poll, ())

    def _jobs(self) -> Generator[Job, None, None]:
        self._workers.add(self)
        process = os.getpid()
        try:
            with drained_on_sigterm(self):
                while job := self._next_job():
                    try:
                        yield job
                    finally:
                        # A child that the job has forked passes here when it exits.
                        if process == os.getpid():
                            self.blocking.run(job._abandon())
                        self.job = None
                if seconds := echo_wait_s():
                    time.sleep(seconds)
        finally:
            self._workers.running.discard(self)
            self._is_over.set()
            self._has_stopped.set()
            self._has_news.set()

    def _withdraw_poll(self) -> None:
        # Closing only the sending half ends the poll, but a job that is on its way still arrives.
        self._poll.shut_down(socket.SHUT_WR)
        self._is_woken.set()
        if not self._is_over.wait(LEAVE_WITHIN_S):
            self._poll.shut_down(socket.SHUT_RDWR)

    def _next_job(self) -> Job | None:
        while not self.is_draining:
            try:
                answer = self.blocking.call(self._poll_call(), interrupt=self._poll)
            except RolecastError as error:
                self._is_woken.wait(self._pause_after(error))
                continue
            if self._has_job(answer):
                self._begin(job := Job(self.blocking, self.config.queue, answer))
                self._has_news.set()
                if not self.is_draining:
                    return job
                self.blocking.run(job._leave("back"))
        return None

    def _send_heartbeats(self) -> None:
        # Under gevent, a connection belongs to the thread that opened it.
        caller = Caller(self.blocking.endpoint)
        with closing(caller.connections):
            while not self._is_over.is_set():
                self._has_news.wait()
                job, pause = self.job, min(WATCHED_AFTER_S, self.config.heartbeat_s)
                while not self._has_stopped.wait(pause) and job is not None and job is self.job:
                    pause = caller.run(self._heartbeat(job))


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
