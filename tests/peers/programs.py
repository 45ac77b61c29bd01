"""Starts the programs that run through the restarts. `record.py` describes their output."""

import http.server
import json
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

from cluster import TOKEN, Cluster
from harness import HOST, Lab, Process, eventually
from harness.browser import Browser
from record import Damage, damages

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
CLIENTS = ROOT / "node/clients"
TYPESCRIPT = CLIENTS / "typescript"

# A message counts as lost if it is still missing this long after the last send has ended.
_LOST_AFTER_S = 2


class Program(Protocol):
    """What a run needs of a process, or of a page."""

    def tell(self, line: str = "") -> None: ...

    def output(self) -> str: ...


class Page:
    """A visitor's page in Chromium, and the web server that it comes from."""

    def __init__(self, lab: Lab, cluster: Cluster, port: int) -> None:
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                name = self.path.rpartition("/")[2]
                folder = TYPESCRIPT / ("tests/restarts" if "/tests/" in self.path else "dist")
                self.send_response(200)
                self.send_header("Content-Type", "text/javascript" if name else "text/html")
                self.end_headers()
                if name.endswith(".js"):
                    self.wfile.write((folder / name).read_bytes())
                else:
                    self.wfile.write(b'<script type="module" src="/tests/page.js"></script>')

            def log_message(self, format: str, *args: Any) -> None:
                """Keep the requests out of the test's output."""

        server = http.server.ThreadingHTTPServer((HOST, port), Handler)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        lab.callback(server.server_close)
        lab.callback(server.shutdown)
        rights = json.dumps({"subscribe": ["page:*"], "send": ["page:*"], "send_rate": "1000"})
        token = cluster.nodes[0].call("POST /v1/tokens?valid_for=1h", rights).json()["token"]
        self._browser = Browser(lab)
        self._browser.open(f"http://{HOST}:{port}/")
        self._browser.run("start(...arguments)", cluster.urls, token)

    def tell(self, line: str = "") -> None:
        self._browser.run("tell()")

    def output(self) -> str:
        return "".join(f"{line}\n" for line in self._browser.run("return lines"))


def start(lab: Lab, name: str, cluster: Cluster) -> Process:
    """Start the process with this name."""
    env = {"ROLECAST_URL": ",".join(cluster.urls), "ROLECAST_TOKEN": TOKEN}
    env["PYTHONPATH"] = f"{CLIENTS / 'python'}:{HERE}"
    python = ROOT / "target/python/bin/python"
    commands: dict[str, Sequence[object]] = {
        "python": [python, HERE / "python_program.py"],
        "celery": [ROOT / "target/celery/bin/python", HERE / "celery_program.py"],
        "typescript": ["node", TYPESCRIPT / "tests/restarts/program.js"],
        "socket.io": ["node", TYPESCRIPT / "tests/restarts/socket-io.js", lab.port(), lab.port()],
    }
    return lab.start(*commands[name], name=name, env=env)


def run_through_restarts(
    programs: dict[str, Program], restart: Callable[[int], float], restarts: int
) -> tuple[dict[str, dict[str, Damage]], float]:
    """Restart three servers in turn. Give what each program has suffered, and the longest stop."""

    def await_all(line: str) -> None:
        for name, program in programs.items():
            eventually(program.output, f"{name} to be {line}", until=lambda it: f"{line}\n" in it)

    def count() -> dict[str, dict[str, Damage]]:
        return {name: damages(program.output()) for name, program in programs.items()}

    await_all("ready")
    for program in programs.values():
        program.tell()
    stops_s = []
    for turn in range(restarts):
        time.sleep(0.5)
        stops_s.append(restart(turn % 3))
    for program in programs.values():
        program.tell()
    await_all("finished")
    until = time.monotonic() + _LOST_AFTER_S
    while any(own.lost for kinds in count().values() for own in kinds.values()):
        if time.monotonic() > until:
            break
        time.sleep(0.1)
    return count(), max(stops_s)


def run_application(
    lab: Lab, names: Sequence[str], restarts: int, has_haproxy: bool
) -> tuple[dict[str, dict[str, Damage]], float]:
    """Do the same with Rolecast's nodes, and the programs with these names."""
    site_port = lab.port()
    flags = ["--http-allow-origin", f"http://{HOST}:{site_port}"]
    cluster = Cluster(lab, *flags, has_haproxy=has_haproxy)
    programs: dict[str, Program] = {
        name: Page(lab, cluster, site_port) if name == "page" else start(lab, name, cluster)
        for name in names
    }
    return run_through_restarts(programs, cluster.restart, restarts)
