"""What carries the frames: a WebSocket, or a streaming GET with POSTs.

A transport is opened by blocking calls, in a thread that does nothing else. After that, a WebSocket
never blocks, and plain HTTP has threads of its own.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections import deque
from collections.abc import Callable
from functools import lru_cache, partial
from http.client import HTTPException, HTTPResponse
from math import inf
from typing import TypeAlias

from . import frames
from .address import Address
from .calls import Answer, Endpoint
from .channel import READ_BYTES, Channel, TunnelRefused, wait_for_sockets
from .errors import NotSent, RolecastError
from .greenlets import Flag, start_thread
from .releases import refusal_of
from .session import SILENT_MAX_S

try:
    from websockets.frames import DATA_OPCODES, Frame, apply_mask  # type: ignore[attr-defined]
    from websockets.protocol import CLIENT, OPEN, Protocol
    from websockets.utils import accept_key, generate_key

    HAS_WEBSOCKETS = True
except ImportError:
    HAS_WEBSOCKETS = False

# Proxies close connections that are idle for longer, and what is sent at that moment would be lost.
_IDLE_MAX_S = 4.0
# A GET that outlasts a refused POST by this long belongs to another node. This is a guess.
_GET_ENDS_WITHIN_S = 0.3
# How long the greeting in a GET may lag behind the response to a later request. This is a guess.
_BUFFERED_AFTER_S = 1.0
_MESSAGE_BYTES_MAX = 4 << 20
# The first byte of a binary message in one frame, and the marks in the second (RFC 6455, section 5.2).
_WHOLE_BINARY, _MASKED, _LENGTH_FOLLOWS = 0x82, 0x80, 126
_KEY = "rolecast-connection"
# At the level DEBUG, the library would log the token and every payload.
_QUIET = logging.Logger("rolecast.websocket", logging.WARNING)


class NoUpgrade(Exception):
    """The handshake of WebSocket was answered with another status, which is the argument."""


class Buffered(Exception):
    """A proxy holds the response to a GET back until its end."""


class NoAffinity(ConnectionError):
    """A POST has reached a node that does not have its GET."""


class WebSocket:
    """Frames in the binary messages of a WebSocket.

    A short message that travels alone passes the library by, whose generality would be a fifth of
    the cost of a request.
    """

    def __init__(self, endpoint: Endpoint, address: Address, within: float) -> None:
        self.channel = Channel(address, endpoint.tls, within)
        try:
            self.channel.open_tunnel()
        except TunnelRefused as refusal:
            # Many proxies open tunnels only to port 443, but forward plain HTTP to any port.
            raise NoUpgrade(refusal.status) from refusal
        key = generate_key()
        upgrade = {
            "Connection": "Upgrade",
            "Upgrade": "websocket",
            "Sec-WebSocket-Version": "13",
            "Sec-WebSocket-Key": key,
        }
        # The library's own handshake does not give the body of every refusal.
        self.channel.request("GET /v1/connection", endpoint.fields() | upgrade)
        with self.channel.response() as response:
            accepted = response.getheader("Sec-WebSocket-Accept")
            if response.status != 101 or accepted != accept_key(key):
                raise NoUpgrade(response.status)
        self._protocol = Protocol(CLIENT, max_size=_MESSAGE_BYTES_MAX, logger=_QUIET)
        self._partial_bytes = 0
        """How much the library has of an unfinished WebSocket frame."""
        self.send([endpoint.hello()], [])

    def send(self, output: list[bytes], urgent: list[bytes]) -> None:
        """Write frames."""
        protocol = self._protocol
        if protocol.state is not OPEN:
            raise ConnectionError("the connection was closed")
        data = b"".join(urgent + output)
        if 0 < len(data) < 1 << 16:
            mask = os.urandom(4)
            self.channel.send(_short_header(len(data), _MASKED) + mask + apply_mask(data, mask))
            return
        for message in frames.messages_of(urgent + output):
            protocol.send_binary(message)
        self.channel.send(b"".join(protocol.data_to_send()))

    def receive(self) -> bytes:
        """Give the bytes of the messages that one read completes."""
        protocol = self._protocol
        if protocol.state is not OPEN or not (data := self.channel.receive()):
            raise ConnectionError("the connection was closed")
        if not self._partial_bytes and 4 < len(data) < 1 << 16:
            at = 4 if data[1] == _LENGTH_FOLLOWS else 2
            if data[:at] == _short_header(len(data) - at, 0):
                return data[at:]
        protocol.receive_data(data)
        self._partial_bytes += len(data)
        received = b""
        for event in protocol.events_received():
            assert isinstance(event, Frame), "the handshake is over"
            size = len(event.data)
            self._partial_bytes -= size + (
                2 if size < _LENGTH_FOLLOWS else 4 if size < 1 << 16 else 10
            )
            if event.opcode in DATA_OPCODES:
                received += event.data
        if replies := protocol.data_to_send():
            self.channel.send(b"".join(replies))
            if protocol.state is not OPEN:
                self.channel.shut_down()
        return received

    def close(self) -> bytes:
        """End it, and give the frames that the node is known not to have read."""
        self.channel.shut_down()
        return b""


class PlainHttp:
    """Frames in the body of one GET, and in POSTs."""

    def __init__(self, endpoint: Endpoint, address: Address, within: float) -> None:
        self.channel = Channel(address, endpoint.tls, within)
        self.channel.request("GET /v1/connection", endpoint.fields())
        # Only the greeting has a timeout.
        self.channel.sock.settimeout(_BUFFERED_AFTER_S)
        receive = partial(_receive_unbuffered, self.channel, endpoint, within)
        self._response = self.channel.response(receive)
        if (key := self._response.getheader(_KEY)) is None:
            raise refusal_of(address, answer_of(self._response).error())
        self._posts = _Poster(endpoint, address, key, within)
        self._urgent_posts = _Poster(endpoint, address, key, within)
        self._posts.post(endpoint.hello())

    def check_affinity(self) -> None:
        """Post once more, because a balancer may have found the right node by chance."""
        self._urgent_posts.post(frames.frame(frames.PONG, 0))

    def begin(self, on_bytes: Callable[[bytes], None], on_end: Callable[[Exception], None]) -> None:
        """Start its threads, which call these functions."""

        def read() -> None:
            try:
                while True:
                    on_bytes(self.receive())
            except (OSError, HTTPException, ValueError) as error:
                on_end(error)

        self.channel.sock.settimeout(None)
        start_thread(read, "rolecast-get")
        for poster in (self._posts, self._urgent_posts):
            start_thread(partial(poster.run, on_end), "rolecast-post")

    def send(self, output: list[bytes], urgent: list[bytes]) -> None:
        """Have frames posted."""
        self._posts.add(output)
        self._urgent_posts.add(urgent)

    def receive(self) -> bytes:
        """Wait for the next bytes."""
        if data := self._response.read1(READ_BYTES):
            return data
        raise ConnectionError("the connection was closed")

    def close(self) -> bytes:
        """End it, and give the frames that the node is known not to have read."""
        self.channel.shut_down()
        return self._posts.close() + self._urgent_posts.close()


class _Poster:
    """Sends one POST at a time."""

    def __init__(self, endpoint: Endpoint, address: Address, key: str, within: float) -> None:
        self._connect = partial(Channel, address, endpoint.tls, within)
        self._fields = endpoint.fields() | {_KEY: key}
        self._channel: Channel | None = None
        self._used_at = 0.0
        self._bytes_max = frames.MESSAGE_BYTES_MAX // 2
        self._unread: deque[bytes] = deque()
        self._changed = Flag()
        self._is_open = True

    def add(self, output: list[bytes]) -> None:
        if output:
            self._unread.extend(output)
            self._changed.set()

    def close(self) -> bytes:
        self._is_open = False
        self._changed.set()
        if channel := self._channel:
            channel.shut_down()
        return b"".join(self._take(inf))

    def run(self, on_end: Callable[[Exception], None]) -> None:
        while self._is_open:
            if not (taken := self._take(self._bytes_max)):
                self._changed.wait()
                continue
            try:
                self.post(message := b"".join(taken))
            except (OSError, HTTPException, RolecastError) as error:
                if isinstance(error, (NoAffinity, NotSent)):
                    self._unread.extendleft(reversed(taken))
                if isinstance(error, NotSent) and error.type == "too-large" and len(taken) > 1:
                    self._bytes_max = min(len(message), self._bytes_max) // 2 or 1
                    continue
                until = time.monotonic() + _GET_ENDS_WITHIN_S
                while self._is_open and (left := until - time.monotonic()) > 0:
                    self._changed.wait(left)
                on_end(error)
                return

    def post(self, message: bytes) -> None:
        channel = self._channel
        is_stale = time.monotonic() > self._used_at + _IDLE_MAX_S
        if channel is None or is_stale or wait_for_sockets([channel.sock.fileno()], [], 0):
            channel = self._channel = self._connect()
            channel.sock.settimeout(SILENT_MAX_S)
        fields = self._fields | {"Content-Length": str(len(message))}
        channel.request("POST /v1/connection", fields, message)
        answer = answer_of(response := channel.response())
        self._used_at = time.monotonic()
        if response.will_close:
            self._channel = None
        if answer.status != 204:
            error = answer.error()
            raise NoAffinity(error.detail) if error.type == "gone" else error

    def _take(self, bytes_max: float) -> list[bytes]:
        """Remove frames until they reach this length."""
        taken = []
        with contextlib.suppress(IndexError):
            while bytes_max > 0:
                taken.append(self._unread.popleft())
                bytes_max -= len(taken[-1])
        return taken


Transport: TypeAlias = WebSocket | PlainHttp


def answer_of(response: HTTPResponse) -> Answer:
    """Read the rest of an HTTP response."""
    with response:
        fields = {name.lower(): value for name, value in response.getheaders()}
        return Answer(response.status, fields, response.read())


def _receive_unbuffered(channel: Channel, endpoint: Endpoint, within: float) -> bytes:
    """Wait for bytes of a GET. If the node answers a later request first, a proxy holds them back."""
    with contextlib.suppress(TimeoutError):
        return channel.receive()
    probe = Channel(channel.address, endpoint.tls, within)
    probe.request("GET /v1/node", endpoint.fields())
    if (answer := answer_of(probe.response())).status >= 500:
        raise answer.error()
    with contextlib.suppress(TimeoutError):
        return channel.receive()
    raise Buffered


@lru_cache(maxsize=1024)
def _short_header(length: int, mark: int) -> bytes:
    """Give the header of a binary WebSocket message of less than 64 KiB, without its mask."""
    if length < _LENGTH_FOLLOWS:
        return bytes([_WHOLE_BINARY, mark | length])
    return bytes([_WHOLE_BINARY, mark | _LENGTH_FOLLOWS]) + length.to_bytes(2, "big")
