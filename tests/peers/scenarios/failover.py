"""Leader election: Rolecast's unique roles and etcd's locks."""

import queue
import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

from options import Options
from processes import Failed, Lab, Process
from report import Figure, Systems, say
from systems import Etcd, Mesh


@dataclass(frozen=True)
class Case:
    name: str
    kills_leader: bool
    kills_owner: bool


CASES = (
    Case("owner killed", kills_leader=False, kills_owner=True),
    Case("leader killed, owner resigns", kills_leader=True, kills_owner=False),
    Case("leader and owner killed", kills_leader=True, kills_owner=True),
)
ETCD_TUNING = ("--heartbeat-interval=50", "--election-timeout=500")
TIMEOUT_S = 20


@dataclass(frozen=True)
class Owner:
    process: Process
    # The line with which it announced that it is the owner. For etcd, this is the lock's key.
    announcement: str
    since: float


class Election(Protocol):
    """Three servers that decide which candidate owns a lock."""

    # A candidate prints a line with this text when it becomes the owner.
    owner_marker: str

    @property
    def cluster(self) -> Mesh | Etcd: ...

    def start_candidate(self) -> Process: ...

    def resign(self, owner: Owner, survivor: int) -> None: ...


class RolecastElection:
    owner_marker = '"event":"owner"'

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self.cluster = Mesh(lab, 3, has_electors=True, has_http=True)

    def start_candidate(self) -> Process:
        return self.cluster.start_command(self._lab.free_port(), "listen", "master", "--unique")

    def resign(self, owner: Owner, survivor: int) -> None:
        owner.process.child.terminate()


class EtcdElection:
    owner_marker = "master/"

    def __init__(self, lab: Lab, tuning: Sequence[str] = ()) -> None:
        self.cluster = Etcd(lab, tuning)

    def start_candidate(self) -> Process:
        # etcd raises a TTL to one and a half election timeouts, in whole seconds.
        return self.cluster.start_command("lock", "--ttl=1", "master")

    def resign(self, owner: Owner, survivor: int) -> None:
        # etcdctl itself would wait 7 s for an unlock that went to the dead leader.
        self.cluster.unlock(owner.announcement, asked=survivor)


def systems(options: Options) -> Systems:
    """The time from SIGKILL until a waiting process owns the lock, with three servers.

    A dead leader alone changes no owner, so the owner resigns or dies with it.
    Rolecast's lease is 2 s, and so is the shortest TTL of etcd.
    """
    compared: Systems = {
        "rolecast": lambda lab: measure(RolecastElection(lab)),
        "etcd-ttl-2s": lambda lab: measure(EtcdElection(lab)),
    }
    if options.has_tuned_etcd:
        compared["etcd-ttl-1s-tuned"] = lambda lab: measure(EtcdElection(lab, ETCD_TUNING))
    return compared


def measure(election: Election) -> Iterator[Figure]:
    cluster = election.cluster
    cluster.await_leader()
    owner = await_owner(election, election.start_candidate())
    for case in CASES:
        candidate = election.start_candidate()
        leader = cluster.await_leader()
        # The signal must not always come at the same point between two renewals.
        time.sleep(random.uniform(0.7, 1.4))
        if not owner.process.is_running() or has_announced(election, candidate):
            raise Failed(f"the owner changed before anything was killed ({case.name})")

        killed_at = time.monotonic()
        if case.kills_leader:
            cluster.servers[leader].child.kill()
        if case.kills_owner:
            owner.process.child.kill()
        else:
            election.resign(owner, survivor=(leader + 1) % 3)
        successor = await_owner(election, candidate)
        yield Figure(case.name, "ms", (successor.since - killed_at) * 1e3)

        owner.process.end()
        owner = successor
        if case.kills_leader and case != CASES[-1]:
            cluster.restart(leader)


def await_owner(election: Election, candidate: Process) -> Owner:
    """Wait until the candidate owns the lock. One that gives up is started again."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        try:
            line = candidate.lines.get(timeout=0.5)
        except queue.Empty:
            continue
        if line.text is None:
            reason = candidate.log().strip()[-100:]
            say(f"    {candidate.name} gave up and is started again: {reason}")
            time.sleep(0.05)
            candidate = election.start_candidate()
        elif election.owner_marker in line.text:
            # An owner that ends at once does not count.
            time.sleep(0.2)
            if candidate.is_running():
                return Owner(candidate, line.text, line.arrived_at)
    raise Failed(f"no owner within {TIMEOUT_S} s")


def has_announced(election: Election, candidate: Process) -> bool:
    unread = list(candidate.lines.queue)
    return any(election.owner_marker in (line.text or "") for line in unread)
