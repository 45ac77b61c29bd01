"""Job queues: Rolecast, NATS, JetStream, beanstalkd and Valkey."""

from collections.abc import Callable, Iterator
from functools import partial

from harness import Json, Process
from options import Options
from report import Figure, Systems
from systems import Nats, per_second, run_bench, run_clients, start_client
from trial import Trial, find_program

SIZE = 64
WORKERS = 4
AT_ONCE = 16
INFLIGHT = 64
THROUGHPUT = f"{SIZE} B, {INFLIGHT} in flight"
LATENCY = f"{SIZE} B, 1 in flight"


def systems(options: Options) -> Systems:
    """One client submits jobs of 64 B to four workers, which take 16 at a time.

    Each worker returns the payload. The time runs from the submission to the result.
    """
    return {
        "rolecast": measure_rolecast,
        options.peer_name("nats-queue-group"): measure_queue_group,
        options.peer_name("jetstream-work-queue"): measure_work_queue,
        "beanstalkd": measure_beanstalkd,
        "valkey-batched": measure_valkey,
    }


def measure_rolecast(lab: Trial) -> Iterator[Figure]:
    count = 500 if lab.options.is_quick else 400_000
    result = run_bench(
        lab, "queue", size=SIZE, inflight=INFLIGHT, workers=WORKERS, at_once=AT_ONCE, count=count
    )
    yield Figure(THROUGHPUT, "per_s", result["jobs_per_s"])
    yield Figure(THROUGHPUT, "cpu_us_each", result["cpu_us_per_job"])
    yield Figure(LATENCY, "p50_us", result["p50_us"])
    yield Figure(LATENCY, "p99_us", result["p99_us"])


def measure_queue_group(lab: Trial) -> Iterator[Figure]:
    nats = Nats(lab, 1)
    return measure_peer(lab, partial(nats.start_client, system="group"))


def measure_work_queue(lab: Trial) -> Iterator[Figure]:
    def is_empty(info: Json) -> bool:
        return not info["state"]["messages"]

    nats = Nats(lab, 1, jetstream="")
    nats.create_stream("jobs", "memory", retention="workqueue")
    config = {"durable_name": "workers", "ack_policy": "explicit", "mem_storage": True}
    consumer = {"stream_name": "jobs", "config": config}
    nats.call_api("CONSUMER.DURABLE.CREATE.jobs.workers", consumer)
    yield from measure_peer(lab, partial(nats.start_client, system="stream"))
    # The run counts only if the workers have acked every job.
    nats.call_api("STREAM.INFO.jobs", is_expected=is_empty)


def measure_beanstalkd(lab: Trial) -> Iterator[Figure]:
    port = lab.port()
    lab.start_server(port, find_program("beanstalkd"), "-l", "127.0.0.1", "-p", port)
    return measure_peer(lab, partial(start_client, lab, port, system="beanstalkd"))


def measure_valkey(lab: Trial) -> Iterator[Figure]:
    port = lab.port()
    program = find_program("valkey-server", "redis-server")
    in_memory = ["--save", "", "--appendonly", "no"]
    lab.start_server(port, program, "--bind", "127.0.0.1", "--port", port, *in_memory)
    return measure_peer(lab, partial(start_client, lab, port, system="valkey"))


def measure_peer(lab: Trial, start: Callable[..., Process]) -> Iterator[Figure]:
    """Measure the server to which `start` connects the parts of `layers-load`."""

    def start_submitter(inflight: int, duration_ms: int) -> Process:
        warm = lab.options.scaled(1000)
        ms = lab.options.scaled(duration_ms)
        submitter = start("ask", size=SIZE, inflight=inflight, warm=warm, ms=ms)
        submitter.expect("ready")
        return submitter

    workers = [start("work", at_once=AT_ONCE) for _ in range(WORKERS)]
    for worker in workers:
        worker.expect("ready")

    client = start_submitter(INFLIGHT, duration_ms=1500)
    cpu_before_us = lab.cpu_us()
    [result] = run_clients([client])
    cpu_us = lab.cpu_us() - cpu_before_us
    client.kill()
    yield Figure(THROUGHPUT, "per_s", per_second(result))
    yield Figure(THROUGHPUT, "cpu_us_each", cpu_us / result["count"])

    [result] = run_clients([start_submitter(1, duration_ms=1000)])
    yield Figure(LATENCY, "p50_us", result["p50_us"])
    yield Figure(LATENCY, "p99_us", result["p99_us"])
