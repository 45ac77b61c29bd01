"""The replies of an event loop. The short ones of one turn share a call."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from functools import partial

from .. import batches, operations
from ..calls import Endpoint
from ..connection import SHORT_BYTES_MAX, Connection, Exchange, Outcome
from ..errors import RolecastError
from ..payload import Body
from .guest import Guest, settle

logger = logging.getLogger("rolecast")

# Beyond so many replies on their way, awaiting one waits for the node again.
_UNCONFIRMED_MAX = 256


class _Reply:
    __slots__ = ("body", "request", "taken", "via")

    def __init__(
        self, via: Connection | None, request: int, body: Body, taken: asyncio.Future[bool]
    ) -> None:
        self.via = via
        self.request = request
        self.body = body
        self.taken = taken


class Replies:
    """A reply that fails in a batch is sent again alone, which has the retries and the errors."""

    def __init__(self, endpoint: Endpoint, guest: Guest) -> None:
        self._endpoint = endpoint
        self._guest = guest
        self._call = operations.telling("/v1/requests", None, endpoint.timeout, None)
        self._unsent: deque[_Reply] = deque()
        self._assumed: asyncio.Future[bool] = guest.loop.create_future()
        self._assumed.set_result(True)
        self._is_posted = False
        # Each with the future of a flush that waits for it.
        self._unanswered: dict[_Reply, asyncio.Future[None] | None] = {}

    def add(
        self, via: Connection | None, request: int, body: Body, is_busy: bool
    ) -> asyncio.Future[bool]:
        """Send a reply; the future says whether the node took it, or else at once if `is_busy`."""
        guest = self._guest
        is_short = body.data is not None and len(body.data) <= SHORT_BYTES_MAX
        # A program that ends after this reply would lose one that cannot be written at once.
        is_assumed = (
            is_busy
            and is_short
            and guest.driver.websocket
            and len(self._unanswered) < _UNCONFIRMED_MAX
        )
        taken = self._assumed if is_assumed else guest.loop.create_future()
        self._unanswered[reply := _Reply(via, request, body, taken)] = None
        if not is_short or body.fields:
            guest.post(self._alone(reply))
        else:
            self._unsent.append(reply)
            if not self._is_posted:
                self._is_posted = True
                guest.post(self._send)
        return taken

    async def flush(self) -> None:
        """Wait until the node has answered the replies that were made so far."""
        loop = self._guest.loop
        if ends := {reply: end or loop.create_future() for reply, end in self._unanswered.items()}:
            self._unanswered.update(ends)
            await asyncio.wait(ends.values())

    def _send(self) -> None:
        self._is_posted = False
        unsent, session = self._unsent, self._guest.driver.session
        while unsent:
            batch = [first := unsent.popleft()]
            while unsent and unsent[0].via is first.via and len(batch) < batches.REPLIES_MAX:
                batch.append(unsent.popleft())
            if len(batch) == 1:
                session.start(self._alone(first))
            else:
                numbered = [(reply.request, reply.body) for reply in batch]
                steps = batches.reply_many(self._endpoint, first.via, numbered)
                session.run(steps, partial(self._on_batch, batch))

    def _alone(self, reply: _Reply) -> Exchange:
        exchange = Exchange(self._call, reply.body, partial(self._on_outcome, [reply]))
        exchange.head, exchange.via = b"POST /v1/requests/%d/reply\n" % reply.request, reply.via
        return exchange

    def _on_batch(self, batch: list[_Reply], taken: list[bool] | Exception) -> None:
        succeeded = []
        for index, reply in enumerate(batch):
            if isinstance(taken, list) and taken[index]:
                succeeded.append(reply)
            else:
                self._guest.driver.session.start(self._alone(reply))
        self._on_outcome(succeeded, None)

    def _on_outcome(self, replies: list[_Reply], outcome: Outcome | None) -> None:
        guest, error = self._guest, outcome if isinstance(outcome, Exception) else None
        if guest.driver.guest is guest and error is None:
            self._settle(replies, None)
        else:
            guest.call_soon(partial(self._settle, replies, error))

    def _settle(self, replies: list[_Reply], error: Exception | None) -> None:
        for reply in replies:
            if end := self._unanswered.pop(reply):
                end.set_result(None)
            if error is not None:
                self._refuse(reply, error)
            elif not reply.taken.done():
                reply.taken.set_result(True)

    def _refuse(self, reply: _Reply, error: Exception) -> None:
        if reply.taken.done() or (
            isinstance(error, RolecastError) and operations.is_discarded(error)
        ):
            logger.warning("the reply to request %s was discarded: %s", reply.request, error)
            settle(reply.taken, False)
        else:
            reply.taken.set_exception(error)
