"""One connection of the client protocol, without I/O: calls and bytes in, frames and outcomes out.

Sockets and proxies buffer megabytes, behind which a renewal would come too late. Long frames
therefore wait for a window, which the node's pongs open, and short ones pass them.

When a heartbeat is missing, the node, the network or this process has stalled. The connection is then
*in doubt* until the node answers a ping: it may be dead, and what it brings may be as old as the stall.
"""

from __future__ import annotations

import json
import time
from collections import deque
from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING, TypeAlias

from . import frames
from .address import Address
from .calls import Answer, Call
from .errors import MayHaveArrived, NotSent, RolecastError, error_of
from .frames import CALL, CONTENT_BYTES_MAX, CONTINUATION, HEADER, MORE, RESPONSE, Item, frame
from .payload import Body
from .retry import Retry

if TYPE_CHECKING:
    from .send_queues import SendQueue

Outcome: TypeAlias = Answer | Exception

SHORT_BYTES_MAX = 1 << 10
"""A call with a longer body waits for the window."""

DOUBTED_AFTER_S = 5.0
"""So much silence puts a connection in doubt: the node sends a heartbeat every 4 s."""

# The protocol sets these two.
_WINDOW_BYTES_MAX = 256 << 10
_UPLOAD_CREDIT_BYTES = 256 << 10
_ID_MAX = (1 << 32) - 1
# A silent node is left in time to renew the leases of kept jobs, which have 15 s, at another one.
_LEFT_AFTER_S = 8.0
_PONG_WITHIN_S = 1.0
# The window shrinks while it delays a frame by more than a fifth of a lock's default lease.
_DELAY_MAX_S = 0.4
_WINDOW_PING, _DOUBT_PING = 1, 2
_OF_CONNECTION = {frames.HELLO, frames.PING, frames.PONG, frames.CLOSE}


class Exchange:
    """A call from its start to its outcome, over all its attempts.

    The defaults are attributes of the class, because most calls never change them.
    """

    on_batch: Callable[[Exchange, list[Item], int], None] | None = None
    """If it is a stream: what gets the items and the length of each batch."""
    on_switch: Callable[[], object] | None = None
    """If it is a stream that can move: what is called when its connection `is_left`."""
    has_batch = False
    credit: tuple[int, int] | None = None
    """If it is a stream: the bytes and the slots with which it begins."""
    read_file: Callable[[Upload], None] | None = None
    """What reads the next block of its file, if that is not left to a thread."""
    check: Callable[[Exchange, Answer], Outcome] | None = None
    """If a success can hide a failure: what gives the real outcome of an attempt."""
    is_ordered = False
    """Whether it fails rather than arrive after a later call of its send queue."""
    send_queue: SendQueue | None = None
    place = 0
    is_admitted = False
    connection: Connection | None = None
    was_node_ready = False
    """Whether the node of that connection was ready when the attempt began."""
    number = 0
    """Its id on that connection, or 0 until its frame is made."""
    deadline = inf
    retry: Retry | None = None
    error: RolecastError | None = None
    """What it reports if it gets no further attempt."""

    def __init__(self, call: Call, body: Body | None, on_done: Callable[[Outcome], object]) -> None:
        if call.has_default_timeout and body is not None:
            call = call.for_body(body)
        self.call = call
        self.body = body
        self.on_done = on_done
        self.via = call.via
        self.head = call.head or call.encode()
        self.began = time.monotonic()


class Upload:
    """The part of a body that follows its call in continuations."""

    def __init__(self, exchange: Exchange, body: Body) -> None:
        self.exchange = exchange
        self.credit = _UPLOAD_CREDIT_BYTES
        self.block = memoryview(body.data or b"")
        self.blocks = body.blocks() if body.data is None else None
        """The rest of its file."""
        self.is_reading = False
        self.is_over = False


