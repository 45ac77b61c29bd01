"""Runs a session on its transports.

The program never calls the session: it *posts* functions, which is atomic, so that signal handlers,
finalizers and Ctrl-C can come between any two statements. A *turn* reads, runs the posted functions,
and writes what they have produced together.

A thread takes the turns and runs the timers, so that renewals and heartbeats go on whatever the
program does. An event loop takes turns too, as a *guest*, which saves two switches of threads for each
call. While it does, the thread leaves the socket to it, and only looks every few milliseconds.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from typing import TypeAlias

from .address import Address
from .calls import Endpoint
from .channel import Bell, wait_for_sockets
from .connection import DOUBTED_AFTER_S, Connection, Exchange, Upload
from .detached import Detached
from .dialing import NO_AFFINITY, Dial, Greeted
from .errors import RolecastError, reason_of
from .greenlets import native_ident, native_lock, start_thread
from .outbox import Buffered, Outbox
from .session import SILENT_MAX_S, Session
from .transports import NoAffinity, PlainHttp, Transport, WebSocket

logger = logging.getLogger("rolecast")

Task: TypeAlias = Callable[[], object] | Exchange | Buffered
"""What the program can post: a function to run, a call to start, or a message for the outbox."""

# How long a guest that has become blocked can delay a frame. This is a guess.
_STAND_BY_S = 0.02
# A socket that is idle, or was not read for longer, may have been closed, which a write would not notice.
_TRUSTED_S = 0.005


class Driver:
    """The session of one `Mesh` in one process. Its thread runs while there is anything to do."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.session = Session(endpoint)
        self.outbox = Outbox(endpoint, self.session)
        self.posted: deque[Task] = deque()
        """What the next turn does."""
        self.websocket: WebSocket | None = None
        """That of the latest connection."""
        self.guest: object = None
        """Who is taking the current turn, unless it is the thread."""
        self.guest_socket: WebSocket | None = None
        """What a guest reads."""
        self.has_guest = False
        """Set by an active guest, and cleared by the thread."""
        self.is_standing_by = False
        """Whether the thread will soon take a turn without being woken."""
        self.is_forked = False
        self._endpoint = endpoint
        self._transports: dict[Connection, Transport] = {}
        self._turning = native_lock()
        self._running = native_lock()
        self._bell: Bell | None = None
        self._read_at = 0.0
        self._is_closing = False
        self._reading_files: set[Exchange] = set()
        _drivers.add(self)

    def post(self, task: Task) -> None:
        """Have a function run or a call started. `Unreachable` says that there is no thread for it."""
        self.posted.append(task)
        try:
            self.wake()
        except RolecastError:
            with contextlib.suppress(ValueError):
                self.posted.remove(task)
            raise

    def wake(self) -> None:
        """Have the thread take a turn.

        It leaves no mark by which a later call could do less, because that call may come from a
        signal handler that has interrupted this one.
        """
        if self.is_forked:
            return
        if bell := self._bell:
            bell.ring()
            return
        try:
            start_thread(partial(self._run, Bell()), "rolecast")
        except (OSError, RuntimeError) as error:
            if not self._running.locked():
                raise self._endpoint.addresses[0].unreachable(error) from error

    def close(self) -> None:
        """Close the connections as soon as no call is open."""
        if self._running.locked():
            self.post(partial(setattr, self, "_is_closing", True))

    def turn(self, guest: object, reads: bool) -> None:
        """Do whatever is possible without waiting."""
        thread = native_ident()
        with self._turning:
            try:
                _in_turn.add(thread)
                self.guest = guest
                now = time.monotonic()
                if reads or not self.session.exchanges or now > self._read_at + _TRUSTED_S:
                    self._read_at = now
                    self._read()
                self._run_posted()
                if guest is None:
                    self._keep_house(now)
                self._write()
            except BaseException as error:
                # A signal handler has raised in a guest's thread, perhaps in the middle of a frame.
                for connection in list(self._transports):
                    self._disconnect(connection, error)
                raise
            finally:
                self.guest = None
                _in_turn.discard(thread)

    def read_block(self, upload: Upload) -> None:
        """Read the next block of an upload's file. It blocks."""
        connection = upload.exchange.connection
        block: bytes | memoryview | Exception = b""
        try:
            if upload.blocks is not None and not upload.is_over:
                block = next(upload.blocks, b"")
        except Exception as error:
            block = error
        self.post(partial(self._reading_files.discard, upload.exchange))
        if connection is not None:
            self.post(partial(connection.handle_block, upload, block))

    def _run_posted(self) -> None:
        posted, start, outbox = self.posted, self.session.start, self.outbox
        while posted:
            task = posted.popleft()
            if isinstance(task, tuple):
                outbox.taken.append(task)
                continue
            if outbox.taken:
                outbox.send_taken(collects=self.guest is None)
            start(task) if isinstance(task, Exchange) else task()
        if outbox.taken:
            outbox.send_taken(collects=self.guest is None)

    def _run(self, bell: Bell) -> None:
        """Take the turns, unless another thread does."""
        while self._running.acquire(False):
            self._bell = bell
            self._take_turns(bell)
            self._bell = None
            self._running.release()
            if not (self.posted or self._is_needed()):
                return

    def _take_turns(self, bell: Bell) -> None:
        ready: list[int] | None = []
        while ready is not None:
            self.is_standing_by, self.has_guest = self.has_guest, False
            try:
                self.turn(None, reads=ready != [bell.descriptor])
            except Exception:
                logger.exception("the connection to the node has failed")
            ready = self._wait(bell)

    def _is_needed(self) -> bool:
        session = self.session
        return bool(self._transports or session.exchanges) or session.poll_deadline() < inf

    def _wait(self, bell: Bell) -> list[int] | None:
        """Wait until a turn is due, and give the ready descriptors; None if nothing can happen."""
        reads, writes = [bell.descriptor], []
        with self._turning:
            if not (self.is_standing_by or self._is_needed()):
                return None
            due_at = self.session.poll_deadline()
            for connection, transport in self._transports.items():
                due_at = min(due_at, self._silence_ends_at(connection))
                if not isinstance(transport, WebSocket):
                    continue
                if transport.channel.unsent:
                    writes.append(transport.channel.sock.fileno())
                elif not (self.is_standing_by and transport is self.guest_socket):
                    reads.append(transport.channel.sock.fileno())
        seconds = min(due_at - time.monotonic(), _STAND_BY_S if self.is_standing_by else 3600.0)
        ready = wait_for_sockets(reads, writes, 0.0 if self.posted else max(0.0, seconds))
        if bell.descriptor in ready:
            bell.clear()
        return ready

    def _silence_ends_at(self, connection: Connection) -> float:
        """Say when a silent connection is put in doubt or, after that, ended."""
        if not connection.is_in_doubt:
            return connection.heard_at + DOUBTED_AFTER_S
        if connection is self.session.current:
            return connection.heard_at + SILENT_MAX_S
        return connection.replace_at

    def _read(self) -> None:
        for connection, transport in list(self._transports.items()):
            silent_s = self._read_at - connection.heard_at
            if silent_s >= DOUBTED_AFTER_S and not connection.is_in_doubt:
                connection.doubt()
            if isinstance(transport, WebSocket):
                try:
                    connection.handle_bytes(transport.receive())
                    # After a stall of this process, the end may wait behind old heartbeats.
                    if silent_s > 1.0:
                        connection.handle_bytes(transport.receive())
                except BlockingIOError:
                    pass
                except (OSError, ValueError) as error:
                    self._disconnect(connection, error)

    def _write(self) -> None:
        self.session.flush()
        for connection, transport in list(self._transports.items()):
            while connection.starved:
                self._read_file(connection.starved.pop())
            output, urgent = connection.output, connection.urgent
            if output or urgent or transport.channel.unsent:
                connection.output, connection.urgent = [], []
                try:
                    transport.send(output, urgent)
                except OSError as error:
                    self._disconnect(connection, error)
                    self.wake()
                if transport.channel.unsent and self.guest:
                    self.wake()

    def _read_file(self, upload: Upload) -> None:
        exchange = upload.exchange
        if upload.is_over:
            return
        if exchange.read_file is not None:
            exchange.read_file(upload)
        elif exchange in self._reading_files:
            # A read for its previous attempt would move the file's position.
            self.session.call_later(_STAND_BY_S, partial(self._read_file, upload))
        else:
            self._reading_files.add(exchange)
            start_thread(partial(self.read_block, upload), "rolecast-file")

    def _keep_house(self, now: float) -> None:
        session = self.session
        session.handle_time()
        closes = self._is_closing and not session.exchanges
        if closes:
            self._is_closing = False
            self._write()
        for connection in list(self._transports):
            if closes:
                self._disconnect(connection, ConnectionError("the program has closed it"))
            elif connection.is_spent:
                self._disconnect(connection, ConnectionError("it is not needed"))
            elif connection.is_in_doubt and now >= self._silence_ends_at(connection):
                self._disconnect(connection, TimeoutError("timed out"))
        if session.poll_dial():
            try:
                start_thread(partial(self._dial, session.current), "rolecast-dial")
            except RuntimeError as error:
                session.handle_unreachable(self._endpoint.addresses[0].unreachable(error))

    def _dial(self, former: Connection | None) -> None:
        reached = Dial(self._endpoint, former, self.session.handle_outcome).run()
        if isinstance(reached, Greeted):
            self.post(partial(self._on_greeted, reached))
        else:
            self.post(partial(self.session.handle_unreachable, reached))

    def _on_greeted(self, greeted: Greeted) -> None:
        session, former = self.session, self.session.current
        connection, transport = greeted.connection, greeted.transport
        # The program may have given up, and closed its mesh, in the meantime.
        self._is_closing |= not isinstance(transport, str) and not self._is_needed()
        if former and former.is_in_doubt:
            self._disconnect(former, TimeoutError("timed out"))
        if isinstance(transport, str):
            self._detach(connection.address, transport)
            return
        if not session.handle_connected(connection):
            transport.close()
            return
        # A stopping node finishes its calls, and its streams move or end there.
        if former and former.is_open and not former.is_ready and not former.is_stopping:
            session.retire(former, "it is cut off from its mesh")
        self._transports[connection] = transport
        if isinstance(transport, PlainHttp):
            transport.begin(
                lambda data: self.post(partial(self._on_bytes, connection, data)),
                lambda error: self.post(partial(self._disconnect, connection, error)),
            )
        else:
            transport.channel.sock.setblocking(False)
            self.websocket = transport

    def _detach(self, address: Address, why: str) -> None:
        session = self.session
        session.handle_connected(
            Detached(self._endpoint, address, why, session.handle_outcome, self.post)
        )

    def _on_bytes(self, connection: Connection, data: bytes) -> None:
        try:
            connection.handle_bytes(data)
        except ValueError as error:
            self._disconnect(connection, error)

    def _disconnect(self, connection: Connection, error: BaseException) -> None:
        if (transport := self._transports.pop(connection, None)) is None:
            return
        if transport is self.websocket:
            self.websocket = self.guest_socket = None
        connection.close(reason_of(error), transport.close())
        if isinstance(error, NoAffinity) and connection is self.session.current:
            self._detach(connection.address, NO_AFFINITY)


