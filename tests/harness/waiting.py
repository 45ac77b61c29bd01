"""Waiting for a condition, and failing when it does not come."""

import time
from collections.abc import Callable
from typing import Any, TypeVar, overload

T = TypeVar("T")
Errors = type[Exception] | tuple[type[Exception], ...]

PATIENCE_S = 90
"""How long any wait may take. Only a failing test waits that long."""


class Failure(AssertionError):
    """A test has failed. A plain `assert` means the same."""


@overload
def eventually(
    read: Callable[[], T | None],
    what: str = ...,
    *,
    despite: Errors = ...,
    within: float = ...,
    every: float | None = ...,
) -> T: ...


@overload
def eventually(
    read: Callable[[], T],
    what: str = ...,
    *,
    until: Callable[[T], object],
    despite: Errors = ...,
    within: float = ...,
    every: float | None = ...,
) -> T: ...


def eventually(
    read: Callable[[], Any],
    what: str = "a condition",
    *,
    until: Callable[[Any], object] = bool,
    despite: Errors = (),
    within: float = PATIENCE_S,
    every: float | None = None,
) -> Any:
    """Call `read` until its value is true, or satisfies `until`, and return that value.

    The errors in `despite` count as "not yet". After `within` seconds, a `Failure` names `what`
    and the last value or error. `every` fixes the pause, for a test that measures the wait.
    """
    attempts = Attempts(what, within)
    while True:
        try:
            value = read()
            if until(value):
                return value
        except despite as error:
            value = error
        pause_s = attempts.pause_after(value)
        time.sleep(every or pause_s)
        attempts.begin()


class Attempts:
    """The deadline and the pauses of one wait."""

    def __init__(self, what: str, within: float) -> None:
        self._what = what
        self._within = within
        self._first_at = time.monotonic()
        self._latest_at = self._first_at

    def begin(self) -> None:
        """Note that another attempt begins."""
        self._latest_at = time.monotonic()

    def pause_after(self, outcome: object) -> float:
        """Return the seconds until the next attempt, or fail if this one began too late."""
        waited_s = self._latest_at - self._first_at
        if waited_s > self._within:
            message = f"waited {self._within:g} s for {self._what}"
            if isinstance(outcome, Exception):
                raise Failure(f"{message}: {outcome}") from outcome
            raise Failure(f"{message}; the last value was {outcome!r:.2000}")
        # A short wait ends promptly, and an expensive check leaves half of the time to others.
        took_s = time.monotonic() - self._latest_at
        return max(0.005, min(waited_s / 5, 0.1), min(took_s, 1))
