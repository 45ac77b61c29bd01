"""When something is tried again, and when it is given up."""

from __future__ import annotations

import logging
import random
import time

from .errors import RolecastError, Unreachable

logger = logging.getLogger("rolecast")

_PAUSE_FIRST_S = 0.1
_PAUSE_MAX_S = 5.0
# For so long a client looks for another node when its node stops.
_MOVES_WITHIN_S = 2.0
# What fails again within this time has not really worked, and the pause goes on growing.
_WORKS_AFTER_S = 2 * _PAUSE_MAX_S


class Retry:
    """The growing pause between attempts: about 0.1 s at first, and at most 5 s.

    What has never worked is given up after `patience` seconds, unless that is None.
    What has worked once is tried for ever: the node restarts, or the network comes back.
    """

    def __init__(self, what: str, patience: float | None) -> None:
        self._what = what
        self._until = None if patience is None else time.monotonic() + patience
        self._pause = _PAUSE_FIRST_S
        self._failed_at = self._moves_until = 0.0
        self._is_failing = self._has_worked = self._has_warned = False

    def pause_after(self, error: RolecastError) -> float:
        """Say for how many seconds to wait; raise the error if there is no use in that."""
        # A balancer may lose its affinity for a moment, when its nodes change.
        if not error.is_temporary and not (self._has_worked and error.type == "no-affinity"):
            raise error
        now = time.monotonic()
        # A node that stops is no trouble, unless no other one takes its place.
        if not self._is_failing:
            self._moves_until = now + _MOVES_WITHIN_S
        is_planned = error.type == "closed" and now < self._moves_until
        if is_planned or now > self._failed_at + _WORKS_AFTER_S:
            self._pause = _PAUSE_FIRST_S
        self._failed_at = now
        # Many clients of a node that restarts do not come back all at once.
        pause = self._pause * random.uniform(0.5, 1.0)
        if self._until is not None:
            if now >= self._until:
                raise error
            pause = min(pause, self._until - now)
        elif not self._has_warned and not is_planned:
            self._has_warned = True
            logger.warning("%s waits for its node: %s", self._what, error)
        self._is_failing = True
        self._pause = min(2 * self._pause, _PAUSE_MAX_S)
        return pause

    def pause_for_node(self, error: RolecastError) -> float:
        """Do the same for a stream or a worker, which never gives up on a node that it has reached."""
        if not isinstance(error, Unreachable):
            self._until = None
        return self.pause_after(error)

    def worked(self) -> None:
        """Give up no more."""
        if self._has_warned:
            logger.info("%s goes on", self._what)
        self._until = None
        self._is_failing = self._has_warned = False
        self._has_worked = True
