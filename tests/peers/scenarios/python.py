"""Requests from Python: Rolecast's two clients and nats-py."""

from collections.abc import Iterator
from pathlib import Path

from options import Options
from processes import Lab, find_program
from report import Figure, Systems
from systems import Mesh, Nats, run_clients

ROOT = Path(__file__).resolve().parents[3]
CLIENT = ROOT / "node/clients/python"
ECHO = ROOT / "tests/peers/echo.py"


def systems(options: Options) -> Systems:
    """One Python process sends requests of 64 B, and another one replies with the payload.

    The asyncio clients use a task for each request in flight, and the blocking one a thread.
    The connections to the node or the server have no TLS.
    """
    return {
        "rolecast-aio": lambda lab: measure_rolecast(lab, "aio", nodes=1),
        "nats-py": measure_nats,
        "rolecast-blocking": lambda lab: measure_rolecast(lab, "blocking", nodes=1),
        "rolecast-aio-2-nodes": lambda lab: measure_rolecast(lab, "aio", nodes=2),
    }


def measure_rolecast(lab: Lab, client: str, nodes: int) -> Iterator[Figure]:
    mesh = Mesh(lab, nodes, has_http=True)
    mesh.await_members()
    return measure(
        lab,
        client,
        request_port=mesh.await_http(0),
        reply_port=mesh.await_http(nodes - 1),
    )


def measure_nats(lab: Lab) -> Iterator[Figure]:
    [port] = Nats(lab, 1, allows_tls=False).ports
    return measure(lab, "nats", request_port=port, reply_port=port)


def measure(
    lab: Lab, client: str, request_port: int, reply_port: int
) -> Iterator[Figure]:
    lab.env["PYTHONPATH"] = str(CLIENT)
    echo = [find_program("python3"), ECHO, client]
    lab.start(*echo, reply_port, "reply").await_line("ready")
    duration_ms = lab.options.scaled(1500)
    for at_once in (1, 16):
        requester = lab.start(*echo, request_port, "request", at_once, duration_ms)
        requester.await_line("ready")
        cpu_before_us = lab.cpu_us()
        [result] = run_clients([requester])
        cpu_us = lab.cpu_us() - cpu_before_us
        requester.end()
        case = f"64 B, {at_once} at once"
        yield Figure(case, "per_s", result["per_s"])
        yield Figure(case, "p50_us", result["p50_us"])
        yield Figure(case, "cpu_us_each", cpu_us / result["count"])
