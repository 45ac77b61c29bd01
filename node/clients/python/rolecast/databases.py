"""Django's database connections, which a job renews as a request does.

This module never imports Django: a program that has not done so does not use it.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import AsyncIterator, Callable
from importlib import import_module
from typing import TypeVar

logger = logging.getLogger("rolecast")

T = TypeVar("T")
JobT = TypeVar("JobT")

# Django runs the queries of all coroutines in one thread, so these jobs share its connections.
_sharing: set[object] = set()


def is_used() -> bool:
    """Say whether the program has set up Django's databases."""
    return "django.db" in sys.modules and sys.modules["django.conf"].settings.configured


def renew(is_shared: bool = False) -> None:
    """Close this thread's connections that are broken or older than `CONN_MAX_AGE`.

    Django reconnects for the next query. If another job may be reading from a connection, which
    then `is_shared`, only a broken one is closed.
    """
    if not is_used():
        return
    try:
        for connection in sys.modules["django.db"].connections.all():
            # A transaction that is open between jobs belongs to the worker's caller, such as a test.
            if not connection.in_atomic_block and (connection.errors_occurred or not is_shared):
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
async def renewed(job: object) -> AsyncIterator[None]:
    """Renew the connections for a job that runs on an event loop during this block."""
    if is_used():
        await import_module("asgiref.sync").sync_to_async(renew)(bool(_sharing))
    _sharing.add(job)
    try:
        yield
    finally:
        _sharing.discard(job)
