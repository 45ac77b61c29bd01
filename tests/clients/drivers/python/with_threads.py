"""The driver of the blocking client: each step runs in a thread of its own."""

import _thread
import queue
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import rolecast
import steps
from steps import Running, Table


class Driver:
    """Reads steps in one thread, and leaves the main thread to a worker, as most programs do."""

    def __init__(self) -> None:
        self._mesh = rolecast.Mesh()
        self._for_main_thread: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._has_worker = False
        self._locks: dict[object, threading.Lock] = {}
        self._messages: dict[rolecast.Ownership, Iterator[rolecast.Message]] = {}

    def run(self) -> None:
        """Do steps until the input ends."""
        steps.write({"event": "hello", "name": "blocking", "features": ["signals", "threads"]})
        threading.Thread(target=self._read, daemon=True).start()
        while work := self._for_main_thread.get():
            work()

    def _read(self) -> None:
        for line in sys.stdin.buffer:
            number, name, arguments = steps.parse(line)
            respond = partial(self._respond, number, name, arguments)
            if name == "work" and not self._has_worker:
                self._has_worker = True
                self._for_main_thread.put(respond)
            else:
                # `Thread.start` waits for the thread, which is slow for thousands on a busy machine.
                _thread.start_new_thread(respond, ())
        self._mesh.drain()
        self._for_main_thread.put(None)

    def _respond(self, number: int, name: str, arguments: Table) -> None:
        try:
            response = {"ok": steps.describe(self._do(name, arguments))}
        except Exception as error:  # noqa: BLE001
            response = {"error": steps.describe_error(error)}
        steps.write({"step": number, **response})

    def _do(self, name: str, arguments: Table) -> Any:
        target: Any = arguments.get("on")
        if name == "connect":
            self._mesh = rolecast.Mesh(**arguments)
            return None
        if name == "work":
            return self._work(**arguments)
        if name == "next":
            with self._reading(target):
                return self._next(target, arguments.get("event"))
        if name == "read":
            with self._reading(target):
                return _read(target, arguments["count"])
        if name == "close" and isinstance(target, rolecast.Events):
            target.close()
            with self._reading(target):
                return target.__exit__()
        if name == "next-part":
            return next(target.job.parts(), None)
        if name in ("return", "throw", "reject", "block"):
            is_obeyed = threading.Event()
            target.orders.put((name, arguments, is_obeyed))
            is_obeyed.wait()
            return None
        result = steps.call(self._mesh, name, arguments)
        return list(result) if name in ("kept-read", "kept-dead") else result

    def _reading(self, source: object) -> threading.Lock:
        """Any thread may close a stream, but only one at a time may read it or leave its block."""
        return self._locks.setdefault(source, threading.Lock())

    def _next(self, source: Any, name: str | None) -> rolecast.Event | None:
        if isinstance(source, rolecast.Ownership):
            source = self._messages.setdefault(source, source.messages())
        return next((event for event in source if steps.is_wanted(event, name)), None)

    def _work(self, echo: bool = False, **options: Any) -> None:
        self._mesh.work(function=_echo if echo else _obey, **options)


def _read(events: rolecast.Events, count: int) -> list[Any]:
    found: list[Any] = []
    while len(found) < count and steps.collect(next(events, None), found):
        pass
    return found


def _echo(job: rolecast.Job) -> bytes:
    return job.payload


def _obey(job: rolecast.Job) -> Any:
    running = Running(job, queue.SimpleQueue())
    running.announce()
    while True:
        name, arguments, is_obeyed = running.orders.get()
        if name == "block":
            time.sleep(arguments["seconds"])
        is_obeyed.set()
        if name == "return":
            return steps.returned(arguments)
        if name == "throw":
            raise RuntimeError(arguments["reason"])
        if name == "reject":
            job.reject(arguments["reason"])
            return None


def main() -> None:
    """Run the driver."""
    # Every thread that waits for the interpreter wakes at this interval, and there can be thousands.
    sys.setswitchinterval(0.1)
    Driver().run()
