"""What an operator does to the cluster in a year, and the shortages that it suffers."""

import asyncio
import json
import os
import resource
import signal
import socket
from contextlib import ExitStack, nullcontext, suppress
from itertools import cycle
from pathlib import Path

from cluster import SEEDS, Cluster, Daemon, Reported
from harness import HOST, Failure, aio

WITH_SECRET = ("--secret-file", "mesh.secret", "--seed", SEEDS.split(",")[0])
SHORTAGE_S = 2
BURST_CONNECTIONS = 1000


class Operator:
    """Each public method is one operation, and takes its id."""

    def __init__(self, cluster: Cluster, long_stall_s: float) -> None:
        self._cluster = cluster
        self._long_stall_s = long_stall_s
        self._programs = asyncio.Queue[tuple[Daemon, str]]()
        for daemon in cluster.lasting:
            for program in daemon.programs:
                self._programs.put_nowait((daemon, program))
        # Two keepers in trouble at once would stop the store.
        self._keeper_trouble = asyncio.Lock()
        self._edge_trouble = asyncio.Lock()
        self._restarted_keepers = cycle(cluster.keepers[1:])
        self._rotation_steps = cycle(["add", "promote", "retire"])
        self._shortages = cycle([self._burst, self._use_up_files, self._fill_disks, self._stall])
        self._stalled = cycle([*cluster.lasting, cluster.keepers[1], cluster.edge])

    async def send_attached(self, id: str, peer: str) -> None:
        """Send a message from a process that attaches for it."""
        daemon = self._cluster.lasting[_number(id) % 2]
        await self._cluster.command("send", f"name:{peer}:{id}", id, at=daemon)

    async def send_as_full_node(self, id: str, peer: str) -> None:
        """Send a message from a process that joins for it."""
        await self._cluster.command("send", f"name:{peer}:{id}", id, *WITH_SECRET)

    async def crash_member(self, id: str) -> None:
        """Kill a process that has joined or attached."""
        gateway = self._cluster.gateway
        command = [
            self._cluster.lab.rolecast,
            "listen",
            id,
            *(WITH_SECRET if _number(id) % 2 else ()),
        ]
        env = {"ROLECAST_ATTACH": str(gateway.socket)}
        process = self._cluster.spawn("crashed", command, env=env)

        async def has_joined() -> bool:
            if process.code is not None:
                raise Reported(f"`rolecast listen` ended with code {process.code}")
            return b'"holders":["' in (await gateway.get(f"/v1/roles/{id}") or b"")

        await aio.eventually(has_joined, f"{id} to join")
        await aio.call(process.kill)

    async def use_credential(self, id: str, peer: str) -> None:
        """Issue a credential, send a message with it, and revoke it."""
        run = self._cluster.command
        rights = ["--name", id, "--send", "name:*", "--secret-file", "mesh.secret"]
        await run("credential", "new", *rights, "--out", id)
        try:
            await run("send", f"name:{peer}:{id}", id, "--credential", id, *WITH_SECRET[2:])
            await run("credential", "revoke", id)
        finally:
            Path(id).unlink()

    async def rotate(self, _: str) -> None:
        """Take one of the three steps that replace the secret, and wait until all nodes have it."""
        step = next(self._rotation_steps)
        output = await self._cluster.command("secret", step, "--json", "--file", "mesh.secret")
        secrets = json.loads(output)["secrets"]

        behind: list[object] = []

        async def has_spread() -> bool:
            members = await self._cluster.gateway.view("members")
            holders = [member for member in members if member.get("secrets")]
            behind[:] = [member for member in holders if member["secrets"] != secrets]
            return bool(holders) and not behind

        try:
            await aio.eventually(has_spread, f"all members to have the secrets {secrets}")
        except Failure as failure:
            raise Failure(f"{failure}; these have not: {behind}") from failure

    async def deploy(self, id: str) -> None:
        """Deploy a new version of a program."""
        daemon, program = await self._programs.get()
        script = daemon.write_version(program, id)
        try:
            await self._cluster.command("deploy", program, str(script), at=daemon)
        finally:
            script.unlink()
            self._programs.put_nowait((daemon, program))

    async def restart_program(self, id: str) -> None:
        """Restart a program, or kill it so that its daemon does."""
        daemon, program = await self._programs.get()
        try:
            if _number(id) % 2:
                await self._cluster.command("restart", program, at=daemon)
                return
            for status in await daemon.view("programs"):
                for process in status["processes"] if status["program"] == program else []:
                    with suppress(ProcessLookupError):
                        os.kill(process["pid"], signal.SIGKILL)
            await daemon.await_programs()
        finally:
            self._programs.put_nowait((daemon, program))

    async def restart_keeper(self, id: str) -> None:
        """Restart a keeper, as soon as the others can do without it."""
        async with self._keeper_trouble:
            await next(self._restarted_keepers).restart(_signal_for(id))
            await aio.eventually(self._cluster.has_all_keepers, "the restarted keeper to be back")

    async def restart_daemon(self, id: str) -> None:
        """Restart the daemon that is no keeper."""
        async with self._edge_trouble:
            await self._cluster.edge.restart(_signal_for(id))
            await self._cluster.edge.await_programs()

    async def cause_shortage(self, _: str) -> None:
        """Cause the next kind of shortage, from which the nodes must recover by themselves."""
        async with self._keeper_trouble:
            await next(self._shortages)()
            await aio.eventually(
                self._cluster.has_all_keepers, "the keepers to recover from a shortage"
            )

    async def _burst(self) -> None:
        with ExitStack() as connections:
            for daemon in self._cluster.lasting * BURST_CONNECTIONS:
                connection = connections.enter_context(socket.socket())
                connection.setblocking(False)
                connection.connect_ex((HOST, daemon.port))
                with suppress(OSError):
                    connection.send(b"GET /v1/node HTTP/1.1\r\n")
            await asyncio.sleep(SHORTAGE_S)

    async def _use_up_files(self) -> None:
        with ExitStack() as restore:
            for daemon in self._cluster.lasting:
                pid = daemon.process.pid
                limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
                restore.callback(resource.prlimit, pid, resource.RLIMIT_NOFILE, limits)
                used = {int(name) for name in os.listdir(f"/proc/{pid}/fd")}
                lowest_free = min(set(range(len(used) + 1)) - used)
                resource.prlimit(pid, resource.RLIMIT_NOFILE, (lowest_free, limits[1]))
            await asyncio.sleep(SHORTAGE_S)

    async def _fill_disks(self) -> None:
        with ExitStack() as restore:
            for daemon in self._cluster.lasting:
                ballast = daemon.disk / "ballast"
                restore.callback(ballast.unlink)
                await asyncio.to_thread(_fill, ballast)
            await asyncio.sleep(SHORTAGE_S)

    async def _stall(self) -> None:
        daemon = next(self._stalled)
        # A node that is declared failed starts over, which could hide a leak as a restart does.
        seconds = SHORTAGE_S if daemon in self._cluster.lasting else self._long_stall_s
        async with self._edge_trouble if daemon is self._cluster.edge else nullcontext():
            daemon.check_alive()
            await aio.call(daemon.process.stall)
            await asyncio.sleep(seconds)
            daemon.process.resume()


def _fill(path: Path) -> None:
    with path.open("wb") as file:
        size = 0
        for piece in (1 << 24, 1 << 18, 1 << 12):
            with suppress(OSError):
                while True:
                    os.posix_fallocate(file.fileno(), size, piece)
                    size += piece


def _number(id: str) -> int:
    return int(id.rpartition(".")[2])


def _signal_for(id: str) -> signal.Signals:
    return signal.SIGKILL if _number(id) % 3 == 0 else signal.SIGTERM
