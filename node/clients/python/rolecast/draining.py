"""SIGTERM for the workers of this process: the first signal drains them, a later one ends the process.

This module never ends a process that has a SIGTERM handler of its own. That handler decides when the
process exits, and the running jobs go on until then, however often the signal is repeated.

A signal that follows the first within a moment is an echo of it, and is not counted: systemd signals
every process of a service, and a master such as gunicorn's then signals its children again.

The signal is caught only while there are workers, and a handler of the program is still called.

`signal.signal` works only in the main thread. If all workers are in other threads, `faulthandler`
catches the signal instead: any thread may register it, and the traceback that it writes to a socket wakes
a thread of this module. The main thread then knows nothing of the signal, so the signal is raised again
shortly after the workers have returned, and ends the program as it would have without them.
"""

from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Iterator
from types import FrameType
from typing import Any, Protocol

from .driver import is_in_turn
from .greenlets import start_thread

# A master passes a signal on within milliseconds, and a person takes longer to repeat a command.
_ECHO_WITHIN_S = 0.5
# A main thread that only waits for its workers has this long to end the program by itself.
_EXIT_WITHIN_S = 1.0
_TRACEBACK_HEAD = b"Stack (most recent call first):"


class Drainable(Protocol):
    """A worker, as a signal handler sees it."""

    is_draining: bool

    def drain(self) -> None:
        """Take no more jobs. It must neither block nor take a lock."""

    def give_back(self) -> None:
        """Give the job in hand back to its queue, and wait briefly until the node has it."""


class _Sigterm:
    """The workers of this process, and how the signal reaches them."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        # Each worker, and whether it is in the main thread.
        self._workers: dict[Drainable, bool] = {}
        self._hung: set[Drainable] = set()
        self._signals = 0
        self._first_signal_at = 0.0
        self._is_handled = False
        self._is_piped = False
        # What the program had chosen for the signal when it was taken over.
        self._previous: Any = signal.SIG_DFL
        self._pipe: int | None = None
        self._forking = threading.local()

    def add(self, worker: Drainable) -> None:
        with self._changed:
            self._workers[worker] = _is_main_thread()
            if self._signals:
                worker.drain()
            self._update()

    def remove(self, worker: Drainable) -> None:
        with self._changed:
            self._workers.pop(worker, None)
            if not self._workers:
                self._signals = 0
            self._update()
            self._changed.notify_all()

    def note_hung(self, worker: Drainable, is_hung: bool) -> None:
        with self._changed:
            (self._hung.add if is_hung else self._hung.discard)(worker)
            self._changed.notify_all()

    def exit_without(self, hung: Drainable) -> None:
        with self._changed:
            if not self._signals:
                return
            self._changed.wait_for(
                lambda: hung not in self._hung or self._workers.keys() <= self._hung
            )
            if hung not in self._hung or self._has_own_handler():
                return
        self._exit()

    def echo_wait_s(self) -> float:
        if not self._signals or callable(self._previous):
            return 0.0
        return max(0.0, self._first_signal_at + _ECHO_WITHIN_S - time.monotonic())

    def block_for_fork(self) -> None:
        """Hold the signal back, or a child that is terminated at once runs its parent's handler."""
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        self._forking.was_blocked = signal.SIGTERM in blocked

    def unblock_after_fork(self) -> None:
        if not getattr(self._forking, "was_blocked", True):
            signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})

    def reset_after_fork(self) -> None:
        """Forget the parent's workers, so that a child neither drains them nor ignores the signal."""
        self._changed = threading.Condition()
        self._workers, self._signals, self._pipe = {}, 0, None
        try:
            self._update()
        finally:
            self.unblock_after_fork()

    def _update(self) -> None:
        """Catch the signal in the way that suits the workers, or not at all."""
        wants_handler = any(self._workers.values())
        if self._is_piped and (wants_handler or not self._workers):
            self._unpipe()
        if self._is_handled and not wants_handler and _is_main_thread():
            self._is_handled = False
            if signal.getsignal(signal.SIGTERM) == self._on_signal:
                signal.signal(signal.SIGTERM, self._previous)
        if self._is_handled or self._is_piped or not self._workers:
            return
        current = signal.getsignal(signal.SIGTERM)
        # None is a handler that was not installed from Python, and could not be restored.
        if current in (signal.SIG_IGN, None):
            return
        if current != self._on_signal:
            self._previous = current
        if wants_handler and _is_main_thread():
            signal.signal(signal.SIGTERM, self._on_signal)
            self._is_handled = True
        elif hasattr(faulthandler, "register") and current != self._on_signal:
            self._register(chain=callable(current))
            self._is_piped = True

    def _register(self, chain: bool) -> None:
        if self._pipe is None:
            # Under gevent, reading a pipe would block every greenlet.
            read_end, self._pipe = (end.detach() for end in socket.socketpair())
            name = "rolecast-sigterm"
            threading.Thread(target=self._watch, args=(read_end,), name=name, daemon=True).start()
        faulthandler.register(signal.SIGTERM, self._pipe, all_threads=False, chain=chain)

    def _unpipe(self) -> None:
        current = signal.getsignal(signal.SIGTERM)
        if current == self._previous:
            faulthandler.unregister(signal.SIGTERM)
        elif _is_main_thread():
            # The program has installed a handler meanwhile, which unregistering overwrites.
            faulthandler.unregister(signal.SIGTERM)
            signal.signal(signal.SIGTERM, current)
        else:
            return
        self._is_piped = False

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        # A later handler that calls this one, as another copy of this module does, decides itself.
        is_installed = signal.getsignal(number) == self._on_signal
        if is_installed and not self._workers and not callable(self._previous):
            signal.signal(number, signal.SIG_DFL)
            _terminate()
        is_second = self._drain()
        try:
            if callable(self._previous):
                self._previous(number, frame)
        finally:
            if is_second and is_in_turn():
                start_thread(self._exit, "rolecast-exit")
            elif is_second:
                self._exit()

    def _watch(self, read_end: int) -> None:
        sock = socket.socket(fileno=read_end)
        sock.settimeout(None)
        with sock, sock.makefile("rb") as tracebacks:
            for line in tracebacks:
                if not line.startswith(_TRACEBACK_HEAD):
                    continue
                if self._drain():
                    self._exit()
                if not callable(self._previous):
                    threading.Thread(target=self._raise_again, daemon=True).start()

    def _drain(self) -> bool:
        """Count a signal, and drain the workers; say whether it is the second, which ends the process."""
        workers = list(self._workers)
        is_echo = self._signals > 0 and time.monotonic() < self._first_signal_at + _ECHO_WITHIN_S
        if not workers or is_echo:
            return False
        # gunicorn repeats the signal every second until its worker process has exited.
        if self._signals and self._has_own_handler():
            return False
        if not self._signals:
            self._first_signal_at = time.monotonic()
        self._signals += 1
        # A third one must not cut the second short, which is giving the jobs back.
        is_second = self._signals == 2
        for worker in workers:
            worker.drain()
        return is_second

    def _has_own_handler(self) -> bool:
        """Say whether the program has installed a handler, before or after the client's."""
        return _reaches_program(self._previous) or _reaches_program(
            signal.getsignal(signal.SIGTERM)
        )

    def _exit(self) -> None:
        try:
            for worker in list(self._workers):
                worker.give_back()
            sys.stdout.flush()
        finally:
            os._exit(128 + signal.SIGTERM)

    def _raise_again(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._workers)
        time.sleep(_EXIT_WITHIN_S)
        _terminate()


