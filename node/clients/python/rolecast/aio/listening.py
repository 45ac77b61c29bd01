"""Reading what comes to a role, or what happens in the mesh, with asyncio."""

from __future__ import annotations

import asyncio
import atexit
import time
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping
from functools import partial
from typing import Any, TypeVar

from .. import events
from ..caller import Watched
from ..claimant import BaseOwnership, Claimant, verdict_within
from ..events import Event, RoleParser, log_event
from ..frames import Item
from ..lease import Lease
from ..payload import NO_JSON, Payload, body_of, with_headers
from ..subscription import ENDED_WITHIN_S, Subscription
from ..times import Seconds, seconds_of
from .caller import Caller
from .threads import Closing

S = TypeVar("S", bound="_Stream")
W = TypeVar("W", bound=Watched)

# For how long a backlog may keep the event loop from its other work, such as writing the replies.
# Those of one turn share a call. This is a guess.
_TURN_EVERY_S = 0.005
_ONE_READER = (
    "only one task at a time may read a stream of a Mesh with `program`: a read acknowledges the "
    "previous message, which may be unfinished; to handle several at once, use work(at_once=...)"
)


class Message(events.Message):
    """A message to the role."""

    def reply(  # type: ignore[override]
        self,
        payload: Payload | None = None,
        *,
        json: Any = NO_JSON,
        headers: Mapping[str, str] | None = None,
    ) -> asyncio.Future[bool]:
        """Answer a request, whether or not the future is awaited; it gives False if nobody waits.

        While further messages are waiting, a short reply gives True without a round trip to the
        node, and a refusal is only logged.
        """
        if self._reply is None:
            refused: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            refused.set_result(False)
            return refused
        taken: asyncio.Future[bool] = self._reply(with_headers(body_of(payload, json), headers))
        return taken


class EventSource:
    """The events of a subscription."""

    def __init__(self, caller: Caller, subscription: Subscription) -> None:
        self.backlog = subscription.ready
        self._caller = caller
        self._subscription = subscription
        self._turn_due_at = 0.0
        # Whether `async for` reads it, and so will show whether its body has finished.
        self.has_loop = False
        # Weak, because the task may refer to the stream, whose finalizer refers to this object.
        self._looping_task: weakref.ref[asyncio.Task[Any]] | None = None
        self._is_reading = False

    async def open(self) -> None:
        """Connect, and wait for the greeting of a role, however long it takes."""
        await self._caller.until(self._subscription, self._subscription.poll_open)

    def begin_loop(self) -> None:
        """Record that `async for` reads it; raise if that could confirm another task's message."""
        if self._subscription.awaits_handling:
            task = asyncio.current_task()
            other = None if self._looping_task is None else self._looping_task()
            if other is not None and other is not task and not other.done():
                raise RuntimeError(_ONE_READER)
            self._looping_task = None if task is None else weakref.ref(task)
        self.has_loop = True

    async def next(self) -> Item | None:
        """Give the next event, or None after `close`. It may be cancelled."""
        if self._is_reading and self._subscription.awaits_handling:
            raise RuntimeError(_ONE_READER)
        self._is_reading = True
        subscription = self._subscription
        try:
            if subscription.awaits_handling:
                subscription.confirm()
            yields = not self.backlog or time.monotonic() >= self._turn_due_at
            if yields and self.backlog:
                await asyncio.sleep(0)
            if item := await self._caller.until(subscription, subscription.poll):
                if yields:
                    self._turn_due_at = time.monotonic() + _TURN_EVERY_S
                return item
            await self.close()
            return None
        finally:
            self._is_reading = False

    def poll(self) -> Item | None:
        """Give the next event if that needs no waiting, which saves the cost of a coroutine."""
        subscription = self._subscription
        if (
            not self.backlog
            or subscription.awaits_handling
            or time.monotonic() >= self._turn_due_at
        ):
            return None
        return subscription.poll() or None

    def close(self, is_interrupted: bool = False) -> Awaitable[None]:
        """End it; a task that waits for the next event goes on at once."""
        subscription = self._subscription
        if self.has_loop and subscription.has_unhandled:
            subscription.close()
            return Closing()
        subscription.end(is_interrupted)
        return Closing(
            partial(self._caller.until, subscription, subscription.poll_ended, ENDED_WITHIN_S)
        )

    def abandon(self) -> None:
        """Close it from a finalizer, which may be the last thing that the program does."""
        self._subscription.end(is_interrupted=True)
        _await_end(self._subscription, Subscription.poll_ended)


