"""The daemons of the ageing test, each with HTTP, supervised programs and a disk of its own.

A restart would hide a leak, so one keeper and one other daemon are never restarted.
"""

import asyncio
import json
import signal
import sys
import urllib.request
from pathlib import Path
from subprocess import DEVNULL
from typing import Any

from harness import HOST, Failure, Lab, Process, aio

HERE = Path(__file__).resolve().parent
SEEDS = ",".join(f"{HOST}:{7400 + seat}" for seat in (1, 2, 3))
NODE_FLAGS = ("--expose-gc", "--max-semi-space-size=2")
"""Garbage and V8's growing young generation would hide a leak, or look like one."""


class Reported(Exception):
    """The product has reported that an operation failed."""


class Cluster:
    """Three keepers and two other daemons, in the lab's folder, which is the current directory."""

    def __init__(self, lab: Lab, talker: str) -> None:
        self.lab = lab
        lab.env |= {
            "PYTHONPATH": str(HERE.parents[1] / "node/clients/python"),
            "PYTHONPYCACHEPREFIX": str(lab.folder / "bytecode"),
            "PYTHONDONTWRITEBYTECODE": "",
            "PYTHONUNBUFFERED": "1",
        }
        self.languages = {
            "rust": [talker],
            "python": [sys.executable, str(HERE / "programs/program.py")],
            "typescript": ["node", *NODE_FLAGS, str(HERE / "programs/program.mjs")],
        }
        self.keepers = [
            Daemon(self, "keeper-1", 1, ["rust"]),
            Daemon(self, "keeper-2", 2, ["python"]),
            Daemon(self, "keeper-3", 3, ["rust"]),
        ]
        self.gateway = Daemon(self, "gateway", 4, ["python", "typescript"])
        self.edge = Daemon(self, "edge", 5, ["rust"])
        self.daemons = [*self.keepers, self.gateway, self.edge]
        self.lasting = [self.keepers[0], self.gateway]

    async def start(self) -> None:
        """Start the daemons, and wait until they and their programs are ready."""
        self.lab.secret()
        for daemon in self.daemons:
            daemon.install()
        await asyncio.gather(*(daemon.start() for daemon in self.daemons))
        await asyncio.gather(*(daemon.await_programs() for daemon in self.daemons))
        await aio.eventually(self.has_all_keepers, "the keepers to be ready")

    async def has_all_keepers(self) -> bool:
        """Say whether the store would survive the loss of one keeper."""
        states = [keeper["state"] for keeper in await self.gateway.view("kept/keepers")]
        return sorted(states) == ["follows", "follows", "leads"]

    async def count_expired(self) -> int:
        """Return how many messages of the role `ledger` have expired unprocessed; 0 if unknown."""
        role = await self.gateway.get("/v1/kept/ledger")
        return int(json.loads(role)["expired"]) if role else 0

    def spawn(self, log: str, command: list[str], **options: Any) -> Process:
        """Start a process, whose output goes to a log unless the options redirect it."""
        options.setdefault("stdin", DEVNULL)
        return self.lab.start(*command, name=log, log=self.lab.folder / f"{log}.log", **options)

    async def command(self, *arguments: str, at: "Daemon | None" = None) -> str:
        """Run `rolecast` on the machine of a daemon, and return its output."""
        env = {"ROLECAST_ATTACH": str((at or self.gateway).socket)}
        command = [self.lab.rolecast, *arguments]
        # The workload that has called this notices a hang.
        ended = await aio.call(self.lab.run, *command, env=env, code=None, within=None)
        if ended.returncode not in range(10):
            raise Failure(f"{command} crashed with {ended.returncode}: {ended.stderr}")
        if ended.returncode:
            raise Reported(" ".join(ended.stderr.split()))
        return ended.stdout


class Daemon:
    """A `rolecast node`, which runs an echo service in each of some languages."""

    process: Process

    def __init__(self, cluster: Cluster, name: str, number: int, programs: list[str]) -> None:
        self.name = name
        self.programs = programs
        self.port = 7480 + number
        self.url = f"http://{HOST}:{self.port}"
        self.disk = Path(name).resolve()
        self.socket = Path(f"{name}.sock").resolve()
        self._cluster = cluster
        self._number = number

    def install(self) -> None:
        """Mount the disk, and write the configuration."""
        self._cluster.lab.mount_tmpfs(self.name, size="512m")
        lines = [
            f'listen = "{HOST}:{7400 + self._number}"',
            f"seeds = {json.dumps(SEEDS.split(','))}",
            f'http = "{HOST}:{self.port}"',
            'secret-file = "mesh.secret"',
            f'state-dir = "{self.disk}/state"',
            f'attach = "{self.socket}"',
        ]
        if self in self._cluster.keepers:
            lines += [f'elector = "{self._number}/3"', f'store = "{self.disk}/store"']
            # A larger store would remember all ids of the run, and never reach its limit for them.
            lines += ['store-max = "96M"']
        for language in self.programs:
            script = self.write_version(language, "first")
            lines += [f"[program.{language}]", f'command = ["{script}"]']
            lines += [f'roles = ["echo:{language}"]']
        Path(f"{self.name}.toml").write_text("\n".join(lines))

    def write_version(self, language: str, version: str) -> Path:
        """Write a version of an echo service, to be deployed."""
        command = " ".join(f"'{word}'" for word in self._cluster.languages[language])
        script = Path(f"{self.name}-{language}-{version}.sh").resolve()
        script.write_text(f"#!/bin/sh\n# {version}\nexec {command} echo echo:{language}\n")
        script.chmod(0o755)
        return script

    async def start(self) -> None:
        """Start the process, and wait until it is in the mesh."""
        command = [self._cluster.lab.rolecast, "node", "--config", f"{self.name}.toml"]
        self.process = self._cluster.spawn(self.name, command)

        async def is_ready() -> bool:
            self.check_alive()
            return await self.get("/readyz") is not None

        await aio.eventually(is_ready, f"{self.name} to be ready")

    async def restart(self, how: signal.Signals) -> None:
        """End the process with a signal, and start it again."""
        self.check_alive()
        await aio.call(self.process.stop, how)
        await self.start()

    async def await_programs(self) -> None:
        """Wait until all programs are ready."""

        async def are_ready() -> bool:
            states = [program["state"] for program in await self.view("programs")]
            return states == ["ready"] * len(self.programs)

        await aio.eventually(are_ready, f"the programs of {self.name} to be ready")

    def check_alive(self) -> None:
        """Fail if the process has ended by itself."""
        if self.process.code is not None:
            raise Failure(f"{self.name} ended with code {self.process.code}")

    async def get(self, path: str) -> bytes | None:
        """Return a resource, or None if the node does not serve it now."""

        def fetch() -> bytes | None:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            try:
                with opener.open(self.url + path, timeout=10) as response:
                    return bytes(response.read())
            except OSError:
                return None

        return await asyncio.to_thread(fetch)

    async def view(self, resource: str) -> list[dict[str, Any]]:
        """Return a list under /v1, which is empty if the node does not serve it now."""
        response = json.loads(await self.get(f"/v1/{resource}") or "{}")
        return list(response.get(resource.rpartition("/")[2], []))
