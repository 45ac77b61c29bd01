"""Publish/subscribe and requests: Rolecast, and NATS with its C client."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from harness import HOST, Json
from options import Options
from report import Figure, Systems
from systems import BENCH_TIMEOUT_S, Nats, run_bench
from trial import Trial, find_program

CLIENT = Path(__file__).resolve().parents[1] / "pubsub.c"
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
    lab.run(find_program("gcc"), "-O2", "-o", "pubsub", CLIENT, "-lnats")
    [port] = Nats(lab, 1, allows_tls=has_tls, settings=NATS_PATIENCE).ports

    def run_client(kind: str, subs: int, size: int, count: int, names: int = 1) -> Json:
        command = ["./pubsub", kind, f"nats://{HOST}:{port}", subs, size, scaled(lab, count)]
        certificates = ["."] if has_tls else []
        client = lab.start(*command, *certificates, env={"NAMES": str(names)})
        result = client.event(within=BENCH_TIMEOUT_S)
        if client.wait():
            raise client.failure("has failed")
        return result

    for case in FANOUTS:
        result = run_client("fanout", case.subs, case.size, case.count, case.names)
        yield Figure(str(case), "deliveries_per_s", result["deliveries_per_s"])
    yield from times(run_client("reqrep", 1, REQUEST_SIZE, REQUESTS))


def times(result: Json) -> Iterator[Figure]:
    for name in ("p50_us", "p99_us"):
        yield Figure(REQUEST_CASE, name, result[name])
