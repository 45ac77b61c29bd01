"""Server-sent events, over as many connections as it takes.

The format is that of the HTML standard, section "Server-sent events".
The node's events have JSON objects as data; a reader that was cut off names the last id that it has,
and the node goes on behind it.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import socket
import threading
import time
import weakref
from collections import deque
from collections.abc import Iterator
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import Any, Literal, NamedTuple, TypeAlias

from . import operations
from .caller import Caller, answer_of
from .calls import Answer, Call, Endpoint, Query, Steps, segment
from .connection import Interrupt, shut_down
from .errors import MayHaveArrived, RolecastError, reason_of
from .events import MESSAGE_EVENTS
from .greenlets import call_from_signal_handler
from .retry import Retry
from .wildcards import warn_of_foreign_wildcard

Arrival: TypeAlias = tuple[str, dict[str, Any]]
"""The name and the data of an event."""

Slow: TypeAlias = Literal["skip", "wait"]
"""What happens when a listener is too slow: it misses messages, or their senders wait."""

SILENT_MAX_S = 20.0
"""A stream is broken after so much silence: the node sends a comment every 4 s."""

_READ_BYTES = 256 * 1024
_HAND_BACK_WITHIN_S = 1.0
# How long a busy listener with `slow="wait"` collects confirmations. This is a guess.
_CONFIRMED_EVERY_S = 0.02
# How long a slow handler can hold back the collected ones. This is a guess.
_CONFIRMED_WITHIN_S = 0.1
# A run of events as the node writes them, which is decoded in one step.
_USUAL = re.compile(rb"(?:id: [-0-9]+\nevent: [-a-z]+\ndata: \{.*\}\n\n)+")
_decode = json.JSONDecoder().raw_decode


class RawEvent(NamedTuple):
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

    def decode(self, piece: bytes) -> tuple[list[str], list[Arrival]]:
        """Do what `feed` does, but give the ids of the events, and their names and objects."""
        first = 0 if self._is_between_events else piece.find(b"\n\n") + 2
        ids, arrivals = self._decode_any(piece[:first]) if first else ([], [])
        if self._is_between_events and (usual := _USUAL.match(piece, first)):
            lines = usual[0].decode("utf-8", "replace").split("\n")
            if objects := _objects([line[6:] for line in lines[2::4]]):
                ids += [line[4:] for line in lines[:-1:4]]
                arrivals += zip([line[7:] for line in lines[1::4]], objects, strict=True)
                self._id, self._is_first_line, first = ids[-1], False, usual.end()
        if first < len(piece):
            last_ids, last_arrivals = self._decode_any(piece[first:])
            ids += last_ids
            arrivals += last_arrivals
        return ids, arrivals

    @property
    def _is_between_events(self) -> bool:
        return not (self._line or self._data or self._name or self._after_cr)

    def _decode_any(self, piece: bytes) -> tuple[list[str], list[Arrival]]:
        events = self.feed(piece)
        return [event.id for event in events], [(name, _object(data)) for name, data, _ in events]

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


class Cursor:
    """Which stream is read, and how far. It outlives the connections."""

    def __init__(self, endpoint: Endpoint, call: Call, patience: float | None) -> None:
        self.call = call
        self.retry = Retry(f"the stream of {call.path}", patience)
        self.latest_ids: list[str] = []
        """The ids of the events that `feed` gave last."""
        self._endpoint = endpoint
        self._last_id = ""
        self._has_events = False
        self._parser = EventParser()
        # The ids of the events that the program has not taken, if it can hand them back.
        self._untaken: deque[str] | None = None
        self._taken_id = ""
        self._is_taken_repeatable = False
        # With `slow="wait"`: the last event after which the program has asked for another.
        self.confirms = False
        self._handled_id = self._confirmed_id = ""
        self._confirmed_at = 0.0
        self._timer_due_at = 0.0
        self._timer_caller = Caller(endpoint)
        self._process = os.getpid()
        self._handing_back = threading.RLock()

    @classmethod
    def of_role(
        cls,
        endpoint: Endpoint,
        role: str,
        unique: bool = False,
        lease: float | None = None,
        waits: bool = False,
        where: list[str] | None = None,
        release: bool = False,
        confirms: bool = False,
    ) -> Cursor:
        """Read a role; with `waits`, also wait for ever for a node that was never reached."""
        query: Query = {
            "unique": unique or None,
            "renew": unique or None,
            "lease": lease,
            "where": where,
            "release": release or None,
            "slow": "wait" if confirms else None,
            "program": endpoint.program,
        }
        cursor = cls(
            endpoint,
            Call("GET", f"/v1/roles/{segment(role)}/messages", query),
            None if waits else endpoint.stream_patience,
        )
        warn_of_foreign_wildcard(role)
        cursor._untaken = None if unique or (release and not confirms) else deque()
        cursor.confirms = confirms
        return cursor

    @classmethod
    def of_mesh(cls, endpoint: Endpoint) -> Cursor:
        """Read what happens in the mesh."""
        return cls(endpoint, Call("GET", "/v1/events"), endpoint.stream_patience)

    @property
    def awaits_greeting(self) -> bool:
        """Whether `hand_back` still needs the id of the first event, with which the node greets."""
        return self._untaken is not None and not self._has_events

    def headers(self) -> dict[str, str]:
        """Give the headers of the request that opens or resumes the stream."""
        headers = self._endpoint.headers("text/event-stream")
        if self._last_id:
            headers["Last-Event-ID"] = self._last_id
        return headers

    def handle_answer(self, answer: Answer) -> None:
        """Begin to read a connection; raise unless its answer is a stream."""
        if answer.status != 200:
            raise operations.explained(answer.error())
        if not answer.headers.get("content-type", "").startswith("text/event-stream"):
            raise self._endpoint.foreign("it sends no events", answer.status)
        self._parser = EventParser(self._last_id)
        self.retry.worked()

    def feed(self, piece: bytes) -> list[Arrival]:
        """Take the next bytes, and give the events that they complete; no bytes are the end."""
        if not piece:
            raise MayHaveArrived("the node ended the stream", type="cut-off")
        ids, arrivals = self._parser.decode(piece)
        self.latest_ids = ids
        if ids:
            if self.awaits_greeting and arrivals[0][0] == "holding":
                # A program that closes without reading hands back everything after the greeting.
                self._taken_id = ids[0]
            self._has_events = True
            self._last_id = ids[-1]
            if self._untaken is not None:
                self._untaken.extend(ids)
        return arrivals

    def note_taken(self, arrival: Arrival) -> None:
        """Record that the program has got the next event."""
        if self._untaken:
            self._taken_id = self._untaken.popleft()
            self._is_taken_repeatable = self.confirms and _is_repeatable(arrival)

    def confirm(self) -> Steps[None] | None:
        """Record that the program has handled its events; give the steps that say so, if that is due."""
        if not self.confirms or not self._taken_id:
            return None
        self._handled_id = self._taken_id
        if self._handled_id == self._confirmed_id:
            return None
        now = time.monotonic()
        if not self._untaken or now >= self._confirmed_at + _CONFIRMED_EVERY_S:
            return self._confirm()
        # A timer reads `_handled_id` only once it is due. Unlike a flag, a time needs no lock,
        # and does not outlast a fork.
        if now >= self._timer_due_at:
            timer = threading.Thread(target=self._confirm_later, name="rolecast-ack", daemon=True)
            try:
                timer.start()
            except RuntimeError:
                # The interpreter is exiting, or the process can have no more threads.
                return self._confirm()
            self._timer_due_at = now + _CONFIRMED_WITHIN_S
        return None

    def _confirm_later(self) -> None:
        """Send a deferred confirmation, also while a handler blocks its thread or its event loop.

        The node ignores it if a later one overtakes it. If it fails, the next read repeats it.
        """
        time.sleep(_CONFIRMED_WITHIN_S)
        if self._taken_id and self._handled_id != self._confirmed_id:
            with contextlib.suppress(RolecastError):
                self._timer_caller.run(self._confirm())

    def _confirm(self) -> Steps[None]:
        """Raise if the node may still wait for it. The greeting of the next connection repeats it."""
        handled_id = self._handled_id
        path = f"{self.call.path.removesuffix('messages')}ack"
        query: Query = {"upto": handled_id}
        try:
            yield Call("POST", path, query, timeout=SILENT_MAX_S, patience=0, kind=None)
        except RolecastError as error:
            if error.type != "gone":
                raise
        finally:
            self._confirmed_at = time.monotonic()
        self._confirmed_id = handled_id

    @property
    def has_unhandled(self) -> bool:
        """Whether `hand_back` would confirm a message that the program may still be handling."""
        return self._is_taken_repeatable and self._taken_id not in ("", self._handled_id)

    def note_interrupted(self) -> None:
        """Record that the program may not have finished its last event, so a message comes again."""
        if self._is_taken_repeatable and self._handled_id:
            self._taken_id = self._taken_id and self._handled_id

    def abandon(self) -> None:
        """Hand back for a program that has not closed its stream. It blocks."""
        self.note_interrupted()
        self.hand_back()

    def hand_back(self) -> None:
        """Leave the events that the program has not taken to the role's next reader. It blocks."""
        if self._process == os.getpid():
            # A program that exits waits here for another thread's call.
            with self._handing_back:
                if taken_id := self._taken_id:
                    self._taken_id = ""
                    self._end_reader(taken_id)
            self._timer_caller.connections.close()

    def _end_reader(self, taken_id: str) -> None:
        within = _HAND_BACK_WITHIN_S
        query: Query = {"after": taken_id}
        call = Call(
            "DELETE", self.call.path, query, timeout=within, patience=0, connect_within=within
        )
        # A node that is away has lost them anyway.
        with contextlib.suppress(RolecastError):
            Caller(self._endpoint).call(call)


