"""Makes calls, and blocks the calling thread or greenlet until they end."""

from __future__ import annotations

import atexit
import logging
import os
import sys
import time
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from typing import TypeVar

from . import operations
from .calls import Answer, Call, Endpoint, Steps
from .connection import Connection, Exchange, Outcome, Upload
from .driver import Driver, all_drivers, is_in_turn
from .errors import RolecastError, Unreachable
from .greenlets import own_flag
from .lease import now
from .outbox import Buffered
from .payload import Body

logger = logging.getLogger("rolecast")

T = TypeVar("T")

# How long an exiting program waits for messages that it has not flushed. This is a guess.
_FLUSHED_AT_EXIT_WITHIN_S = 5.0


class Caller:
    """Calls the mesh. Threads may share it, and its connection ends with it."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self._renew_driver()
        _callers.add(self)

    def run(self, steps: Steps[T]) -> T:
        """Make the calls of an operation, and give its result."""
        try:
            call = next(steps)
            while True:
                try:
                    if call.pause:
                        time.sleep(call.pause)
                    answer = self.call(call)
                except BaseException as error:
                    call = steps.throw(error)
                else:
                    call = steps.send(answer)
        except StopIteration as end:
            result: T = end.value
            return result

    def call(self, call: Call, body: Body | None = None) -> Answer:
        """Make a call, with its retries; errors say whether anything may have arrived."""
        if not can_wait():
            detail = "not sent: the client cannot wait for its node in this finalizer or handler"
            raise Unreachable(detail, type="unreachable")
        driver, flag = self.driver, own_flag()
        news: deque[Outcome | Upload] = deque()

        def tell(found: Outcome | Upload) -> None:
            news.append(found)
            flag.set()

        exchange = Exchange(call, body or call.body, tell)
        # A file may belong to this thread or greenlet.
        exchange.read_file = tell
        try:
            driver.post(exchange)
            while True:
                while not news:
                    flag.wait()
                if not isinstance(found := news.popleft(), Upload):
                    break
                driver.read_block(found)
        except BaseException:
            driver.post(partial(driver.session.cancel, exchange))
            raise
        if isinstance(found, Answer):
            return found
        try:
            raise found
        finally:
            # The traceback refers to this frame, and a cycle would keep the connection open.
            del found, exchange

    def publish_nowait(self, message: Buffered) -> None:
        """Buffer a message, and block while the buffer is too full."""
        driver = self.driver
        outbox = driver.outbox
        if outbox.is_collecting:
            driver.posted.append(message)
            # The awaited turn may have come in between.
            if not outbox.is_collecting:
                driver.wake()
        else:
            driver.post(message)
        if not outbox.count_added(message):
            Watched(outbox.wakers).until(outbox.poll_room)

    def reply(self, via: Connection | None, request: int, body: Body) -> bool:
        """Answer a request; say whether the node took the reply."""
        return self.run(operations.reply(self.endpoint, via, request, body))

    def _renew_driver(self) -> None:
        self.driver = Driver(self.endpoint)
        weakref.finalize(self, self.driver.close).atexit = False


class Watched:
    """Something that changes in the session's turns, and for which the program can wait."""

    def __init__(self, wakers: set[Callable[[], object]] | None = None) -> None:
        self.wakers = set() if wakers is None else wakers
        """Functions that are called, in any thread, whenever something has changed."""

    def until(self, attempt: Callable[[], T | None], timeout: float | None = None) -> T | None:
        """Block until `attempt` gives something, or for `timeout` seconds."""
        deadline = inf if timeout is None else now() + timeout
        if not can_wait():
            return attempt()
        flag = own_flag()
        self.wakers.add(flag.set)
        try:
            while (found := attempt()) is None and (left := deadline - now()) > 0:
                flag.wait(left)
            return found
        finally:
            self.wakers.discard(flag.set)

    def _notify(self) -> None:
        for wake in list(self.wakers):
            wake()


def can_wait() -> bool:
    """Say whether the session can take a turn while this thread waits."""
    return not is_in_turn() and not sys.is_finalizing()


def flush_outbox(driver: Driver, timeout: float | None = None) -> None:
    """Block until the buffered messages have ended, and raise an error if any has failed."""
    outbox = driver.outbox
    if outbox.added_bytes:
        flush = outbox.begin_flush(driver.post)
        Watched(outbox.wakers).until(partial(outbox.poll_flushed, flush), timeout)
        outbox.end_flush(flush)


@atexit.register
def _flush_at_exit() -> None:
    deadline = now() + _FLUSHED_AT_EXIT_WITHIN_S
    for driver in all_drivers():
        try:
            if not driver.outbox.is_idle:
                flush_outbox(driver, deadline - now())
        except RolecastError as error:
            logger.warning("the program exits without a flush, and %s", error)


def _after_fork() -> None:
    for caller in _callers:
        caller._renew_driver()


_callers: weakref.WeakSet[Caller] = weakref.WeakSet()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
