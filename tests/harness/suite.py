"""Running tests, and printing their outcomes."""

import os
import queue
import resource
import shlex
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress


class Skip(Exception):
    """This machine lacks what a test needs. With NO_SKIPS in the environment, that is a failure."""


def run_tests(
    tests: Mapping[str, Callable[[], object]], *, at_once: int = 1, again: Sequence[str] = ()
) -> int:
    """Run tests side by side in their order, print each outcome, and return the exit code.

    The command `again`, followed by a test's name, repeats that test alone.
    """
    exit_on_signals()
    waiting: queue.SimpleQueue[str] = queue.SimpleQueue()
    for name in tests:
        waiting.put(name)
    passed: list[bool] = []

    def work() -> None:
        with suppress(queue.Empty):
            while True:
                name = waiting.get_nowait()
                repeat = [*again, name] if again else sys.argv
                passed.append(_passes(name, tests[name], repeat))

    # Unlike those of a pool, these threads do not hold up the exit after a signal.
    threads = [threading.Thread(target=work, daemon=True) for _ in range(at_once)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if not tests:
        _say("FAILED: no test is selected")
    return 0 if tests and passed.count(True) == len(tests) else 1


@contextmanager
def step(name: str) -> Iterator[None]:
    """Print how long a block took, unless it fails."""
    began = time.monotonic()
    yield
    _say(f"ok {name}: {time.monotonic() - began:.1f} s")


def exit_on_signals() -> None:
    """Let SIGTERM and SIGHUP unwind the stack as SIGINT does, so that labs are cleaned up."""
    for ending in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(ending, lambda number, _: sys.exit(128 + number))


def raise_file_limit() -> None:
    """Allow this process and its children as many open files as the system permits."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    if files_max != resource.RLIM_INFINITY:
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))


def _passes(name: str, test: Callable[[], object], repeat: Sequence[str]) -> bool:
    try:
        with step(name):
            test()
    except Skip as why:
        _say(f"SKIPPED {name}: {why}")
        return not os.environ.get("NO_SKIPS")
    except Exception:  # noqa: BLE001
        _say(f"{traceback.format_exc()}FAILED {name}: {shlex.join([sys.executable, *repeat])}")
        return False
    return True


def _say(text: str) -> None:
    # One write keeps the lines of different threads apart.
    print(f"{text}\n", end="", flush=True)