class EventSource(Iterator[Arrival]):
    """The events of one resource, read on blocking connections.

    A connection that breaks is replaced, with growing pauses, for as long as it takes.
    """

    def __init__(self, caller: Caller, cursor: Cursor) -> None:
        self._caller = caller
        self._cursor = cursor
        self._process = os.getpid()
        self._ready: deque[Arrival] = deque()
        self._is_closed = threading.Event()
        self._is_reading = False
        # Whether `for` or `with` will show if the program has finished its last event.
        self.has_block = False
        self._fetching = Interrupt()
        self._connection: HTTPConnection | None = None
        self._sock: socket.socket | None = None
        self._response: HTTPResponse | None = None
        weakref.finalize(self, cursor.abandon)

    @property
    def is_closed(self) -> bool:
        """Whether `close` was called."""
        return self._is_closed.is_set()

    @property
    def is_connected(self) -> bool:
        """Whether it has a connection, on which the node may yet answer."""
        return self._sock is not None and not self.is_closed

    def __next__(self) -> Arrival:
        self._is_reading = True
        try:
            return self._take()
        finally:
            self._is_reading = False
            if self.is_closed:
                self._hand_back_if_due()

    def _take(self) -> Arrival:
        if confirming := self._cursor.confirm():
            try:
                self._caller.run(confirming)
            except RolecastError as error:
                self._recover(error)
        while not self.is_closed:
            if not self._ready:
                self._ready.extend(self.read())
                continue
            # It stays in line during a fetch, so that Ctrl-C there ends in `Unread`, not in a gap.
            arrival = self.complete(self._ready[0])
            self._ready.popleft()
            self._cursor.note_taken(arrival)
            return arrival
        self.finish()
        raise StopIteration

    def __del__(self) -> None:
        self.disconnect()

    def open(self) -> None:
        """Connect, and wait for the greeting of a role, however long it takes."""
        self._ensure_connected()
        if self._cursor.awaits_greeting:
            self._ready.extend(self.read())

    def _ensure_connected(self) -> None:
        while self._response is None and not self.is_closed:
            try:
                self._connect()
            except BaseException as error:
                self._recover(error)

    def read(self) -> list[Arrival]:
        """Wait for the next events; there are none after `close`."""
        while True:
            self._ensure_connected()
            if self._response is None or self.is_closed:
                return []
            try:
                if arrivals := self._cursor.feed(_read_piece(self._response)):
                    return arrivals
            except BaseException as error:
                self._recover(error)

    def read_with_ids(self) -> list[tuple[str, Arrival]]:
        """Do what `read` does, and give each event with its id."""
        arrivals = self.read()
        return list(zip(self._cursor.latest_ids, arrivals, strict=True)) if arrivals else []

    def complete(self, arrival: Arrival) -> Arrival:
        """Fetch the payload of an event, if it was too long for the stream."""
        name, data = arrival
        if "payload_at" not in data:
            return arrival
        return name, self._caller.run(operations.fetch_payload(data), self._fetching)

    def close(self) -> None:
        """End it, and hand back the unread events; a thread that waits for one goes on at once."""
        self._is_closed.set()
        # A forked child shares the sockets with its parent.
        if self._process == os.getpid():
            self._fetching.shut_down(socket.SHUT_RDWR)
            if (sock := self._sock) is not None:
                shut_down(sock, socket.SHUT_RDWR)
        call_from_signal_handler(self._hand_back_if_due)

    def finish(self, is_interrupted: bool = False) -> None:
        """Disconnect for good, and hand back the events that were not read."""
        if is_interrupted:
            self._cursor.note_interrupted()
        self.disconnect()
        self._cursor.hand_back()

    def disconnect(self) -> None:
        """Free what `close` leaves to the reader, when there is no reader any more."""
        response, connection = self._response, self._connection
        self._response = self._connection = self._sock = None
        if response is not None:
            response.close()
        if connection is not None:
            connection.close()

    def _hand_back_if_due(self) -> None:
        """Hand back after `close`, unless a read may yet take an event, or a block confirm one."""
        if not self._is_reading and not (self.has_block and self._cursor.has_unhandled):
            self._cursor.abandon()

    def _recover(self, error: BaseException) -> None:
        """Drop the connection and pause; raise the error if another connection would not help."""
        # Also after Ctrl-C in the middle of a piece, whose rest would be misread.
        self.disconnect()
        if not isinstance(error, RolecastError):
            raise error
        if not self.is_closed:
            self._is_closed.wait(self._cursor.retry.pause_for_node(error))

    def _connect(self) -> None:
        connection = self._caller.connections.open()
        self._connection, self._sock = connection, connection.sock
        if self.is_closed:
            return
        connection.sock.settimeout(SILENT_MAX_S)
        target = self._caller.endpoint.target(self._cursor.call)
        try:
            connection.request("GET", target, headers=self._cursor.headers())
            self._response = response = connection.getresponse()
            answer = answer_of(response, b"" if response.status == 200 else response.read())
        except (OSError, HTTPException) as error:
            raise self._caller.broken(error) from error
        self._cursor.handle_answer(answer)


