"""Real nodes on loopback, which a scenario may stall, stop and start again."""

import asyncio
from collections.abc import Sequence

from harness import Failure, Lab, Node, aio
from values import Table

TOKENS = {"admin": "admin-" + 32 * "a", "shop": "shop-" + 32 * "s"}
"""The tokens of the node `guarded`. The shop may use only the roles that begin with `shop:`."""

# This is longer than any step may take.
_FLOOD_WITHIN_S = 180

_FLAGS = {
    "main": ["--elector", "1/1", "--store", "store"],
    "edge": ["--site", "fra", "--host", "edge-1"],
    "spare": [],
    "guarded": ["--http-tokens", "tokens.toml"],
}


def with_files(files: int | None) -> Sequence[str]:
    """Return the words before a command that limit its open files."""
    return [] if files is None else ["sh", "-c", f'ulimit -n {files} && exec "$@"', "sh"]


class Mesh:
    """The nodes of one mesh. Each starts when a scenario first uses it."""

    def __init__(self, lab: Lab, node_files: int | None = None) -> None:
        self.lab = lab
        self._node_files = node_files
        self._nodes: dict[str, Node] = {}
        self._starting = asyncio.Lock()
        shop = f'[shop]\ntoken = "{TOKENS["shop"]}"\nsend = ["shop:*"]\nhold = ["shop:*"]\n'
        lab.write("tokens.toml", shop)

    async def node(self, name: str) -> Node:
        """Return a node that has been started once."""
        if name not in _FLAGS:
            raise Failure(f"there is no node {name!r}, only {', '.join(_FLAGS)}")
        if name in self._nodes:
            return self._nodes[name]
        seed = None if name == "main" else await self.node("main")
        async with self._starting:
            if name not in self._nodes:
                await aio.call(self.lab.secret)
                token = TOKENS["admin"] if name == "guarded" else None
                before = with_files(self._node_files)
                node = Node(
                    self.lab, *_FLAGS[name], name=name, seed=seed, token=token, before=before
                )
                await start(node)
                self._nodes[name] = node
        return self._nodes[name]

    async def send_lines(self, role: str, lines: str) -> Table:
        """Send each line as a message with `rolecast send`, and wait for the acknowledgements."""
        seed = await self.node("main")
        command = [self.lab.rolecast, "send", role, "--wait", "60s", "--timeout", "60s"]
        ended = await aio.call(
            self.lab.run, *command, *seed.joining, input=lines, code=None, within=_FLOOD_WITHIN_S
        )
        return {"code": ended.returncode, "text": ended.stdout + ended.stderr}


async def start(node: Node) -> None:
    """Start a node, and wait until it is ready."""
    await aio.call(node.start)
    await aio.call(node.await_ready)
