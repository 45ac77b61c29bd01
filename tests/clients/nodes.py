"""Real nodes on loopback, which a scenario may stall, stop and start again."""

import asyncio
import json
import os
import signal
import socket
from asyncio.subprocess import DEVNULL, PIPE, STDOUT, Process
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any

from values import Failure, Table

HOST = "127.0.0.1"
POLL_S = 0.03

TOKENS = {"admin": "admin-" + 32 * "a", "shop": "shop-" + 32 * "s"}
"""The tokens of the node `guarded`. The shop may use only the roles that begin with `shop:`."""

_FLAGS = {
    "main": ["--elector", "1/1", "--store", "store"],
    "edge": ["--site", "fra", "--host", "edge-1"],
    "guarded": ["--http-token-file", "token", "--http-tokens", "tokens.toml"],
}


async def spawn(command: list[str], files: int | None = None, **options: Any) -> Process:
    """Start a process in a group of its own, with at most `files` open files."""
    if files is not None:
        command = ["sh", "-c", f'ulimit -n {files} && exec "$@"', "sh", *command]
    env = {name: value for name, value in os.environ.items() if not name.startswith("ROLECAST")}
    env |= options.pop("env", {})
    try:
        return await asyncio.create_subprocess_exec(
            *command, env=env, start_new_session=True, **options
        )
    except OSError as error:
        raise Failure(f"cannot run {command[0]}: {error.strerror}") from None


async def kill(process: Process) -> None:
    """End a process and its children."""
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    await process.wait()


async def stall(process: Process) -> None:
    """Send SIGSTOP, and wait until it has stopped every thread."""
    process.send_signal(signal.SIGSTOP)
    while not _is_stopped(process.pid):
        await asyncio.sleep(POLL_S)


def reserve_port(cleanup: AsyncExitStack) -> int:
    """Choose a port that refuses connections, and that the system gives to no other socket.

    A server with SO_REUSEADDR can still listen there, so the port stays its own during a restart.
    """
    placeholder = cleanup.enter_context(socket.socket())
    placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    placeholder.bind((HOST, 0))
    return int(placeholder.getsockname()[1])


class Mesh:
    """The nodes of one mesh. Each starts when a scenario first uses it."""

    def __init__(self, binary: str, folder: Path, cleanup: AsyncExitStack) -> None:
        self.binary = binary
        self.folder = folder
        self.cleanup = cleanup
        self.node_files: int | None = None
        self._nodes: dict[str, Node] = {}
        self._starting = asyncio.Lock()

    @classmethod
    async def create(cls, binary: str, folder: Path, cleanup: AsyncExitStack) -> "Mesh":
        """Write the secret and the tokens of a mesh into a folder."""
        mesh = cls(os.path.abspath(binary) if "/" in binary else binary, folder, cleanup)
        shop = f'[shop]\ntoken = "{TOKENS["shop"]}"\nsend = ["shop:*"]\nhold = ["shop:*"]\n'
        for name, text in {"token": TOKENS["admin"], "tokens.toml": shop}.items():
            (folder / name).touch(0o600)
            (folder / name).write_text(text)
        created = await mesh._run(["secret", "new", "--out", "mesh.secret"], b"")
        if created["code"]:
            raise Failure(f"`{binary} secret new` failed: {created['text']}")
        return mesh

    async def node(self, name: str) -> "Node":
        """Return a node that has been started once."""
        if name not in _FLAGS:
            raise Failure(f"there is no node {name!r}, only {', '.join(_FLAGS)}")
        seed = None if name == "main" else await self.node("main")
        async with self._starting:
            if name not in self._nodes:
                node = Node(self, name, seed)
                await node.start()
                self._nodes[name] = node
        return self._nodes[name]

    async def send_lines(self, role: str, lines: bytes) -> Table:
        """Send each line as a message with `rolecast send`, and wait for the acknowledgements."""
        seed = await self.node("main")
        patience = ["--wait", "60s", "--timeout", "60s"]
        return await self._run(["send", role, *patience, *_joining(seed)], lines)

    async def spawn(self, arguments: list[str], files: int | None, **options: Any) -> Process:
        """Start the `rolecast` command in this mesh's folder."""
        # A daemon that runs on this machine must not be found.
        env = {"ROLECAST_ATTACH": str(self.folder / "no-daemon.sock")}
        process = await spawn([self.binary, *arguments], files, cwd=self.folder, env=env, **options)
        self.cleanup.push_async_callback(kill, process)
        return process

    async def _run(self, arguments: list[str], stdin: bytes) -> Table:
        process = await self.spawn(arguments, None, stdin=PIPE, stdout=PIPE, stderr=STDOUT)
        output, _ = await process.communicate(stdin)
        return {"code": process.returncode, "text": output.decode(errors="replace")}


class Node:
    """A node that keeps its id, its store and its HTTP port when it restarts."""

    process: Process

    def __init__(self, mesh: Mesh, name: str, seed: "Node | None") -> None:
        self.name = name
        self.port = reserve_port(mesh.cleanup)
        self.id = ""
        self.address = ""
        self._mesh = mesh
        self._seed = seed

    async def start(self) -> None:
        """Start the process, and wait until it is ready."""
        arguments = ["node", "--json", "--http", f"{HOST}:{self.port}", "--state-dir", self.name]
        arguments += [*_FLAGS[self.name], *_joining(self._seed)]
        log = self._mesh.folder / f"{self.name}.log"
        with log.open("wb") as output:
            self.process = await self._mesh.spawn(
                arguments, self._mesh.node_files, stdin=DEVNULL, stdout=output, stderr=output
            )
        while not await self._is_ready():
            if self.process.returncode is not None:
                raise Failure(f"the node {self.name} did not start: {log.read_text()}")
            await asyncio.sleep(POLL_S)
        about = (await self.call("GET /v1/node"))["json"]
        self.id = about["node"]
        self.address = about["addr"]

    async def call(self, request: str, body: str = "", headers: Table | None = None) -> Table:
        """Make an HTTP request without the client under test."""
        fields = {"Host": HOST, "Content-Length": len(body.encode()), **(headers or {})}
        if self.name == "guarded":
            fields["Authorization"] = f"Bearer {TOKENS['admin']}"
        head = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        reader, writer = await asyncio.open_connection(HOST, self.port)
        try:
            # With HTTP/1.0, the body of the response ends with the connection.
            writer.write(f"{request} HTTP/1.0\r\n{head}\r\n{body}".encode())
            response = await reader.read()
        finally:
            writer.close()
        if not response:
            raise ConnectionResetError("the node closed the connection without a response")
        text = response.partition(b"\r\n\r\n")[2].decode(errors="replace")
        result: Table = {"status": int(response.split(maxsplit=2)[1]), "text": text}
        with suppress(ValueError):
            result["json"] = json.loads(text)
        return result

    async def _is_ready(self) -> bool:
        try:
            return bool((await self.call("GET /readyz"))["status"] == 200)
        except ConnectionError:
            return False


def _is_stopped(pid: int) -> bool:
    try:
        stats = [path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/stat")]
    except OSError:
        # A thread has just ended.
        return False
    return all(stat.rpartition(") ")[2].startswith("T") for stat in stats)


def _joining(seed: Node | None) -> list[str]:
    flags = ["--listen", f"{HOST}:0", "--secret-file", "mesh.secret"]
    return flags if seed is None else [*flags, "--seed", seed.address]
