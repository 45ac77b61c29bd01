"""Sending the replies of a busy program with few calls and few writes."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import TYPE_CHECKING

from .. import batches, operations
from ..calls import Answer, Call
from ..payload import STREAMED_ABOVE_BYTES, Body
from .connection import Connection, lines_of

if TYPE_CHECKING:
    from .caller import Caller

logger = logging.getLogger("rolecast")

_CONNECTIONS_MAX = 16
# Beyond so many replies on their way, awaiting one waits for the node again.
_UNCONFIRMED_MAX = 256
_REPLY = Call("POST", "/v1/requests/\0/reply")
_BATCH = Call("POST", "/v1/requests/batch")


class _Reply:
    """A reply on its way to the node."""

    __slots__ = ("_replies", "_settled", "body", "fields", "request", "taken")

    def __init__(self, replies: Replies, request: int, body: Body) -> None:
        self._replies = replies
        self._settled: asyncio.Future[None] | None = None
        self.request = request
        self.body = body
        self.fields = lines_of(body.fields) if body.fields else b""
        self.taken: asyncio.Future[bool] = replies.loop.create_future()

    def settled(self) -> asyncio.Future[None]:
        """Give a future for its end, which the program cannot cancel as it can `taken`."""
        self._settled = self._settled or self._replies.loop.create_future()
        return self._settled

    def done(self) -> bool:
        return False

    def set_result(self, answer: Answer) -> None:
        if answer.status == 204:
            self.settle(True)
        else:
            self._replies.send_alone(self)
        self._replies.handle_answer()

    def set_exception(self, _: OSError) -> None:
        self._replies.send_alone(self)

    def settle(self, outcome: bool | Exception) -> None:
        self._replies.unanswered.discard(self)
        if self._settled is not None:
            self._settled.set_result(None)
        if self.taken.done():
            if isinstance(outcome, Exception):
                logger.warning("the reply to request %s has failed: %s", self.request, outcome)
            return
        if isinstance(outcome, bool):
            self.taken.set_result(outcome)
        else:
            self.taken.set_exception(outcome)


def _is_plain(reply: _Reply) -> bool:
    return not reply.fields and batches.is_short(reply.body)


class _ReplyBatch:
    """Replies on their way to the node in one call."""

    def __init__(self, replies: Replies, batch: list[_Reply]) -> None:
        self._replies = replies
        self._batch = batch

    def done(self) -> bool:
        return False

    def set_result(self, answer: Answer) -> None:
        if answer.status in batches.NO_BATCHES:
            self._replies.has_batches = False
        for reply, is_taken in zip(
            self._batch, batches.taken_of(answer, len(self._batch)), strict=True
        ):
            if is_taken:
                reply.settle(True)
            else:
                self._replies.send_alone(reply)
        self._replies.handle_answer()

    def set_exception(self, _: OSError) -> None:
        for reply in self._batch:
            self._replies.send_alone(reply)


class Replies:
    """Sends short replies on one connection: those of one turn of the loop in a batch, or pipelined.

    A reply may arrive twice without harm. One that does not succeed here is sent again as an ordinary
    call, which has the retries and makes the errors.
    """

    def __init__(self, caller: Caller, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.unanswered: set[_Reply] = set()
        self._caller = caller
        head = caller.head(_REPLY, caller.endpoint.headers(_REPLY.accept))
        self._format = head.replace(b"%", b"%%").replace(b"\0", b"%d", 1)
        self._format += b"%bContent-Length: %d\r\n\r\n%b"
        self._batch_head = caller.head(_BATCH, caller.endpoint.headers(_BATCH.accept))
        self.has_batches = True
        self._silence_max = Call("POST", "", timeout=caller.endpoint.timeout).silence_max
        self._connection: Connection | None = None
        self._batch: list[_Reply] = []
        self._slots = asyncio.Semaphore(_CONNECTIONS_MAX)
        self._tasks: set[asyncio.Task[None]] = set()

    def add(self, request: int, body: Body, is_busy: bool) -> asyncio.Future[bool]:
        """Send a reply, as `Caller.reply` describes."""
        reply = _Reply(self, request, body)
        self.unanswered.add(reply)
        if body.data is None or len(body.data) > STREAMED_ABOVE_BYTES:
            self.send_alone(reply)
            return reply.taken
        self._batch.append(reply)
        if len(self.unanswered) == 1:
            # A program that awaits each reply saves a turn of the loop.
            self._write()
        elif len(self._batch) == 1:
            self.loop.call_soon(self._write)
        # Without a connection, a program that ends after this reply would lose it.
        if is_busy and self._connection is not None and len(self.unanswered) < _UNCONFIRMED_MAX:
            reply.taken.set_result(True)
        return reply.taken

    def handle_answer(self) -> None:
        """Give the connection back once all replies on it are answered."""
        if self._connection is not None and not self._connection.waiters:
            self._caller.give_back(self._connection)
            self._connection = None

    def send_alone(self, reply: _Reply) -> None:
        """Send a reply as an ordinary call."""
        task = self.loop.create_task(self._call(reply))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _write(self) -> None:
        batch, self._batch = self._batch, []
        if self._connection is None or not self._connection.is_open:
            self._connection = self._caller.take_idle()
        connection = self._connection
        if connection is None:
            for reply in batch:
                self.send_alone(reply)
            return
        connection.silence_max = self._silence_max
        if len(batch) > 1 and self.has_batches and all(map(_is_plain, batch)):
            body = batches.replies_of((reply.request, reply.body.data) for reply in batch)
            connection.waiters.append(_ReplyBatch(self, batch))
            connection.write(
                b"%bContent-Length: %d\r\n\r\n%b" % (self._batch_head, len(body), body)
            )
            return
        connection.waiters.extend(batch)
        requests = [self._format % (r.request, r.fields, r.body.length, r.body.data) for r in batch]
        connection.write(b"".join(requests))

    async def _call(self, reply: _Reply) -> None:
        steps = operations.reply(self._caller.endpoint, reply.request, reply.body)
        outcome: bool | Exception = False
        try:
            # A file may take long, and must not hold up the others.
            async with contextlib.nullcontext() if reply.body.data is None else self._slots:
                outcome = await self._caller.run(steps)
        except Exception as error:
            outcome = error
        finally:
            reply.settle(outcome)
