"""What differs in a program that gevent has patched, where threads are greenlets.

This module never imports gevent: a program that has not done so does not use it.
"""

from __future__ import annotations

import _thread
import contextlib
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

# These are guesses.
_THREAD_ENDS_WITHIN_S = 2.0
_LOOK_EVERY_S = 0.005


class NativeFlag:
    """Wakes a thread of `native_thread`. A wait clears it."""

    def __init__(self) -> None:
        allocate = _original("allocate_lock") or _thread.allocate_lock
        self._unset: _thread.LockType = allocate()
        self._unset.acquire()

    def set(self) -> None:
        """End the current wait, or the next one."""
        if self._unset.locked():
            with contextlib.suppress(RuntimeError):
                self._unset.release()

    def wait(self, seconds: float = -1) -> bool:
        """Say whether it was set in time."""
        return self._unset.acquire(timeout=seconds)


@contextlib.contextmanager
def native_thread(function: Callable[[], object], name: str) -> Iterator[None]:
    """Run a function in a thread of the system, which goes on while a greenlet does not yield.

    The block has to make the function return.
    """
    start = _original("start_new_thread")
    if start is None:
        threading.Thread(target=function, name=name, daemon=True).start()
        yield
        return
    has_ended = NativeFlag()

    def run() -> None:
        try:
            function()
        finally:
            # gevent gives each thread an event loop, whose descriptors would outlive the thread.
            sys.modules["gevent"].get_hub().destroy(destroy_loop=True)
            has_ended.set()

    start(run, ())
    try:
        yield
    finally:
        # The interpreter can crash if it exits while another thread switches greenlets.
        until = time.monotonic() + _THREAD_ENDS_WITHIN_S
        while not has_ended.wait(0) and time.monotonic() < until:
            time.sleep(_LOOK_EVERY_S)


def call_from_signal_handler(function: Callable[[], object]) -> None:
    """Call a function that blocks. gevent's event loop must not block, so there it gets a greenlet."""
    gevent = sys.modules.get("gevent")
    if gevent is not None and isinstance(gevent.getcurrent(), gevent.hub.Hub):
        gevent.spawn(function)
    else:
        function()


def _original(name: str) -> Any:
    """Give a function of `_thread` that gevent has replaced, or None."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_object_patched("_thread", name):
        return None
    return monkey.get_original("_thread", name)
