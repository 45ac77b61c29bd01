"""A directory with a daemon's configuration and its programs."""

import contextlib
import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path

BINARY = os.environ["ROLECAST_BINARY"]
CLIENT = Path(__file__).parents[2] / "node/clients/python"
NODE = """listen = "127.0.0.1:0"
secret-file = "{0}/mesh.secret"
state-dir = "{0}/state"
attach = "{0}/host.sock"
"""
# Below the ports that the system hands out by itself.
PORTS = itertools.count(21_000)


def free_port():
    for port in PORTS:
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def eventually(holds):
    deadline = time.monotonic() + 60
    while not (value := holds()):
        assert time.monotonic() < deadline, "it did not happen within a minute"
        time.sleep(0.1)
    return value


class Machine:
    def __enter__(self):
        self.path = Path(tempfile.mkdtemp(prefix="rolecast-"))
        self.path.chmod(0o755)
        # Other users may not be allowed into the build directory.
        (self.path / "bin").mkdir()
        shutil.copy(BINARY, self.path / "rolecast.copy")
        self.install("rolecast.copy", "bin/rolecast")
        self.env = {
            "PATH": f"{self.path}/bin:{os.environ['PATH']}:/usr/sbin",
            "PYTHONPATH": str(CLIENT),
            "PYTHONDONTWRITEBYTECODE": "1",
            "ROLECAST_ATTACH": str(self.path / "host.sock"),
        }
        self.daemon = None
        self.mounts = []
        self.ok("secret", "new", "--out", "mesh.secret")
        return self

    def kill_all(self):
        if self.daemon:
            self.daemon.kill()
            self.daemon.wait()
        for pid in self.processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def __exit__(self, *_):
        self.kill_all()
        for mount in self.mounts:
            subprocess.run(["umount", "--lazy", mount], check=True)
        shutil.rmtree(self.path, ignore_errors=True)

    def processes(self, part=""):
        """The processes that run in this directory, and have `part` in their command line."""
        found = []
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                is_here = (entry / "cwd").readlink().is_relative_to(self.path)
                if is_here and part.encode() in (entry / "cmdline").read_bytes():
                    found.append(int(entry.name))
        return found

    def install(self, source, name, mode="755"):
        # A file that this process writes could be open in a child of another thread, and be busy.
        command = ["install", "-D", "-m", mode, source, name]
        subprocess.run(command, cwd=self.path, check=True)
        (self.path / source).unlink()

    def write(self, name, text, mode="755"):
        (self.path / "text").write_text(text)
        self.install("text", name, mode)

    def script(self, name, lines, mode="755"):
        self.write(name, f"#!/bin/sh\n{lines}\n", mode)

    def configure(self, text, name="node.toml"):
        self.write(name, NODE.format(self.path) + text)

    def start(self, config="node.toml", before=()):
        with open(self.path / "daemon.log", "a") as log:
            self.daemon = subprocess.Popen(
                [*before, "rolecast", "node", "--config", config],
                cwd=self.path,
                env=self.env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        eventually(lambda: self.run("programs").returncode == 0)

    def restart_daemon(self, how=signal.SIGTERM, **options):
        self.daemon.send_signal(how)
        self.daemon.wait(60)
        self.start(**options)

    def run(self, *args):
        return subprocess.run(
            ["rolecast", *args],
            cwd=self.path,
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )

    def ok(self, *args):
        ended = self.run(*args)
        assert ended.returncode == 0, ended
        return ended.stdout.strip()

    def fails(self, why, *args):
        ended = self.run(*args)
        assert ended.returncode == 1 and why in ended.stderr, ended

    def status(self, name):
        programs = map(json.loads, self.run("programs", "--json").stdout.splitlines())
        return next((program for program in programs if program["program"] == name), {})

    def ready(self, name):
        """Waits until a program is ready, and returns the ids of its instances."""

        def ready_status():
            status = self.status(name)
            return status.get("state") == "ready" and status

        return [process["pid"] for process in eventually(ready_status)["processes"]]

    def failure(self, name):
        return eventually(lambda: self.status(name).get("last_exit"))["reason"]

    def report(self):
        logs = [self.path / "daemon.log", *self.path.glob("state/programs/*/*.log")]
        return "".join(f"-- {log.name}\n{log.read_text()[-3000:]}" for log in logs if log.exists())
