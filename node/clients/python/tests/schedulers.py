"""Two schedulers compete for one role while they and their nodes are killed and stopped.

ROLECAST_BIN=target/debug/rolecast python3 node/clients/python/tests/schedulers.py --rounds 4

One scheduler uses the blocking client and the other asyncio, each at a node of its own; a third node
is the elector. An owner reads the machine's monotonic clock, sees that `owner.lost` is false, pauses,
and appends that time and its fence to a file. The file is the input of a store that checks fences.
The seed decides the faults, but not the timing of the processes.
"""

import argparse
import itertools
import random
import signal
import sys
import time
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from tests.harness import Node, eventually, exit_on_signals
from tests.lab import ClientLab

HEAD = """
import asyncio, itertools, os, sys, time, rolecast, rolecast.aio
url, name = sys.argv[1:]
store = os.open("writes", os.O_WRONLY | os.O_APPEND)
def write(owner, term, at):
    os.write(store, f"{name} {os.getpid()}.{term} {owner.fence} {at}\\n".encode())
"""
SCHEDULERS = {
    "blocking": """
mesh = rolecast.Mesh(url)
for term in itertools.count():
    with mesh.own("cron", lease=1) as owner:
        while (at := time.monotonic()) and not owner.lost:
            time.sleep(0.005)
            write(owner, term, at)
""",
    "aio": """
async def main():
    mesh = rolecast.aio.Mesh(url)
    for term in itertools.count():
        async with mesh.own("cron", lease=1) as owner:
            while (at := time.monotonic()) and not owner.lost:
                await asyncio.sleep(0.005)
                write(owner, term, at)
asyncio.run(main())
""",
}
FAULTS = [
    ("program", signal.SIGSTOP),
    ("node", signal.SIGKILL),
    ("node", signal.SIGSTOP),
    ("program", signal.SIGKILL),
    ("node", signal.SIGTERM),
    ("both", signal.SIGSTOP),
]
# A stop of about this length ends just as the lease does.
BRIEF_STOP_S = (0.3, 1.6)


@dataclass
class Term:
    """One `with mesh.own(..)`, and when `lost` was first and last seen to be false in it."""

    scheduler: str
    fence: int
    first: float
    last: float


class Store:
    """Accepts a write unless it has seen a larger fence."""

    def __init__(self, file):
        self.terms = {}
        self.accepted = self.refused = 0
        self.writer = None
        self._file = file
        self._rest = ""

    def read(self):
        """Take the writes since the last call; give the term of the last accepted one."""
        *lines, self._rest = (self._rest + self._file.read()).split("\n")
        for line in lines:
            scheduler, name, fence, at = line.split()
            term = self.terms.setdefault(name, Term(scheduler, int(fence), float(at), float(at)))
            term.last = float(at)
            if self.writer and term.fence < self.writer.fence:
                self.refused += 1
                continue
            is_stale = self.writer and term.first < self.writer.first
            assert not is_stale, f"a stale write was accepted: {term} after {self.writer}"
            self.accepted += 1
            self.writer = term
        return self.writer

    def owner_after(self, moment, but=None):
        """Wait for a scheduler that is the owner after this moment, and name it."""
        eventually(lambda: (t := self.read()) and t.last > moment and t.scheduler != but)
        return self.writer.scheduler

    def check(self):
        """Check that no two terms overlap; give the pauses between them."""
        self.read()
        pairs = list(itertools.pairwise(sorted(self.terms.values(), key=lambda term: term.first)))
        for before, after in pairs:
            assert before.last < after.first, f"`lost` was false at both: {before}, {after}"
            assert before.fence < after.fence, f"the fence did not grow: {before}, {after}"
        return [after.first - before.last for before, after in pairs]


class Scheduler:
    """A program and its node."""

    def __init__(self, lab, name, elector):
        self.name = name
        self._lab = lab
        self._node = Node(lab, seed=elector).start()
        self._start()

    def _start(self):
        self._program = self._lab.python(HEAD + SCHEDULERS[self.name], self._node.url, self.name)

    def disturb(self, whom, number):
        assert self._program.code is None, f"{self.name} ended: {self._program.tail()}"
        if whom != "node":
            self._program.send_signal(number)
        if whom != "program":
            self._node.process.send_signal(number)

    def recover(self, whom, number):
        if number == signal.SIGSTOP:
            self.disturb(whom, signal.SIGCONT)
        elif whom == "node":
            self._node.process.wait()
            self._node.start()
        else:
            self._program.kill()
            self._start()


def run(lab, file, rounds, seed):
    chance, store, faults = random.Random(seed), Store(file), Counter()
    elector = Node(lab, "--elector", "1/1").start()
    schedulers = {name: Scheduler(lab, name, elector) for name in SCHEDULERS}
    # Every kind of fault comes once before any comes twice, and the first time it causes a takeover.
    for number, (whom, how) in zip(range(rounds), itertools.cycle(FAULTS), strict=False):
        owner = store.owner_after(time.monotonic() + chance.uniform(0, 0.5))
        is_first = number < len(FAULTS)
        hits_owner = chance.random() < 0.85 or is_first
        is_brief = chance.random() < 0.4 and not is_first
        pause = chance.uniform(*BRIEF_STOP_S)
        victim = next(s for s in schedulers.values() if (s.name == owner) == hits_owner)
        victim.disturb(whom, how)
        if hits_owner and not is_brief:
            store.owner_after(time.monotonic(), but=victim.name)
        else:
            time.sleep(pause)
        victim.recover(whom, how)
        faults[f"{how.name} to {whom}"] += 1
        store.check()
    store.owner_after(time.monotonic() + 0.2)
    pauses = store.check()
    assert pauses, "the role never changed hands"
    print(f"{rounds} rounds, seed {seed}: {dict(faults)}")
    print(
        f"{len(store.terms)} owners, none at the same time; the least pause was {min(pauses):.3f} s"
    )
    print(f"the store accepted {store.accepted} writes, and refused {store.refused} stale ones")


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    options = parser.parse_args()
    exit_on_signals()
    try:
        with ClientLab() as lab, open(lab.folder / "writes", "w+") as file:
            run(lab, file, options.rounds, options.seed)
    except AssertionError as error:
        sys.exit(f"{error}\nagain: {sys.argv[0]} --rounds {options.rounds} --seed {options.seed}")


if __name__ == "__main__":
    main()
