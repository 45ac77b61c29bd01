"""Which sends may be open at the node, and in which order. It does no I/O.

The calls to one destination form a lane. A node admits only so many calls that wait, so each kind of
call has a limit, of which a lane gets at most as much as is still free (Choudhury and Hahne, "Dynamic
queue length thresholds for shared-memory packet switches", 1998). A flood of requests to one role
therefore leaves room for the requests that its holders make to other roles.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable

from .calls import CallKind
from .connection import Exchange

# Together they are the 4,096 calls that a node lets wait.
_LIMITS: dict[CallKind | None, int] = {"short": 1024, "request": 1024, "result": 2048}


class Lane:
    """The unfinished calls to one destination."""

    open_count = 0
    is_paused = False
    """Whether a call waits for its next attempt, and holds back the later ones."""
    probe: Exchange | None = None
    """An ordered call that is being repeated. Until it ends, only one call is open at a time."""
    last_success = 0
    """The greatest place of a call that has succeeded."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.crowded_in: set[CallKind | None] = set()
        self.waiting: dict[int, Exchange] = {}
        self.places: list[int] = []
        """A heap of the keys of `waiting`, and of some that were removed."""


class Lanes:
    """Calls `on_turn` for each call that has waited, when it may be sent."""

    def __init__(self, on_turn: Callable[[Exchange], None]) -> None:
        self._on_turn = on_turn
        self._lanes: dict[str, Lane] = {}
        self._free = dict(_LIMITS)
        # No short call waits for another one, so a busy lane may take the last room for those.
        self._share = _LIMITS["short"] // 4
        # For each kind, a heap of the lanes that wait for room, by the place of their next call.
        self._crowded: dict[CallKind | None, list[tuple[int, Lane]]] = {
            kind: [] for kind in _LIMITS
        }
        self._last_place = 0

    def enter(self, exchange: Exchange) -> bool:
        """Give a call its place, and say whether it may be sent at once."""
        name = exchange.call.destination
        if (lane := self._lanes.get(name)) is None:
            lane = self._lanes[name] = Lane(name)
        exchange.lane = lane
        exchange.place = self._last_place = self._last_place + 1
        if not lane.waiting and self._admit(lane, exchange):
            return True
        self._enqueue(lane, exchange)
        return False

    def leave(self, lane: Lane, exchange: Exchange) -> None:
        """Remove a call that has ended."""
        if lane.probe is exchange:
            lane.probe = None
        if exchange.is_admitted:
            self._release(lane, exchange)
        else:
            del lane.waiting[exchange.place]
        if lane.waiting:
            self._advance(lane)
        elif not lane.open_count:
            del self._lanes[lane.name]

    def pause(self, lane: Lane, exchange: Exchange) -> None:
        """Put a call that has failed back in its place, and send nothing until `resume`."""
        lane.is_paused = True
        if exchange.is_ordered and (lane.probe is None or exchange.place < lane.probe.place):
            lane.probe = exchange
        self._enqueue(lane, exchange)
        self._release(lane, exchange)

    def resume(self, lane: Lane) -> None:
        """End a pause."""
        lane.is_paused = False
        self._advance(lane)

    def _enqueue(self, lane: Lane, exchange: Exchange) -> None:
        lane.waiting[exchange.place] = exchange
        heapq.heappush(lane.places, exchange.place)

    def _admit(self, lane: Lane, exchange: Exchange) -> bool:
        kind = exchange.call.kind
        if lane.is_paused or (lane.probe and lane.open_count):
            return False
        free = self._free[kind]
        if lane.open_count >= free and not (
            free and kind == "short" and lane.open_count < self._share
        ):
            if kind not in lane.crowded_in:
                lane.crowded_in.add(kind)
                heapq.heappush(self._crowded[kind], (exchange.place, lane))
            return False
        self._free[kind] -= 1
        lane.open_count += 1
        exchange.is_admitted = True
        return True

    def _release(self, lane: Lane, exchange: Exchange) -> None:
        kind = exchange.call.kind
        exchange.is_admitted = False
        lane.open_count -= 1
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

    def _advance(self, lane: Lane) -> None:
        while lane.places:
            exchange = lane.waiting.get(lane.places[0])
            if exchange is not None and not self._admit(lane, exchange):
                return
            lane.waiting.pop(heapq.heappop(lane.places), None)
            if exchange is not None:
                self._on_turn(exchange)
