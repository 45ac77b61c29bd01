"""HTTP and the client protocol, in a form that can stop reading and is cheap for each client."""

import asyncio
import json
import socket
import struct
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Self

from harness import HOST, Node

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

HELLO, CALL, RESPONSE, BATCH, CONTINUATION, CREDIT, PING, PONG = 1, 2, 3, 4, 5, 7, 8, 9
MORE = 128
PIECE_BYTES = 65_000


@dataclass(frozen=True)
class Answer:
    status: int
    body: bytes
    seconds: float

    def json(self) -> Any:
        return json.loads(self.body)


class Refused(Exception):
    """The node has not admitted a connection or a stream."""

    def __init__(self, answer: Answer) -> None:
        super().__init__(answer)
        self.answer = answer


class Http:
    """One connection at a time, for one request at a time."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._streams: Streams | None = None

    async def post(self, path: str, body: bytes | dict[str, Any] = b"") -> Answer:
        began = time.monotonic()
        content = body if isinstance(body, bytes) else json.dumps(body).encode()
        reader, writer = self._streams = self._streams or await _connect(self._node)
        writer.write(_head("POST", path, f"Content-Length: {len(content)}\r\n"))
        writer.write(content)
        status, fields = await _read_head(reader)
        text = await reader.readexactly(int(fields.get("content-length", 0)))
        if fields.get("connection") == "close" or status >= 400:
            self.close()
        return Answer(status, text, time.monotonic() - began)

    def close(self) -> None:
        if self._streams:
            self._streams[1].transport.abort()
        self._streams = None


class Stream:
    """The response to a GET. It reads only while somebody iterates over it."""

    def __init__(self, streams: Streams) -> None:
        self._reader, self._writer = streams

    @staticmethod
    async def open(node: Node, path: str) -> "Stream":
        return Stream(await _get(node, path, "", 200))

    async def events(self) -> AsyncIterator[tuple[str, bytes]]:
        """Yield the id and the data of each server-sent event."""
        rest = b""
        while size := int(await self._reader.readline(), 16):
            *events, rest = (rest + (await self._reader.readexactly(size + 2))[:-2]).split(b"\n\n")
            for event in events:
                fields = dict(line.partition(b": ")[::2] for line in event.split(b"\n"))
                yield fields.get(b"id", b"").decode(), fields.get(b"data", b"")

    async def skip(self, length: int) -> None:
        """Read a body of this length."""
        while length:
            length -= len(await self._reader.readexactly(min(length, 1 << 20)))

    def close(self) -> None:
        self._writer.transport.abort()


class Session:
    """A WebSocket with the client protocol."""

    def __init__(self, streams: Streams) -> None:
        self._reader, self._writer = streams
        self._frames = b""
        self._calls = 0

    @classmethod
    async def open(cls, node: Node, token: str | None = None) -> Self:
        fields = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
        fields += "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
        session = cls(await _get(node, "/v1/connection", fields, 101))
        session._send(HELLO, 0, json.dumps({"protocol": 1, "token": token}).encode())
        await session._expect(HELLO)
        return session

    async def subscribe(self, roles: list[str]) -> None:
        for role in roles:
            self._calls += 1
            self._send(CALL, self._calls, f"GET /v1/roles/{role}/messages\n\n".encode())
            self._send(CREDIT, self._calls, struct.pack(">II", 1 << 20, 0))
        for _ in roles:
            await self.next_batch()

    async def next_batch(self) -> bytes:
        return await self._expect(BATCH)

    def close(self) -> None:
        self._writer.transport.abort()

    def _send(self, kind: int, number: int, content: bytes) -> None:
        frame = struct.pack(">BII", kind, number, len(content)) + content
        length = struct.pack(">BH", 254, len(frame)) if len(frame) > 125 else b""
        # A mask of zeros leaves the content as it is.
        self._writer.write(b"\x82" + (length or bytes([128 + len(frame)])) + bytes(4) + frame)

    async def _expect(self, wanted: int) -> bytes:
        began = time.monotonic()
        while True:
            kind, _, content = await self._next_frame()
            if kind == wanted:
                return content
            if content:
                raise Refused(Answer(503, content, time.monotonic() - began))

    async def _next_frame(self) -> tuple[int, int, bytes]:
        """Return the kind, the id and the content of the next frame, which it answers if it is a ping."""
        if not self._frames:
            length = (await self._reader.readexactly(2))[1]
            if length > 125:
                extended = await self._reader.readexactly(2 if length == 126 else 8)
                length = int.from_bytes(extended, "big")
            self._frames = await self._reader.readexactly(length)
        kind, number, length = struct.unpack_from(">BII", self._frames)
        content, self._frames = self._frames[9 : 9 + length], self._frames[9 + length :]
        if kind == PING:
            self._send(PONG, number, b"")
        return kind, number, content


class Submitter(Session):
    """A client that waits for many jobs, which therefore stay in its node's memory."""

    def __init__(self, streams: Streams) -> None:
        super().__init__(streams)
        self._open: dict[int, tuple[float, asyncio.Future[Answer]]] = {}
        self._reading: asyncio.Task[None] | None = None

    async def submit(self, queue: str, payload: bytes) -> asyncio.Future[Answer]:
        """Send a job that needs no credit, and return the future of its result or refusal."""
        self._reading = self._reading or asyncio.create_task(self._read_answers())
        self._calls += 1
        answer = asyncio.get_running_loop().create_future()
        self._open[self._calls] = time.monotonic(), answer
        call = (
            f"POST /v1/queues/{queue}/jobs\ncontent-length: {len(payload)}\n\n".encode() + payload
        )
        for start in range(0, len(call), PIECE_BYTES):
            end = start + PIECE_BYTES
            kind = (CONTINUATION if start else CALL) + (MORE if end < len(call) else 0)
            self._send(kind, self._calls, call[start:end])
        await self._writer.drain()
        # Without congestion, `drain` would never let the answers be read.
        await asyncio.sleep(0)
        return answer

    async def _read_answers(self) -> None:
        while True:
            kind, number, content = await self._next_frame()
            if kind == RESPONSE:
                began, answer = self._open.pop(number)
                head, _, body = content.partition(b"\n\n")
                answer.set_result(Answer(int(head[:3]), body, time.monotonic() - began))


async def _connect(node: Node) -> Streams:
    own = socket.socket()
    # The kernel would otherwise read megabytes for a client that has stopped reading.
    own.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
    own.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    own.setblocking(False)
    await asyncio.get_running_loop().sock_connect(own, (HOST, node.port))
    return await asyncio.open_connection(sock=own)


async def _get(node: Node, path: str, fields: str, expected: int) -> Streams:
    began = time.monotonic()
    reader, writer = await _connect(node)
    writer.write(_head("GET", path, fields))
    status, head = await _read_head(reader)
    if status != expected:
        body = await reader.readexactly(int(head.get("content-length", 0)))
        writer.transport.abort()
        raise Refused(Answer(status, body, time.monotonic() - began))
    return reader, writer


def _head(method: str, path: str, fields: str) -> bytes:
    return f"{method} {path} HTTP/1.1\r\nHost: {HOST}\r\n{fields}\r\n".encode()


async def _read_head(reader: asyncio.StreamReader) -> tuple[int, dict[str, str]]:
    first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().lower().split("\r\n")
    return int(first.split()[1]), dict(line.partition(": ")[::2] for line in lines)
