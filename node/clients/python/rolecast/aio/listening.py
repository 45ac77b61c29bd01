"""Reading what comes to a role, or what happens in the mesh, with asyncio."""

from __future__ import annotations

import asyncio
import time
import weakref
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping
from functools import partial
from typing import Any, TypeVar

from .. import events, operations
from ..claimant import BaseOwnership, Claimant, verdict_within
from ..connection import CONNECT_WITHIN_S
from ..errors import RolecastError
from ..event_source import SILENT_MAX_S, Arrival, Cursor, stream_broke
from ..events import Event, RoleParser, log_event
from ..lease import Lease, now
from ..payload import NO_JSON, Payload, body_of, with_headers
from .caller import Caller
from .connection import Connection
from .threads import Background, Finished, call_soon

T = TypeVar("T")
S = TypeVar("S", bound="_Stream")

# For how long a backlog may keep the event loop from its other work, such as writing the replies.
# Those of one turn share a call. This is a guess.
_TURN_EVERY_S = 0.005
_ONE_READER = (
    "only one task at a time may read a stream with slow='wait': a read acknowledges the "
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
    """The events of one resource, over as many connections as it takes."""

    def __init__(self, caller: Caller, cursor: Cursor) -> None:
        self._ready: deque[Arrival] = deque()
        self._caller = caller
        self._cursor = cursor
        self._is_closed = False
        self._connection: Connection | None = None
        # A connect or a fetch goes on when its reader is cancelled, so that nothing is lost.
        self._task: asyncio.Future[None] | None = None
        self._turn_due_at = 0.0
        self._is_hand_back_due = False
        # Whether `async for` reads it, and so will show whether its body has finished.
        self.has_loop = False
        # Weak, because the task may refer to the stream, whose finalizer refers to this object.
        self._looping_task: weakref.ref[asyncio.Task[Any]] | None = None
        self._is_reading = False

    async def open(self) -> None:
        """Connect, and wait for the greeting of a role, however long it takes."""
        while not self._is_closed and (self._connection is None or self._cursor.awaits_greeting):
            await self._advance()

    def begin_loop(self) -> None:
        """Record that `async for` reads it; raise if that could confirm another task's message."""
        if self._cursor.confirms:
            task = asyncio.current_task()
            other = None if self._looping_task is None else self._looping_task()
            if other is not None and other is not task and not other.done():
                raise RuntimeError(_ONE_READER)
            self._looping_task = None if task is None else weakref.ref(task)
        self.has_loop = True

    async def next(self) -> Arrival | None:
        """Give the next event, or None after `close`. It may be cancelled."""
        if self._is_reading and self._cursor.confirms:
            raise RuntimeError(_ONE_READER)
        self._is_reading = True
        try:
            return await self._take()
        finally:
            self._is_reading = False

    async def _take(self) -> Arrival | None:
        if confirming := self._cursor.confirm():
            try:
                await self._caller.run(confirming)
            except RolecastError as error:
                if self._connection is not None and self._task is None:
                    self._connection.close()
                    self._reconnect(error)
        if self._ready and time.monotonic() >= self._turn_due_at:
            await asyncio.sleep(0)
            self._turn_due_at = time.monotonic() + _TURN_EVERY_S
        while not self._is_closed:
            if self._task is not None or (self._ready and "payload_at" in self._ready[0][1]):
                await self._finish(self._fetch)
            elif self._ready:
                self._cursor.note_taken(self._ready[0])
                return self._ready.popleft()
            else:
                await self._advance()
        if self._is_hand_back_due:
            self._is_hand_back_due = False
            await Background(self._cursor.hand_back)
        return None

    def poll(self) -> Arrival | None:
        """Give the next event if that needs no waiting, which saves the cost of a coroutine."""
        ready, cursor = self._ready, self._cursor
        if not ready or self._task or cursor.confirms or "payload_at" in ready[0][1]:
            return None
        if time.monotonic() >= self._turn_due_at:
            return None
        cursor.note_taken(ready[0])
        return ready.popleft()

    def has_more(self) -> bool:
        """Say whether the next event has arrived."""
        return bool(self._ready)

    def close(self) -> Awaitable[None]:
        """End it; a task that waits for the next event goes on at once."""
        self._disconnect()
        self._is_hand_back_due = self.has_loop and self._cursor.has_unhandled
        if self._is_hand_back_due:
            return Finished()
        return Background(self._cursor.hand_back)

    def _disconnect(self) -> None:
        self._is_closed = True
        self._ready.clear()
        if self._connection is not None:
            self._connection.close()
        if self._task is not None:
            self._task.cancel()

    def abandon(self) -> None:
        """Close it from a finalizer, which may run in any thread."""
        if self._task is not None:
            call_soon(self._task.get_loop(), self._disconnect)
        elif self._connection is not None:
            call_soon(self._connection.loop, self._disconnect)
        self._cursor.abandon()

    def note_interrupted(self) -> None:
        """Record that the program may not have finished its last event."""
        self._cursor.note_interrupted()

    async def _advance(self) -> None:
        """Open a connection, or read the next piece from it."""
        if self._connection is None:
            await self._finish(lambda: self._connect(0.0))
            return
        try:
            self._ready.extend(self._cursor.feed(await self._connection.read()))
        except OSError as error:
            self._reconnect(stream_broke(error))
        except RolecastError as error:
            self._reconnect(error)

    async def _finish(self, start: Callable[[], Awaitable[None]]) -> None:
        """Wait for the task, which is started unless there is one."""
        task = self._task = self._task or asyncio.ensure_future(start())
        await asyncio.wait([task])
        self._task = None
        if not task.cancelled():
            task.result()

    async def _fetch(self) -> None:
        name, data = self._ready.popleft()
        data = await self._caller.run(operations.fetch_payload(data))
        del data["payload_at"]
        self._ready.appendleft((name, data))

    def _reconnect(self, error: RolecastError) -> None:
        self._connection = None
        if not self._is_closed:
            pause = self._cursor.retry.pause_for_node(error)
            self._task = asyncio.ensure_future(self._connect(pause))

    async def _connect(self, pause: float) -> None:
        head = self._caller.head(self._cursor.call, self._cursor.headers())
        while self._connection is None:
            await asyncio.sleep(pause)
            connection = None
            try:
                connection = await self._caller.open(CONNECT_WITHIN_S)
                connection.is_stream, connection.silence_max = True, SILENT_MAX_S
                self._cursor.handle_answer(await self._caller.exchange(connection, head, None))
                self._connection = connection
            except RolecastError as error:
                if connection is not None:
                    connection.close()
                pause = self._cursor.retry.pause_for_node(error)


class ClaimSource:
    """The events of a unique role. The claim is made when it is first awaited."""

    def __init__(self, claim: Callable[[], Claimant]) -> None:
        self._claim = claim
        self._claimant: Claimant | None = None
        self._is_closed = False

    async def open(self) -> None:
        """Wait until the node has the claim."""
        if not self._is_closed:
            self._claimant = self._claimant or self._claim()
            await _until(self._claimant, self._claimant.poll_claimed)

    async def next(self) -> Arrival | None:
        """Give the next event, or None after `close`. It may be cancelled."""
        if self._is_closed:
            return None
        self._claimant = self._claimant or self._claim()
        arrival = await _until(self._claimant, self._claimant.poll_event)
        return arrival if isinstance(arrival, tuple) else None

    def poll(self) -> None:
        """Give nothing: every event of a claim comes from `next`."""

    def has_more(self) -> bool:
        """Say no: an owner's replies are confirmed before it can release its role."""
        return False

    def close(self) -> Awaitable[None]:
        """End the lease at once, and release the role."""
        self._is_closed = True
        return Finished() if self._claimant is None else _release(self._claimant)

    def abandon(self) -> None:
        """Close it from a finalizer, which may be the last thing that the program does."""
        if self._claimant is not None:
            self._claimant.close()


class _Stream:
    """A stream that is opened by `await`, by `async with`, or when it is first read."""

    def __init__(
        self,
        caller: Caller,
        source: EventSource | ClaimSource,
        parse: Callable[[str, dict[str, Any]], Event],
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
            if error is not None:
                self._source.note_interrupted()
        try:
            await self._caller.flush()
        finally:
            await self.close()

    def close(self) -> Awaitable[None]:
        """Read no more. Await the result to know that the role is free for its next reader.

        With `slow="wait"`, a message that the body of `async for` still has is not acknowledged.
        The stream then ends when the loop asks for the next one, or with its `async with` block.
        """
        return self._source.close()


class Events(_Stream):
    """Events as they come, until `close()`. One task reads it; a cancelled read loses nothing."""

    async def __anext__(self) -> Event:
        if (arrival := await self._source.next()) is None:
            raise StopAsyncIteration
        return self._parse(*arrival)


class Messages(_Stream):
    """The messages to a role, until `close()`; what is missing between them is logged as a warning.

    One task reads it; a cancelled read loses nothing.
    """

    async def __anext__(self) -> Message:
        while arrival := self._source.poll() or await self._source.next():
            if isinstance(event := self._parse(*arrival), Message):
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

    async def __aexit__(self, *_: object) -> None:
        self._claimant.abandon()
        try:
            await self._caller.flush()
        finally:
            await self.close()

    async def wait(self, seconds: float | None = None) -> bool:
        """Sleep until the role is lost, or for so many seconds; give `lost`."""
        await _until(self._claimant, lambda: self.lost or None, seconds)
        return self.lost

    async def messages(self) -> AsyncIterator[Message]:
        """Give the messages to the role, until it is lost.

        While nothing reads them, the last 1,024 are kept, requests time out, and a warning is logged.
        """
        parse = RoleParser(Message, self._caller.reply, self.fence)
        with self._claimant.reading():
            while isinstance(arrival := await _until(self._claimant, self._poll), tuple):
                if isinstance(event := parse(*arrival), Message):
                    yield event
                else:
                    log_event(self.role, event)

    def close(self) -> Awaitable[None]:
        """Make `lost` true, and then release the role. Await the result to know that it is free."""
        return _release(self._claimant)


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

    async def __aexit__(self, *_: object) -> None:
        await self._ownership.__aexit__()

    def __enter__(self) -> Ownership:
        self._claimant = self._claim()
        return Ownership(self._caller, self._claimant, self._claimant.acquire(self._timeout))

    def __exit__(self, *_: object) -> None:
        self._claimant.close()

    async def _acquire(self) -> Ownership:
        claimant = self._claim()
        try:
            lease: Lease | bool | None = await _until(claimant, claimant.poll_lease, self._timeout)
            lease = lease or await _until(
                claimant, claimant.poll_verdict, verdict_within(self._timeout)
            )
            if not isinstance(lease, Lease):
                raise claimant.too_late(self._timeout)
        except BaseException:
            await _release(claimant)
            raise
        return Ownership(self._caller, claimant, lease)


def _release(claimant: Claimant) -> Awaitable[None]:
    claimant.abandon()
    return Background(claimant.close)


async def _until(
    claimant: Claimant, attempt: Callable[[], T | None], timeout: float | None = None
) -> T | None:
    """Do what `Claimant.until` does, without blocking the loop."""
    loop, changed = asyncio.get_running_loop(), asyncio.Event()
    deadline = None if timeout is None else now() + timeout
    wake = partial(call_soon, loop, changed.set)
    claimant.wakers.add(wake)
    try:
        while (found := attempt()) is None and (pause := claimant.pause(deadline)) is not None:
            timer = loop.call_later(pause, changed.set)
            try:
                await changed.wait()
            finally:
                timer.cancel()
            changed.clear()
        return found
    finally:
        claimant.wakers.discard(wake)
