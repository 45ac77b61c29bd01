"""Where a node is, and the connections to it."""

from __future__ import annotations

import contextlib
import os
import select
import socket
import ssl
import threading
import time
import weakref
from collections import deque
from http.client import HTTPConnection, HTTPSConnection
from urllib.parse import quote, urlsplit

from .errors import NotSent, Unreachable, reason_of

# A node closes connections that are idle for longer, and what is sent at that moment would be lost.
IDLE_MAX_S = 5.0
CONNECT_WITHIN_S = 10.0
_IDLE_CONNECTIONS_MAX = 16
_BLOCK_BYTES = 256 * 1024
# A peer that vanished without a word is noticed after about half a minute.
_KEEPALIVE = {"TCP_KEEPIDLE": 15, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}


class Address:
    """The address of a node: `http://127.0.0.1:7480`, `https://[2001:db8::1]:7480/mesh`."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError(f"{url!r} is no address such as http://127.0.0.1:7480")
        if parts.username is not None or parts.query or parts.fragment:
            raise ValueError(f"{url!r} has more than a host, a port and a path; use token=...")
        self.is_https = parts.scheme == "https"
        self.host = parts.hostname
        self.port = parts.port or (443 if self.is_https else 80)
        self.path = quote(parts.path.rstrip("/"), safe="/%:@!$&'()*+,;=")

    def __str__(self) -> str:
        return f"{'https' if self.is_https else 'http'}://{self.authority}{self.path}"

    @property
    def authority(self) -> str:
        """The host and the port."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def unreachable(self, error: BaseException) -> NotSent:
        """Explain why no connection could be opened, and what to do about it."""
        if isinstance(error, ssl.SSLCertVerificationError):
            return NotSent(
                f"the certificate of {self} is not trusted ({error.verify_message}); if it is its "
                "own, name it: Mesh(..., tls=ssl.create_default_context(cafile=...))",
                type="certificate",
            )
        reason = reason_of(error)
        if isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError):
            detail = f"{self} does not speak HTTPS ({reason}); try http://"
            is_plain = getattr(error, "reason", None) == "WRONG_VERSION_NUMBER"
            return Unreachable(detail, type="foreign" if is_plain else "unreachable")
        return Unreachable(
            f"no node answers at {self} ({reason}), and nothing was sent; "
            f"start one with `rolecast node --http {self.authority}`, or with `rolecast dev`",
            type="unreachable",
        )


class Interrupt:
    """Lets another thread end the wait for an answer."""

    def __init__(self) -> None:
        # Reentrant, because finalizers and signal handlers run between any two statements.
        self._lock = threading.RLock()
        self._sock: socket.socket | None = None
        self._how: int | None = None

    def watch(self, sock: socket.socket) -> None:
        """Note the connection on which the answer is awaited."""
        with self._lock:
            self._sock = sock
            if self._how is not None:
                shut_down(sock, self._how)

    def unwatch(self) -> bool:
        """Forget the connection; say whether it can be used again."""
        with self._lock:
            self._sock = None
            return self._how is None

    def shut_down(self, how: int) -> None:
        """Shut down this connection, and every later one, as `socket.shutdown` does."""
        with self._lock:
            self._how = how
            if self._sock is not None:
                shut_down(self._sock, how)


class Connections:
    """Opens connections to a node, and keeps those that are idle for the next call.

    Threads may share it: each connection is in the hands of one at a time.
    """

    def __init__(self, address: Address, tls: ssl.SSLContext | None) -> None:
        self.address = address
        self._tls = tls
        # Its methods are atomic, so that no lock can be left locked in a forked process.
        self._idle: deque[tuple[HTTPConnection, float, int]] = deque(maxlen=_IDLE_CONNECTIONS_MAX)
        weakref.finalize(self, _close_all, self._idle)

    def take(self, within: float) -> HTTPConnection:
        """Give an idle connection, or a new one."""
        while self._idle:
            try:
                connection, idle_since, process = self._idle.pop()
            except IndexError:
                break
            is_fresh = time.monotonic() < idle_since + IDLE_MAX_S
            if is_fresh and process == os.getpid() and not is_closed(connection.sock):
                return connection
            connection.close()
        return self.open(within)

    def give_back(self, connection: HTTPConnection) -> None:
        """Keep a connection for the next call."""
        self._idle.append((connection, time.monotonic(), os.getpid()))

    def open(self, within: float = CONNECT_WITHIN_S) -> HTTPConnection:
        """Open a connection; `Unreachable` says that there is none."""
        address = self.address
        if address.is_https:
            connection: HTTPConnection = HTTPSConnection(
                address.host,
                address.port,
                timeout=within,
                context=self._tls,
                blocksize=_BLOCK_BYTES,
            )
        else:
            connection = HTTPConnection(
                address.host, address.port, timeout=within, blocksize=_BLOCK_BYTES
            )
        try:
            connection.connect()
        except OSError as error:
            connection.close()
            raise address.unreachable(error) from error
        prepare(connection.sock)
        return connection

    def close(self) -> None:
        """Close the idle connections."""
        _close_all(self._idle)


def shut_down(sock: socket.socket, how: int) -> None:
    """Shut down a socket that may be closed already, and on which another thread may wait."""
    with contextlib.suppress(OSError):
        # The method of a TLS socket would take the encryption away from under a reading thread.
        socket.socket.shutdown(sock, how)


def _leave_to_parent() -> None:
    """Let go of all connections in a forked child, so that they end with the parent.

    The descriptors stay taken, because their socket objects will close them.
    """
    for descriptor, inode in _inodes.items():
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(descriptor), inode):
                with socket.socket() as unconnected:
                    os.dup2(unconnected.fileno(), descriptor, inheritable=False)
    _inodes.clear()


# What each descriptor was when it last belonged to a connection.
_inodes: dict[int, os.stat_result] = {}
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_leave_to_parent)


def prepare(sock: socket.socket) -> None:
    """Have the system probe a silent connection, and keep it from forked children."""
    if hasattr(os, "register_at_fork"):
        _inodes[sock.fileno()] = os.fstat(sock.fileno())
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in _KEEPALIVE.items():
        # Not every system has them.
        option = getattr(socket, name, None)
        if option is not None:
            sock.setsockopt(socket.IPPROTO_TCP, option, value)


def is_closed(sock: socket.socket | None) -> bool:
    """Say whether the node has closed an idle connection: nothing else can come there."""
    if sock is None:
        return True
    if hasattr(select, "poll"):
        poll = select.poll()
        poll.register(sock, select.POLLIN)
        return bool(poll.poll(0))
    return bool(select.select([sock], [], [], 0)[0])


def _close_all(idle: deque[tuple[HTTPConnection, float, int]]) -> None:
    while idle:
        try:
            idle.pop()[0].close()
        except IndexError:
            return
