"""Total order: Rolecast, and a stream of JetStream with three replicas in memory."""

from collections.abc import Iterator
from dataclasses import dataclass

from options import Options
from report import Figure, Systems
from systems import Nats, run_bench, run_clients
from trial import Trial

SIZES = (64, 1024)
SENDERS = 3
READERS = 3
# The messages a second of all senders together, while the latency is measured.
RATE = 1000


@dataclass(frozen=True)
class Phase:
    """What was measured from the first send to the last delivery."""

    count: int
    duration_s: float
    cpu_us: float
    # These are sorted, and there are none at full speed.
    latencies_us: list[float]


def systems(options: Options) -> Systems:
    """Three senders send in total order to three readers, in memory.

    They first send at full speed, and then 1,000 messages a second together.
    """
    return {
        "rolecast": measure_rolecast,
        options.peer_name("jetstream-r3-memory"): measure_jetstream,
    }


def measure_rolecast(lab: Trial) -> Iterator[Figure]:
    secs = 1 if lab.options.is_quick else 2
    for size in SIZES:
        result = run_bench(
            lab, "order", senders=SENDERS, subs=READERS, size=size, secs=secs, rate=RATE
        )
        case = f"{size} B, full speed"
        yield Figure(case, "per_s", result["deliveries_per_s"] / READERS)
        yield Figure(case, "cpu_us_each", result["cpu_us_per_delivery"] * READERS)
        case = f"{size} B, {RATE}/s"
        yield Figure(case, "p50_us", result["p50_us"])
        yield Figure(case, "p99_us", result["p99_us"])


def measure_jetstream(lab: Trial) -> Iterator[Figure]:
    nats = Nats(lab, 3, jetstream="")
    for size in SIZES:
        phase = run_phase(lab, nats, size, rate=0)
        case = f"{size} B, full speed"
        yield Figure(case, "per_s", phase.count / phase.duration_s)
        yield Figure(case, "cpu_us_each", phase.cpu_us / phase.count)

        latencies_us = run_phase(lab, nats, size, rate=RATE // SENDERS).latencies_us
        case = f"{size} B, {RATE}/s"
        yield Figure(case, "p50_us", latencies_us[len(latencies_us) // 2])
        yield Figure(case, "p99_us", latencies_us[len(latencies_us) * 99 // 100])


def run_phase(lab: Trial, nats: Nats, size: int, rate: int) -> Phase:
    """Send through a fresh stream, at `rate` for each sender, or at full speed if that is 0."""
    stream = f"order-{size}-{rate}"
    nats.create_stream(stream, "memory")
    warm = lab.options.scaled(250 if rate else 3000)
    readers = [
        nats.start_client("read", index, stream=stream, size=size, warm=SENDERS * warm, rate=rate)
        for index in range(READERS)
    ]
    for reader in readers:
        reader.expect("ready")
    senders = [
        nats.start_client(
            "send",
            index,
            stream=stream,
            sender=index,
            size=size,
            # Each sender of `rolecast bench order` has as many in flight.
            inflight=min(8192, 512 * 1024 // (size + 1)),
            warm=warm,
            rate=rate,
            ms=lab.options.scaled(2000),
        )
        for index in range(SENDERS)
    ]
    for sender in senders:
        sender.expect("ready")
    for reader in readers:
        reader.expect("warm")

    cpu_before_us = lab.cpu_us()
    sent = run_clients(senders)
    count = sum(result["count"] for result in sent)
    for reader in readers:
        reader.tell(str(count))
    received = [reader.event() for reader in readers]
    cpu_us = lab.cpu_us() - cpu_before_us

    for process in senders + readers:
        process.kill()
    nats.call_api(f"STREAM.DELETE.{stream}")
    began_ns = min(result["began_ns"] for result in sent)
    ended_ns = max(result["ended_ns"] for result in received)
    times_ns = [time_ns for result in received for time_ns in result["times_ns"]]
    return Phase(
        count=count,
        duration_s=(ended_ns - began_ns) / 1e9,
        cpu_us=cpu_us,
        latencies_us=sorted(time_ns / 1e3 for time_ns in times_ns),
    )
