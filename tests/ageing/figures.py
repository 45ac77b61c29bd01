"""The measurements that are taken after each tenth of the run, while the mesh is quiet."""

import asyncio
import os
import re
import statistics
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from cluster import Daemon
from harness import PATIENCE_S, Failure
from turnover import Workload


class Figure(NamedTuple):
    """A quantity of a process, or the cost of a kind of operation."""

    quantity: str
    subject: str


Sample = dict[Figure, float]

MEMORY = "memory, MB"
DESCRIPTORS = "descriptors"
THREADS = "threads"
DISK = "disk, MB"
SERIES = "metric series"
IDLE = "idle CPU, ms/s"
COST = "CPU of one operation, ms"
LATENCY = "time of one operation, ms"


async def measure_processes(pids: dict[str, int], idle_s: float) -> Sample:
    """Measure the processes that run throughout."""
    # The quietest of several windows excludes the remains of the turnover.
    windows: dict[str, list[float]] = {name: [] for name in pids}
    for _ in range(3):
        began = time.monotonic()
        before = {name: _cpu_ms(pid) for name, pid in pids.items()}
        await asyncio.sleep(idle_s / 3)
        for name, pid in pids.items():
            windows[name].append((_cpu_ms(pid) - before[name]) / (time.monotonic() - began))
    sample = {}
    for name, pid in pids.items():
        status = dict(re.findall(r"(\w+):\s+(\d+)", Path(f"/proc/{pid}/status").read_text()))
        sample[Figure(MEMORY, name)] = (int(status["RssAnon"]) + int(status["VmSwap"])) / 1000
        sample[Figure(DESCRIPTORS, name)] = len(os.listdir(f"/proc/{pid}/fd"))
        sample[Figure(THREADS, name)] = int(status["Threads"])
        sample[Figure(IDLE, name)] = min(windows[name])
    return sample


async def measure_daemon(daemon: Daemon) -> Sample:
    """Measure what only a daemon has."""
    metrics = await daemon.get("/metrics")
    if metrics is None:
        raise Failure(f"{daemon.name} serves no metrics")
    Path(f"{daemon.name}.metrics").write_bytes(metrics)
    series = sum(not line.startswith(b"#") for line in metrics.splitlines())
    disk = os.statvfs(daemon.disk)
    used_mb = (disk.f_blocks - disk.f_bfree) * disk.f_frsize / 1e6
    return {Figure(SERIES, daemon.name): series, Figure(DISK, daemon.name): used_mb}


async def measure_costs(workloads: list[Workload], pids: dict[str, int], rounds: int) -> Sample:
    """Measure each kind of operation by itself. Without disturbances, each workload must work."""
    sample = {}
    for kind in dict.fromkeys(workload.kind for workload in workloads):
        of_kind = [workload for workload in workloads if workload.kind == kind]
        costs = []
        times = []
        for _ in range(rounds):
            before = sum(map(_cpu_ms, pids.values()))
            times += await asyncio.gather(*map(_time_success_ms, of_kind))
            costs.append((sum(map(_cpu_ms, pids.values())) - before) / len(of_kind))
        sample[Figure(COST, kind)] = statistics.median(costs)
        sample[Figure(LATENCY, kind)] = statistics.median(times)
    return sample


async def _time_success_ms(workload: Workload) -> float:
    deadline = time.monotonic() + PATIENCE_S / 2
    errors_before = Counter(workload.errors)
    while (began := time.monotonic()) < deadline:
        if await workload.attempt():
            return 1000 * (time.monotonic() - began)
        await asyncio.sleep(0.2)
    reason = (workload.errors - errors_before).most_common()[0][0]
    raise Failure(f"{workload.kind} from {workload.source} fail in a quiet mesh: {reason}")


def _cpu_ms(pid: int) -> float:
    """Read the CPU clock of another process, as clock_getcpuclockid(3) names it on Linux."""
    with suppress(OSError):
        return 1000 * time.clock_gettime(~pid << 3 | 2)
    raise Failure(f"the process {pid} has ended")
