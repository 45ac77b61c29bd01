"""A TCP proxy between one program and its node, which can stop a call at a chosen point.

It sees the frames of the client protocol in both transports, and anything else as chunks of bytes.
It reads no faster than it can write, so a slow reader looks slow to the node.
"""

import asyncio
import json
import re
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field

import frames
from frames import Frame
from harness import HOST, Failure

POINTS = ("before-request", "in-request", "before-response", "in-response", "in-stream")

_READ_BYTES = 64 * 1024
_UPGRADE = re.compile(rb"(?i)\r\nupgrade: *websocket")
_KEY = re.compile(rb"(?i)\r\nrolecast-connection: *(\w+)")
_LENGTH = re.compile(rb"(?i)\r\ncontent-length: *(\d+)")
_END_OF_HEAD = b"\r\n\r\n"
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
    type: str | None
    """Without one, it is the error page of a proxy."""
    may_have_arrived: bool

    def response(self, to: Frame, is_upgraded: bool) -> bytes:
        """Write it for a call, or else for a request over HTTP."""
        problem = {
            "type": f"urn:rolecast:{self.type}",
            "status": self.status,
            "detail": "the scenario refuses this request",
            "may_have_arrived": self.may_have_arrived,
        }
        kind, body = "application/problem+json", json.dumps(problem)
        if self.type is None:
            kind, body = "text/html", "<h1>No route</h1>"
        if to.kind == frames.CALL:
            content = f"{self.status}\ncontent-type: {kind}\n\n{body}".encode()
            return frames.response(to.id, content, is_upgraded)
        head = f"HTTP/1.1 {self.status} Refused\r\nContent-Type: {kind}\r\n"
        return f"{head}Content-Length: {len(body)}\r\nConnection: close\r\n\r\n{body}".encode()


class Proxy:
    """Forwards connections to its nodes in turn."""

    def __init__(self, port: int, node_ports: list[int], upgrades: bool) -> None:
        self.port = port
        self.node_ports = node_ports
        self.upgrades = upgrades
        """Whether it passes the header `Upgrade` on."""
        self.trap: Trap | None = None
        self.refusal: Refusal | None = None
        self.is_dripping = False
        """Whether responses are forwarded one byte at a time."""
        self.connections = 0
        self.requests = bytearray()
        self.responses = bytearray()
        self.streams: dict[bytes, _Connection] = {}
        """The GETs that carry frames, by their keys."""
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
        port = self.node_ports[(self.connections - 1) % len(self.node_ports)]
        task = asyncio.create_task(self._serve(client, port))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: client.close())

    async def _serve(self, client: socket.socket, port: int) -> None:
        with ExitStack() as cleanup, suppress(OSError, EOFError):
            reader, writer = await asyncio.open_connection(sock=client)
            cleanup.callback(writer.transport.abort)
            node_reader, node_writer = await asyncio.open_connection(HOST, port)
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
    trap: tuple[Trap, int] | None = None
    """The trap that waits for the response to the call with this id."""
    stream: "_Connection | None" = None
    """The GET that carries the responses to the calls in the current POST."""
    has_frames: bool = False
    is_upgraded: bool = False
    is_answered: asyncio.Event = field(default_factory=asyncio.Event)
    writing: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def forward_requests(self) -> None:
        try:
            async for frame in self._requests():
                data = frame.message
                self.proxy.requests += data
                if (refusal := self.proxy.refusal) and refusal.text in data:
                    await self._refuse(refusal, frame)
                    continue
                trap = self._armed_trap(data, in_stream=False)
                if trap and trap.point.endswith("request"):
                    data = await _stop(trap, data, self.node_writer)
                elif trap:
                    (self.stream or self).trap = trap, frame.id
                self.node_writer.write(data)
                await self.node_writer.drain()
            self.node_writer.write_eof()
        except (OSError, EOFError):
            self.node_writer.transport.abort()

    async def forward_responses(self) -> None:
        async for frame in self._responses():
            async with self.writing:
                await self._forward_response(frame)

    async def _requests(self) -> AsyncIterator[Frame]:
        while head := await _head(self.client_reader):
            if not self.proxy.upgrades:
                head = _UPGRADE.sub(b"", head)
            yield Frame(0, 0, head)
            key, length = _KEY.search(head), _LENGTH.search(head)
            self.stream = self.proxy.streams.get(key[1]) if key else None
            if not (self.stream and length):
                break
            for frame in frames.split(await self.client_reader.readexactly(int(length[1]))):
                yield frame
        if _UPGRADE.search(head):
            await self.is_answered.wait()
        async for frame in self._read(self.client_reader):
            yield frame

    async def _responses(self) -> AsyncIterator[Frame]:
        while (head := await _head(self.node_reader)).startswith(b"HTTP/1.1 204"):
            yield Frame(0, 0, head)
        if key := _KEY.search(head):
            self.proxy.streams[key[1]] = self
        self.is_upgraded = head.startswith(b"HTTP/1.1 101")
        self.has_frames = self.is_upgraded or bool(key)
        self.is_answered.set()
        yield Frame(0, 0, head)
        if key:
            async for frame in frames.read_chunked(self.node_reader):
                yield frame
        async for frame in self._read(self.node_reader):
            yield frame

    def _read(self, source: asyncio.StreamReader) -> AsyncIterator[Frame]:
        return frames.read(source) if self.is_upgraded else _chunks(source)

    async def _forward_response(self, frame: Frame) -> None:
        data = frame.message
        self.proxy.responses += data
        trap = self._armed_trap(data, in_stream=True)
        is_response = frame.kind in (frames.RESPONSE, frames.BATCH) or not self.has_frames
        if self.trap and self.trap[1] == frame.id and is_response:
            trap, self.trap = self.trap[0], None
        if trap:
            data = await _stop(trap, data, self.client_writer)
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

    async def _refuse(self, refusal: Refusal, frame: Frame) -> None:
        response = refusal.response(frame, self.is_upgraded)
        answering = self.stream if self.stream and frame.kind == frames.CALL else self
        async with answering.writing:
            self.proxy.responses += response
            answering.client_writer.write(response)
        if answering is not self:
            # The POST has stated its length.
            self.node_writer.write(frames.filler(len(frame.message)))
        elif not self.is_upgraded:
            # Closing with an unread body would reset the connection, and could destroy the response.
            await self.client_reader.read()
            raise EOFError


async def _head(source: asyncio.StreamReader) -> bytes:
    """Read the head of a request or a response, or nothing at the connection's end."""
    try:
        return await source.readuntil(_END_OF_HEAD)
    except asyncio.IncompleteReadError:
        return b""


async def _chunks(source: asyncio.StreamReader) -> AsyncIterator[Frame]:
    while data := await source.read(_READ_BYTES):
        yield Frame(0, 0, data)


async def _stop(trap: Trap, data: bytes, sink: asyncio.StreamWriter) -> bytes:
    """Forward what precedes the trap's point, wait for its release, and return the rest."""
    at = 0
    if trap.point == "in-stream":
        at = data.index(trap.text) + len(trap.text) // 2
    elif trap.point.startswith("in-"):
        at = len(data) // 2
    sink.write(data[:at])
    await sink.drain()
    trap.is_sprung.set()
    await trap.is_released.wait()
    return data[at:]
