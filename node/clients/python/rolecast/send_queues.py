"""Which sends may be open at the node, and in which order. It does no I/O.

The calls to one destination form a send queue. A node admits only so many calls that wait, so each
kind of call has a limit, of which a send queue gets at most as much as is still free (Choudhury and
Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998). A flood of
requests to one role therefore leaves room for the requests that its holders make to other roles.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable

from .calls import Call, CallKind
from .connection import Exchange

# Together they are the 4,096 calls that a node lets wait.
_LIMITS: dict[CallKind | None, int] = {"short": 1024, "request": 1024, "result": 2048}


class SendQueue:
    """The unfinished calls to one destination."""

    open_count = 0
    is_paused = False
    """Whether a call waits for its next attempt, and holds back the later ones."""
    probe: Exchange | None = None
    """An ordered call that is being repeated. Until it ends, only one call is open at a time."""
    is_draining = False
    """Whether calls are open at a former node, and hold back the others until all have ended."""
    last_success = 0
    """The greatest place of a call that has succeeded."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.crowded_in: set[CallKind | None] = set()
        self.waiting: dict[int, Exchange] = {}
        self.places: list[int] = []
        """A heap of the keys of `waiting`, and of some that were removed."""


class SendQueues:
    """Calls `on_turn` for each call that has waited, when it may be sent."""

    def __init__(self, on_turn: Callable[[Exchange], None]) -> None:
        self._on_turn = on_turn
        self._send_queues: dict[str, SendQueue] = {}
        self._free = dict(_LIMITS)
        # No short call waits for another one, so a busy send queue may take the last room for those.
        self._share = _LIMITS["short"] // 4
        # For each kind, a heap of the send queues that wait for room, by the place of their next call.
        self._crowded: dict[CallKind | None, list[tuple[int, SendQueue]]] = {
            kind: [] for kind in _LIMITS
        }
        self._last_place = 0
        self._holds: dict[object, set[str] | None] = {}

    def enter(self, exchange: Exchange) -> bool:
        """Give a call its place, and say whether it may be sent at once."""
        name = exchange.call.destination
        if (send_queue := self._send_queues.get(name)) is None:
            send_queue = self._send_queues[name] = SendQueue(name)
        exchange.send_queue = send_queue
        exchange.place = self._last_place = self._last_place + 1
        if not send_queue.waiting and self._admit(send_queue, exchange):
            return True
        self._enqueue(send_queue, exchange)
        return False

    def leave(self, send_queue: SendQueue, exchange: Exchange) -> None:
        """Remove a call that has ended."""
        if send_queue.probe is exchange:
            send_queue.probe = None
        if exchange.is_admitted:
            self._release(send_queue, exchange)
        else:
            del send_queue.waiting[exchange.place]
        if send_queue.waiting:
            self._advance(send_queue)
        elif not send_queue.open_count:
            del self._send_queues[send_queue.name]

    def pause(self, send_queue: SendQueue, exchange: Exchange) -> None:
        """Put an admitted call back in its place, and send nothing until `resume`."""
        send_queue.is_paused = True
        if exchange.is_ordered and (
            send_queue.probe is None or exchange.place < send_queue.probe.place
        ):
            send_queue.probe = exchange
        self._enqueue(send_queue, exchange)
        self._release(send_queue, exchange)

    def resume(self, send_queue: SendQueue) -> None:
        """End a pause."""
        send_queue.is_paused = False
        self._advance(send_queue)

    def hold(self, reason: object, names: set[str] | None) -> None:
        """Admit no call to these names, as they stand in a path, or with None to any name.

        It replaces the hold with the same reason. Awaited jobs have no order, and are not held.
        """
        self._holds[reason] = names
        if names is None:
            return
        if not names:
            del self._holds[reason]
        for send_queue in list(self._send_queues.values()):
            self._advance(send_queue)

    def _is_held(self, call: Call) -> bool:
        name = call.path.split("/")[3:4]
        return call.kind != "result" and any(
            names is None or not names.isdisjoint(name) for names in self._holds.values()
        )

    def _enqueue(self, send_queue: SendQueue, exchange: Exchange) -> None:
        send_queue.waiting[exchange.place] = exchange
        heapq.heappush(send_queue.places, exchange.place)

    def _admit(self, send_queue: SendQueue, exchange: Exchange) -> bool:
        kind = exchange.call.kind
        if send_queue.is_paused or send_queue.is_draining:
            return False
        if send_queue.probe and send_queue.open_count:
            return False
        if self._holds and self._is_held(exchange.call):
            return False
        free = self._free[kind]
        if send_queue.open_count >= free and not (
            free and kind == "short" and send_queue.open_count < self._share
        ):
            if kind not in send_queue.crowded_in:
                send_queue.crowded_in.add(kind)
                heapq.heappush(self._crowded[kind], (exchange.place, send_queue))
            return False
        self._free[kind] -= 1
        send_queue.open_count += 1
        exchange.is_admitted = True
        return True

    def _release(self, send_queue: SendQueue, exchange: Exchange) -> None:
        kind = exchange.call.kind
        exchange.is_admitted = False
        send_queue.open_count -= 1
        if not send_queue.open_count:
            send_queue.is_draining = False
        self._free[kind] += 1
        if crowded := self._crowded[kind]:
            self._crowded[kind] = []
            while crowded and self._free[kind]:
                oldest = heapq.heappop(crowded)[1]
                oldest.crowded_in.remove(kind)
                self._advance(oldest)
            for entry in self._crowded[kind]:
                heapq.heappush(crowded, entry)
            self._crowded[kind] = crowded

    def _advance(self, send_queue: SendQueue) -> None:
        while send_queue.places:
            exchange = send_queue.waiting.get(send_queue.places[0])
            if exchange is not None and not self._admit(send_queue, exchange):
                return
            send_queue.waiting.pop(heapq.heappop(send_queue.places), None)
            if exchange is not None:
                self._on_turn(exchange)
