"""Lets one test run against both clients."""

import asyncio
import functools
import inspect
import itertools
import threading
import unittest
from concurrent.futures import Future

import rolecast
import rolecast.aio

from .harness import PATIENCE_S, Node
from .lab import ClientLab

ALIVE_S = 9
"""For a job that must not be lost. A heartbeat may then be 6 s late."""
NAMES = itertools.count()
LOOP = asyncio.new_event_loop()
threading.Thread(target=LOOP.run_forever, daemon=True).start()


def on_loop(function, *arguments, **options):
    """Call a function on the loop, await what it gives, and make the result blocking."""

    async def call():
        result = function(*arguments, **options)
        return await result if inspect.isawaitable(result) else result

    result = asyncio.run_coroutine_threadsafe(call(), LOOP).result(PATIENCE_S)
    is_async = type(result).__module__.startswith("rolecast.aio") or inspect.isasyncgen(result)
    return Blocking(result) if is_async else result


class Blocking:
    """An object of the asyncio client, which looks like its blocking counterpart."""

    def __init__(self, inner):
        self._inner = inner

    @property
    def __class__(self):
        return type(self._inner)

    def __getattr__(self, name):
        value = getattr(self._inner, name)
        return (lambda *a, **k: on_loop(value, *a, **k)) if callable(value) else value

    def __iter__(self):
        return self

    def __next__(self):
        try:
            return on_loop(self._inner.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None

    def __enter__(self):
        return self

    def __exit__(self, *ending):
        on_loop(self._inner.__aexit__, *ending)


def in_thread(function, *arguments, **options):
    """Start a function; give a function that waits for its result."""
    outcome = Future()

    def run():
        try:
            outcome.set_result(function(*arguments, **options))
        except BaseException as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return lambda: outcome.result(PATIENCE_S)


def next_of(kind, events):
    """Give the next event of a class, and fail instead of waiting for ever."""
    return in_thread(lambda: next(event for event in events if isinstance(event, kind)))()


@functools.cache
def shared_node():
    """Start one node for all tests, because an elector takes seconds to become ready."""
    lab = ClientLab()
    return lab, Node(lab, "--elector", "1/1", "--store", "store").start()


class ClientCase(unittest.TestCase):
    """Tests of the blocking client; a subclass with `is_aio` repeats them for the other one."""

    is_aio = False

    def connect(self, url, **options):
        if self.is_aio:
            mesh = Blocking(rolecast.aio.Mesh(url, **options))
        else:
            mesh = rolecast.Mesh(url, **options)
        self.addCleanup(mesh.close)
        return mesh


class RealCase(ClientCase):
    """Tests that share a real node, which is also the only elector."""

    @classmethod
    def setUpClass(cls):
        cls.lab, cls.node = shared_node()

    def setUp(self):
        self.mesh = self.connect(self.node.url)
        self.name = f"name-{next(NAMES)}"
