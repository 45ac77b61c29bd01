"""Nodes with a limit on their memory, and what every overload demands of them."""

import asyncio
import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from harness import PATIENCE_S, Failure, Lab, Node
from wire import Answer

LIMIT = 256 << 20
OFFERED = 10 * LIMIT
"""How many bytes an overload offers."""
REFUSED_WITHIN_S = 2


class Mesh:
    """Starts nodes with the limit. Under a real cap, they have to find that in their cgroups."""

    def __init__(self, lab: Lab, has_cap: bool) -> None:
        self.lab = lab
        self.nodes: list[Node] = []
        self._has_cap = has_cap

    def start(self, *flags: str) -> Node:
        before = []
        if self._has_cap:
            before = ["sh", "-c", f'echo $$ >{self._cgroup()}/cgroup.procs && exec "$0" "$@"']
        else:
            flags += ("--memory-max", str(LIMIT))
        seed = self.nodes[0] if self.nodes else None
        node = Node(self.lab, *flags, name=f"node-{len(self.nodes)}", seed=seed, before=before)
        node.start().await_ready()
        if f"}} {LIMIT}\n" not in node.call("GET /metrics").text:
            raise Failure(f"{node.name} does not know its limit")
        self.nodes.append(node)
        return node

    def check_peaks(self) -> str:
        peaks = []
        for node in self.nodes:
            if node.process.code is not None:
                raise node.process.failure(f"exited with code {node.process.code}")
            status = Path(f"/proc/{node.process.pid}/status").read_text()
            peaks.append(int(status.split("VmHWM:")[1].split()[0]) >> 10)
        if max(peaks) > LIMIT >> 20:
            raise Failure(f"the nodes took {peaks} MiB")
        return f"at most {peaks} MiB"

    def _cgroup(self) -> Path:
        parent, file = own_cgroup()
        cgroup = parent / f"{self.lab.folder.name}-{len(self.nodes)}"
        cgroup.mkdir()
        self.lab.callback(cgroup.rmdir)
        (cgroup / file).write_text(str(LIMIT))
        return cgroup


def own_cgroup() -> tuple[Path, str]:
    """Return a cgroup in which children can have limits, and the name of the file for that."""
    own = re.search(r"^\d+:memory:/(.*)", Path("/proc/self/cgroup").read_text(), re.MULTILINE)
    if own:
        return Path("/sys/fs/cgroup/memory", own[1]), "memory.limit_in_bytes"
    # In version 2, only the root may have both processes and children with limits.
    return Path("/sys/fs/cgroup"), "memory.max"


def shares(node: Node) -> dict[str, int]:
    """Return the shares that have a MiB or more, in MiB."""
    pattern = r'^rolecast_memory_bytes{.*share="(\w+)".*} (\d+)'
    found = re.findall(pattern, node.call("GET /metrics").text, re.MULTILINE)
    return {name: int(size) >> 20 for name, size in found if int(size) >> 20}


def check_refusal(answer: Answer) -> None:
    if b"memory" not in answer.body or answer.seconds > REFUSED_WITHIN_S:
        raise Failure(f"a refusal is slow, or does not name the memory: {str(answer)[-600:]}")


def check_status(answer: Answer, *expected: int) -> Answer:
    if answer.status not in expected:
        raise Failure(f"expected the status {expected}: {answer}")
    return answer


async def check_finding(node: Node, share: str | None) -> None:
    """Wait until `doctor` would say that this share fills a node, or that none does."""

    def is_found() -> bool:
        findings = node.call("GET /v1/findings").json()["findings"]
        subjects = {finding["subject"] for finding in findings if finding["kind"] == "memory"}
        return share in subjects if share else not subjects

    await until(is_found, f"the finding for the share {share}")


async def until(is_met: Callable[[], bool], what: str, within: float = PATIENCE_S) -> None:
    deadline = time.monotonic() + within
    while time.monotonic() < deadline:
        with suppress(ConnectionError):
            if await asyncio.to_thread(is_met):
                return
        await asyncio.sleep(0.1)
    raise Failure(f"waited in vain for {what}")
