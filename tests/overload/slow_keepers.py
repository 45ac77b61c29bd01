#!/usr/bin/env python3
"""Restarts the leader of a large backlog with groups, while each keeper has a fifth of a core.

A hundred consumers work, and three machines take backups. Sends must not pause for more than 3 s.
It needs root, for the cgroups.

    slow_keepers.py ROLECAST [--messages N] [--restarts N]
"""

import argparse
import asyncio
import os
import shutil
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from capped import check_status, until
from harness import Failure, Lab, Node, run_tests
from wire import Http

ROLES = ("orders", "parcels")
CONSUMERS_PER_ROLE = 50
BATCH = 2_000
BACKUPS = 3
PAUSE_MAX_S = 3


def make_cgroup(lab: Lab, name: str) -> tuple[Path, Callable[[], object]]:
    """Return a new cgroup, and a function that limits it to a fifth of a core."""
    version_1 = Path("/sys/fs/cgroup/cpu")
    cgroup = (version_1 if version_1.exists() else version_1.parent) / f"{lab.folder.name}-{name}"
    cgroup.mkdir()
    lab.callback(cgroup.rmdir)
    file = "cpu.cfs_quota_us" if version_1.exists() else "cpu.max"
    return cgroup, lambda: (cgroup / file).write_text("20000")


class Store:
    """Three keepers, and a node through which all clients reach them."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.gateway = Node(lab, name="gateway").start()
        self.keepers: list[Node] = []
        self.limits: list[Callable[[], object]] = []
        for seat in (1, 2, 3):
            cgroup, limit = make_cgroup(lab, str(seat))
            before = ["sh", "-c", f'echo $$ >{cgroup}/cgroup.procs && exec "$0" "$@"']
            flags = ("--elector", f"{seat}/3", "--store", f"store-{seat}")
            keeper = Node(lab, *flags, name=f"keeper-{seat}", seed=self.gateway, before=before)
            self.keepers.append(keeper.start())
            self.limits.append(limit)
        self.confirmed_at: list[float] = []
        self.jobs = self.backups = 0

    async def await_keepers(self) -> Node:
        """Wait until all three work, and return the leader."""
        states: list[str] = []

        def all_work() -> bool:
            keepers = self.gateway.call("GET /v1/kept/keepers").json()["keepers"]
            states[:] = [keeper["state"] for keeper in keepers]
            return sorted(states) == ["follows", "follows", "leads"]

        await until(all_work, "three working keepers", 300)
        return self.keepers[states.index("leads")]

    async def fill(self, role: str, count: int) -> None:
        http = Http(self.gateway)
        for number in range(CONSUMERS_PER_ROLE):
            check_status(await http.post(f"/v1/kept/{role}/consumers/c{number}"), 200, 201)
        for first in range(0, count, BATCH):
            messages = [{"payload": "x", "group": str(n)} for n in range(first, first + BATCH)]
            path = f"/v1/roles/{role}/messages/batch?keep=1d"
            check_status(await http.post(path, {"messages": messages}), 200)

    async def send(self) -> None:
        http = Http(self.gateway)
        while True:
            if (await http.post("/v1/roles/payments/messages?keep=1h")).status == 200:
                self.confirmed_at.append(time.monotonic())
            await asyncio.sleep(0.05)

    async def work(self, role: str, consumer: int) -> None:
        http = Http(self.gateway)
        while True:
            answer = await http.post(f"/v1/queues/{role}/take?as=c{consumer}&wait=20")
            await asyncio.sleep(2)
            if answer.status == 200:
                await http.post(f"/v1/jobs/{answer.json()['job']}/done")
                self.jobs += 1

    async def back_up(self, number: int) -> None:
        folder = self.lab.folder / f"backup-{number}"
        while True:
            command = (self.lab.rolecast, "kept", "backup", folder, *self.gateway.joining)
            backup = self.lab.start(*command, name=f"backup-{number}")
            while backup.code is None:
                await asyncio.sleep(0.2)
            self.backups += backup.code == 0
            shutil.rmtree(folder, ignore_errors=True)

    async def restart_leader(self) -> float:
        """Return the longest pause between two confirmed sends, until all keepers work again."""
        leader = await self.await_keepers()
        self.confirmed_at = [time.monotonic()]
        await asyncio.to_thread(leader.stop)
        await asyncio.to_thread(leader.start)
        await self.await_keepers()
        await asyncio.sleep(10)
        times = [*self.confirmed_at, time.monotonic()]
        return max(later - earlier for earlier, later in pairwise(times))


async def measure(store: Store, messages: int, restarts: int) -> None:
    await store.await_keepers()
    await asyncio.gather(*(store.fill(role, messages // len(ROLES)) for role in ROLES))
    for limit in store.limits:
        limit()
    traffic = [store.send(), *map(store.back_up, range(BACKUPS))]
    traffic += [store.work(role, number) for role in ROLES for number in range(CONSUMERS_PER_ROLE)]
    running = asyncio.gather(*traffic)
    await asyncio.sleep(10)
    pauses = [await store.restart_leader() for _ in range(restarts)]
    running.cancel()
    with suppress(asyncio.CancelledError):
        await running
    shown = ", ".join(f"{pause:.2f} s" for pause in pauses)
    print(f"sends paused for {shown}; {store.jobs} jobs and {store.backups} backups were done")
    if max(pauses) > PAUSE_MAX_S or not store.jobs:
        raise Failure("sends have paused for too long, or no job was done")


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("rolecast", type=os.path.abspath, help="an optimised build of the command")
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--restarts", type=int, default=3)
    args = parser.parse_args()

    def check() -> None:
        with Lab(args.rolecast) as lab:
            asyncio.run(measure(Store(lab), args.messages, args.restarts))

    return run_tests({"slow-keepers": check}, again=sys.argv)


if __name__ == "__main__":
    sys.exit(main())