def all_drivers() -> list[Driver]:
    """Give the drivers of this process, also those that have outlived their `Mesh`."""
    return [driver for driver in _drivers if not driver.is_forked]


def is_in_turn() -> bool:
    """Say whether a finalizer or a signal handler has interrupted a turn, and so must not wait."""
    return native_ident() in _in_turn


class _DeferredLog(logging.Filter):
    """Passes on the records of a turn in another thread: a handler may block, or use the mesh."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._records: deque[logging.LogRecord] = deque(maxlen=10_000)
        self._running = native_lock()

    def filter(self, record: logging.LogRecord) -> bool:
        if not is_in_turn():
            return True
        self._records.append(record)
        if self._running.acquire(False):
            try:
                start_thread(self._run, "rolecast-log")
            except RuntimeError:
                self._running.release()
        return False

    def _run(self) -> None:
        while True:
            try:
                while self._records:
                    logger.handle(self._records.popleft())
            finally:
                self._running.release()
            if not self._records or not self._running.acquire(False):
                return


def _after_fork() -> None:
    _in_turn.clear()
    _deferred_log.reset()
    for driver in _drivers:
        driver.is_forked = True
        for connection in driver._transports:
            connection.is_open = False


_in_turn: set[int] = set()
_drivers: weakref.WeakSet[Driver] = weakref.WeakSet()
_deferred_log = _DeferredLog()
logger.addFilter(_deferred_log)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