class ClaimSource:
    """The events of a unique role. The claim is made when it is first awaited."""

    backlog = None
    """An owner's replies are confirmed before it can release its role."""

    def __init__(self, caller: Caller, claim: Callable[[], Claimant]) -> None:
        self._caller = caller
        self._claim = claim
        self._claimant: Claimant | None = None
        self._is_closed = False

    async def open(self) -> None:
        """Wait until the node has the claim."""
        if not self._is_closed:
            self._claimant = self._claimant or self._claim()
            await self._caller.until(self._claimant, self._claimant.poll_claimed)

    async def next(self) -> Item | None:
        """Give the next event, or None after `close`. It may be cancelled."""
        if self._is_closed:
            return None
        self._claimant = self._claimant or self._claim()
        return await self._caller.until(self._claimant, self._claimant.poll_event) or None

    def poll(self) -> None:
        """Give nothing: every event of a claim comes from `next`."""

    def close(self, is_interrupted: bool = False) -> Awaitable[None]:
        """End the lease at once, and release the role."""
        self._is_closed = True
        return Closing() if self._claimant is None else _release(self._caller, self._claimant)

    def abandon(self) -> None:
        """Close it from a finalizer, which may be the last thing that the program does."""
        if self._claimant is not None:
            self._claimant.release()
            _await_end(self._claimant, Claimant.poll_released)


class _Stream:
    """A stream that is opened by `await`, by `async with`, or when it is first read."""

    def __init__(
        self,
        caller: Caller,
        source: EventSource | ClaimSource,
        parse: Callable[[Item], Event],
        role: str = "",
    ) -> None:
        self._caller = caller
        self._source = source
        self._parse = parse
        self._role = role
        weakref.finalize(self, source.abandon)

    def __await__(self: S) -> Generator[Any, None, S]:
        return self.__aenter__().__await__()

    def __aiter__(self: S) -> S:
        if isinstance(self._source, EventSource):
            self._source.begin_loop()
        return self

    async def __aenter__(self: S) -> S:
        try:
            await self._source.open()
        except BaseException:
            self.close()
            raise
        return self

    async def __aexit__(self, error: object = None, *_: object) -> None:
        if isinstance(self._source, EventSource):
            self._source.has_loop = False
        try:
            await self._caller.flush()
        finally:
            await self._source.close(is_interrupted=error is not None)

    def close(self) -> Awaitable[None]:
        """Read no more. Await the result to know that the role is free for its next reader.

        With `program`, a message that the body of `async for` still has is not acknowledged.
        The stream then ends when the loop asks for the next one, or with its `async with` block.
        """
        return self._source.close()


class Events(_Stream):
    """Events as they come, until `close()`. One task reads it; a cancelled read loses nothing."""

    async def __anext__(self) -> Event:
        if (item := await self._source.next()) is None:
            raise StopAsyncIteration
        return self._parse(item)


class Messages(_Stream):
    """The messages to a role, until `close()`; what is missing between them is logged as a warning.

    One task reads it; a cancelled read loses nothing.
    """

    async def __anext__(self) -> Message:
        while item := self._source.poll() or await self._source.next():
            if isinstance(event := self._parse(item), Message):
                return event
            log_event(self._role, event)
        raise StopAsyncIteration


