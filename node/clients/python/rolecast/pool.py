"""Which calls may use a connection, and which have to wait for one. It does no I/O.

Each kind of call has a limit of its own, so that calls that wait for long cannot starve short ones.
Within a kind, one destination gets at most as many connections as are still free (Choudhury and Hahne,
"Dynamic queue length thresholds for shared-memory packet switches", 1998). A flood of requests to one
role therefore leaves room for the requests that its holders make to other roles.
"""

from __future__ import annotations

import enum
import sys
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

# Where the system does not say how many files a process may open.
_DESCRIPTORS_USUAL = 1024


class CallKind(enum.Enum):
    """What a call waits for."""

    SHORT = enum.auto()
    """The node alone: sends, lookups, and submissions for a ticket."""
    ANSWER = enum.auto()
    """The node alone, while another program waits for it: replies, and the ends of jobs."""
    REQUEST = enum.auto()
    """Holders: requests, and sends that wait for acknowledgements."""
    RESULT = enum.auto()
    """Workers: submissions and tickets that wait for a result."""


# For each kind: by what the limit of open files is divided, and the most that is of use.
# A node lets 4,096 calls wait. The other numbers are guesses.
_LIMITS = {
    CallKind.SHORT: (8, 256),
    CallKind.ANSWER: (16, 64),
    CallKind.REQUEST: (4, 4096),
    CallKind.RESULT: (4, 4096),
}


@dataclass(eq=False, slots=True)
class Permit:
    """A call's right to use a connection, or its place in the queue for one."""

    destination: str
    wake: Callable[[], object] | None = None
    """What is called when the permit is granted after a wait."""
    is_granted: bool = False
    arrival: int = 0
    """Its number among the permits that had to wait."""


class Quota:
    """The connections for one kind of call."""

    def __init__(self, size: int, share: int = 0) -> None:
        # A destination with fewer connections does not leave the last one to a younger call.
        self._share = share
        self._free = size
        self._used: dict[str, int] = {}
        self._waiting: OrderedDict[Permit, None] = OrderedDict()
        # Older calls whose destination had no room in their turn, set aside so no search repeats.
        self._passed_over: dict[str, OrderedDict[Permit, None]] = {}
        self._arrivals = 0

    def request(self, permit: Permit) -> None:
        """Grant a permit, or queue it."""
        if self._has_room(permit.destination):
            self._grant(permit)
        else:
            self._arrivals = permit.arrival = self._arrivals + 1
            self._waiting[permit] = None

    def release(self, permit: Permit) -> None:
        """Take a permit back, whether or not it was granted."""
        if not permit.is_granted:
            self._dequeue(permit)
            return
        permit.is_granted = False
        self._free += 1
        if used := self._used.pop(permit.destination) - 1:
            self._used[permit.destination] = used
        while (self._waiting or self._passed_over) and (successor := self._next_in_turn()):
            self._dequeue(successor)
            self._grant(successor)
            if successor.wake is not None:
                successor.wake()

    def _has_room(self, destination: str) -> bool:
        return self._used.get(destination, 0) < self._free

    def _grant(self, permit: Permit) -> None:
        self._free -= 1
        self._used[permit.destination] = self._used.get(permit.destination, 0) + 1
        permit.is_granted = True

    def _next_in_turn(self) -> Permit | None:
        if self._free == 0:
            return None
        if with_room := self._oldest_passed_over(self._free):
            return with_room
        younger = self._oldest_waiting()
        if younger is None or self._free > 1:
            return younger
        # Calls to many names leave no connection free, and so no room for a busy destination.
        return self._oldest_passed_over(self._share) or younger

    def _oldest_passed_over(self, used_below: int) -> Permit | None:
        firsts = (
            next(iter(permits))
            for destination, permits in self._passed_over.items()
            if self._used.get(destination, 0) < used_below
        )
        return min(firsts, key=lambda permit: permit.arrival, default=None)

    def _oldest_waiting(self) -> Permit | None:
        """Give the oldest call with room that was not passed over, and pass over older ones."""
        while self._waiting:
            permit = next(iter(self._waiting))
            if self._has_room(permit.destination):
                return permit
            del self._waiting[permit]
            self._passed_over.setdefault(permit.destination, OrderedDict())[permit] = None
        return None

    def _dequeue(self, permit: Permit) -> None:
        self._waiting.pop(permit, None)
        if (permits := self._passed_over.get(permit.destination)) is not None:
            permits.pop(permit, None)
            if not permits:
                del self._passed_over[permit.destination]


def quotas() -> dict[CallKind, Quota]:
    """Divide a part of the descriptors that this process may open among the kinds of calls."""
    descriptors = _descriptors_max()
    sizes = {
        kind: max(2, min(descriptors // divisor, most)) for kind, (divisor, most) in _LIMITS.items()
    }
    # No short call waits for another one, so an older one can take the last connection.
    return {
        kind: Quota(size, size // 4 if kind is CallKind.SHORT else 0)
        for kind, size in sizes.items()
    }


def _descriptors_max() -> int:
    if sys.platform == "win32":
        return _DESCRIPTORS_USUAL
    import resource

    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    return sys.maxsize if limit == resource.RLIM_INFINITY else limit
