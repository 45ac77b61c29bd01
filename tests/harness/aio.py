"""The harness for asyncio: `await aio.call(process.stall)`, and a process's pipes as streams."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import IO, ParamSpec, TypeVar

from .waiting import PATIENCE_S, Attempts

P = ParamSpec("P")
T = TypeVar("T")

_LINE_BYTES_MAX = 64 << 20


async def call(function: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> T:
    """Call a blocking function in a thread of its own, which a cancellation abandons.

    The pool of `asyncio.to_thread` has so few threads that some long waits would block all others.
    """
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()

    def work() -> None:
        try:
            outcome.set_result(function(*arguments, **options))
        except Exception as error:  # noqa: BLE001
            outcome.set_exception(error)

    threading.Thread(target=work, daemon=True).start()
    return await asyncio.wrap_future(outcome)


async def eventually(read: Callable[[], Awaitable[T | None]], what: str = "a condition") -> T:
    """Await `read` until its value is true, and return that value."""
    attempts = Attempts(what, PATIENCE_S)
    while not (value := await read()):
        await asyncio.sleep(attempts.pause_after(value))
        attempts.begin()
    return value


async def reader(pipe: IO[bytes] | None) -> asyncio.StreamReader:
    """Take over an output of `Process.child` that was started as a pipe."""
    assert pipe is not None, "the output is not a pipe"
    stream = asyncio.StreamReader(_LINE_BYTES_MAX)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stream), pipe)
    return stream


async def writer(pipe: IO[bytes] | None) -> asyncio.WriteTransport:
    """Take over the input of `Process.child`. Its writes never block. Close it before the lab."""
    assert pipe is not None, "the input is not a pipe"
    transport, _ = await asyncio.get_running_loop().connect_write_pipe(asyncio.Protocol, pipe)
    return transport
