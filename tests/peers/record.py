"""What a program has suffered, as its output tells.

A program prints `ready` when it receives. It sends from its first line of input to its second one,
and prints `finished` when its sends have ended. Meanwhile it prints `WHAT KIND NUMBER UNIX_TIME`,
where WHAT is `due`, and then `done` or `failed`, for what it sends, and `got` for what it receives.
A contender for the lock prints `got lock FENCE` when it wins, and `failed lock FENCE` when it loses.
A warning of the client is a line that begins with `warned`.
"""

from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise

# These have an order, and no answer.
_ONE_WAY = ("messages", "broadcasts")
# It runs through all restarts, so it has no pause.
_LONG_JOB = "long-job"


@dataclass
class Damage:
    """Of one kind of traffic. For the lock, `repeated` counts the changes of its owner."""

    lost: int = 0
    repeated: int = 0
    reordered: int = 0
    failed: int = 0
    longest_pause_ms: float = 0


def damages(output: str) -> dict[str, Damage]:
    """Give the damage to each kind of traffic. The client's warnings count as failures."""
    times: dict[tuple[str, str], list[tuple[int, float]]] = defaultdict(list)
    warnings = 0
    for line in output.split("\n")[:-1]:
        what, *rest = line.split() or [""]
        if what in ("due", "done", "failed", "got"):
            times[what, rest[0]].append((int(rest[1]), float(rest[2])))
        warnings += what == "warned"
    found = {"warnings": Damage(failed=warnings)}
    for kind in sorted({kind for _, kind in times}):
        due, done, got = (times[what, kind] for what in ("due", "done", "got"))
        if kind == "lock":
            found[kind] = Damage(repeated=len(got) - 1, failed=len(times["failed", kind]))
        else:
            found[kind] = _damage(kind, dict(due), dict(done), got)
    return found


def _damage(
    kind: str, due: dict[int, float], done: dict[int, float], got: list[tuple[int, float]]
) -> Damage:
    arrived = dict(reversed(got))
    damage = Damage(
        lost=len(done.keys() - arrived.keys()),
        repeated=len(got) - len(arrived),
        failed=len(due.keys() - done.keys()),
    )
    if kind in _ONE_WAY:
        numbers = [number for number, _ in got]
        damage.reordered = sum(later < earlier for earlier, later in pairwise(numbers))
    if kind != _LONG_JOB:
        ended = arrived if kind in _ONE_WAY else done
        pause_s = max((at - due[number] for number, at in ended.items()), default=0)
        damage.longest_pause_ms = round(pause_s * 1e3)
    return damage
