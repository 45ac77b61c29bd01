"""Requests in tokio's two runtimes: Rolecast, bare QUIC, and async-nats."""

from collections.abc import Iterator
from functools import partial

from options import Options
from report import Figure, Systems
from systems import Nats, per_second, run_bench, run_clients
from trial import Trial

SIZE = 64
INFLIGHT = 64
# The names of the cases, by the number of worker threads.
CASES = {0: "current-thread", 2: "two worker threads"}


def systems(options: Options) -> Systems:
    """One process sends requests of 64 B from 64 tasks, and another returns their payloads.

    Both have a current-thread runtime, or two worker threads.
    """
    return {
        "rolecast": partial(measure_bench, system="rolecast"),
        "bare-quic": partial(measure_bench, system="ceiling"),
        options.nats_name("nats"): measure_nats,
    }


def measure_bench(lab: Trial, system: str) -> Iterator[Figure]:
    count = 2_000 if lab.options.is_quick else 300_000
    for threads, case in CASES.items():
        result = run_bench(
            lab, "reqrep", system=system, size=SIZE, inflight=INFLIGHT, threads=threads, count=count
        )
        yield Figure(case, "per_s", result["req_per_s"])


def measure_nats(lab: Trial) -> Iterator[Figure]:
    nats = Nats(lab, 1)
    for threads, case in CASES.items():
        replier = nats.start_client("reply", threads=threads)
        replier.expect("ready")
        ms = lab.options.scaled(1500)
        sender = nats.start_client("request", size=SIZE, inflight=INFLIGHT, threads=threads, ms=ms)
        sender.expect("ready")
        [result] = run_clients([sender])
        sender.kill()
        replier.kill()
        yield Figure(case, "per_s", per_second(result))
