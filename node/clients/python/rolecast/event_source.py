"""Server-sent events, over as many connections as it takes.

The format is that of the HTML standard, section "Server-sent events".
The node's events have JSON objects as data; a reader that was cut off names the last id that it has,
and the node goes on behind it.
"""

from __future__ import annotations

import contextlib
import json
import socket
import threading
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import Any

from .calls import Call, Caller
from .errors import MayHaveArrived, RolecastError, error_of
from .retry import Retry

# The node sends a comment every 15 s.
_SILENT_MAX_S = 45.0
_READ_BYTES = 256 * 1024


@dataclass(frozen=True)
class RawEvent:
    """An event as it came."""

    name: str
    data: str
    id: str


class EventParser:
    """Makes events of bytes, however they are cut into pieces."""

    def __init__(self, last_id: str = "") -> None:
        self._line: list[bytes] = []
        self._after_cr = False
        self._is_first_line = True
        self._name = ""
        self._id = last_id
        self._data: list[str] = []

    def feed(self, piece: bytes) -> list[RawEvent]:
        """Take the next bytes, and give the events that they complete."""
        if self._after_cr and piece.startswith(b"\n"):
            piece = piece[1:]
            self._after_cr = False
        events = []
        for line in piece.splitlines(keepends=True):
            self._line.append(line.rstrip(b"\r\n"))
            self._after_cr = line.endswith(b"\r")
            if self._after_cr or line.endswith(b"\n"):
                whole = b"".join(self._line)
                self._line.clear()
                event = self._on_line(whole.decode("utf-8", "replace"))
                if event is not None:
                    events.append(event)
        return events

    def _on_line(self, line: str) -> RawEvent | None:
        if self._is_first_line:
            line = line.removeprefix("\ufeff")
            self._is_first_line = False
        if not line:
            return self._on_end()
        name, _, value = line.partition(":")
        value = value.removeprefix(" ")
        if name == "event":
            self._name = value
        elif name == "data":
            self._data.append(value)
        elif name == "id" and "\0" not in value:
            self._id = value
        # A comment has no name; other fields are for browsers.
        return None

    def _on_end(self) -> RawEvent | None:
        name, data = self._name or "message", self._data
        self._name, self._data = "", []
        return RawEvent(name, "\n".join(data), self._id) if data else None


class EventSource(Iterator[tuple[str, dict[str, Any]]]):
    """The events of one resource: the name and the data of each.

    It opens its first connection at once, and raises why there is none.
    Later ones replace what breaks, with growing pauses, for as long as it takes.
    """

    def __init__(self, caller: Caller, call: Call) -> None:
        self._caller = caller
        self._call = call
        self._retry = Retry(f"the stream of {call.path}", caller.patience)
        if caller.is_supervised:
            self._retry.worked()
        self._last_id = ""
        self._ready: deque[RawEvent] = deque()
        self._is_closed = threading.Event()
        self._connection: HTTPConnection | None = None
        self._sock: socket.socket | None = None
        self._response: HTTPResponse | None = None
        self._parser = EventParser()
        self._reopen()

    def __next__(self) -> tuple[str, dict[str, Any]]:
        while not self._is_closed.is_set():
            if self._ready:
                event = self._ready.popleft()
                self._last_id = event.id
                return event.name, _object(event.data)
            try:
                self._ready.extend(self._parser.feed(self._read()))
            except RolecastError as error:
                self._disconnect()
                if not self._is_closed.is_set():
                    self._is_closed.wait(self._retry.pause_after(error))
                    self._reopen()
            except BaseException:
                # After Ctrl-C in the middle of a piece, the rest would be misread.
                self._disconnect()
                raise
        self._disconnect()
        raise StopIteration

    def __del__(self) -> None:
        self._disconnect()

    def close(self) -> None:
        """End it; a thread that waits for the next event goes on at once."""
        self._is_closed.set()
        sock = self._sock
        if sock is not None:
            # It may be closed already.
            with contextlib.suppress(OSError):
                # Its own method would take the encryption away from under a reading thread.
                socket.socket.shutdown(sock, socket.SHUT_RDWR)

    def disconnect(self) -> None:
        """Free what `close` leaves to the reader, when there is no reader any more."""
        self._disconnect()

    def _read(self) -> bytes:
        if self._response is None:
            raise MayHaveArrived("it was interrupted", type="cut-off")
        try:
            piece = self._response.read1(_READ_BYTES)
        except (OSError, HTTPException, ValueError) as error:
            reason = str(error) or type(error).__name__
            raise MayHaveArrived(f"the connection broke ({reason})", type="cut-off") from error
        if not piece:
            raise MayHaveArrived("the node ended the stream", type="cut-off")
        return piece

    def _reopen(self) -> None:
        """Open a connection, however long it takes."""
        while not self._is_closed.is_set():
            try:
                self._open()
            except RolecastError as error:
                self._disconnect()
                self._is_closed.wait(self._retry.pause_after(error))
            except BaseException:
                self._disconnect()
                raise
            else:
                self._retry.worked()
                return

    def _open(self) -> None:
        headers = self._caller.headers("text/event-stream")
        if self._last_id:
            headers["Last-Event-ID"] = self._last_id
        connection = self._caller.connections.open()
        self._connection, self._sock = connection, connection.sock
        connection.sock.settimeout(_SILENT_MAX_S)
        try:
            connection.request(self._call.method, self._caller.target(self._call), headers=headers)
            response = connection.getresponse()
            self._response = response
            content_type = response.headers.get("Content-Type", "")
            if response.status != 200:
                raise error_of(response.status, content_type, response.read())
        except (OSError, HTTPException) as error:
            reason = str(error) or type(error).__name__
            raise MayHaveArrived(f"the connection broke ({reason})", type="cut-off") from error
        if not content_type.startswith("text/event-stream"):
            detail = (
                f"what answers at {self._caller.address} is no Rolecast node: it sends no events"
            )
            raise MayHaveArrived(detail, type="foreign", status=response.status)
        self._parser = EventParser(self._last_id)

    def _disconnect(self) -> None:
        response, connection = self._response, self._connection
        self._response = self._connection = self._sock = None
        if response is not None:
            response.close()
        if connection is not None:
            connection.close()


def _object(data: str) -> dict[str, Any]:
    try:
        value = json.loads(data)
    except ValueError:
        value = data
    return value if isinstance(value, dict) else {"data": value}
