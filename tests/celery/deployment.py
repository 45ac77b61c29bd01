"""Keepers, Celery workers in the prefork pool, and a client of theirs."""

import json
import sys
from pathlib import Path
from typing import Any

from application import make_app
from harness import HOST, PATIENCE_S, Json, Lab, Node, Process, eventually


class Deployment:
    """One application on a mesh of its own."""

    def __init__(self, lab: Lab, count: int = 1, store_max: str = "4G") -> None:
        self.lab = lab
        self.nodes: list[Node] = []
        self.workers: dict[str, Process] = {}
        for seat in range(1, count + 1):
            flags = ["--elector", f"{seat}/{count}", "--store", f"store-{seat}"]
            flags += ["--store-max", store_max]
            seed = self.nodes[0] if self.nodes else None
            self.nodes.append(Node(lab, *flags, name=f"node-{seat}", seed=seed).start())
        for node in self.nodes:
            self.await_keeper(node)
        self.url = ";".join(f"rolecast://{HOST}:{node.port}" for node in self.nodes)
        self.app = make_app(self.url)
        self._runs = lab.write("runs", "")

    def await_keeper(self, node: Node) -> None:
        """Wait until the store works, and tolerates the restart of another node."""
        eventually(lambda: node.call("GET /v1/kept").status == 200, "the store")
        if len(self.nodes) > 1:
            eventually(lambda: node.call("GET /readyz?restart=true").status == 200, "all keepers")

    def start_worker(
        self, name: str, *flags: object, alive: float = 30, client: Path | None = None
    ) -> Process:
        """Start a worker, by default with two processes, and wait until it is ready.

        `client` is a folder with another version of the Python client.
        """
        command = [sys.executable, "-m", "celery", "--app", "application", "worker"]
        command += ["--hostname", f"{name}@test", "--loglevel", "info"]
        env = {
            "CELERY_URL": self.url,
            "CELERY_ALIVE": str(alive),
            "PYTHONPATH": ":".join(str(path) for path in (client, Path(__file__).parent) if path),
        }
        worker = self.lab.start(*command, "--concurrency", 2, *flags, name=name, env=env)
        self.workers[name] = worker
        worker.expect(f"{name}@test ready")
        return worker

    def task(self, name: str, *arguments: object, **options: object) -> Any:
        """Give the signature of a task of the application."""
        return self.app.signature(f"application.{name}", arguments, **options)

    def ask(self, worker: str, command: str) -> Any:
        """Give a worker's answer to `celery inspect COMMAND`."""
        name = f"{worker}@test"
        return getattr(self.app.control.inspect([name], timeout=PATIENCE_S), command)()[name]

    def runs(self, prefix: str) -> list[Json]:
        """List the runs whose names begin with a text, in their order."""
        runs = map(json.loads, self._runs.read_text().split("\n")[:-1])
        return [run for run in runs if run["name"].startswith(prefix)]

    def await_runs(self, prefix: str, count: int) -> list[Json]:
        return eventually(
            lambda: self.runs(prefix), f"{count} runs", until=lambda runs: len(runs) >= count
        )

    def open_gate(self, gate: str) -> None:
        self.lab.write(gate, "")

    def queue(self, name: str = "celery") -> Json:
        """Count the kept jobs of a queue by their phase."""
        queues = self.nodes[0].call("GET /v1/queues").json()["queues"]
        found = [it["kept"] for it in queues if it["queue"] == f"celery:queue:{name}"]
        return dict(found[0] or {}) if found else {}

    def stored_roles(self) -> list[str]:
        return [it["role"] for it in self.nodes[0].call("GET /v1/kept").json()["kept"]]

    def await_empty(self, name: str = "celery") -> None:
        """Wait until no task can be delivered any more."""
        phases = ("waiting", "running", "retrying")
        eventually(
            lambda: self.queue(name),
            "an empty queue",
            until=lambda queue: not any(queue.get(phase) for phase in phases),
        )


def result_of(result: Any) -> Any:
    return result.get(timeout=PATIENCE_S)
