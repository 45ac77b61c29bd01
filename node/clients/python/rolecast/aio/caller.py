"""Makes calls on asyncio connections.

A call has a connection to itself, because the node answers the requests of a connection in order, and
withdraws a request when its connection closes. Replies are answered at once, so they share one
connection (`replies`). `pool` limits how many calls have a connection at a time.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Mapping
from typing import TypeVar

from ..calls import Answer, Call, Endpoint, Steps, may_repeat
from ..connection import IDLE_MAX_S, is_closed, prepare
from ..errors import RolecastError
from ..payload import STREAMED_ABOVE_BYTES, Body
from ..pool import Permit, quotas
from .connection import Connection, NotHttp, lines_of
from .replies import Replies
from .threads import Background

T = TypeVar("T")

# One timer serves the time limits of all connections.
_TICK_S = 0.25
# A connection that was idle for longer may have been closed while the loop was blocked.
_TRUSTED_S = 0.005
_HEADS_MAX = 1024


class Withdrawal:
    """Withdraws a call without losing an answer that is already on its way."""

    def __init__(self) -> None:
        self.is_requested = False
        self._connection: Connection | None = None

    def watch(self, connection: Connection | None) -> None:
        """Note the connection on which the answer is awaited."""
        self._connection = connection
        if self.is_requested:
            self.request()

    def request(self) -> None:
        """Close the sending half of the connection, upon which the node closes the other."""
        self.is_requested = True
        if self._connection is not None:
            self._connection.shut_down_sending()


class Caller:
    """Calls one node, from one event loop at a time."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self._loop: asyncio.AbstractEventLoop | None = None
        self._connections: set[Connection] = set()
        self._idle: list[Connection] = []
        self._quotas = quotas()
        self._is_ticking = False
        self._heads: dict[Call, bytes] = {}
        self._replies: Replies | None = None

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

    async def call(
        self, call: Call, body: Body | None = None, withdrawal: Withdrawal | None = None
    ) -> Answer:
        """Send a request and wait for the answer, with the retries of the blocking caller."""
        began, is_shared, body = time.monotonic(), body is not None, body or call.body
        self._bind()
        quota = None if call.kind is None else self._quotas[call.kind]
        permit = Permit(call.destination)
        try:
            if quota is not None:
                quota.request(permit)
                if not permit.is_granted:
                    await self._wait_for(permit, call)
                    call, is_shared = call.after_waiting(time.monotonic() - began), False
            head = self._heads.get(call) or self._head_of(call, is_shared)
            if body is not None and body.fields:
                head += lines_of(body.fields)
            return await self._call_with_retries(call, head, body, withdrawal, began)
        finally:
            if quota is not None:
                quota.release(permit)

    def reply(self, request: int, body: Body, is_busy: bool = False) -> asyncio.Future[bool]:
        """Answer a request; the future says whether the node took the reply, unless `is_busy`."""
        self._bind()
        if self._replies is None:
            self._replies = Replies(self, asyncio.get_running_loop())
        return self._replies.add(request, body, is_busy)

    async def flush(self) -> None:
        """Wait until the node has answered the replies that were made so far."""
        self._bind()
        if self._replies is not None and self._replies.unanswered:
            await asyncio.wait([reply.settled() for reply in self._replies.unanswered])

    def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            self._idle.pop().close()

    def abort(self) -> None:
        """Close all connections, before their loop ends."""
        for connection in list(self._connections):
            connection.close()

    def head(self, call: Call, headers: Mapping[str, str]) -> bytes:
        """Give a request's first line and headers, without those of its body and the empty line."""
        host = self.endpoint.address.authority
        lines = [
            f"{call.method} {self.endpoint.target(call)} HTTP/1.1",
            f"Host: {host if host.isascii() else host.encode('idna').decode()}",
            *(f"{name}: {value}" for name, value in headers.items()),
        ]
        if any("\r" in line or "\n" in line for line in lines):
            raise ValueError("a token has only one line")
        return "\r\n".join([*lines, ""]).encode("latin-1")

    def take_idle(self) -> Connection | None:
        """Give an idle connection, if there is one."""
        if self._loop is not asyncio.get_running_loop():
            self._bind()
        while self._idle:
            connection = self._idle.pop()
            idle_s = time.monotonic() - connection.idle_since
            if connection.is_writable and (
                idle_s < _TRUSTED_S or (idle_s < IDLE_MAX_S and not is_closed(connection.sock))
            ):
                return connection
            connection.close()
        return None

    def give_back(self, connection: Connection) -> None:
        """Keep a connection for the next call."""
        if connection.is_open:
            connection.idle_since = time.monotonic()
            self._idle.append(connection)

    async def open(self, within: float) -> Connection:
        """Open a connection; `Unreachable` says that there is none."""
        loop, address = self._bind(), self.endpoint.address
        opening = asyncio.ensure_future(
            loop.create_connection(
                lambda: Connection(loop), address.host, address.port, ssl=self.endpoint.tls
            )
        )
        try:
            # Before Python 3.12, `wait_for` can swallow a cancellation.
            await asyncio.wait([opening], timeout=within)
            if not opening.done():
                raise TimeoutError("timed out")
            connection = opening.result()[1]
        except BaseException as error:
            if not opening.cancel() and not opening.cancelled() and not opening.exception():
                opening.result()[1].close()
            if isinstance(error, OSError):
                raise address.unreachable(error) from error
            raise
        # The peer may have closed it already.
        if connection.is_writable:
            with contextlib.suppress(OSError):
                prepare(connection.sock)
        self._connections.add(connection)
        if not self._is_ticking:
            self._tick()
        return connection

    async def exchange(
        self,
        connection: Connection,
        head: bytes,
        body: Body | None,
        withdrawal: Withdrawal | None = None,
    ) -> Answer:
        """Send one request and wait for its answer. Any error closes the connection."""
        if not connection.is_writable:
            raise self.endpoint.unfinished(None, ConnectionError("the connection was closed"))
        answered: asyncio.Future[Answer] = connection.loop.create_future()
        connection.waiters.append(answered)
        connection.silent_s = 0.0
        data, is_sent = b"" if body is None else body.data, True
        try:
            if data is not None and len(data) <= STREAMED_ABOVE_BYTES:
                connection.write(b"%bContent-Length: %d\r\n\r\n%b" % (head, len(data), bytes(data)))
            elif body is not None:
                is_sent = await _send_long(connection, head, body)
            if withdrawal is not None:
                withdrawal.watch(connection)
            answer = await answered
        except BaseException as error:
            if not answered.cancel() and not answered.cancelled():
                answered.exception()
            connection.close()
            if not isinstance(error, OSError) or (body is not None and body.problem is error):
                raise
            if isinstance(error, NotHttp):
                raise self.endpoint.foreign("it does not speak HTTP") from error
            if is_sent:
                raise self.endpoint.unanswered(error) from error
            raise self.endpoint.unfinished(body, error) from error
        finally:
            if withdrawal is not None:
                withdrawal.watch(None)
        if not is_sent or (withdrawal is not None and withdrawal.is_requested):
            connection.close()
        return answer

    async def _wait_for(self, permit: Permit, call: Call) -> None:
        loop = asyncio.get_running_loop()
        woken: asyncio.Future[None] = loop.create_future()

        def wake() -> None:
            if not woken.done() and not loop.is_closed():
                woken.set_result(None)

        permit.wake = wake
        within = call.queued_max
        until = float("inf") if within is None else time.monotonic() + within
        timer = None if within is None else loop.call_later(within, wake)
        try:
            await woken
        finally:
            if timer is not None:
                timer.cancel()
        if not permit.is_granted or time.monotonic() >= until:
            raise self.endpoint.crowded(call)

    async def _call_with_retries(
        self,
        call: Call,
        head: bytes,
        body: Body | None,
        withdrawal: Withdrawal | None,
        began: float,
    ) -> Answer:
        retry = None
        while True:
            try:
                connection = self.take_idle() or await self.open(call.connect_within)
                connection.silence_max = call.silence_max
                answer = await self.exchange(connection, head, body, withdrawal)
                self.give_back(connection)
                if answer.status < 300:
                    return answer
                raise answer.error()
            except RolecastError as error:
                if not may_repeat(call, body, error):
                    raise
                retry = retry or self.endpoint.retry(call, began)
                pause = retry.pause_after(error)
            await asyncio.sleep(pause)

    def _head_of(self, call: Call, is_shared: bool) -> bytes:
        head = self.head(call, self.endpoint.headers(call.accept))
        if is_shared:
            if len(self._heads) >= _HEADS_MAX:
                self._heads.clear()
            self._heads[call] = head
        return head

    def _bind(self) -> asyncio.AbstractEventLoop:
        """Forget the connections of another loop, such as that of an earlier `asyncio.run`."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._loop, self._connections, self._idle = loop, set(), []
            self._is_ticking, self._replies = False, None
            self._quotas = quotas()
        return loop

    def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            return
        stale_before = time.monotonic() - IDLE_MAX_S
        while self._idle and self._idle[0].idle_since < stale_before:
            self._idle.pop(0).close()
        for connection in list(self._connections):
            connection.handle_tick(_TICK_S)
            if not connection.is_open:
                self._connections.discard(connection)
        self._is_ticking = bool(self._connections)
        if self._is_ticking:
            loop.call_later(_TICK_S, self._tick)


async def _send_long(connection: Connection, head: bytes, body: Body) -> bool:
    """Send a body block by block; say whether all of it went out before the answer or the end."""
    write, blocks = connection.write, body.blocks()
    is_chunked = body.length is None
    framing = "Transfer-Encoding: chunked" if is_chunked else f"Content-Length: {body.length}"
    write(b"%b%b\r\n\r\n" % (head, framing.encode()))
    # Waiting for a slow file is not the node's silence.
    silence_max, left = connection.silence_max, body.length
    while left != 0:
        connection.silence_max = None
        block = next(blocks) if body.data else await Background(lambda: next(blocks, b""))
        connection.silence_max = silence_max
        if not connection.is_open or not connection.waiters:
            return False
        write(b"%x\r\n%b\r\n" % (len(block), bytes(block)) if is_chunked else block)
        if not block:
            break
        left = None if left is None else left - len(block)
        await connection.drain()
    # After an early answer, the rest of the body must not be taken for the next request.
    return bool(connection.waiters) or not connection.transport.get_write_buffer_size()
