"""Requests, messages and kept jobs from Python: Rolecast's two clients and nats-py."""

from collections.abc import Iterator
from pathlib import Path

from harness import Process
from options import Options
from report import Figure, Systems
from systems import Mesh, Nats, run_clients
from trial import Trial, find_program

ROOT = Path(__file__).resolve().parents[3]
CLIENT = ROOT / "node/clients/python"
ECHO = ROOT / "tests/peers/echo.py"
BULK = ROOT / "tests/peers/bulk.py"


def systems(options: Options) -> Systems:
    """One Python process sends requests of 64 B, and another one replies with the payload.

    The asyncio clients use a task for each request in flight, and the blocking one a thread.
    The connections to the node or the server have no TLS.

    Then one process publishes to another. In the plain loop it flushes once, at the end. In the other
    cases it waits for the node or the server after each message or batch, which is a flush for NATS.
    Last, one worker drains empty jobs from a single keeper, or from JetStream's files.
    """
    return {
        "rolecast-aio": lambda lab: measure_rolecast(lab, "aio", nodes=1),
        "nats-py": measure_nats,
        "rolecast-blocking": lambda lab: measure_rolecast(lab, "blocking", nodes=1),
        "rolecast-aio-2-nodes": lambda lab: measure_rolecast(lab, "aio", nodes=2),
    }


def measure_rolecast(lab: Trial, client: str, nodes: int) -> Iterator[Figure]:
    is_bulk = client == "aio" and nodes == 1
    mesh = Mesh(lab, nodes, has_http=True, has_electors=is_bulk, has_stores=is_bulk)
    mesh.await_members()
    port = mesh.await_http(0)
    yield from measure(lab, client, request_port=port, reply_port=mesh.await_http(nodes - 1))
    if is_bulk:
        yield from measure_bulk(lab, client, port)


def measure_nats(lab: Trial) -> Iterator[Figure]:
    [port] = Nats(lab, 1, jetstream="", allows_tls=False).ports
    yield from measure(lab, "nats", request_port=port, reply_port=port)
    yield from measure_bulk(lab, "nats", port)


def measure(lab: Trial, client: str, request_port: int, reply_port: int) -> Iterator[Figure]:
    lab.env["PYTHONPATH"] = str(CLIENT)
    echo = [find_program("python3"), ECHO, client]
    lab.start(*echo, reply_port, "reply").expect("ready")
    duration_ms = lab.options.scaled(1500)
    for at_once in (1, 16):
        requester = lab.start(*echo, request_port, "request", at_once, duration_ms)
        requester.expect("ready")
        cpu_before_us = lab.cpu_us()
        [result] = run_clients([requester])
        cpu_us = lab.cpu_us() - cpu_before_us
        requester.kill()
        case = f"64 B, {at_once} at once"
        yield Figure(case, "per_s", result["per_s"])
        yield Figure(case, "p50_us", result["p50_us"])
        yield Figure(case, "cpu_us_each", cpu_us / result["count"])


def measure_bulk(lab: Trial, client: str, port: int) -> Iterator[Figure]:
    def start(*arguments: str | int) -> Process:
        process = lab.start(find_program("python3"), BULK, client, port, *arguments)
        process.expect("ready")
        return process

    thousands = max(1, lab.options.scaled(50))
    cases: list[tuple[str, str, int, list[int]]] = [
        ("64 B, plain loop of publishes", "loop", 1000 * thousands, []),
        ("64 B, a flush after each message", "publish", 100 * thousands, [1]),
        ("64 B, batches of 1000", "publish", 1000 * thousands, [1000]),
    ]
    for case, task, count, further in cases:
        processes = [start("subscribe", count), start(task, count, *further)]
        received, published = run_clients(processes)
        yield Figure(case, "published_per_s", published["per_s"])
        yield Figure(case, "received_per_s", received["per_s"])
        for process in processes:
            process.kill()
    [drained] = run_clients([start("drain", 1000 * thousands)])
    yield Figure("empty kept jobs", "drained_per_s", drained["per_s"])
