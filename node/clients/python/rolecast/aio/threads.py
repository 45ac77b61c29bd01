"""Between the event loop and other threads."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import threading
from collections.abc import Awaitable, Callable, Generator
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class Background(Generic[T]):
    """A blocking function that runs in a thread of its own. It can be awaited, but need not be.

    The loop's executor would make it wait behind other work, and would delay the program's exit.
    """

    def __init__(self, function: Callable[[], T]) -> None:
        self._outcome: concurrent.futures.Future[T] = concurrent.futures.Future()
        self._outcome.set_running_or_notify_cancel()
        context = contextvars.copy_context()
        threading.Thread(target=context.run, args=(self._run, function), daemon=True).start()

    def __await__(self) -> Generator[Any, None, T]:
        return asyncio.wrap_future(self._outcome).__await__()

    def _run(self, function: Callable[[], T]) -> None:
        try:
            self._outcome.set_result(function())
        except StopIteration as error:
            # A future refuses to carry it, and would never be done.
            self._outcome.set_exception(RuntimeError(f"the function raised {error!r}"))
        except BaseException as error:
            self._outcome.set_exception(error)


class Closing:
    """The result of a `close`, which goes on by itself. It can be awaited, but need not be."""

    def __init__(self, wait: Callable[[], Awaitable[object]] | None = None) -> None:
        self._wait = wait

    def __await__(self) -> Generator[Any, None, None]:
        if self._wait is not None:
            yield from self._wait().__await__()