class Ownership(BaseOwnership):
    """A unique role that this program owns, until it is `lost`."""

    def __init__(self, caller: Caller, claimant: Claimant, lease: Lease) -> None:
        super().__init__(claimant, lease)
        self._caller = caller

    async def __aenter__(self) -> Ownership:
        return self

    async def __aexit__(self, _kind: object = None, raised: object = None, *_: object) -> None:
        with self._releasing(raised):
            self._claimant.abandon()
            try:
                await self._caller.flush()
            finally:
                await _release(self._caller, self._claimant)

    async def wait(self, seconds: Seconds | None = None) -> bool:
        """Sleep until the role is lost, or for so many seconds; give `lost`."""
        await self._caller.until(self._claimant, lambda: self.lost or None, seconds_of(seconds))
        return self.lost

    async def messages(self) -> AsyncIterator[Message]:
        """Give the messages to the role, until it is lost.

        While nothing reads them, their senders wait, requests time out, and a warning is logged.
        """
        parse = RoleParser(Message, partial(self._caller.reply, None), self.fence)
        with self._claimant.reading():
            while item := await self._caller.until(self._claimant, self._poll):
                if isinstance(event := parse(item), Message):
                    yield event
                else:
                    log_event(self.role, event)

    def close(self) -> Awaitable[None]:
        """Make `lost` true, and then release the role. Await the result to know that it is free.

        `MayHaveArrived` with the type `lock-lost` says that it was lost, unnoticed by the program.
        """
        with self._releasing():
            return _release(self._caller, self._claimant)


class Owning:
    """The wait for a unique role, for `async with` or `await`; a plain `with` blocks the loop."""

    def __init__(
        self, caller: Caller, claim: Callable[[], Claimant], timeout: float | None
    ) -> None:
        self._caller = caller
        self._claim = claim
        self._timeout = timeout

    def __await__(self) -> Generator[Any, None, Ownership]:
        return self._acquire().__await__()

    async def __aenter__(self) -> Ownership:
        self._ownership = await self._acquire()
        return self._ownership

    async def __aexit__(self, *ending: object) -> None:
        await self._ownership.__aexit__(*ending)

    def __enter__(self) -> Ownership:
        self._claimant = self._claim()
        lease = self._claimant.acquire(self._timeout)
        self._ownership = Ownership(self._caller, self._claimant, lease)
        return self._ownership

    def __exit__(self, _kind: object = None, raised: object = None, *_: object) -> None:
        with self._ownership._releasing(raised):
            self._claimant.close()

    async def _acquire(self) -> Ownership:
        claimant = self._claim()
        try:
            lease: Lease | bool | None = await self._caller.until(
                claimant, claimant.poll_lease, self._timeout
            )
            lease = lease or await self._caller.until(
                claimant, claimant.poll_verdict, verdict_within(self._timeout)
            )
            if not isinstance(lease, Lease):
                raise claimant.too_late(self._timeout)
        except BaseException:
            await _release(self._caller, claimant)
            raise
        return Ownership(self._caller, claimant, lease)


def _release(caller: Caller, claimant: Claimant) -> Awaitable[None]:
    claimant.release()
    return Closing(partial(caller.until, claimant, claimant.poll_released, ENDED_WITHIN_S))


def _await_end(source: W, poll_ended: Callable[[W], bool | None]) -> None:
    """Block until the node knows of a dropped stream's end; on an event loop, only at the exit."""
    if asyncio._get_running_loop() is None:
        source.until(partial(poll_ended, source), ENDED_WITHIN_S)
    elif not poll_ended(source):
        _ending[source] = poll_ended


@atexit.register
def _await_ends() -> None:
    until = time.monotonic() + ENDED_WITHIN_S
    for source, poll_ended in list(_ending.items()):
        source.until(partial(poll_ended, source), until - time.monotonic())


# The session refers to each of these for as long as it has something to tell the node.
_ending: weakref.WeakKeyDictionary[Watched, Callable[[Any], bool | None]] = (
    weakref.WeakKeyDictionary()
)
