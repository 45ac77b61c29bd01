"""The programs that run throughout, and use the mesh as the test orders.

A resident reads orders such as `names names.python.17 attached`: a kind, an id and a peer.
It runs them concurrently, and writes these lines:

    ready              it holds its roles
    ok ID              the product has confirmed the operation
    failed ID REASON   the product has reported an error or a loss
    got ID             a message or a job has arrived
    skipped COUNT      the product has reported that this reader missed messages
"""

import asyncio
from subprocess import PIPE

from cluster import SEEDS, Cluster, Reported
from harness import Failure, Process, aio
from ledger import Ledger

RUST = ("attached", "full")
RECEIVERS = (*RUST, "python", "typescript")
NURSERY = "nursery"
"""The Rust program in which short-lived nodes start and shut down."""


class Resident:
    """One such program."""

    process: Process
    _orders: asyncio.WriteTransport
    _lines: asyncio.StreamReader

    def __init__(self, name: str, ledger: Ledger) -> None:
        self.name = name
        self._ledger = ledger
        self._outcomes: dict[str, asyncio.Future[None]] = {}

    async def start(self, cluster: Cluster) -> None:
        """Start the program, and wait until it holds its roles."""
        keeper, gateway = cluster.lasting
        if self.name in cluster.languages:
            command = [*cluster.languages[self.name], "resident", self.name]
        else:
            command = [*cluster.languages["rust"], self.name, self.name]
        node = gateway if self.name == "python" else keeper
        env = {"ROLECAST_URL": node.url, "ROLECAST_ATTACH": str(node.socket)}
        if self.name != "attached":
            env["ROLECAST_SEED"] = SEEDS
        self.process = cluster.spawn(self.name, command, env=env, stdin=PIPE, stdout=PIPE)
        self._orders = await aio.writer(self.process.child.stdin)
        self._lines = await aio.reader(self.process.child.stdout)
        if await self._lines.readline() != b"ready\n":
            raise Failure(f"the program {self.name} did not start")

    async def execute(self, kind: str, id: str, peer: str) -> None:
        """Give an order, and wait for its outcome."""
        outcome = self._outcomes[id] = asyncio.get_running_loop().create_future()
        self._orders.write(f"{kind} {id} {peer}\n".encode())
        await asyncio.shield(outcome)

    async def follow(self) -> None:
        """Read the program's output for ever."""
        async for line in self._lines:
            match line.decode().rstrip("\n").split(" ", 2):
                case ["got", id]:
                    self._ledger.receive(id, self.name)
                case ["skipped", count]:
                    self._ledger.skip(self.name, count)
                case ["ok", id]:
                    self._outcomes.pop(id).set_result(None)
                case ["failed", id, reason]:
                    self._outcomes.pop(id).set_exception(Reported(reason))
                case _:
                    raise Failure(f"the program {self.name} wrote {line!r}")
        raise self.process.failure(f"ended with code {await aio.call(self.process.wait)}")
