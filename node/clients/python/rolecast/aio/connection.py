"""One HTTP/1.1 connection (RFC 9112) on an asyncio transport.

Requests are written as bytes, and answers are matched with them in order, so that requests may be
pipelined. A body ends after its length, with its last chunk, or with the connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import os
import socket
from collections import deque
from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple, Protocol

from ..calls import Answer

_READ_BYTES = 64 * 1024
_HEAD_BYTES_MAX = 64 * 1024
# A stream is not read further ahead of its consumer.
_UNREAD_BYTES_MAX = 256 * 1024


class NotHttp(ConnectionError):
    """The peer sent something that is not an HTTP response."""


class Waiter(Protocol):
    """What waits for an answer, such as a future."""

    def done(self) -> bool:
        """Say whether it has stopped waiting."""

    def set_result(self, answer: Answer, /) -> None:
        """Take the answer."""

    def set_exception(self, error: OSError, /) -> None:
        """Take the reason why there is none."""


class _Expect(enum.Enum):
    """What the next bytes of a response are."""

    HEAD = enum.auto()
    BODY = enum.auto()
    REST = enum.auto()
    CHUNK_SIZE = enum.auto()
    CHUNK = enum.auto()
    TRAILER = enum.auto()


class _Head(NamedTuple):
    status: int
    headers: Mapping[str, str]
    length: int | None
    is_chunked: bool
    will_close: bool


class Connection(asyncio.BufferedProtocol):
    """A connection to a node."""

    transport: asyncio.Transport
    sock: socket.socket

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.waiters: deque[Waiter] = deque()
        """One for each request that is not answered yet."""
        self.is_open = True
        self.is_stream = False
        """Whether an answer with status 200 is given without its body, which `read` then gives."""
        self.silence_max: float | None = None
        """After how many seconds of waiting without a byte it counts as broken."""
        self.silent_s = 0.0
        self.idle_since = 0.0
        self._buffer = memoryview(bytearray(_READ_BYTES))
        self._rest = b""
        self._expect = _Expect.HEAD
        self._head = _Head(0, {}, None, False, False)
        self._left = 0
        self._pieces: list[bytes] = []
        self._unread = 0
        self._is_streaming = False
        self._is_write_paused = False
        self._error: OSError | None = None
        self._progress: asyncio.Future[None] | None = None

    @property
    def is_writable(self) -> bool:
        """Whether it is open, and its transport is not about to report its loss."""
        return self.is_open and not self.transport.is_closing()

    def write(self, data: bytes | memoryview) -> None:
        """Send bytes. If the transport has just closed they are dropped, where uvloop would raise."""
        if not self.transport.is_closing():
            self.transport.write(data)

    def shut_down_sending(self) -> None:
        """Close the sending half, also below TLS."""
        if not self.is_writable:
            return
        # The socket object of uvloop has no working `shutdown`.
        with contextlib.suppress(OSError):
            borrowed = socket.socket(fileno=self.sock.fileno())
            try:
                borrowed.shutdown(socket.SHUT_WR)
            finally:
                borrowed.detach()

    async def drain(self) -> None:
        """Wait until more can be written, an answer has come, or the connection is closed."""
        await asyncio.sleep(0)
        while self._is_write_paused and self.is_open and self.waiters:
            await self._wait()
        self.silent_s = 0.0

    async def read(self) -> bytes:
        """Give the next bytes of a stream, and none at its end. It may be cancelled."""
        while not self._pieces:
            if not self.is_open:
                if self._error is not None:
                    raise self._error
                return b""
            await self._wait()
        piece = b"".join(self._pieces)
        self._pieces.clear()
        if self._unread > _UNREAD_BYTES_MAX and self.is_writable:
            self.transport.resume_reading()
        self._unread = 0
        return piece

    def close(self, error: OSError | None = None) -> None:
        """Close it at once; requests that are not answered fail."""
        if not self.is_open:
            return
        self.is_open, self._error = False, error
        if self.loop.is_closed():
            return
        self.transport.abort()
        self._wake()
        while self.waiters:
            if not (waiter := self.waiters.popleft()).done():
                waiter.set_exception(error or ConnectionError("the connection was closed"))

    def handle_tick(self, seconds: float) -> None:
        """Count silence while something is awaited, and close after too much of it."""
        if self.silence_max is not None and (self.waiters or self._progress is not None):
            if self.silent_s >= self.silence_max:
                self.close(TimeoutError("timed out"))
            self.silent_s += seconds

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Note the transport."""
        self.transport = transport  # type: ignore[assignment]
        self.sock = transport.get_extra_info("socket")
        self._is_tls = transport.get_extra_info("ssl_object") is not None

    def connection_lost(self, error: Exception | None) -> None:
        """End a body that lasts as long as the connection, and fail what else waits."""
        if error is None and self.is_open and self._expect is _Expect.REST:
            self._on_end()
        elif error is not None and self.waiters and not self._is_tls:
            # A write fails if the node refused the request early, and its answer is still unread.
            with contextlib.suppress(OSError):
                self._feed(os.read(self.sock.fileno(), _READ_BYTES))
        self.close(error if isinstance(error, OSError) else None)

    def pause_writing(self) -> None:
        """Make `drain` wait."""
        self._is_write_paused = True

    def resume_writing(self) -> None:
        """Let `drain` return."""
        self._is_write_paused = False
        self._wake()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Give the buffer into which the transport reads."""
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Parse what the transport has read."""
        self.silent_s = 0.0
        self._feed(self._buffer[:nbytes].tobytes())

    def _feed(self, data: bytes) -> None:
        if self._rest:
            data, self._rest = self._rest + data, b""
        at, end = 0, len(data)
        try:
            while at < end and self.is_open:
                at = self._on_head(data, at) if self._head.status == 0 else self._on_body(data, at)
        except ValueError as error:
            self.close(NotHttp(str(error)))

    def _on_head(self, data: bytes, at: int) -> int:
        if not self.waiters:
            raise ValueError("an answer came without a request")
        end = data.find(b"\r\n\r\n", at)
        if end < 0:
            if not b"HTTP/".startswith(data[at : at + 5]):
                raise ValueError("the answer has no status line")
            return self._keep(data, at)
        head, at = _parse_head(data[at:end]), end + 4
        status, headers, length, is_chunked, will_close = head
        if status < 200:
            return at
        if length is not None and at + length <= len(data) and not (will_close or self.is_stream):
            # The usual case: all of the answer came in one piece.
            self._answer(Answer(status, headers, data[at : at + length]))
            return at + length
        self._head, self._left = head, length or 0
        unframed = _Expect.CHUNK_SIZE if is_chunked else _Expect.REST
        self._expect = unframed if length is None else _Expect.BODY
        if self.is_stream and status == 200:
            self._is_streaming = True
            self._answer(Answer(status, headers, b""))
        if length == 0:
            self._on_end()
        return at

    def _on_body(self, data: bytes, at: int) -> int:
        if self._left:
            piece = data[at : at + self._left]
            self._left -= len(piece)
            self._on_piece(piece)
            if not self._left and self._expect is _Expect.BODY:
                self._on_end()
            return at + len(piece)
        if self._expect is _Expect.REST:
            self._on_piece(data[at:])
            return len(data)
        end = data.find(b"\r\n", at)
        if end < 0:
            return self._keep(data, at)
        self._on_line(data[at:end])
        return end + 2

    def _on_line(self, line: bytes) -> None:
        """Take a line between the chunks of a body."""
        if self._expect is _Expect.CHUNK_SIZE:
            self._left = int(line.partition(b";")[0], 16)
            if self._left < 0:
                raise ValueError("a chunk has a negative size")
            self._expect = _Expect.CHUNK if self._left else _Expect.TRAILER
        elif self._expect is _Expect.CHUNK:
            if line:
                raise ValueError("a chunk is longer than its size")
            self._expect = _Expect.CHUNK_SIZE
        elif not line:
            self._on_end()

    def _keep(self, data: bytes, at: int) -> int:
        if len(data) - at > _HEAD_BYTES_MAX:
            raise ValueError("a line of the answer is too long")
        self._rest = data[at:]
        return len(data)

    def _on_piece(self, piece: bytes) -> None:
        self._pieces.append(piece)
        if self._is_streaming:
            self._unread += len(piece)
            if self._unread > _UNREAD_BYTES_MAX >= self._unread - len(piece):
                self.transport.pause_reading()
            self._wake()

    def _on_end(self) -> None:
        head = self._head
        self._head, self._expect = head._replace(status=0), _Expect.HEAD
        if not self._is_streaming:
            body, self._pieces = b"".join(self._pieces), []
            self._answer(Answer(head.status, head.headers, body))
        if head.will_close or self.is_stream:
            self.close()

    def _answer(self, answer: Answer) -> None:
        if not (waiter := self.waiters.popleft()).done():
            waiter.set_result(answer)
        if self._progress is not None:
            self._wake()

    async def _wait(self) -> None:
        self._progress = self.loop.create_future()
        try:
            await self._progress
        finally:
            self._progress = None

    def _wake(self) -> None:
        if self._progress is not None and not self._progress.done():
            self._progress.set_result(None)


def lines_of(fields: Mapping[str, str]) -> bytes:
    """Write the fields of a request."""
    return "".join(f"{name}: {value}\r\n" for name, value in fields.items()).encode("latin-1")


@lru_cache(maxsize=64)
def _parse_head(text: bytes) -> _Head:
    """Parse a status line and its headers. Those of a busy connection repeat."""
    first, *lines = text.decode("latin-1").split("\r\n")
    version, _, rest = first.partition(" ")
    if not version.startswith("HTTP/1."):
        raise ValueError("the answer has no status line")
    status = int(rest[:3])
    fields = (line.partition(":") for line in lines)
    # Python's other white space includes bytes with which a character of UTF-8 may end.
    headers = {name.lower(): value.strip(" \t") for name, _, value in fields}
    is_chunked = "chunked" in headers.get("transfer-encoding", "").lower()
    length = None
    if status in (204, 304):
        length = 0
    elif not is_chunked and "content-length" in headers:
        length = int(headers["content-length"])
        if length < 0:
            raise ValueError("the answer has a negative length")
    will_close = version == "HTTP/1.0" or "close" in headers.get("connection", "").lower()
    return _Head(
        status, headers, length, is_chunked, will_close or not (is_chunked or length is not None)
    )
