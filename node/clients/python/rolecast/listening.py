"""Reading what comes to a role, or what happens in the mesh."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator

from .caller import Caller
from .claimant import BaseOwnership, Claimant
from .events import Event, Message, RoleParser, log_event, mesh_event
from .frames import Item
from .lease import Lease
from .options import check_types
from .subscription import Slow, Subscription, check_slow
from .times import Seconds, seconds_of


class Events(Iterator[Event]):
    """Events as they come, until `close()`.

    One thread reads it; any thread may close it. It also ends with a `with` block.
    """

    def __init__(self, source: _Source | _ClaimSource, parse: Callable[[Item], Event]) -> None:
        source.open()
        self._source = source
        self._parse = parse

    def __next__(self) -> Event:
        return self._parse(next(self._source))

    def take(self, timeout: float) -> Event | None:
        """Give the next event; None if none has come within `timeout` seconds, or after `close`."""
        item = self._source.take(timeout)
        return self._parse(item) if item else None

    def __iter__(self) -> Events:
        return self.__enter__()

    def __enter__(self) -> Events:
        if isinstance(self._source, _Source):
            self._source.has_block = True
        return self

    def __exit__(self, error: object = None, *_: object) -> None:
        self.close()
        self._source.finish(is_interrupted=error is not None)

    def close(self) -> None:
        """Read no more, and release the role unless it waits for the next listener of `program`."""
        self._source.close()


class Messages(Iterator[Message]):
    """The messages to a role, until `close()`; what is missing between them is logged as a warning.

    One thread reads it; any thread may close it. It also ends with a `with` block.
    """

    def __init__(self, events: Events, role: str) -> None:
        self._events = events
        self._role = role

    def __next__(self) -> Message:
        while not isinstance(event := next(self._events), Message):
            log_event(self._role, event)
        return event

    def __iter__(self) -> Messages:
        return self.__enter__()

    def __enter__(self) -> Messages:
        self._events.__enter__()
        return self

    def __exit__(self, error: object = None, *_: object) -> None:
        self._events.__exit__(error)

    def close(self) -> None:
        """Read no more, and release the role unless it waits for the next listener of `program`."""
        self._events.close()


class Ownership(BaseOwnership):
    """A unique role that this program owns, until it is `lost`. Any thread may use it."""

    def __init__(self, caller: Caller, claimant: Claimant, lease: Lease) -> None:
        super().__init__(claimant, lease)
        self._parse = RoleParser(Message, caller.reply, lease.fence)

    def __enter__(self) -> Ownership:
        return self

    def __exit__(self, _kind: object = None, raised: object = None, *_: object) -> None:
        with self._releasing(raised):
            self._claimant.close()

    def wait(self, seconds: Seconds | None = None) -> bool:
        """Sleep until the role is lost, or for so many seconds; give `lost`."""
        self._claimant.until(lambda: self.lost or None, seconds_of(seconds))
        return self.lost

    def messages(self) -> Iterator[Message]:
        """Give the messages to the role, until it is lost.

        While nothing reads them, their senders wait, requests time out, and a warning is logged.
        """
        with self._claimant.reading():
            while item := self._claimant.until(self._poll):
                if isinstance(event := self._parse(item), Message):
                    yield event
                else:
                    log_event(self.role, event)

    def close(self) -> None:
        """Make `lost` true, and then release the role.

        `MayHaveArrived` with the type `lock-lost` says that it was lost, unnoticed by the program.
        """
        self.__exit__()


class _Source(Iterator[Item]):
    """The events of a subscription, which ends with this object, or with the program."""

    def __init__(self, subscription: Subscription) -> None:
        self.has_block = False
        """Whether `for` or `with` will show if the program has finished its last event."""
        self.finish = subscription.finish
        self._subscription = subscription
        self._is_reading = False
        weakref.finalize(self, subscription.finish, is_interrupted=True)

    def __next__(self) -> Item:
        if item := self.take():
            return item
        raise StopIteration

    def take(self, timeout: float | None = None) -> Item | None:
        subscription = self._subscription
        self._is_reading = True
        try:
            if subscription.awaits_handling:
                subscription.confirm()
            return subscription.poll() or subscription.until(subscription.poll, timeout) or None
        finally:
            self._is_reading = False
            if subscription.is_closed:
                self.close()

    def open(self) -> None:
        try:
            self._subscription.until(self._subscription.poll_open)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._subscription.close()
        # A read may yet take an event, and a block may yet confirm one.
        if not self._is_reading and not (self.has_block and self._subscription.has_unhandled):
            self.finish(is_interrupted=True)


class _ClaimSource(Iterator[Item]):
    """The events of a unique role. The claim ends with this object, or with the program."""

    def __init__(self, claimant: Claimant) -> None:
        self._claimant = claimant
        weakref.finalize(self, claimant.close)

    def __next__(self) -> Item:
        if item := self.take():
            return item
        raise StopIteration

    def take(self, timeout: float | None = None) -> Item | None:
        return self._claimant.until(self._claimant.poll_event, timeout) or None

    def open(self) -> None:
        try:
            self._claimant.until(self._claimant.poll_claimed)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        self._claimant.close()

    def finish(self, is_interrupted: bool) -> None:
        """Do nothing: `close` has released the role."""


def events_of_role(
    caller: Caller,
    role: str,
    unique: bool,
    lease: float | None,
    where: list[str],
    release: bool,
    slow: Slow | None,
) -> Events:
    """Hold a role, and read all that comes."""
    check_types(unique=unique, release=release)
    parse = RoleParser(Message, caller.reply)
    check_slow(slow)
    if unique:
        return Events(_ClaimSource(Claimant(caller, role, lease, where=where, slow=slow)), parse)
    subscription = Subscription.of_role(
        caller, role, lease=lease, where=where, release=release, slow=slow
    )
    return Events(_Source(subscription), parse)


def events_of_mesh(caller: Caller) -> Events:
    """Read what happens in the mesh."""
    return Events(_Source(Subscription.of_mesh(caller)), mesh_event)


def own(caller: Caller, role: str, lease_s: float | None, timeout: float | None) -> Ownership:
    """Wait until this program owns a role."""
    claimant = Claimant(caller, role, lease_s, waits=True)
    return Ownership(caller, claimant, claimant.acquire(timeout))
