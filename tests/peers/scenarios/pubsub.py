"""Publish/subscribe and requests from Rust: Rolecast, its last release, Zenoh and NATS."""

from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import partial

from harness import HOST, Json, Process
from options import Options
from report import Figure, Systems
from systems import BENCH_TIMEOUT_S, Nats, as_assignments, make_certificates, per_second
from trial import Trial, find_program

# The server drops a connection for which more than this waits, and nothing is to be lost here.
NATS_PATIENCE = 'max_pending: 8GB\nwrite_deadline: "60s"'
DURATION_MS = 2000


@dataclass(frozen=True)
class Fanout:
    size: int = 64
    subs: int = 4
    names: int = 1
    # These two are 0 or 1.
    pattern: int = 0
    headers: int = 0
    tasks: int = 1
    pause_us: int = 0


SUBSCRIBED_NAMES = "20,000 names, each subscribed"
BUSY_NAMES = "4,000 names, each subscribed, 1 KiB"
FANOUTS = {
    "multicast to 4, 64 B": Fanout(),
    "multicast to 4, 1 KiB": Fanout(size=1 << 10),
    "multicast to 4, 64 KiB": Fanout(size=64 << 10),
    "latency of a multicast to 4, 256 B": Fanout(size=256, pause_us=1000),
    "100,000 names to a pattern": Fanout(subs=1, names=100_000, pattern=1),
    SUBSCRIBED_NAMES: Fanout(subs=1, names=20_000),
    BUSY_NAMES: Fanout(subs=1, names=4_000, size=1 << 10),
}
CONCURRENT_REQUESTS = "requests, 64 in flight"
REQUESTS = {"requests, 1 in flight": 1, CONCURRENT_REQUESTS: 64}
OWN_FANOUTS = {
    "multicast to 4, 64 B, two headers": Fanout(headers=1),
    "multicast to 4, 64 B, 100 tasks": Fanout(tasks=100),
}


class Group:
    """The processes of one case. The others connect to the first, unless there is a server."""

    def __init__(self, lab: Trial, program: str, host: str, server: str, has_tls: bool) -> None:
        self._lab = lab
        self._program = find_program(program)
        self._host = host
        self._first = server
        self._has_tls = has_tls
        self._processes: list[Process] = []

    def start(self, part: str, **settings: object) -> Process:
        listen = f"{self._host}:{self._lab.port()}"
        settings |= {
            "listen": listen,
            "connect": self._first,
            "tls": int(self._has_tls),
            "ms": self._lab.options.scaled(DURATION_MS),
        }
        self._first = self._first or listen
        process = self._lab.start(self._program, part, *as_assignments(settings))
        self._processes.append(process)
        return process

    def close(self) -> None:
        for process in self._processes:
            process.kill()


Groups = Callable[[], Group]


def systems(options: Options) -> Systems:
    """Programs with `#[tokio::main]` publish, send requests and take locks.

    NATS runs without JetStream, and Zenoh in peer mode. Only Rolecast runs the cases with headers,
    many tasks, receipts and locks.
    """
    return {
        "rolecast": partial(measure_rolecast, program="load-rolecast"),
        "rolecast-0.1.5": partial(measure_rolecast, program="load-rolecast-0.1.5"),
        options.peer_name("zenoh"): measure_zenoh,
        options.peer_name("nats"): measure_nats,
    }


def measure_rolecast(lab: Trial, program: str) -> Iterator[Figure]:
    groups = partial(Group, lab, program, lab.options.mesh_host, "", has_tls=True)
    yield from measure_common(lab, groups)
    for case, fanout in lab.options.chosen(OWN_FANOUTS):
        yield measure_fanout(groups(), case, fanout)
    for case, measure in lab.options.chosen(OWN_CALLS):
        yield measure(lab, groups(), case)


def measure_zenoh(lab: Trial) -> Iterator[Figure]:
    make_certificates(lab)
    groups = partial(Group, lab, "load-zenoh", HOST, "", lab.options.has_tls)
    # With TLS, Zenoh 1.10 stalls on 20,000 subscriptions, and on concurrent queries.
    # The row with 4,000 subscriptions has not been tried with it.
    skipped = (SUBSCRIBED_NAMES, BUSY_NAMES, CONCURRENT_REQUESTS)
    return measure_common(lab, groups, skipped)


def measure_nats(lab: Trial) -> Iterator[Figure]:
    server = f"{HOST}:{Nats(lab, 1, settings=NATS_PATIENCE).ports[0]}"
    groups = partial(Group, lab, "load-nats", HOST, server, lab.options.has_tls)
    return measure_common(lab, groups)


def measure_common(lab: Trial, groups: Groups, skipped: tuple[str, ...] = ()) -> Iterator[Figure]:
    for case, fanout in lab.options.chosen(FANOUTS):
        if case not in skipped:
            yield measure_fanout(groups(), case, fanout)
    for case, tasks in lab.options.chosen(REQUESTS):
        if case in skipped:
            continue
        group = groups()
        group.start("serve")
        result = run_sender(group.start("request", size=64, tasks=tasks))
        group.close()
        yield Figure(case, "requests_per_s", per_second(result))


def measure_fanout(group: Group, case: str, fanout: Fanout) -> Figure:
    publisher = group.start("publish", **asdict(fanout))
    publisher.expect("ready")
    subscribers = [group.start("subscribe", **asdict(fanout)) for _ in range(fanout.subs)]
    for subscriber in subscribers:
        subscriber.expect("ready", within=BENCH_TIMEOUT_S)
    publisher.tell("go")
    sent = publisher.event(within=BENCH_TIMEOUT_S)
    results = [subscriber.event(within=BENCH_TIMEOUT_S) for subscriber in subscribers]
    group.close()
    if fanout.pause_us:
        return Figure(case, "p50_us", sum(result["p50_us"] for result in results) / fanout.subs)
    ended_ns = max(result["ended_ns"] for result in results)
    return Figure(case, "deliveries_per_s", fanout.subs * per_second(sent | {"ended_ns": ended_ns}))


def measure_receipts(_: Trial, group: Group, case: str) -> Figure:
    group.start("subscribe", names=1)
    result = run_sender(group.start("receipts", tasks=1))
    group.close()
    return Figure(case, "messages_per_s", per_second(result))


def measure_locks(lab: Trial, group: Group, case: str) -> Figure:
    for seat in (1, 2, 3):
        group.start("serve", seat=seat)
    sender = group.start("lock", tasks=64)
    sender.expect("ready")
    before_us = lab.cpu_us()
    sender.tell("go")
    count = sender.event(within=BENCH_TIMEOUT_S)["count"]
    used_us = lab.cpu_us() - before_us
    group.close()
    return Figure(case, "cpu_us", used_us / count)


OWN_CALLS = {
    "awaiting each receipt": measure_receipts,
    "locks, 64 in flight": measure_locks,
}


def run_sender(sender: Process) -> Json:
    sender.expect("ready")
    sender.tell("go")
    return sender.event(within=BENCH_TIMEOUT_S)
