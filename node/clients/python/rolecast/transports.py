"""What carries the frames: a WebSocket, or a streaming GET with POSTs.

A transport is opened by blocking calls, in a thread that does nothing else. After that, a WebSocket
never blocks, and plain HTTP has threads of its own.
"""

from __future__ import annotations

import json
import logging
import os
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import lru_cache, partial
from http.client import BadStatusLine, HTTPException, HTTPResponse, RemoteDisconnected
from typing import TypeAlias

from . import frames
from .address import Address
from .calls import Answer, Endpoint
from .channel import READ_BYTES, Channel, wait_for_sockets
from .connection import Connection, Exchange, Outcome
from .errors import NotSent, RolecastError, Unreachable, error_of, reason_of
from .greenlets import Flag, start_thread
from .session import SILENT_MAX_S

try:
    from websockets.frames import DATA_OPCODES, Frame, apply_mask  # type: ignore[attr-defined]
    from websockets.protocol import CLIENT, OPEN, Protocol
    from websockets.utils import accept_key, generate_key

    HAS_WEBSOCKETS = True
except ImportError:
    HAS_WEBSOCKETS = False

CONNECT_WITHIN_S = 10.0
# With several addresses, a silent one must not use up the leases. This is a guess.
_NEXT_ADDRESS_AFTER_S = 3.0
# Proxies close connections that are idle for longer, and what is sent at that moment would be lost.
_IDLE_MAX_S = 4.0
# A GET that outlasts a refused POST by this long belongs to another node. This is a guess.
_GET_ENDS_WITHIN_S = 0.3
# With these, a proxy says that it has no node, and not that it refuses WebSocket.
_NO_ROUTE = {404, 429, 500, 502, 503, 504}
_MESSAGE_BYTES_MAX = 4 << 20
# The first byte of a binary message in one frame, and the marks in the second (RFC 6455, section 5.2).
_WHOLE_BINARY, _MASKED, _LENGTH_FOLLOWS = 0x82, 0x80, 126
_KEY = "rolecast-connection"
# At the level DEBUG, the library would log the token and every payload.
_QUIET = logging.Logger("rolecast.websocket", logging.WARNING)


class _NoUpgrade(Exception):
    """Something between here and the node does not pass WebSocket on."""


class NoAffinity(ConnectionError):
    """A POST has reached a node that does not have its GET."""


class WebSocket:
    """Frames in the binary messages of a WebSocket.

    A short message that travels alone passes the library by, whose generality would be a fifth of
    the cost of a request.
    """

    def __init__(self, endpoint: Endpoint, address: Address, within: float) -> None:
        self.channel = Channel(address, endpoint.tls, within)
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
            if response.status in _NO_ROUTE:
                raise _refusal(address, response)
            accepted = response.getheader("Sec-WebSocket-Accept")
            if response.status != 101 or accepted != accept_key(key):
                raise _NoUpgrade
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
        if not self._partial_bytes and len(data) < 1 << 16:
            message = data[2:] if len(data) < 2 + _LENGTH_FOLLOWS else data[4:]
            if message and data.startswith(_short_header(len(message), 0)):
                return message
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
        self._response = self.channel.response()
        if (key := self._response.getheader(_KEY)) is None:
            raise _refusal(address, self._response)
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
        return b"".join(iter(self._take, b""))

    def run(self, on_end: Callable[[Exception], None]) -> None:
        while self._is_open:
            if not (message := self._take()):
                self._changed.wait()
                continue
            try:
                self.post(message)
            except (OSError, HTTPException, RolecastError) as error:
                if isinstance(error, (NoAffinity, NotSent)):
                    self._unread.appendleft(message)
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

    def _take(self) -> bytes:
        message = bytearray()
        while len(message) < frames.MESSAGE_BYTES_MAX // 2:
            try:
                message += self._unread.popleft()
            except IndexError:
                break
        return bytes(message)


Transport: TypeAlias = WebSocket | PlainHttp


@dataclass
class Greeted:
    """A node that has been reached."""

    connection: Connection
    transport: Transport | None
    """None behind a balancer that has neither WebSocket nor affinity."""


