"""Leader election: Rolecast's unique roles and etcd's locks."""

import random
import signal
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Protocol

from harness import Failure, Process
from options import Options
from report import Figure, Systems, say
from systems import Etcd, Mesh
from trial import Trial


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
# This is the resolution of the figures.
LOOK_EVERY_S = 0.001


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

    def __init__(self, lab: Trial) -> None:
        self._lab = lab
        self.cluster = Mesh(lab, 3, has_electors=True, has_http=True)

    def start_candidate(self) -> Process:
        return self.cluster.start_command(self._lab.port(), "listen", "master", "--unique")

    def resign(self, owner: Owner, survivor: int) -> None:
        owner.process.send_signal(signal.SIGTERM)


class EtcdElection:
    owner_marker = "master/"

    def __init__(self, lab: Trial, tuning: Sequence[str] = ()) -> None:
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
        if owner.process.code is not None or election.owner_marker in candidate.output():
            raise Failure(f"the owner changed before anything was killed ({case.name})")

        # The successor may announce itself while the resignation is still being confirmed.
        with ThreadPoolExecutor(1) as pool:
            succession = pool.submit(await_owner, election, candidate)
            killed_at = time.monotonic()
            if case.kills_leader:
                cluster.servers[leader].send_signal(signal.SIGKILL)
            if case.kills_owner:
                owner.process.send_signal(signal.SIGKILL)
            else:
                election.resign(owner, survivor=(leader + 1) % 3)
        successor = succession.result()
        yield Figure(case.name, "ms", (successor.since - killed_at) * 1e3)

        owner.process.kill()
        owner = successor
        if case.kills_leader and case != CASES[-1]:
            cluster.restart(leader)


def await_owner(election: Election, candidate: Process) -> Owner:
    """Wait until the candidate owns the lock. One that gives up is started again."""
    deadline = time.monotonic() + TIMEOUT_S
    while (left_s := deadline - time.monotonic()) > 0:
        try:
            line = candidate.expect(election.owner_marker, within=left_s, every=LOOK_EVERY_S)
        except Failure:
            if candidate.code is None:
                raise
            say(f"    {candidate.name} gave up and is started again: {candidate.tail()[-100:]}")
            time.sleep(0.05)
            candidate = election.start_candidate()
            continue
        since = time.monotonic()
        # An owner that ends at once does not count.
        time.sleep(0.2)
        if candidate.code is None:
            return Owner(candidate, line, since)
    raise Failure(f"no owner within {TIMEOUT_S} s")
