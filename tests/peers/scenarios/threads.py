"""Requests in tokio's two runtimes: Rolecast, bare QUIC, and async-nats."""

from collections.abc import Callable, Iterator
from functools import partial

from harness import Json
from options import Options
from report import Figure, Systems
from systems import Nats, per_second, run_bare_quic, run_bench, run_clients
from trial import Trial

SIZE = 64
INFLIGHT = 64
# The names of the cases, by the number of worker threads.
CASES = {0: "current-thread", 2: "two worker threads"}


def systems(options: Options) -> Systems:
    """One process sends requests of 64 B from 64 tasks, and another returns their payloads.

    Both have a current-thread runtime, or two worker threads. It needs `bare-quic` beside R.
    """
    return {
        "rolecast": partial(measure_bench, run=run_bench),
        "bare-quic": partial(measure_bench, run=run_bare_quic),
        options.peer_name("nats"): measure_nats,
    }


def measure_bench(lab: Trial, run: Callable[..., Json]) -> Iterator[Figure]:
    count = 2_000 if lab.options.is_quick else 300_000
    for threads, case in CASES.items():
        result = run(lab, "reqrep", size=SIZE, inflight=INFLIGHT, threads=threads, count=count)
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
