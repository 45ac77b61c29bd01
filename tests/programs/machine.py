"""A directory with a daemon's configuration and its programs."""

import contextlib
import json
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from harness import Json, Lab, Process, eventually

CLIENT = Path(__file__).parents[2] / "node/clients/python"
NODE = """listen = "127.0.0.1:0"
secret-file = "{0}/mesh.secret"
state-dir = "{0}/state"
attach = "{0}/host.sock"
"""


class Machine(Lab):
    """A lab whose commands find `rolecast` on their PATH, and its daemon."""

    daemon: Process

    def __init__(self, rolecast: Path) -> None:
        super().__init__(rolecast)
        self.folder.chmod(0o755)
        self.env = {
            "PATH": f"{self.folder}/bin:{rolecast.parent}:{os.environ['PATH']}:/usr/sbin",
            "PYTHONPATH": str(CLIENT),
            "PYTHONDONTWRITEBYTECODE": "1",
            "ROLECAST_ATTACH": str(self.folder / "host.sock"),
        }
        self.callback(self.kill_all)
        self.secret()

    def kill_all(self) -> None:
        """Also kills the programs, which outlive their daemon."""
        for process in self.processes:
            process.kill()
        for pid in self.pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def pids(self, part: str = "") -> list[int]:
        """The processes that run in this directory, and have `part` in their command line."""
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                is_here = (entry / "cwd").readlink().is_relative_to(self.folder)
                if is_here and part.encode() in (entry / "cmdline").read_bytes():
                    found.append(int(entry.name))
        return found

    def install(self, name: str, text: str, mode: str = "755") -> None:
        """Replaces a file, which may be a program."""
        # A file that this process writes could be open in a child of another thread, and be busy.
        self.run("install", "-D", "-m", mode, self.write("text", text), name)

    def script(self, name: str, lines: str, mode: str = "755") -> None:
        self.install(name, f"#!/bin/sh\n{lines}\n", mode)

    def configure(self, text: str, name: str = "node.toml") -> None:
        self.install(name, NODE.format(self.folder) + text)

    def start_daemon(self, config: str = "node.toml", before: Sequence[str] = ()) -> None:
        self.daemon = self.start(*before, "rolecast", "node", "--config", config, name="daemon")
        eventually(lambda: self.attempt("programs").returncode == 0, "the daemon to answer")

    def restart_daemon(self, how: int = signal.SIGTERM, before: Sequence[str] = ()) -> None:
        self.daemon.stop(how)
        self.start_daemon(before=before)

    def attempt(self, *args: str) -> subprocess.CompletedProcess[str]:
        return self.run("rolecast", *args, code=None)

    def ok(self, *args: str) -> str:
        return self.run("rolecast", *args).stdout.strip()

    def fails(self, why: str, *args: str) -> None:
        ended = self.run("rolecast", *args, code=1)
        assert why in ended.stderr, ended

    def status(self, name: str) -> Json:
        programs = map(json.loads, self.attempt("programs", "--json").stdout.splitlines())
        return next((program for program in programs if program["program"] == name), {})

    def ready(self, name: str) -> list[int]:
        """Waits until a program is ready, and returns the ids of its instances."""
        status = eventually(
            lambda: self.status(name),
            f"{name} to be ready",
            until=lambda status: status.get("state") == "ready",
        )
        return [process["pid"] for process in status["processes"]]

    def failure(self, name: str) -> str:
        last_exit: Json = eventually(lambda: self.status(name).get("last_exit"), f"{name} to fail")
        return str(last_exit["reason"])

    def report(self) -> str:
        logs = self.folder.glob("state/programs/*/*.log")
        tails = (f"-- {log.name}\n{log.read_text()[-3000:]}" for log in logs)
        return "\n".join([super().report(), *tails])
