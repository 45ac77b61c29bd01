"""The runner's side of the driver protocol, which docs/clients.md describes."""

import asyncio
import itertools
import json
import shlex
import time
from asyncio.subprocess import PIPE, Process
from collections import defaultdict
from contextlib import AsyncExitStack
from dataclasses import dataclass

from nodes import kill, spawn
from scenario import FEATURES
from values import Failure, Table, shorten

WITHIN_S = 45
"""How long any step may take. Only a failing scenario waits that long."""

_LINE_BYTES_MAX = 64 << 20


class Transcript:
    """What happened in one scenario, for the person who has to find out why it failed."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._lines: list[str] = []

    @property
    def seconds(self) -> float:
        """The time since the scenario began."""
        return time.monotonic() - self._began

    def add(self, line: str) -> None:
        """Record a line."""
        self._lines.append(f"    {self.seconds:6.2f} {shorten(line.rstrip())}")

    def text(self, last: int | None = None) -> str:
        """Return the last lines, or all."""
        return "\n".join(self._lines[-last:] if last else self._lines)


@dataclass(frozen=True)
class Driver:
    """A driver's command, and what the driver says about itself."""

    command: str
    name: str
    features: frozenset[str]

    @classmethod
    async def probe(cls, command: str) -> "Driver":
        """Start the driver once, and read its greeting."""
        transcript = Transcript()
        try:
            async with AsyncExitStack() as cleanup, asyncio.timeout(WITHIN_S):
                program = await Program.start("driver", command, {}, None, transcript, cleanup)
                hello = await program.next_event("hello")
        except (Failure, TimeoutError) as error:
            why = str(error) or "it sent no `hello` event"
            raise Failure(f"`{command}` is not a driver: {why}\n{transcript.text()}") from None
        features = frozenset(hello.get("features", ()))
        if unknown := features - FEATURES:
            raise Failure(f"`{command}` declares the unknown feature {min(unknown)!r}")
        return cls(command, str(hello.get("name", command)), features)


@dataclass(frozen=True)
class Call:
    """A step that a program has been given."""

    program: "Program"
    id: int
    response: "asyncio.Future[Table | None]"

    async def outcome(self) -> Table:
        """Wait for the response, which has `ok` or `error`."""
        response = await asyncio.shield(self.response)
        if response is None:
            raise Failure(self.program.why_ended)
        return response


class Program:
    """A running driver."""

    def __init__(self, name: str, process: Process, transcript: Transcript) -> None:
        self.name = name
        self.process = process
        self.why_ended = ""
        self._transcript = transcript
        self._ids = itertools.count(1)
        self._pending: dict[int, asyncio.Future[Table | None]] = {}
        self._events: dict[str, list[Table]] = defaultdict(list)
        self._has_news = asyncio.Event()
        self._readers = [asyncio.create_task(self._read()), asyncio.create_task(self._read_log())]

    @classmethod
    async def start(
        cls,
        name: str,
        command: str,
        env: dict[str, str],
        files: int | None,
        transcript: Transcript,
        cleanup: AsyncExitStack,
    ) -> "Program":
        """Start a driver, which `cleanup` kills."""
        pipes = {"stdin": PIPE, "stdout": PIPE, "stderr": PIPE, "limit": _LINE_BYTES_MAX}
        process = await spawn(shlex.split(command), files, env=env, **pipes)
        cleanup.push_async_callback(kill, process)
        return cls(name, process, transcript)

    def call(self, step: Table) -> Call:
        """Send a step."""
        if self.why_ended:
            raise Failure(self.why_ended)
        call = Call(self, next(self._ids), asyncio.get_running_loop().create_future())
        self._pending[call.id] = call.response
        line = json.dumps({"step": call.id, **step})
        self._transcript.add(f"{self.name} < {line}")
        assert self.process.stdin is not None, "it is a pipe"
        self.process.stdin.write(f"{line}\n".encode())
        return call

    async def next_event(self, name: str) -> Table:
        """Wait for the next event with this name."""
        while not self._events[name]:
            if self.why_ended:
                raise Failure(self.why_ended)
            self._has_news.clear()
            await self._has_news.wait()
        return self._events[name].pop(0)

    def unexpected_jobs(self) -> list[Table]:
        """Return the jobs that began without a step that expected them."""
        return self._events["job"]

    def close_input(self) -> None:
        """Tell the driver that there are no more steps."""
        assert self.process.stdin is not None, "it is a pipe"
        self.process.stdin.close()

    async def _read(self) -> None:
        assert self.process.stdout is not None, "it is a pipe"
        try:
            while line := await self.process.stdout.readline():
                self._transcript.add(f"{self.name} > {line.decode(errors='replace')}")
                self._on_line(json.loads(line))
            await self._readers[1]
            self.why_ended = f"{self.name} has exited with code {await self.process.wait()}"
        except (KeyError, TypeError, ValueError):
            self.why_ended = f"{self.name} wrote a line that is neither a response nor an event"
        self._has_news.set()
        for response in self._pending.values():
            response.set_result(None)

    def _on_line(self, line: Table) -> None:
        if "step" in line:
            self._pending.pop(line["step"]).set_result(line)
        else:
            self._events[line["event"]].append(line)
            self._has_news.set()

    async def _read_log(self) -> None:
        assert self.process.stderr is not None, "it is a pipe"
        while line := await self.process.stderr.readline():
            self._transcript.add(f"{self.name} ! {line.decode(errors='replace')}")
