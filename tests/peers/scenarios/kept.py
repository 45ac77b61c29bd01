"""Messages on disk: Rolecast's keepers, JetStream's files, and the bare disk."""

import os
import statistics
import time
from collections.abc import Iterator

from harness import Failure, Json
from options import Options
from report import Figure, Systems
from systems import Nats, nats_version, per_second, run_bench, run_clients
from trial import Trial

SIZE = 100
AT_ONCE = 64
# The names of the cases, by the number of messages in flight.
CASES = {inflight: f"{SIZE} B, {inflight} in flight" for inflight in (1, 256)}


def systems(options: Options) -> Systems:
    """One sender stores messages of 100 B on three replicas, all on the disk of TMPDIR.

    Nothing is read meanwhile. Rolecast always syncs before it confirms a message.
    `drained_per_s` is how fast a consumer processes the messages afterwards, 64 at a time.
    JetStream's is a durable pull consumer that acks each message.
    `start_p50_us` is the time from submitting a job to its start at a worker that waits.
    """
    return {
        "rolecast": measure_rolecast,
        options.peer_name("jetstream-r3-sync-always"): measure_syncing_jetstream,
        options.peer_name("jetstream-r3-sync-default"): measure_jetstream,
        "append-and-fsync": measure_disk,
    }


def measure_rolecast(lab: Trial) -> Iterator[Figure]:
    for inflight, case in CASES.items():
        # A full run leaves the count to the benchmark.
        count = {"count": max(100, 10 * inflight)} if lab.options.is_quick else {}
        result = run_bench(
            lab, "kept", size=SIZE, inflight=inflight, at_once=AT_ONCE, dir=lab.folder, **count
        )
        yield Figure(case, "per_s", result["confirmed_per_s"])
        yield Figure(case, "p50_us", result["p50_us"])
        yield Figure(case, "drained_per_s", result["drained_per_s"])
        if inflight == 1:
            yield Figure(case, "start_p50_us", result["start_p50_us"])


def measure_syncing_jetstream(lab: Trial) -> Iterator[Figure]:
    major, minor = nats_version(lab)
    if (major, minor) < (2, 10):
        raise Failure(f"sync_interval needs nats-server 2.10 or later, and this is {major}.{minor}")
    return measure_jetstream(lab, "sync_interval: always")


def measure_jetstream(lab: Trial, setting: str = "") -> Iterator[Figure]:
    nats = Nats(lab, 3, jetstream=setting)
    for inflight, case in CASES.items():
        stream = f"log{inflight}"
        leader = nats.create_stream(stream, "file")
        sender = nats.start_client(
            "send",
            leader,
            stream=stream,
            size=SIZE,
            inflight=inflight,
            warm=lab.options.scaled(max(50, inflight)),
            ms=lab.options.scaled(1500),
        )
        sender.expect("ready")
        [result] = run_clients([sender])
        sender.kill()
        yield Figure(case, "per_s", per_second(result))
        yield Figure(case, "p50_us", result["p50_us"])
        yield Figure(case, "drained_per_s", drain_stream(nats, stream))
        if inflight == 1:
            worker = nats.start_client("start", leader, stream=stream, size=SIZE, count=200)
            worker.expect("ready")
            [result] = run_clients([worker])
            worker.kill()
            yield Figure(case, "start_p50_us", result["p50_us"])


def drain_stream(nats: Nats, stream: str) -> float:
    def has_all_acks(info: Json) -> bool:
        return not info["num_pending"] and not info["num_ack_pending"]

    config = {"durable_name": "drain", "ack_policy": "explicit"}
    consumer = {"stream_name": stream, "config": config}
    info = nats.call_api(f"CONSUMER.DURABLE.CREATE.{stream}.drain", consumer)
    leader = int(info["cluster"]["leader"].removeprefix("n"))
    count = info["num_pending"]
    reader = nats.start_client("drain", leader, stream=stream, count=count, at_once=AT_ONCE)
    reader.expect("ready")
    [result] = run_clients([reader])
    reader.kill()
    nats.call_api(f"CONSUMER.INFO.{stream}.drain", is_expected=has_all_acks)
    return per_second(result)


def measure_disk(lab: Trial) -> Iterator[Figure]:
    """Append as many records as are in flight to one file, and sync them together."""
    for inflight, case in CASES.items():
        batch = b"Z" * SIZE * inflight
        times_s = []
        with open(lab.folder / f"records-{inflight}", "wb", buffering=0) as file:
            deadline = time.monotonic() + lab.options.scaled(250) / 1e3
            while (began := time.monotonic()) < deadline:
                file.write(batch)
                os.fsync(file.fileno())
                times_s.append(time.monotonic() - began)
        yield Figure(case, "per_s", len(times_s) * inflight / sum(times_s))
        yield Figure(case, "p50_us", statistics.median(times_s) * 1e6)
