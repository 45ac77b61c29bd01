"""The plan of a year in an hour, and the workloads that carry it out at an even pace."""

import asyncio
import math
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle

from cluster import Reported
from harness import Failure
from ledger import Ledger
from residents import NURSERY, RECEIVERS, RUST, Resident
from upkeep import Operator

PER_HOUR = {
    "names": 1_000_000,
    "ids": 1_000_000,
    "subscriptions": 100_000,
    "queues": 20_000,
    "consumers": 20_000,
    "locks": 20_000,
    "feed": 20_000,
    "requests": 50_000,
    "members": 10_000,
    "crashed-members": 200,
    "deploys": 1_000,
    "credentials": 300,
    "rotation-steps": 600,
    "program-restarts": 200,
    "keeper-restarts": 200,
    "daemon-restarts": 200,
    "shortages": 200,
}
"""Each of `ids` has an id and a key, and each of `subscriptions` a filter."""

FREQUENT = {kind for kind, count in PER_HOUR.items() if count >= 10_000} - {"consumers"}
"""What `--traffic` multiplies. With fewer consumers, the store would not reach its limit for roles."""

HANG_AFTER_S = 150
TICK_S = 0.05

Operation = Callable[[str], Awaitable[list[str]]]
"""Takes an id, and returns the programs that must receive the message with that id."""


@dataclass
class Workload:
    """The operations of one kind from one source."""

    ledger: Ledger
    kind: str
    source: str
    operation: Operation
    share: float = 1
    at_once: int = 1
    done_at: list[float] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)

    @property
    def done(self) -> int:
        """The number of operations that have succeeded."""
        return len(self.done_at)

    def plan(self, hours: float) -> float:
        """Return the number of operations that are due after so many hours."""
        return hours * PER_HOUR[self.kind] * self.share

    async def run(self, hours: float, pace_until: float, stop_at: float) -> None:
        """Spread over the time that remains the operations that are due after so many hours."""
        first = self.done
        goal = math.ceil(self.plan(hours))
        began = time.monotonic()
        running: set[asyncio.Task[bool]] = set()
        async with asyncio.TaskGroup() as tasks:
            while self.done < goal and (now := time.monotonic()) < stop_at:
                progress = min(1, (now - began) / max(TICK_S, pace_until - began))
                due = first + math.ceil((goal - first) * progress)
                running = {task for task in running if not task.done()}
                for _ in range(min(due - self.done, self.at_once) - len(running)):
                    running.add(tasks.create_task(self._attempt_or_pause()))
                await asyncio.sleep(TICK_S)

    async def attempt(self) -> bool:
        """Run one operation, and say whether it succeeded."""
        id = self.ledger.issue(self.kind, self.source)
        try:
            async with asyncio.timeout(HANG_AFTER_S):
                receivers = await self.operation(id)
        except TimeoutError:
            raise Failure(f"{id} has neither succeeded nor failed in {HANG_AFTER_S} s") from None
        except Reported as error:
            self.ledger.fail(id)
            reason = str(error).replace(id, "ID")
            self.errors[re.sub(r"\b[0-9a-f]*\d[0-9a-f.]*\b", "N", reason)[:200]] += 1
            return False
        self.ledger.confirm(id, receivers)
        self.done_at.append(time.monotonic())
        return True

    async def _attempt_or_pause(self) -> bool:
        if not (has_succeeded := await self.attempt()):
            await asyncio.sleep(0.5)
        return has_succeeded


def resident_workloads(ledger: Ledger, residents: dict[str, Resident]) -> list[Workload]:
    """Divide the traffic among the residents."""
    workloads = []

    def add(kind: str, source: str, peers: list[str], share: float, at_once: int) -> None:
        operation = partial(_order, residents[source], kind, cycle(peers).__next__)
        workloads.append(Workload(ledger, kind, source, operation, share, at_once))

    for source in RECEIVERS:
        others = [name for name in RECEIVERS if name != source]
        callers = [name for name in others if name in RUST]
        # A call over HTTP costs several times as much.
        share = 0.4 if source in RUST else 0.1
        for kind in ("names", "ids"):
            add(kind, source, others, share, round(640 * share))
        for kind in ("subscriptions", "queues", "consumers", "locks"):
            add(kind, source, callers, share, 32)
        add("feed", source, ["all"], 0.25, 1)
    for source in RUST:
        add("requests", source, ["echo:rust", "echo:python", "echo:typescript"], 0.5, 16)
    add("members", NURSERY, list(RUST), 0.4, 8)
    return workloads


def operator_workloads(ledger: Ledger, operator: Operator) -> list[Workload]:
    """List what is done from the command line, and to the processes."""
    peers = cycle(RECEIVERS)

    def sending(send: Callable[[str, str], Awaitable[None]]) -> Operation:
        async def operation(id: str) -> list[str]:
            peer = next(peers)
            await send(id, peer)
            return [peer]

        return operation

    def silent(act: Callable[[str], Awaitable[None]]) -> Operation:
        async def operation(id: str) -> list[str]:
            await act(id)
            return []

        return operation

    return [
        Workload(ledger, "members", "attaching", sending(operator.send_attached), 0.3, 8),
        Workload(ledger, "members", "joining", sending(operator.send_as_full_node), 0.3, 8),
        Workload(ledger, "credentials", "operator", sending(operator.use_credential), at_once=2),
        Workload(ledger, "crashed-members", "operator", silent(operator.crash_member)),
        Workload(ledger, "deploys", "operator", silent(operator.deploy), at_once=3),
        Workload(ledger, "rotation-steps", "operator", silent(operator.rotate)),
        Workload(ledger, "program-restarts", "operator", silent(operator.restart_program)),
        Workload(ledger, "keeper-restarts", "operator", silent(operator.restart_keeper)),
        Workload(ledger, "daemon-restarts", "operator", silent(operator.restart_daemon)),
        Workload(ledger, "shortages", "operator", silent(operator.cause_shortage)),
    ]


async def _order(resident: Resident, kind: str, next_peer: Callable[[], str], id: str) -> list[str]:
    peer = next_peer()
    await resident.execute(kind, id, peer)
    match kind:
        case "names" | "members":
            return [peer]
        case "feed":
            return list(RECEIVERS)
        case "ids":
            return ["ledger"]
        case "locks":
            return []
        case _:
            return [resident.name]