@contextlib.contextmanager
def drained_on_sigterm(worker: Drainable) -> Iterator[None]:
    """Have SIGTERM drain a worker during this block."""
    _sigterm.add(worker)
    try:
        yield
    finally:
        _sigterm.remove(worker)


def note_hung(worker: Drainable, is_hung: bool) -> None:
    """Record whether a worker's thread is stuck in a job that has been given up."""
    _sigterm.note_hung(worker, is_hung)


def exit_without(hung: Drainable) -> None:
    """After SIGTERM, end the process as soon as only workers that hang are left, unless this one recovers.

    A process with a SIGTERM handler of its own is not ended.
    """
    _sigterm.exit_without(hung)


def echo_wait_s() -> float:
    """Say how long a drained worker has to stay, so that an echo does not kill the program's clean-up."""
    return _sigterm.echo_wait_s()


def _reaches_program(handler: Any) -> bool:
    """Say whether a handler is the program's, or a handler of the client that calls the program's."""
    # Another copy of this module has a class of its own, so only the name tells its handler.
    if getattr(handler, "__qualname__", None) == _Sigterm._on_signal.__qualname__:
        return _reaches_program(handler.__self__._previous)
    return callable(handler)


def _terminate() -> None:
    # Process 1 of a container gets no signal for which it has no handler.
    if os.getpid() == 1 and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        os._exit(128 + signal.SIGTERM)
    os.kill(os.getpid(), signal.SIGTERM)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


_sigterm = _Sigterm()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_sigterm.block_for_fork,
        after_in_parent=_sigterm.unblock_after_fork,
        after_in_child=_sigterm.reset_after_fork,
    )
