"""The cost at rest: Rolecast's nodes, and NATS servers with their clients."""

import time
from collections.abc import Iterator
from dataclasses import dataclass

from harness import Process
from options import Options
from report import Figure, Systems
from systems import Mesh, Nats
from trial import Trial, cpu_us, memory_mb

NATS_SERVERS = 3


@dataclass(frozen=True)
class Group:
    """The processes of one system in one case."""

    case: str
    system: str
    processes: list[Process]

    def cpu_us(self) -> float:
        return sum(cpu_us(process) for process in self.processes)

    def memory_mb(self, field: str) -> float:
        return sum(memory_mb(process, field) for process in self.processes)


def systems(options: Options) -> Systems:
    """All groups of processes idle side by side for the same 15 s, after 5 s of rest.

    The figures are sums over a group. `rss_mb` counts the shared pages of a program once for
    each process, and `anon_mb` leaves them out.
    """
    return {"all": measure}


def measure(lab: Trial) -> Iterator[Figure]:
    groups = [
        *start_groups(lab, "3 processes", count=3, has_consensus=False),
        *start_groups(lab, "3 processes that can agree", count=3, has_consensus=True),
        *start_groups(lab, "30 processes", count=30, has_consensus=False),
    ]
    time.sleep(lab.options.scaled(5_000) / 1e3)
    began = time.monotonic()
    cpu_before_us = [group.cpu_us() for group in groups]
    time.sleep(lab.options.scaled(15_000) / 1e3)
    cpu_after_us = [group.cpu_us() for group in groups]
    duration_us = (time.monotonic() - began) * 1e6

    for group, before_us, after_us in zip(groups, cpu_before_us, cpu_after_us, strict=True):
        for process in group.processes:
            if process.code is not None:
                raise process.failure("has ended")
        cpu_percent = 100 * (after_us - before_us) / duration_us
        yield Figure(group.case, "cpu_percent_of_a_core", cpu_percent, group.system)
        yield Figure(group.case, "rss_mb", group.memory_mb("VmRSS"), group.system)
        yield Figure(group.case, "anon_mb", group.memory_mb("RssAnon"), group.system)


def start_groups(lab: Trial, case: str, count: int, has_consensus: bool) -> list[Group]:
    """Start `count` processes of each system. For NATS, all but three of them are clients."""
    mesh = Mesh(lab, count, has_electors=has_consensus)
    nats = Nats(lab, NATS_SERVERS, jetstream="" if has_consensus else None)
    clients = [
        nats.start_client("idle", index % NATS_SERVERS) for index in range(count - NATS_SERVERS)
    ]
    for client in clients:
        client.expect("ready")
    mesh.await_members()
    nats_name = lab.options.peer_name("jetstream" if has_consensus else "nats")
    groups = [Group(case, "rolecast", mesh.servers), Group(case, nats_name, nats.servers + clients)]
    if clients:
        groups.append(Group(case, f"{nats_name}-servers-alone", nats.servers))
    return groups
