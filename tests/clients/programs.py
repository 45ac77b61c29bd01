"""The runner's side of the driver protocol, which docs/reference/client-protocol.md describes."""

import asyncio
import itertools
import json
import shlex
import time
from collections import defaultdict
from contextlib import AsyncExitStack
from dataclasses import dataclass
from subprocess import PIPE

from harness import PATIENCE_S, Failure, Lab, Process, aio
from nodes import with_files
from scenario import FEATURES
from values import Table, shorten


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
            async with AsyncExitStack() as cleanup, asyncio.timeout(PATIENCE_S):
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

    def __init__(
        self, name: str, process: Process, steps: asyncio.WriteTransport, transcript: Transcript
    ) -> None:
        self.name = name
        self.process = process
        self.why_ended = ""
        self._steps = steps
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
        lab = Lab()
        # Waiting for killed processes must not hold up other scenarios.
        cleanup.push_async_callback(aio.call, lab.close)
        words = [*with_files(files), *shlex.split(command)]
        # The command may have paths that are relative to the runner's directory.
        process = lab.start(*words, name=name, cwd=None, env=env, stdout=PIPE, stderr=PIPE)
        steps = await aio.writer(process.child.stdin)
        cleanup.callback(_drop, steps)
        program = cls(name, process, steps, transcript)
        for reader in program._readers:
            cleanup.callback(reader.cancel)
        return program

    def call(self, step: Table) -> Call:
        """Send a step."""
        if self.why_ended:
            raise Failure(self.why_ended)
        call = Call(self, next(self._ids), asyncio.get_running_loop().create_future())
        self._pending[call.id] = call.response
        line = json.dumps({"step": call.id, **step})
        self._transcript.add(f"{self.name} < {line}")
        self._steps.write(f"{line}\n".encode())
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
        self._steps.close()

    async def exited(self) -> int:
        """Wait for the exit, and return its code."""
        return await aio.call(self.process.wait, None)

    async def _read(self) -> None:
        stdout = await aio.reader(self.process.child.stdout)
        try:
            while line := await stdout.readline():
                self._transcript.add(f"{self.name} > {line.decode(errors='replace')}")
                self._on_line(json.loads(line))
            await self._readers[1]
            self.why_ended = f"{self.name} has exited with code {await self.exited()}"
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
        stderr = await aio.reader(self.process.child.stderr)
        while line := await stderr.readline():
            self._transcript.add(f"{self.name} ! {line.decode(errors='replace')}")


def _drop(steps: asyncio.WriteTransport) -> None:
    if steps.get_write_buffer_size():
        steps.abort()
    else:
        steps.close()
