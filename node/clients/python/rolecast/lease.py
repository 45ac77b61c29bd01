"""How long a program may act as the owner of a unique role.

The node answers a renewal with a time of validity, which counts from when the renewal was sent.
However long the answer was delayed, the lease therefore ends here before it ends at the node
(Gray and Cheriton, "Leases", SOSP 1989).
"""

from __future__ import annotations

import sys
import time

# On macOS, `time.monotonic` stands still during sleep, and the raw clock does not.
_CLOCK_NAME = "CLOCK_MONOTONIC_RAW" if sys.platform == "darwin" else "CLOCK_BOOTTIME"
_CLOCK: int | None = getattr(time, _CLOCK_NAME, None)


def now() -> float:
    """Read a clock that, where the system has one, also runs while the machine is suspended."""
    return time.monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)


class Lease:
    """The ownership of a role with one fence. Once it is lost, it stays lost.

    It takes no lock, so that any thread, signal handler or forked child can read it.
    """

    def __init__(self, fence: int, valid_until: float) -> None:
        self.fence = fence
        self.valid_until = valid_until
        self.reason: str | None = None
        """Why it was lost, once that was noticed."""

    @property
    def lost(self) -> bool:
        """Whether it has ended, by the clock at this moment."""
        if self.valid_until <= now():
            self.end("expired")
        return self.reason is not None

    def extend(self, valid_until: float) -> None:
        """Take a confirmed renewal, unless it comes too late."""
        if not self.lost:
            self.valid_until = max(self.valid_until, valid_until)

    def end(self, reason: str) -> None:
        """End it, unless it has ended for another reason."""
        self.reason = self.reason or reason
