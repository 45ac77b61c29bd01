"""Publish/subscribe and requests: Rolecast, and NATS with async-nats."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

from harness import Json
from options import Options
from report import Figure, Systems
from systems import BENCH_TIMEOUT_S, Nats, run_bench, run_clients
from trial import Trial

# The server drops a connection for which more than this waits, and nothing is to be lost here.
NATS_PATIENCE = 'max_pending: 4GB\nwrite_deadline: "60s"'
REQUEST_SIZE = 64
REQUESTS = 20_000
REQUEST_CASE = f"requests of {REQUEST_SIZE} B, 1 in flight"


@dataclass(frozen=True)
class Fanout:
    subs: int
    size: int
    count: int
    names: int = 1

    def __str__(self) -> str:
        return f"{self.size} B, subscribers: {self.subs}, names: {self.names}"


FANOUTS = (
    Fanout(subs=4, size=1024, count=500_000),
    Fanout(subs=4, size=64, count=2_000_000),
    *(Fanout(subs=1, size=64, count=1_000_000, names=names) for names in (1, 1000, 100_000)),
)


def systems(options: Options) -> Systems:
    """One process publishes at full speed, to one name or to many in turn, or sends requests.

    With many names, the subscriber holds one pattern for all of them. NATS runs without JetStream.
    """
    compared: Systems = {"rolecast": measure_rolecast}
    if options.has_tls:
        compared["nats-tls"] = partial(measure_nats, has_tls=True)
    compared["nats"] = partial(measure_nats, has_tls=False)
    return compared


def scaled(lab: Trial, count: int) -> int:
    return count // 100 if lab.options.is_quick else count


def measure_rolecast(lab: Trial) -> Iterator[Figure]:
    for case in FANOUTS:
        roles = {"roles": case.names} if case.names > 1 else {}
        count = scaled(lab, case.count)
        result = run_bench(lab, "fanout", subs=case.subs, size=case.size, count=count, **roles)
        yield Figure(str(case), "deliveries_per_s", result["deliveries_per_s"])
    count = scaled(lab, REQUESTS)
    yield from times(run_bench(lab, "reqrep", size=REQUEST_SIZE, inflight=1, count=count))


def measure_nats(lab: Trial, has_tls: bool) -> Iterator[Figure]:
    nats = Nats(lab, 1, allows_tls=has_tls, settings=NATS_PATIENCE)
    for case in FANOUTS:
        count = scaled(lab, case.count)
        clients = [
            nats.start_client(part, size=case.size, count=count, names=case.names)
            for part in ["publish"] + ["subscribe"] * case.subs
        ]
        for client in clients:
            client.expect("ready")
        clients[0].tell("go")
        results = [client.event(within=BENCH_TIMEOUT_S) for client in clients]
        for client in clients:
            client.kill()
        took_ns = max(result["ended_ns"] for result in results) - results[0]["began_ns"]
        yield Figure(str(case), "deliveries_per_s", case.subs * count * 1e9 / took_ns)
    nats.start_client("reply").expect("ready")
    sender = nats.start_client(
        "request", size=REQUEST_SIZE, inflight=1, ms=lab.options.scaled(2000)
    )
    sender.expect("ready")
    yield from times(run_clients([sender])[0])


def times(result: Json) -> Iterator[Figure]:
    for name in ("p50_us", "p99_us"):
        yield Figure(REQUEST_CASE, name, result[name])
