"""Between the event loop and other threads."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import threading
from collections.abc import Callable, Coroutine, Generator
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


class LoopThread:
    """An event loop in a thread of its own, which goes on while the program's loop is blocked.

    It runs while at least one `with` block uses it. At its end it calls `close`.
    """

    def __init__(self, name: str, close: Callable[[], object]) -> None:
        self._name = name
        self._close = close
        self._users = 0

    def __enter__(self) -> None:
        if not self._users:
            self.loop = asyncio.new_event_loop()
            threading.Thread(
                target=self._run, args=(self.loop,), name=self._name, daemon=True
            ).start()
        self._users += 1

    def __exit__(self, *_: object) -> None:
        self._users -= 1
        if not self._users:
            call_soon(self.loop, self.loop.stop)

    def start(self, coroutine: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Run a coroutine on the loop."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        with contextlib.closing(loop):
            loop.run_forever()
            loop.run_until_complete(self._wind_up())

    async def _wind_up(self) -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._close()
        # Transports close their sockets in the next turn.
        await asyncio.sleep(0)


class Finished:
    """The result of a `close` that had nothing to wait for. It can be awaited, but need not be."""

    def __await__(self) -> Generator[Any, None, None]:
        yield from ()


def call_soon(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Call a function on a loop, from any thread, unless the loop is closed."""
    with contextlib.suppress(RuntimeError):
        loop.call_soon_threadsafe(function)
