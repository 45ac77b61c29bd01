"""Celery's tasks a second, on Rolecast and on Redis."""

from collections.abc import Iterator
from pathlib import Path

from options import Options
from report import Figure, Systems
from systems import BENCH_TIMEOUT_S, Mesh
from trial import Trial, cpu_us, find_program

ROOT = Path(__file__).resolve().parents[3]


def systems(options: Options) -> Systems:
    """One process sends tasks with 64 B to a prefork worker with two processes.

    The senders are its threads. Last, the worker drains a backlog, while nothing is sent.
    Celery has its default settings, and the broker is the result backend too.
    Rolecast has a single keeper, which syncs each task. Redis keeps them in memory,
    or as `redis-synced` syncs each write to its append-only file.
    """
    return {
        "rolecast": measure_rolecast,
        "redis": lambda lab: measure_redis(lab, "--appendonly", "no"),
        "redis-synced": lambda lab: measure_redis(
            lab, "--appendonly", "yes", "--appendfsync", "always"
        ),
    }


def measure_rolecast(lab: Trial) -> Iterator[Figure]:
    mesh = Mesh(lab, 1, has_http=True, has_electors=True, has_stores=True)
    return measure(lab, f"rolecast://127.0.0.1:{mesh.await_http(0)}")


def measure_redis(lab: Trial, *settings: str) -> Iterator[Figure]:
    port = lab.port()
    program = find_program("valkey-server", "redis-server")
    lab.start_server(port, program, "--bind", "127.0.0.1", "--port", port, "--save", "", *settings)
    return measure(lab, f"redis://127.0.0.1:{port}")


def measure(lab: Trial, url: str) -> Iterator[Figure]:
    (broker,) = (process for process in lab.processes if process.code is None)
    cpu_before_us = cpu_us(broker)
    lab.env["CELERY_URL"] = url
    lab.env["PYTHONPATH"] = f"{ROOT / 'node/clients/python'}:{ROOT / 'tests/peers'}"
    python = find_program("python3")
    worker = [python, "-m", "celery", "--app", "tasks", "worker", "--hostname", "peer@peers"]
    # Its log would cost time for each task, so the client's first tasks wait for its start.
    lab.start(*worker, "--concurrency", 2, "--without-mingle", "--without-gossip")
    client = lab.start(python, "-m", "tasks", lab.options.scaled(480))
    for case, rate in client.event(within=BENCH_TIMEOUT_S).items():
        yield Figure(case, "per_s", rate)
    yield Figure("all tasks", "broker_cpu_ms", (cpu_us(broker) - cpu_before_us) / 1e3)
