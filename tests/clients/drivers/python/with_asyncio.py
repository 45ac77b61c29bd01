"""The driver of the asyncio client: each step runs in a task of its own."""

import asyncio
import inspect
import sys
import time
from collections.abc import AsyncIterator
from typing import Any

import rolecast.aio
import steps
from steps import Running, Table

_FEATURES = ["cancel", "interrupt", "signals", "threads"]
_LINE_BYTES_MAX = 1 << 20


class Driver:
    """Reads steps on the event loop."""

    def __init__(self) -> None:
        self._mesh = rolecast.aio.Mesh()
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._messages: dict[rolecast.aio.Ownership, AsyncIterator[rolecast.aio.Message]] = {}

    async def run(self) -> None:
        """Do steps until the input ends."""
        steps.write({"event": "hello", "name": "asyncio", "features": _FEATURES})
        lines = asyncio.StreamReader(_LINE_BYTES_MAX)
        protocol = asyncio.StreamReaderProtocol(lines)
        await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
        async for line in lines:
            number, name, arguments = steps.parse(line)
            self._tasks[number] = asyncio.create_task(self._respond(number, name, arguments))

    async def _respond(self, number: int, name: str, arguments: Table) -> None:
        try:
            response = {"ok": steps.describe(await self._do(name, arguments))}
        except asyncio.CancelledError:
            response = {"error": {"kind": "cancelled"}}
        except Exception as error:  # noqa: BLE001
            response = {"error": steps.describe_error(error)}
        steps.write({"step": number, **response})

    async def _do(self, name: str, arguments: Table) -> Any:
        target: Any = arguments.get("on")
        if name == "connect":
            self._mesh = rolecast.aio.Mesh(**arguments)
            return None
        if name == "cancel":
            self._tasks[arguments["call"]].cancel()
            return None
        if name == "work":
            function = _echo if arguments.pop("echo", False) else _obey
            return await self._mesh.work(function=function, **arguments)
        if name == "next":
            return await self._next(target, arguments.get("event"))
        if name == "read":
            return await _read(target, arguments["count"])
        if name == "close":
            return await target.__aexit__()
        if name == "next-part":
            return await anext(target.job.parts(), None)
        if name in ("return", "throw", "reject", "block"):
            is_obeyed = asyncio.Event()
            target.orders.put_nowait((name, arguments, is_obeyed))
            await is_obeyed.wait()
            return None
        result = steps.call(self._mesh, name, arguments)
        if name in ("kept-read", "kept-dead"):
            return [item async for item in result]
        return await result if inspect.isawaitable(result) else result

    async def _next(self, source: Any, name: str | None) -> Any:
        if isinstance(source, rolecast.aio.Ownership):
            source = self._messages.setdefault(source, source.messages())
        async for event in source:
            if steps.is_wanted(event, name):
                return event
        return None


async def _read(events: rolecast.aio.Events, count: int) -> list[Any]:
    found: list[Any] = []
    while len(found) < count and steps.collect(await anext(events, None), found):
        pass
    return found


async def _echo(job: rolecast.aio.Job) -> bytes:
    return job.payload


async def _obey(job: rolecast.aio.Job) -> Any:
    running = Running(job, asyncio.Queue())
    running.announce()
    while True:
        try:
            name, arguments, is_obeyed = await running.orders.get()
        except asyncio.CancelledError:
            steps.write({"event": "interrupted"})
            raise
        if name == "block":
            # Blocking the event loop is the purpose of this step.
            time.sleep(arguments["seconds"])  # noqa: ASYNC251
        is_obeyed.set()
        if name == "return":
            return steps.returned(arguments)
        if name == "throw":
            kind = asyncio.CancelledError if arguments.get("cancellation") else RuntimeError
            raise kind(arguments["reason"])
        if name == "reject":
            await job.reject(arguments["reason"])
            return None


def main() -> None:
    """Run the driver."""
    asyncio.run(Driver().run())