def waits_if(slow: Slow, unique: bool) -> bool:
    """Check the argument `slow`, and say whether it asks for back-pressure."""
    if slow not in ("skip", "wait"):
        raise ValueError(f"slow is 'skip' or 'wait', and not {slow!r}")
    if slow == "wait" and unique:
        raise ValueError("slow='wait' is for ordinary roles: leave out unique=True")
    return slow == "wait"


def stream_broke(error: BaseException) -> RolecastError:
    """Make the error for a connection that broke in the middle of a stream."""
    return MayHaveArrived(f"the connection broke ({reason_of(error)})", type="cut-off")


def _is_repeatable(arrival: Arrival) -> bool:
    """Say whether the node delivers an unconfirmed event again. It never repeats a request."""
    name, data = arrival
    return name in MESSAGE_EVENTS and data.get("kind") != "request"


def _read_piece(response: HTTPResponse) -> bytes:
    try:
        return response.read1(_READ_BYTES)
    except (OSError, HTTPException, ValueError) as error:
        raise stream_broke(error) from error


def _objects(texts: list[str]) -> list[dict[str, Any]] | None:
    """Decode JSON objects together, which is twice as fast; None says that one is malformed."""
    try:
        objects: list[dict[str, Any]] = _decode(f"[{','.join(texts)}]")[0]
    except ValueError:
        return None
    return objects if len(objects) == len(texts) else None


def _object(data: str) -> dict[str, Any]:
    try:
        value = _decode(data.lstrip())[0]
    except ValueError:
        value = data
    return value if isinstance(value, dict) else {"data": value}