class Connection:
    """The open calls at one node, which has answered the hello."""

    no_streams: str | None = None
    """Why it cannot carry streams, if so."""

    def __init__(self, address: Address, on_outcome: Callable[[Exchange, Outcome], None]) -> None:
        self.address = address
        self.node: str | None = None
        self.relied_on_until = 0.0
        """Until when the program may have a job or a lock that only this node knows."""
        self.closed_at = 0.0
        self.is_stopping = False
        self.moves = False
        """Whether its node takes part in moves, and is not known to have nowhere to move to."""
        self.is_left = False
        """Whether its node stops, and waits for its streams to move to another connection."""
        self.is_ready = True
        """Whether the node is part of its mesh."""
        self.is_in_doubt = False
        self.replace_at = inf
        """While it is in doubt: from when on a connection that works takes its place."""
        self.on_confirmed: Callable[[], object] = lambda: None
        """What is called when a doubt ends."""
        self.is_open = True
        """Whether it takes further calls."""
        self.heard_at = time.monotonic()
        self.output: list[bytes] = []
        self.urgent: list[bytes] = []
        """Renewals and heartbeats, which may pass the `output`."""
        self.starved: list[Upload] = []
        """The uploads that need the next block of their file."""
        self._on_outcome = on_outcome
        self._open: dict[int, Exchange] = {}
        self._last_id = 0
        self._backlog: deque[Exchange] = deque()
        self._uploads: dict[int, Upload] = {}
        self._window_bytes = CONTENT_BYTES_MAX
        self._unanswered_bytes = self._unpinged_bytes = 0
        self._pings: deque[tuple[int, float]] = deque()
        """For each unanswered ping, the bytes before it and its time."""
        self._stalled_at = 0.0
        self._unparsed = b""
        self._partial: dict[int, tuple[int, list[bytes]]] = {}

    @property
    def is_last_resort(self) -> bool:
        """Whether any other node would be better."""
        return self.is_stopping or not self.is_ready

    @property
    def is_spent(self) -> bool:
        """Whether it takes no further calls, and awaits no response."""
        return not self.is_open and not self._open

    def rely_on(self, seconds: float) -> None:
        """Record that the program has something for so long that only this node knows."""
        self.relied_on_until = max(self.relied_on_until, time.monotonic() + seconds)

    def doubt(self) -> None:
        """Ask the node for a sign of life, after `DOUBTED_AFTER_S` without one."""
        self.is_in_doubt, self._stalled_at = True, self.heard_at
        self.replace_at = max(self.heard_at + _LEFT_AFTER_S, time.monotonic() + _PONG_WITHIN_S)
        self.urgent.append(frame(frames.PING, _DOUBT_PING))

    def delay_max(self) -> float:
        """Say for how many seconds a stall may have held up the latest frame."""
        return self.heard_at - self._stalled_at if self.is_in_doubt else 0.0

    def start(self, exchange: Exchange) -> None:
        """Make an attempt at a call."""
        body = exchange.body
        data = b"" if body is None else body.data
        is_short = data is not None and len(data) <= SHORT_BYTES_MAX
        if is_short and not (self._backlog and (exchange.send_queue or exchange.call.is_last)):
            self._write_call(exchange)
        else:
            self._backlog.append(exchange)
            self._fill_window()

    def cancel(self, exchange: Exchange) -> None:
        """Withdraw a call, which gets no outcome from here."""
        if self._forget(exchange.number):
            self.output.append(frame(frames.CANCEL, exchange.number))
        elif exchange in self._backlog:
            self._backlog.remove(exchange)

    def grant(self, exchange: Exchange, size: int, slots: int) -> None:
        """Add to the credit of a stream."""
        self.output.append(frame(frames.CREDIT, exchange.number, frames.GRANT.pack(size, slots)))

    def handle_bytes(self, data: bytes) -> None:
        """Take what the node has sent; `ValueError` says that the connection cannot go on."""
        self.heard_at = time.monotonic()
        found, self._unparsed = frames.split(self._unparsed + data)
        for kind, number, content in found:
            if kind == RESPONSE:
                self._on_response(number, content)
            elif kind in _OF_CONNECTION:
                self._on_frame(kind, number, content)
            elif exchange := self._open.get(number):
                self._on_frame_of(exchange, kind, content)

    def handle_hello(self, content: bytes) -> None:
        """Take the node's hello, which it repeats when its state changes."""
        hello = json.loads(content)
        if self.node is None:
            self.moves = bool(hello.get("moves"))
        self.node = hello.get("node")
        self.is_stopping = bool(hello.get("stopping"))
        self.is_ready = hello.get("ready") is not False

    def handle_block(self, upload: Upload, block: bytes | memoryview | Exception) -> None:
        """Take the next block of a file, which is empty at its end."""
        if upload.is_over:
            return
        if isinstance(block, Exception):
            self.cancel(upload.exchange)
            self._on_outcome(upload.exchange, block)
            return
        upload.block, upload.is_reading = memoryview(block), False
        if not block:
            upload.blocks = None
        self._note_progress(upload.exchange)
        self._fill_window()

    def waits_for_file(self, exchange: Exchange) -> bool:
        """Say whether a call is held up by its own file, and not by the node."""
        upload = self._uploads.get(exchange.number)
        return upload is not None and upload.is_reading

    def retire(self, reason: str) -> None:
        """Take no further calls, and fail the open ones, except sends that must not arrive twice.

        Such a send awaits its response, because only this node can say that it was not sent.
        """
        self.is_open, self.closed_at = False, time.monotonic()
        exchanges = [*self._open.values(), *self._backlog]
        self._backlog.clear()
        for exchange in exchanges:
            call, number = exchange.call, exchange.number
            if call.kind != "short" or call.is_repeatable or not number or number in self._uploads:
                self.cancel(exchange)
                self._on_outcome(exchange, self.cut_off(reason, was_sent=number != 0))

    def close(self, reason: str, unread: bytes = b"") -> None:
        """Fail the open calls. The node is known not to have read the frames in `unread`."""
        self.is_open, self.closed_at = False, time.monotonic()
        unwritten = frames.split(b"".join([unread, *self.urgent, *self.output]))[0]
        unsent = {0} | {number for kind, number, _ in unwritten if kind & ~MORE == CALL}
        exchanges = [*self._open.values(), *self._backlog]
        self._backlog.clear()
        self.output, self.urgent = [], []
        for exchange in exchanges:
            self._forget(exchange.number)
            self._on_outcome(exchange, self.cut_off(reason, exchange.number not in unsent))

    def cut_off(self, reason: str, was_sent: bool = True) -> RolecastError:
        """Make the error for a call that gets no response."""
        detail = f"{self.address} broke off without an answer ({reason})"
        if was_sent:
            return MayHaveArrived(f"{detail}; what was sent may have arrived", type="cut-off")
        return NotSent(f"{detail}, and nothing was sent", type="cut-off")

    def _write_call(self, exchange: Exchange) -> int:
        """Make the first frame of a call, and give its length."""
        number = self._last_id % _ID_MAX + 1
        while number in self._open:
            number = number % _ID_MAX + 1
        exchange.number = self._last_id = number
        self._open[number] = exchange
        kind, content, body = CALL, exchange.head, exchange.body
        if body is not None and body.fields:
            content += frames.lines_of(body.fields)
        if body is None:
            content += b"\n"
        elif body.data is not None and len(content) + len(body.data) < CONTENT_BYTES_MAX:
            content += b"\n" + body.data
        else:
            kind |= MORE
            content += b"\n" if body.length is None else b"content-length: %d\n\n" % body.length
            self._uploads[number] = Upload(exchange, body)
        output = self.urgent if exchange.call.is_urgent else self.output
        output.append(HEADER.pack(kind, number, len(content)) + content)
        if exchange.credit:
            self.grant(exchange, *exchange.credit)
        return len(content)

    def _fill_window(self) -> None:
        """Let the waiting calls and the uploads take turns."""
        while self._unanswered_bytes < self._window_bytes and self.is_open:
            size = self._write_call(self._backlog.popleft()) if self._backlog else 0
            size += self._continue_upload()
            if not size:
                return
            self._unanswered_bytes += size
            self._unpinged_bytes += size
            if self._unpinged_bytes >= CONTENT_BYTES_MAX:
                self._pings.append((self._unpinged_bytes, time.monotonic()))
                self._unpinged_bytes = 0
                self.output.append(frame(frames.PING, _WINDOW_PING))

    def _continue_upload(self) -> int:
        """Make a frame for the first upload that can go on, and give its length."""
        for number, upload in self._uploads.items():
            if not upload.block and upload.blocks is not None:
                if not upload.is_reading:
                    upload.is_reading = True
                    self.starved.append(upload)
            elif upload.credit or not upload.block:
                piece = upload.block[: min(upload.credit, CONTENT_BYTES_MAX)]
                upload.block = upload.block[len(piece) :]
                upload.credit -= len(piece)
                kind = CONTINUATION
                del self._uploads[number]
                if upload.block or upload.blocks is not None:
                    kind |= MORE
                    self._uploads[number] = upload
                self.output.append(frame(kind, number, piece))
                self._note_progress(upload.exchange)
                return HEADER.size + len(piece)
        return 0

    def _on_frame(self, kind: int, number: int, content: bytes) -> None:
        if kind == frames.PING:
            self.output.append(frame(frames.PONG, number))
        elif kind == frames.PONG:
            if number == _WINDOW_PING and self._pings:
                self._on_pong(*self._pings.popleft())
            elif number == _DOUBT_PING:
                self.is_in_doubt, self.replace_at = False, inf
                self.on_confirmed()
        elif kind == frames.HELLO:
            self.handle_hello(content)
        elif kind == frames.CLOSE:
            raise ValueError(error_of(500, "json", content).detail)

    def _on_pong(self, size: int, sent: float) -> None:
        self._unanswered_bytes -= size
        if self.heard_at - sent <= _DELAY_MAX_S:
            self._window_bytes = min(2 * self._window_bytes, _WINDOW_BYTES_MAX)
        else:
            self._window_bytes = max(self._window_bytes // 2, CONTENT_BYTES_MAX)
        self._fill_window()

    def _on_frame_of(self, exchange: Exchange, kind: int, content: bytes) -> None:
        number = exchange.number
        if kind == frames.BATCH and exchange.on_batch:
            exchange.on_batch(exchange, frames.parse_batch(content), len(content))
        elif kind == RESPONSE:
            self._on_response(number, content)
        elif kind & ~MORE == CONTINUATION and number in self._partial:
            self._partial[number][1].append(content)
            self._note_progress(exchange)
            if kind == CONTINUATION:
                first_kind, pieces = self._partial.pop(number)
                self._on_frame_of(exchange, first_kind, b"".join(pieces))
        elif kind in (RESPONSE | MORE, frames.BATCH | MORE):
            self._partial[number] = (kind & ~MORE, [content])
        elif kind == frames.CREDIT and (upload := self._uploads.get(number)):
            upload.credit += int.from_bytes(content[:4], "big")
            self._fill_window()
        elif kind == frames.CANCEL:
            self._forget(number)
            self._on_outcome(exchange, self.cut_off("the response is incomplete"))

    def _on_response(self, number: int, content: bytes) -> None:
        head, _, body = content.partition(b"\n\n")
        status, fields = frames.parse_head(head)
        if exchange := self._forget(number):
            answer = Answer(status, fields, body, self)
            self._on_outcome(exchange, answer if status < 300 else answer.error(exchange.call.path))

    def _forget(self, number: int) -> Exchange | None:
        if self._partial:
            self._partial.pop(number, None)
        if self._uploads and (upload := self._uploads.pop(number, None)):
            upload.is_over = True
        return self._open.pop(number, None)

    def _note_progress(self, exchange: Exchange) -> None:
        exchange.deadline = time.monotonic() + exchange.call.silence_max
