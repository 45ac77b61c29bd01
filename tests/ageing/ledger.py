"""The account of every message: whether the product confirmed it, and who received it.

A message's id and payload is `KIND.SOURCE.NUMBER`.
A message may be lost only if its sender got an error, or its receiver was told of the loss.
"""

import asyncio
import math
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable

from harness import Failure

AT_LEAST_ONCE = {"queues", "consumers", "ids"}
ARRIVAL_WITHIN_S = 70
"""By then a kept message has expired."""


class Ledger:
    """Checks each arrival at once, and the missing ones when the mesh is quiet."""

    def __init__(self) -> None:
        self.confirmed = 0
        self.repeated = 0
        self.reported_lost = 0
        self._expired = 0
        self._issued = Counter[str]()
        self._arrived = defaultdict[tuple[str, str], bytearray](bytearray)
        self._missing: set[tuple[str, str]] = set()
        self._unconfirmed: set[str] = set()
        self._skipped = defaultdict[str, float](float)

    def issue(self, kind: str, source: str) -> str:
        """Return an id that was never used."""
        series = f"{kind}.{source}"
        self._issued[series] += 1
        return f"{series}.{self._issued[series]}"

    def confirm(self, id: str, receivers: list[str]) -> None:
        """Note that the product has promised these receivers a message."""
        self.confirmed += bool(receivers)
        series, _, number = id.rpartition(".")
        for receiver in receivers:
            if not any(self._arrived[series, receiver][int(number) : int(number) + 1]):
                self._missing.add((id, receiver))

    def fail(self, id: str) -> None:
        """Note that a message's sender got an error, so that it may arrive late or never."""
        self._unconfirmed.add(id)

    def receive(self, id: str, receiver: str) -> None:
        """Note an arrival, which must be neither invented, nor repeated, nor out of order."""
        series, _, digits = id.rpartition(".")
        if not digits.isdigit() or int(digits) > self._issued[series]:
            raise Failure(f"{receiver} got {id!r}, which was not sent to it")
        number = int(digits)
        kind = series.partition(".")[0]
        if kind == "ids":
            # Any of the consumer's workers may get it.
            receiver = "ledger"
        arrived = self._arrived[series, receiver]
        if kind == "feed" and number < len(arrived) and id not in self._unconfirmed:
            raise Failure(f"{receiver} got {id} after a later message")
        arrived.extend(bytes(max(0, number + 1 - len(arrived))))
        if arrived[number] and kind not in AT_LEAST_ONCE:
            raise Failure(f"{receiver} got {id} twice")
        self.repeated += arrived[number]
        arrived[number] = 1
        self._missing.discard((id, receiver))

    def skip(self, receiver: str, count: str) -> None:
        """Note that a reader was told that it has missed so many messages, or `unknown` many."""
        self._skipped[receiver] += int(count) if count.isdigit() else math.inf

    async def settle(self, count_expired: Callable[[], Awaitable[int]]) -> None:
        """Wait for the confirmed messages, and fail if one was lost without a report.

        `count_expired` returns how many kept messages the keepers report as expired unprocessed.
        """
        deadline = time.monotonic() + ARRIVAL_WITHIN_S
        while unexplained := self._unexplained():
            if time.monotonic() > deadline:
                examples = ", ".join(f"{id} at {receiver}" for id, receiver in unexplained[:5])
                raise Failure(f"lost without a report: {len(unexplained)}, such as {examples}")
            if any(receiver == "ledger" for _, receiver in unexplained):
                expired = max(self._expired, await count_expired())
                self._skipped["ledger"] += expired - self._expired
                self._expired = expired
            await asyncio.sleep(0.05)
        self.reported_lost += len(self._missing)
        self._missing.clear()
        self._skipped.clear()

    def _unexplained(self) -> list[tuple[str, str]]:
        counts = Counter(receiver for _, receiver in self._missing)
        return sorted(
            (id, receiver)
            for id, receiver in self._missing
            if counts[receiver] > self._skipped[receiver]
        )
