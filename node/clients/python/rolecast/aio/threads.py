"""Between the event loop and other threads."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import os
import threading
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from queue import SimpleQueue
from typing import Any, Generic, TypeAlias, TypeVar

T = TypeVar("T")

_Work: TypeAlias = Callable[[], Callable[[], None]]
"""Runs a function, and gives what announces its outcome."""


class Pool:
    """Threads that each run one function after another. There are as many as were ever busy at once."""

    def __init__(self) -> None:
        self._idle: list[SimpleQueue[_Work | None]] = []
        self._inboxes: list[SimpleQueue[_Work | None]] = []

    def start(self, work: _Work) -> None:
        """Give an idle thread, or else a new one, something to do."""
        if not self._idle:
            inbox: SimpleQueue[_Work | None] = SimpleQueue()
            threading.Thread(target=self._serve, args=(inbox,), daemon=True).start()
            self._inboxes.append(inbox)
            self._idle.append(inbox)
        self._idle.pop().put(work)

    def close(self) -> None:
        """Have each thread end when its function has returned."""
        for inbox in self._inboxes:
            inbox.put(None)

    def _serve(self, inbox: SimpleQueue[_Work | None]) -> None:
        process = os.getpid()
        # A child that a function has forked gets no further one.
        while process == os.getpid() and (work := inbox.get()):
            announce = work()
            # First, so that the function that follows this one finds the thread idle.
            self._idle.append(inbox)
            announce()
            del work, announce


class Background(Generic[T]):
    """A blocking function that runs in a thread of its own, or of a pool. It can be awaited, but need not be.

    The loop's executor would make it wait behind other work, and would delay the program's exit.
    """

    def __init__(self, function: Callable[[], T], pool: Pool | None = None) -> None:
        self._outcome: concurrent.futures.Future[T] = concurrent.futures.Future()
        self._outcome.set_running_or_notify_cancel()
        context = contextvars.copy_context()

        def work() -> Callable[[], None]:
            return context.run(self._run, function)

        if pool is None:
            threading.Thread(target=lambda: work()(), daemon=True).start()
        else:
            pool.start(work)

    def __await__(self) -> Generator[Any, None, T]:
        return asyncio.wrap_future(self._outcome).__await__()

    def _run(self, function: Callable[[], T]) -> Callable[[], None]:
        try:
            return partial(self._outcome.set_result, function())
        except StopIteration as error:
            # A future refuses to carry it, and would never be done.
            failure = RuntimeError(f"the function raised {error!r}")
            return partial(self._outcome.set_exception, failure)
        except BaseException as error:
            return partial(self._outcome.set_exception, error)


class Closing:
    """The result of a `close`, which goes on by itself. It can be awaited, but need not be."""

    def __init__(self, wait: Callable[[], Awaitable[object]] | None = None) -> None:
        self._wait = wait

    def __await__(self) -> Generator[Any, None, None]:
        if self._wait is not None:
            yield from self._wait().__await__()
