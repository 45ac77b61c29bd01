"""Threads of the system and ways to wait for them, also in a program that gevent has patched.

This module never imports gevent: a program that has not done so does not use it.
Under eventlet, the threads and locks here are green, and so the sockets have to be.
"""

from __future__ import annotations

import _socket
import _thread
import contextlib
import socket
import sys
import threading
from collections.abc import Callable
from math import inf
from types import ModuleType
from typing import Any

# Python runs signal handlers only in the main thread, and only between its waits. A signal does not
# end a wait on Windows, if another thread takes it, or if it arrives just before the wait begins.
_MAIN_WAIT_MAX_S = 0.5
# gevent takes a wait without a timeout for a deadlock.
_WAIT_MAX_S = _MAIN_WAIT_MAX_S if sys.platform == "win32" else 3600.0


def original(module: ModuleType, name: str) -> Any:
    """Give a function of the standard library as it is without gevent."""
    monkey = sys.modules.get("gevent.monkey")
    return getattr(module, name) if monkey is None else monkey.get_original(module.__name__, name)


native_lock: Callable[[], _thread.LockType] = original(_thread, "allocate_lock")
native_rlock: Callable[[], threading.RLock] = original(_thread, "RLock")
native_ident: Callable[[], int] = original(_thread, "get_ident")


def sockets() -> ModuleType:
    """Give the module with the sockets for which a thread from `start_thread` can wait."""
    patcher = sys.modules.get("eventlet.patcher")
    return socket if patcher and patcher.is_monkey_patched("thread") else _socket


class Flag:
    """Wakes a thread of the system. Any thread and any signal handler may set it."""

    def __init__(self) -> None:
        self._unset = native_lock()
        self._unset.acquire()

    def set(self) -> None:
        """End the current wait, or the next one."""
        try:  # noqa: SIM105
            self._unset.release()
        except RuntimeError:
            pass

    def wait(self, seconds: float = inf) -> None:
        """Wait at most this long until it is set, and clear it. The wait may end early."""
        is_main = native_ident() == threading.main_thread().ident
        self._unset.acquire(True, min(seconds, _MAIN_WAIT_MAX_S if is_main else _WAIT_MAX_S))


class _GreenletFlag(Flag):
    def __init__(self) -> None:
        self._loop = sys.modules["gevent"].get_hub().loop
        self._event = sys.modules["gevent.event"].Event()

    def set(self) -> None:
        # The loop may have been destroyed.
        with contextlib.suppress(ValueError):
            self._loop.run_callback_threadsafe(self._event.set)

    def wait(self, seconds: float = inf) -> None:
        self._event.wait(min(seconds, _WAIT_MAX_S))
        self._event.clear()


def own_flag() -> Flag:
    """Make a flag for which the calling thread or greenlet can wait."""
    if _is_patched("socket") and not _is_in_hub():
        __import__("gevent.event")
        return _GreenletFlag()
    return Flag()


def start_thread(function: Callable[[], object], name: str) -> None:
    """Run a function in a thread of the system, which goes on while a greenlet does not yield."""
    if _is_patched("threading"):
        original(_thread, "start_new_thread")(function, ())
    else:
        threading.Thread(target=function, name=name, daemon=True).start()


def _is_in_hub() -> bool:
    """Say whether gevent's event loop is running, as it is for a signal handler. It cannot yield."""
    gevent = sys.modules["gevent"]
    return isinstance(gevent.getcurrent(), gevent.hub.Hub)


def _is_patched(module: str) -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched(module))
