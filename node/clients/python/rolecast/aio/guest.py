"""An event loop that takes the session's turns itself while it is not blocked."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from ..driver import Driver, Task
from ..transports import WebSocket


class Guest:
    """An event loop as the guest of a driver."""

    def __init__(self, driver: Driver, loop: asyncio.AbstractEventLoop) -> None:
        self.driver = driver
        self.loop = loop
        self._socket: WebSocket | None = None
        self._context = contextvars.Context()
        self._is_turn_planned = self._has_woken_tasks = self._is_called = False
        self._inbox: deque[Callable[[], object]] = deque()

    def post(self, task: Task) -> None:
        """Do what `Driver.post` does, after the other tasks that are ready to run."""
        driver = self.driver
        if driver.is_standing_by:
            driver.posted.append(task)
        else:
            driver.has_guest = True
            driver.post(task)
        if not self._is_turn_planned:
            self._plan_turn()
        # The loop may become blocked before its turn.
        if not driver.is_standing_by:
            driver.wake()

    def settle(self, future: asyncio.Future[Any], outcome: object = None) -> None:
        """Give a future its result or its error, from any thread."""
        if asyncio._get_running_loop() is not self.loop or self.driver.guest is not self:
            self.call_soon(partial(settle, future, outcome))
        else:
            self._has_woken_tasks = True
            settle(future, outcome)

    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function on the loop, from any thread, unless the loop is closed."""
        self._inbox.append(function)
        if not self._is_called:
            self._is_called = True
            with contextlib.suppress(RuntimeError):
                self.loop.call_soon_threadsafe(self._empty_inbox, context=self._context)

    def _empty_inbox(self) -> None:
        self._is_called = False
        self.driver.has_guest = True
        while self._inbox:
            self._inbox.popleft()()
        self._watch()

    def _plan_turn(self) -> None:
        self._is_turn_planned = True
        self.loop.call_soon(self._on_planned, context=self._context)

    def _on_planned(self) -> None:
        self._is_turn_planned = False
        if self.driver.posted:
            self._turn(False)

    def _turn(self, reads: bool) -> None:
        driver = self.driver
        if not driver.is_forked:
            driver.has_guest, self._has_woken_tasks = True, False
            driver.turn(self, reads)
            # What the woken tasks send then leaves in the same iteration of the loop.
            if self._has_woken_tasks and not self._is_turn_planned:
                self._plan_turn()
            if not driver.is_standing_by:
                driver.wake()
        if driver.websocket is not self._socket or driver.is_forked:
            self._watch()

    def _watch(self) -> None:
        """Read the driver's socket. Its descriptor stays valid for as long as this refers to it."""
        latest = None if self.driver.is_forked else self.driver.websocket
        if latest is self._socket:
            return
        # The default loop of Windows cannot watch a socket, so there the thread reads.
        with contextlib.suppress(NotImplementedError):
            if self._socket is not None:
                self.loop.remove_reader(self._socket.channel.sock.fileno())
            if latest is not None:
                self.loop.add_reader(latest.channel.sock.fileno(), self._turn, True)
                self.driver.guest_socket = latest
        self._socket = latest


def settle(future: asyncio.Future[Any], outcome: object) -> None:
    """Give a future its result or its error, unless it has been cancelled."""
    if future.done():
        return
    if isinstance(outcome, Exception):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)
