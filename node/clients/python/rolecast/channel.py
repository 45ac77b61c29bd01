"""A TCP connection with optional TLS, which any thread can use.

It is made of `_socket` and of TLS in memory, because gevent ties its own sockets to one thread.
"""

from __future__ import annotations

import _socket
import contextlib
import io
import os
import select
import socket
import ssl
import weakref
from collections.abc import Callable, Mapping
from http.client import HTTPException, HTTPResponse
from typing import Any, cast

from .address import Address
from .greenlets import original, sockets

# The allocator maps larger buffers anew for every read.
READ_BYTES = 96 << 10

_poll = original(select, "poll") if hasattr(select, "poll") else None
_select = original(select, "select")


class TunnelRefused(ConnectionError):
    """A forward proxy has answered `CONNECT` with this status."""

    def __init__(self, status: int) -> None:
        super().__init__(f"it answers CONNECT with status {status}")
        self.status = status


class Channel:
    """It blocks for as long as the timeout of `sock` says. Only `shut_down` is thread-safe."""

    def __init__(self, address: Address, tls: ssl.SSLContext | None, within: float) -> None:
        self.address = address
        self.unsent = bytearray()
        """What the socket has not accepted yet."""
        self._tls: ssl.SSLObject | None = None
        self._proxy = address.proxy
        """The forward proxy that reads the requests, until there is a tunnel through it."""
        try:
            self._connect(within)
            if tls is not None and address.is_https:
                self.open_tunnel()
                self._shake_hands(tls)
        except (OSError, UnicodeError, HTTPException) as error:
            raise address.unreachable(error) from error

    def __del__(self) -> None:
        # No thread can be using the descriptor at this point.
        if hasattr(self, "sock"):
            self.sock.close()

    def send(self, data: bytes | memoryview = b"") -> None:
        """Write what is unsent, and then these bytes, as far as the socket accepts them."""
        if self._tls is not None:
            if data:
                self._tls.write(data)
            data = self._outgoing.read()
        unsent = self.unsent
        unsent += data
        try:
            while unsent:
                del unsent[: self.sock.send(unsent)]
        except BlockingIOError:
            pass

    def receive(self) -> bytes:
        """Give the next bytes, and none at the end."""
        if self._tls is None:
            return self.sock.recv(READ_BYTES)
        pieces = []
        while True:
            with contextlib.suppress(ssl.SSLWantReadError, ssl.SSLZeroReturnError):
                while piece := self._tls.read(READ_BYTES):
                    pieces.append(piece)
            if pieces or not self._incoming.write(self.sock.recv(READ_BYTES)):
                return b"".join(pieces)

    def request(self, line: str, fields: Mapping[str, str], body: bytes = b"") -> None:
        """Send an HTTP request such as `GET /v1/node`."""
        method, target = line.split(" ")
        host = self.address.http_host()
        target = self.address.path + target
        # Without Accept-Encoding, a proxy is free to compress the response.
        fields = {"Host": host, "Accept-Encoding": "identity", **fields}
        if self._proxy is not None:
            target = f"http://{host}{target}"
            fields |= self._proxy.fields
        self.send(_head(f"{method} {target}", fields) + body)

    def open_tunnel(self) -> None:
        """Have the forward proxy, if there is one, pass bytes on without reading them."""
        if self._proxy is None:
            return
        host = self.address.http_host(needs_port=True)
        self.send(_head(f"CONNECT {host}", {"Host": host, **self._proxy.fields}))
        with self.response() as response:
            if not 200 <= response.status < 300:
                raise TunnelRefused(response.status)
        self._proxy = None

    def response(self, receive: Callable[[], bytes] | None = None) -> HTTPResponse:
        """Read the head of an HTTP response, by default with `receive`."""
        response = HTTPResponse(cast(socket.socket, _Reader(receive or self.receive)))
        response.begin()
        return response

    def shut_down(self) -> None:
        """End the connection, and the wait of any thread for it."""
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)

    def _connect(self, within: float) -> None:
        family, kind, protocol, _, place = self.address.place
        self.sock: _socket.socket = sockets().socket(family, kind, protocol)
        _channels.add(self)
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(self.sock.close)
            self.sock.settimeout(within)
            self.sock.connect(place)
            self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            cleanup.pop_all()

    def _shake_hands(self, context: ssl.SSLContext) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, False, self.address.host)
        while True:
            with contextlib.suppress(ssl.SSLWantReadError):
                return self._tls.do_handshake()
            self.send()
            if not self._incoming.write(self.sock.recv(READ_BYTES)):
                self._incoming.write_eof()


class _Reader(io.RawIOBase):
    """A channel as `http.client` reads it."""

    def __init__(self, receive: Callable[[], bytes]) -> None:
        self._receive = receive
        self._rest = b""

    def makefile(self, _: str) -> io.BufferedReader:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._rest or self._receive()
        size = min(len(data), len(buffer))
        buffer[:size], self._rest = data[:size], data[size:]
        return size


class Bell:
    """Ends a `wait_for_sockets` from another thread or from a signal handler."""

    def __init__(self) -> None:
        self._ends = getattr(_socket, "socketpair", socket.socketpair)()
        for end in self._ends:
            end.setblocking(False)
        self.descriptor: int = self._ends[0].fileno()

    def __del__(self) -> None:
        for end in getattr(self, "_ends", ()):
            end.close()

    def ring(self) -> None:
        """Make the descriptor readable."""
        with contextlib.suppress(OSError):
            self._ends[1].send(b"!")

    def clear(self) -> None:
        """Undo the rings so far, of which there has to be one."""
        self._ends[0].recv(256)


def wait_for_sockets(reads: list[int], writes: list[int], seconds: float) -> list[int]:
    """Give the descriptors that are ready, as soon as there is one."""
    if _poll is None:
        readable, writable, _ = _select(reads, writes, [], seconds)
        return [*readable, *writable]
    poll = _poll()
    for descriptor in reads:
        poll.register(descriptor, select.POLLIN)
    for descriptor in writes:
        poll.register(descriptor, select.POLLIN | select.POLLOUT)
    return [descriptor for descriptor, _ in poll.poll(seconds * 1000)]


def _head(line: str, fields: Mapping[str, str]) -> bytes:
    lines = [f"{line} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
    return "\r\n".join([*lines, "", ""]).encode()


def _leave_to_parent() -> None:
    """Let go of all connections in a forked child, so that they end with the parent.

    The descriptors stay taken, because their socket objects will close them.
    Only such an object knows whether a descriptor is still its own: on macOS, every socket has inode 0.
    """
    for channel in list(_channels):
        with contextlib.suppress(OSError):
            if (descriptor := channel.sock.fileno()) >= 0:
                with socket.socket() as unconnected:
                    os.dup2(unconnected.fileno(), descriptor, inheritable=False)
    _channels.clear()


_channels: weakref.WeakSet[Channel] = weakref.WeakSet()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_leave_to_parent)