def dial(
    endpoint: Endpoint, former: Connection | None, on_outcome: Callable[[Exchange, Outcome], None]
) -> Greeted | RolecastError:
    """Try each IP address once. A node that stops or is not ready is the last resort.

    If the program has had a `former` connection, whatever answers instead of a node is a passing error.
    """
    last_resort: Greeted | None = None
    errors: list[RolecastError] = []
    for address, within in _candidates(endpoint, former, errors):
        try:
            greeted = _greet(endpoint, Connection(address, on_outcome), within)
        except Exception as error:
            errors.append(_not_sent(address, error, has_reached=former is not None))
            continue
        if not greeted.connection.is_last_resort:
            return greeted
        last_resort = last_resort or greeted
    if last_resort is not None:
        return last_resort
    # The choice decides whether calls are repeated. Another node would refuse a wrong token too.
    chosen = max(errors, key=_precedence)
    detail = "; ".join(dict.fromkeys(error.detail for error in errors))
    return type(chosen)(detail, type=chosen.type, status=chosen.status)


def answer_of(response: HTTPResponse) -> Answer:
    """Read the rest of an HTTP response."""
    with response:
        fields = {name.lower(): value for name, value in response.getheaders()}
        return Answer(response.status, fields, response.read())


@lru_cache(maxsize=1024)
def _short_header(length: int, mark: int) -> bytes:
    """Give the header of a binary WebSocket message of less than 64 KiB, without its mask."""
    if length < _LENGTH_FOLLOWS:
        return bytes([_WHOLE_BINARY, mark | length])
    return bytes([_WHOLE_BINARY, mark | _LENGTH_FOLLOWS]) + length.to_bytes(2, "big")


def _candidates(
    endpoint: Endpoint, former: Connection | None, errors: list[RolecastError]
) -> Iterator[tuple[Address, float]]:
    """Give what to try, and for how long: first the former node, or last if that was left."""
    names = [str(address) for address in endpoint.addresses]
    first = names.index(str(former.address)) if former else 0
    known = former.address.place if former else ()
    is_left = former is not None and (former.is_in_doubt or former.is_last_resort)
    last_within = CONNECT_WITHIN_S if len(names) == 1 else _NEXT_ADDRESS_AFTER_S
    postponed = []
    for named in endpoint.addresses[first:] + endpoint.addresses[:first]:
        try:
            resolved = sorted(named.resolve(), key=lambda address: address.place != known)
        except (OSError, UnicodeError) as error:
            errors.append(named.unreachable(error))
            continue
        for address in resolved:
            if is_left and address.place == known:
                postponed.append((address, last_within))
            else:
                yield address, last_within if address is resolved[-1] else _NEXT_ADDRESS_AFTER_S
    yield from postponed


def _precedence(error: RolecastError) -> tuple[bool, bool]:
    return error.status == 401, error.is_temporary


def _greet(endpoint: Endpoint, connection: Connection, within: float) -> Greeted:
    if HAS_WEBSOCKETS:
        try:
            return _await_hello(connection, WebSocket(endpoint, connection.address, within))
        except _NoUpgrade:
            pass
    try:
        transport = PlainHttp(endpoint, connection.address, within)
        greeted = _await_hello(connection, transport)
        transport.check_affinity()
    except NoAffinity:
        return Greeted(connection, None)
    return greeted


def _await_hello(connection: Connection, transport: Transport) -> Greeted:
    received = b""
    while True:
        received += transport.receive()
        for kind, _, content in frames.split(received)[0]:
            if kind == frames.CLOSE:
                raise error_of(json.loads(content)["status"], "json", content)
            if kind == frames.HELLO:
                connection.handle_bytes(received)
                return Greeted(connection, transport)


def _refusal(address: Address, response: HTTPResponse) -> RolecastError:
    error = answer_of(response).error()
    if error.type not in ("not-found", "unauthorized"):
        return error
    detail = (
        f"the node at {address} is too old for this client, which needs release 0.1.4: "
        f"upgrade the nodes before their clients, or check the address ({error.detail})"
    )
    return NotSent(detail, type="needs-upgrade")


def _not_sent(address: Address, error: Exception, has_reached: bool) -> RolecastError:
    if isinstance(error, BadStatusLine) and not isinstance(error, RemoteDisconnected):
        detail = f"what answers at {address} is no Rolecast node: it does not speak HTTP"
        error = NotSent(detail, type="foreign")
    if not isinstance(error, RolecastError):
        return address.unreachable(error)
    if has_reached and error.type in ("foreign", "certificate", "needs-upgrade"):
        return Unreachable(f"no node answers at {address}: {reason_of(error)}", type="unreachable")
    kind = Unreachable if isinstance(error, Unreachable) else NotSent
    return kind(error.detail, type=error.type, status=error.status)
