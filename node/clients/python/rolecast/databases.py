"""Django's database connections, which a job renews as a request does.

This module never imports Django: a program that has not done so does not use it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from collections.abc import AsyncIterator, Callable
from importlib import import_module
from typing import TypeVar

logger = logging.getLogger("rolecast")

T = TypeVar("T")
JobT = TypeVar("JobT")

# A *lane* is a context of asgiref, which has a thread for queries, and so its own connections.
_idle_lanes: list[object] = []
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_idle_lanes.clear)


def is_used() -> bool:
    """Say whether the program has set up Django's databases."""
    return "django.db" in sys.modules and sys.modules["django.conf"].settings.configured


def renew() -> None:
    """Close this thread's connections that are broken or older than `CONN_MAX_AGE`.

    Django reconnects for the next query.
    """
    if not is_used():
        return
    try:
        for connection in sys.modules["django.db"].connections.all():
            # A transaction that is open between jobs belongs to the worker's caller, such as a test.
            if not connection.in_atomic_block:
                connection.close_if_unusable_or_obsolete()
    except Exception:
        logger.warning("Django could not close a database connection", exc_info=True)


def call_renewed(function: Callable[[JobT], T], job: JobT) -> T:
    """Call a job's function, and renew the connections before and after it."""
    renew()
    try:
        return function(job)
    finally:
        renew()


@contextlib.asynccontextmanager
async def renewed() -> AsyncIterator[None]:
    """Give the coroutine in this block its own thread for queries, and renew its connections.

    By default, all coroutines share one thread, so a slow query would hold up every other job.
    """
    if not is_used():
        yield
        return
    asgiref = import_module("asgiref.sync")
    try:
        lane = _idle_lanes.pop()
    except IndexError:
        lane = asgiref.ThreadSensitiveContext()
    # Entering the context would end its thread after each job, and its connections with it.
    token = asgiref.SyncToAsync.thread_sensitive_context.set(lane)
    try:
        await asgiref.sync_to_async(renew)()
        yield
    finally:
        # Another task may close a loop's generator.
        with contextlib.suppress(ValueError):
            asgiref.SyncToAsync.thread_sensitive_context.reset(token)
        if thread := asgiref.SyncToAsync.context_to_thread_executor.get(lane):
            # It refuses work while the interpreter exits.
            with contextlib.suppress(RuntimeError):
                thread.submit(_release, lane)


def _release(lane: object) -> None:
    """Offer a lane to the next job. This runs in its thread, and so after a query that hangs."""
    renew()
    _idle_lanes.append(lane)
