"""A TCP proxy between one program and its node, which can stop a call at a chosen point.

It understands just enough HTTP to find the middle of a request or a response.
It reads no faster than it can write, so a slow reader looks slow to the node.
"""

import asyncio
import json
import re
import socket
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field

from harness import HOST, Failure

POINTS = ("before-request", "in-request", "before-response", "in-response", "in-stream")

_READ_BYTES = 64 * 1024
_LENGTH = re.compile(rb"(?i)\r\ncontent-length: *(\d+)")
_DRIP_PAUSE_S = 0.001


@dataclass
class Trap:
    """Stops the next request that contains `text`; for `in-stream`, the next response with it."""

    point: str
    text: bytes
    is_sprung: asyncio.Event = field(default_factory=asyncio.Event)
    is_released: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass
class Refusal:
    """The error with which the proxy answers every request that contains `text`."""

    text: bytes
    status: int
    type: str
    may_have_arrived: bool

    def response(self) -> bytes:
        """Write it as a node would."""
        problem = {
            "type": f"urn:rolecast:{self.type}",
            "status": self.status,
            "detail": "the scenario refuses this request",
            "may_have_arrived": self.may_have_arrived,
        }
        body = json.dumps(problem)
        head = f"HTTP/1.1 {self.status} Refused\r\nContent-Type: application/problem+json\r\n"
        return f"{head}Content-Length: {len(body)}\r\nConnection: close\r\n\r\n{body}".encode()


class Proxy:
    """Forwards connections to one node."""

    def __init__(self, port: int, node_port: int) -> None:
        self.port = port
        self.node_port = node_port
        self.trap: Trap | None = None
        self.refusal: Refusal | None = None
        self.is_dripping = False
        """Whether responses are forwarded one byte at a time."""
        self.connections = 0
        self.requests = bytearray()
        self.responses = bytearray()
        self._listener: socket.socket | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def open(self) -> None:
        """Accept connections."""
        # With `asyncio.start_server`, a connection that is just being accepted would survive `close`.
        self._listener = socket.create_server((HOST, self.port), backlog=4096)
        self._listener.setblocking(False)
        asyncio.get_running_loop().add_reader(self._listener, self._accept, self._listener)

    async def close(self) -> None:
        """Refuse connections and break the open ones, as a node does that has been killed."""
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
            self._listener = None
        await self.cut()

    async def cut(self) -> None:
        """Break every open connection."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def set_trap(self, point: str, text: str) -> Trap:
        """Replace the trap that has not caught a call yet."""
        if point not in POINTS:
            raise Failure(f"a trap is at one of {', '.join(POINTS)}, not at {point!r}")
        self.trap = Trap(point, text.encode())
        return self.trap

    def _accept(self, listener: socket.socket) -> None:
        try:
            client, _ = listener.accept()
        except (BlockingIOError, ConnectionError):
            return
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.connections += 1
        task = asyncio.create_task(self._serve(client))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: client.close())

    async def _serve(self, client: socket.socket) -> None:
        with ExitStack() as cleanup, suppress(OSError):
            reader, writer = await asyncio.open_connection(sock=client)
            cleanup.callback(writer.transport.abort)
            node_reader, node_writer = await asyncio.open_connection(HOST, self.node_port)
            cleanup.callback(node_writer.transport.abort)
            connection = _Connection(self, reader, writer, node_reader, node_writer)
            cleanup.callback(asyncio.create_task(connection.forward_requests()).cancel)
            await connection.forward_responses()
            writer.close()
            await writer.wait_closed()


@dataclass
class _Connection:
    proxy: Proxy
    client_reader: asyncio.StreamReader
    client_writer: asyncio.StreamWriter
    node_reader: asyncio.StreamReader
    node_writer: asyncio.StreamWriter
    trap: Trap | None = None
    """The trap that waits for the next response."""

    async def forward_requests(self) -> None:
        try:
            while data := await self.client_reader.read(_READ_BYTES):
                self.proxy.requests += data
                if (refusal := self.proxy.refusal) and refusal.text in data:
                    await self._refuse(refusal)
                    break
                trap = self._armed_trap(data, in_stream=False)
                if trap and trap.point.endswith("request"):
                    data = await _stop(trap, data, self.client_reader, self.node_writer)
                elif trap:
                    self.trap = trap
                self.node_writer.write(data)
                await self.node_writer.drain()
            self.node_writer.write_eof()
        except OSError:
            self.node_writer.transport.abort()

    async def forward_responses(self) -> None:
        while data := await self.node_reader.read(_READ_BYTES):
            self.proxy.responses += data
            trap = self.trap or self._armed_trap(data, in_stream=True)
            self.trap = None
            if trap:
                data = await _stop(trap, data, self.node_reader, self.client_writer)
            while self.proxy.is_dripping and len(data) > 1:
                self.client_writer.write(data[:1])
                await self.client_writer.drain()
                data = data[1:]
                await asyncio.sleep(_DRIP_PAUSE_S)
            self.client_writer.write(data)
            await self.client_writer.drain()

    def _armed_trap(self, data: bytes, in_stream: bool) -> Trap | None:
        trap = self.proxy.trap
        if trap is None or (trap.point == "in-stream") != in_stream or trap.text not in data:
            return None
        self.proxy.trap = None
        return trap

    async def _refuse(self, refusal: Refusal) -> None:
        response = refusal.response()
        self.proxy.responses += response
        self.client_writer.write(response)
        # Closing with an unread body would reset the connection, and could destroy the response.
        while await self.client_reader.read(_READ_BYTES):
            pass


async def _stop(
    trap: Trap, data: bytes, source: asyncio.StreamReader, sink: asyncio.StreamWriter
) -> bytes:
    """Forward what precedes the trap's point, wait for its release, and return the rest."""
    at = 0
    if trap.point == "in-stream":
        at = data.index(trap.text) + len(trap.text) // 2
    elif trap.point.startswith("in-"):
        at = _middle(data)
        while len(data) <= at and (more := await source.read(_READ_BYTES)):
            data += more
    sink.write(data[:at])
    await sink.drain()
    trap.is_sprung.set()
    await trap.is_released.wait()
    return data[at:]


def _middle(start: bytes) -> int:
    """Find the middle of the body, or of the head if the body is empty or of unknown length."""
    head, end, _ = start.partition(b"\r\n\r\n")
    length = _LENGTH.search(head)
    if length is None or int(length[1]) == 0:
        return len(head) // 2
    return len(head) + len(end) + int(length[1]) // 2
