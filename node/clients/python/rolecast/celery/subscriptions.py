"""The subscriptions on which a sender hears the states of its tasks.

They outlast one wait for a result, because the whole mesh hears of each new role. A task that is
sent meanwhile has all its states published to a subscription that is in effect, which saves a read.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from .. import Events, Mesh, Message, RolecastError

# An unused subscription collects messages for one to two such periods. This is a guess.
_SWEEP_EVERY_S = 10.0


@dataclass
class Followed:
    """A task that was sent while its sender was subscribed."""

    sent_at: float
    state: bytes | None = None
    """The latest one that was published. It is empty if it has to be read from the store."""


class Subscriptions:
    """The subscriptions that nobody reads. Threads may share it: each step is atomic."""

    def __init__(self, mesh: Mesh) -> None:
        self.followed: dict[str, Followed] = {}
        """By their keys. Any entry may be dropped, because the store has the state too."""
        self._mesh = mesh
        self._idle: dict[str, Events] = {}
        self._used: set[str] = set()
        self._pid = os.getpid()
        self._is_sweep_planned = False

    def has(self, role: str) -> bool:
        """Say whether `borrow` is likely to cost nothing."""
        # A forked child that resumed an inherited stream would take it from its parent.
        if self._pid != os.getpid():
            self._pid, self._idle, self.followed = os.getpid(), {}, {}
            self._is_sweep_planned = False
        return role in self._idle

    def follow(self, role: str, key: str) -> None:
        """Note a task that is about to be sent, if there is a subscription for its states."""
        self.followed.pop(key, None)
        if self.has(role) and (events := self._idle.pop(role, None)):
            with contextlib.suppress(RolecastError), self._lent(role, events):
                self.followed[key] = Followed(time.monotonic())

    def borrow(self, role: str) -> contextlib.AbstractContextManager[Events]:
        """Give the messages to a role from now on."""
        self._used.add(role)
        events = self._idle.pop(role, None) if self.has(role) else None
        # Nothing reads it between two waits, and no worker must wait for that.
        return self._lent(role, events or self._mesh.events(role, release=True, slow="skip"))

    def note(self, event: object) -> None:
        """Remember a published state, if its task is followed."""
        if isinstance(event, Message) and (task := self.followed.get(event.headers.get("key", ""))):
            task.state = event.payload

    @contextlib.contextmanager
    def _lent(self, role: str, events: Events) -> Iterator[Events]:
        try:
            while (event := events.take(0)) is not None:
                self.note(event)
            yield events
        finally:
            if self._idle.setdefault(role, events) is not events:
                events.close()
            self._sweep_later()

    def _sweep_later(self) -> None:
        """Use a timer of the client's thread, because each thread has a backend of its own."""
        if not self._is_sweep_planned:
            driver = self._mesh._blocking.driver
            self._is_sweep_planned = True
            driver.post(partial(driver.session.call_later, _SWEEP_EVERY_S, self._sweep))

    def _sweep(self) -> None:
        self._is_sweep_planned = False
        for key, task in self.followed.copy().items():
            if task.sent_at < time.monotonic() - _SWEEP_EVERY_S:
                self.followed.pop(key, None)
        used, self._used = self._used, set()
        for role in set(self._idle) - used:
            if (events := self._idle.pop(role, None)) is not None:
                events.close()
        if self._idle or self.followed:
            self._sweep_later()
