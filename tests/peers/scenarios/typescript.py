"""Requests, messages and kept jobs from Node.js: Rolecast's client and nats.js."""

import os
from collections.abc import Iterator
from pathlib import Path

from harness import Json, Process
from options import Options
from report import Figure, Systems
from systems import Mesh, Nats, run_clients
from trial import Trial, cpu_us, find_program

PROGRAM = Path(__file__).resolve().parents[1] / "typescript/client.mjs"


def systems(options: Options) -> Systems:
    """The rows of `python`, with Node.js processes.

    Neither replier waits for a confirmation of its reply.
    In the plain loop, the publisher waits only once, at the end. A row with "flush" in its name
    waits more often: nats.js calls `flush`, and Rolecast awaits `publish` or `publishMany`.
    `cpu_us_each` includes the node or the server, and `clients_cpu_us_each` does not.
    """
    return {"rolecast": measure_rolecast, "nats.js": measure_nats}


def measure_rolecast(lab: Trial) -> Iterator[Figure]:
    mesh = Mesh(lab, 1, has_http=True, has_electors=True, has_stores=True)
    mesh.await_members()
    yield from measure(lab, "rolecast", mesh.await_http(0))


def measure_nats(lab: Trial) -> Iterator[Figure]:
    lab.env["NODE_PATH"] = str(Path(os.environ.get("PEERS", "."), "node_modules").resolve())
    [port] = Nats(lab, 1, jetstream="", allows_tls=False).ports
    yield from measure(lab, "nats", port)


def measure(lab: Trial, client: str, port: int) -> Iterator[Figure]:
    def start(*arguments: str | int) -> Process:
        process = lab.start(find_program("node"), PROGRAM, client, port, *arguments)
        process.expect("ready")
        return process

    def run(case: str, *processes: Process) -> tuple[list[Json], list[Figure]]:
        def used_us() -> dict[str, float]:
            clients_us = sum(map(cpu_us, [replier, *processes]))
            return {"cpu_us_each": lab.cpu_us(), "clients_cpu_us_each": clients_us}

        before = used_us()
        results = run_clients(processes)
        count = results[0]["count"]
        costs = [Figure(case, name, (us - before[name]) / count) for name, us in used_us().items()]
        for process in processes:
            process.kill()
        return results, costs

    replier = start("reply")
    for at_once in (1, 16):
        case = f"64 B, {at_once} at once"
        [result], costs = run(case, start("request", at_once, lab.options.scaled(1500)))
        yield Figure(case, "per_s", result["per_s"])
        yield Figure(case, "p50_us", result["p50_us"])
        yield from costs
    thousands = lab.options.scaled(50)
    publishers = (
        ("64 B, plain loop of publishes", "loop", 1000 * thousands, ()),
        ("64 B, flush after each message", "publish", 100 * thousands, (1,)),
        ("64 B, flush after each batch of 1000", "publish", 1000 * thousands, (1000,)),
    )
    for case, task, count, arguments in publishers:
        processes = [start("subscribe", count), start(task, count, *arguments)]
        [received, published], costs = run(case, *processes)
        yield Figure(case, "published_per_s", published["per_s"])
        yield Figure(case, "received_per_s", received["per_s"])
        yield from costs
    [drained], costs = run("empty kept jobs", start("drain", 1000 * thousands))
    yield Figure("empty kept jobs", "drained_per_s", drained["per_s"])
    yield from costs
