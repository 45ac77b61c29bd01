"""Makes calls from an event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from .. import caller as blocking_caller
from ..caller import Watched
from ..calls import Answer, Call, Steps
from ..connection import Connection, Exchange
from ..lease import now
from ..outbox import Buffered
from ..payload import Body
from .guest import Guest, settle
from .replies import Replies

T = TypeVar("T")


class Caller:
    """Calls the mesh, from one event loop at a time."""

    def __init__(self, blocking: blocking_caller.Caller) -> None:
        self.blocking = blocking
        self.endpoint = blocking.endpoint
        self._guest: Guest | None = None

    def guest(self) -> Guest:
        """Give the guest of the running loop."""
        guest, loop = self._guest, asyncio.get_running_loop()
        if guest is None or guest.loop is not loop or guest.driver.is_forked:
            guest = self._guest = Guest(self.blocking.driver, loop)
            self._replies = Replies(self.endpoint, guest)
        return guest

    async def run(self, steps: Steps[T]) -> T:
        """Make the calls of an operation, and give its result."""
        outcome: Answer | BaseException | None = None
        while True:
            try:
                if isinstance(outcome, BaseException):
                    call = steps.throw(outcome)
                else:
                    call = next(steps) if outcome is None else steps.send(outcome)
            except StopIteration as end:
                result: T = end.value
                return result
            try:
                if call.pause:
                    await asyncio.sleep(call.pause)
                outcome = await self.call(call)
            except GeneratorExit:
                raise
            except BaseException as error:
                outcome = error

    async def call(self, call: Call, body: Body | None = None) -> Answer:
        """Make a call, with its retries. Cancelling it withdraws the call."""
        guest = self.guest()
        answered: asyncio.Future[Answer] = guest.loop.create_future()
        exchange = Exchange(call, body or call.body, partial(guest.settle, answered))
        # Only tasks can start calls in a known order without waiting for each.
        exchange.is_ordered = call.is_ordered
        guest.post(exchange)
        try:
            return await answered
        except asyncio.CancelledError:
            guest.post(partial(guest.driver.session.cancel, exchange))
            raise

    async def until(
        self, watched: Watched, attempt: Callable[[], T | None], timeout: float | None = None
    ) -> T | None:
        """Do what `Watched.until` does, without blocking the loop."""
        guest = self.guest()
        deadline = None if timeout is None else now() + timeout
        while True:
            changed, timer = guest.loop.create_future(), None
            watched.wakers.add(wake := partial(guest.settle, changed))
            try:
                if (found := attempt()) is not None:
                    return found
                if deadline is not None:
                    if (left := deadline - now()) <= 0:
                        return None
                    timer = guest.loop.call_later(left, settle, changed, None)
                await changed
            finally:
                watched.wakers.discard(wake)
                if timer is not None:
                    timer.cancel()
            # Most changes end the wait, which then needs no further future.
            if (found := attempt()) is not None:
                return found

    def buffer(self, message: Buffered) -> bool:
        """Pass a message to the outbox, and say whether that has room for more."""
        guest = self.guest()
        driver = guest.driver
        # A loop of these calls takes no turns. A thread that stands by needs no waking for each message.
        driver.has_guest = True
        guest.post(message)
        return driver.outbox.count_added(message)

    async def until_room(self) -> None:
        """Wait until the outbox has room."""
        outbox = self.guest().driver.outbox
        await self.until(Watched(outbox.wakers), outbox.poll_room)

    async def flush_outbox(self) -> None:
        """Wait until the buffered messages have ended, and raise an error if any has failed."""
        guest = self.guest()
        outbox = guest.driver.outbox
        if outbox.added_bytes:
            flush = outbox.begin_flush(guest.post)
            await self.until(Watched(outbox.wakers), partial(outbox.poll_flushed, flush))
            outbox.end_flush(flush)

    def reply(
        self, backlog: object, via: Connection | None, request: int, body: Body
    ) -> asyncio.Future[bool]:
        """Answer a request; the future says whether the node took the reply.

        While the listener has a `backlog`, it says so at once.
        """
        self.guest()
        return self._replies.add(via, request, body, is_busy=bool(backlog))

    async def flush(self) -> None:
        """Wait until the node has answered the replies that were made so far."""
        self.guest()
        await self._replies.flush()
