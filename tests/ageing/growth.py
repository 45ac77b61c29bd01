"""The verdict on the figures: which of them keep growing.

The first tenth is the warm-up, and the other nine form three thirds.
Disturbances only ever add to a figure, so the lowest value of each third counts.
A figure keeps growing if it rises from each third to the next, and in all by more than its noise.
What the product retains by design is subtracted first.
"""

import math
import time
from bisect import bisect
from collections import defaultdict
from fnmatch import fnmatch
from typing import NamedTuple

from figures import COST, DESCRIPTORS, DISK, IDLE, MEMORY, SERIES, THREADS, Figure, Sample
from residents import NURSERY, RUST
from turnover import Workload


class Tenth(NamedTuple):
    """The figures after a tenth of the run, and the part of each that is retained by design."""

    measured: Sample
    retained: Sample


class Noise(NamedTuple):
    """The rise that is no growth: an amount, plus a share of the figure in the first third."""

    amount: float
    share: float = 0


class Retention(NamedTuple):
    """What stays after each operation of some workloads, which are named as in `ids.*`."""

    workloads: tuple[str, ...]
    subjects: tuple[str, ...]
    each: dict[str, float]
    seconds: float = math.inf
    count_max: float = math.inf


NOISE = {
    MEMORY: Noise(3, 0.1),
    DESCRIPTORS: Noise(8),
    THREADS: Noise(3),
    DISK: Noise(4, 0.1),
    SERIES: Noise(50),
    IDLE: Noise(3, 1),
    COST: Noise(1, 1),
}
"""The time of an operation is not judged, because it depends on the load of the machine."""

SHORT_RUN_NOISE = NOISE | {
    MEMORY: Noise(64, 1),
    DESCRIPTORS: Noise(150),
    THREADS: Noise(150),
    SERIES: Noise(500),
    IDLE: Noise(100, 2),
    COST: Noise(10, 3),
}
"""A short run ends before the caches are full, and never rests until the pools have shrunk."""

_DAEMONS = ("keeper-1", "gateway")
_NODES = (*_DAEMONS, *RUST, NURSERY)
_HTTP_WORKERS = ("queues.python", "queues.typescript", "consumers.python", "consumers.typescript")

# None of these times has a setting. The sizes in bytes are generous estimates.
RETAINED = [
    # The keepers deduplicate by id for a day (docs/reference/kept-messages.md).
    Retention(("ids.*",), ("keeper-1",), {MEMORY: 150e-6, DISK: 100e-6}, count_max=100_000),
    # A message with a key stays for the time to live that the residents give it.
    Retention(("ids.*",), ("keeper-1",), {MEMORY: 300e-6, DISK: 150e-6}, seconds=60),
    # A node remains a queue's worker for a minute after the last poll (docs/reference/http.md).
    Retention(_HTTP_WORKERS, _DAEMONS, {SERIES: 8}, seconds=60),
    # A histogram has 19 series for each of at most 200 queues, until five minutes after their use
    # (docs/operating/monitoring.md). Each daemon runs half of the HTTP workers' jobs.
    Retention(("consumers.*",), ("keeper-1",), {SERIES: 19}, seconds=300, count_max=200),
    Retention(_HTTP_WORKERS, _DAEMONS, {SERIES: 19 / 2}, seconds=300, count_max=400),
    # Each of the two Rust senders keeps its last 1,536 flows open (docs/reference/guarantees.md).
    Retention(("names.*", "subscriptions.*"), RUST, {MEMORY: 4500e-6}, count_max=2 * 1536),
    # A member leaves a tombstone for a day, and its last epoch in tables of limited size.
    Retention(("members.*",), _NODES, {MEMORY: 500e-6}, count_max=16_384),
]


def retained_now(workloads: list[Workload]) -> Sample:
    """Return the part of each figure that the product retains by design."""
    sample = defaultdict[Figure, float](float)
    for retention in RETAINED:
        since = time.monotonic() - retention.seconds
        count = sum(
            workload.done - bisect(workload.done_at, since)
            for workload in workloads
            if any(
                fnmatch(f"{workload.kind}.{workload.source}", name) for name in retention.workloads
            )
        )
        for subject in retention.subjects:
            for quantity, each in retention.each.items():
                sample[Figure(quantity, subject)] += each * min(count, retention.count_max)
    return dict(sample)


def find_growth(tenths: list[Tenth], noises: dict[str, Noise]) -> list[str]:
    """Describe each figure that keeps growing."""
    findings = []
    for figure in tenths[-1].measured:
        if (noise := noises.get(figure.quantity)) is None:
            continue
        values = [tenth.measured[figure] - tenth.retained.get(figure, 0) for tenth in tenths]
        early, middle, late = (min(values[first : first + 3]) for first in (1, 4, 7))
        allowed = noise.amount + noise.share * max(0, early)
        # One step, such as that of a hash table, is not growth.
        if late - early > allowed and min(middle - early, late - middle) > allowed / 4:
            findings.append(
                f"{figure.subject}: {figure.quantity} keeps growing: by {middle - early:.1f}, "
                f"and then by {late - middle:.1f}, where {allowed:.1f} in all would be noise"
            )
    return findings
