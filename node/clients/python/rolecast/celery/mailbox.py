"""A queue that belongs to one connection, such as those for remote control and for events.

It is not stored: it subscribes to the roles of its exchanges, and collects what matches its bindings.
"""

from __future__ import annotations

import heapq
import itertools
import logging
import time
from collections.abc import Callable
from functools import partial
from math import inf

from .. import Mesh, Message, RolecastError
from ..events import Event, RoleParser, log_event
from ..frames import Item
from ..subscription import Subscription
from . import envelope
from .envelope import Envelope

logger = logging.getLogger("rolecast")

# This is a guess.
_MESSAGES_MAX = 10_000


class Mailbox:
    """The unread messages of such a queue. The client's thread fills it."""

    def __init__(self, name: str, on_ready: Callable[[], object]) -> None:
        self._name = name
        self._on_ready = on_ready
        self._unread: list[tuple[int, int, float, Envelope]] = []
        """A heap by priority and arrival, with the time at which each message expires."""
        self._arrivals = itertools.count()
        self._subscriptions: dict[str, Subscription] = {}
        self._is_overflowing = False
        self._error: RolecastError | None = None

    def __len__(self) -> int:
        return len(self._unread)

    def subscribe(self, mesh: Mesh, role: str, matches: Callable[[str], bool]) -> None:
        """Collect from now on the messages to a role whose routing key `matches`."""
        if role in self._subscriptions:
            return
        caller = mesh._blocking
        subscription = Subscription.of_role(caller, role, release=True, slow="skip")
        try:
            subscription.until(subscription.poll_open)
        except BaseException:
            subscription.finish()
            raise
        self._subscriptions[role] = subscription
        parse = RoleParser(Message, caller.reply)
        collect = partial(self._collect, role, subscription, parse, matches)
        subscription.wakers.add(collect)
        caller.driver.post(collect)

    def put(self, message: Envelope) -> None:
        """Add a message, unless it is full."""
        if len(self._unread) >= _MESSAGES_MAX:
            if not self._is_overflowing:
                logger.warning(
                    "the queue %s is full and drops messages; read it faster", self._name
                )
            self._is_overflowing = True
            return
        self._is_overflowing = False
        expires_at = time.monotonic() + (envelope.expiration_s(message) or inf)
        rank = -envelope.priority_of(message)
        heapq.heappush(self._unread, (rank, next(self._arrivals), expires_at, message))
        self._on_ready()

    def take(self) -> Envelope | None:
        """Give the next message, if there is one. Raise the error that has ended a subscription."""
        while self._unread:
            _, _, expires_at, message = heapq.heappop(self._unread)
            if time.monotonic() < expires_at:
                return message
        if self._error is not None:
            raise self._error
        return None

    def purge(self) -> int:
        """Drop the unread messages, and count them."""
        unread, self._unread = self._unread, []
        return len(unread)

    def close(self) -> None:
        """End its subscriptions."""
        for subscription in self._subscriptions.values():
            subscription.finish()

    def _collect(
        self,
        role: str,
        subscription: Subscription,
        parse: Callable[[Item], Event],
        matches: Callable[[str], bool],
    ) -> None:
        """Take what has arrived. This runs in the session's turns, and so must not wait."""
        try:
            while item := subscription.poll():
                if not isinstance(event := parse(item), Message):
                    log_event(role, event)
                    continue
                try:
                    message = envelope.decode(event.payload)
                    if matches(message["properties"]["delivery_info"].get("routing_key") or ""):
                        self.put(message)
                except Exception as error:
                    # An exception in a turn would end the connection that all queues share.
                    logger.warning("a message to %s is not kombu's: %s", role, error)
        except RolecastError as error:
            self._error = error
            self._on_ready()
