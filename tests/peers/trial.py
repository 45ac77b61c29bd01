"""One run of one system, and what its processes use."""

import os
import shutil
import socket
import time
from pathlib import Path

from harness import HOST, Failure, Lab, Process, eventually
from options import Options


class Trial(Lab):
    """The lab of one run."""

    def __init__(self, options: Options) -> None:
        super().__init__(options.rolecast)
        self.options = options
        self.env = {name: value for name, value in self.env.items() if not name.startswith("ETCD")}

    def start_server(self, port: int, *command: object) -> None:
        """Start a process, and wait until it accepts connections at `port`."""

        def is_listening() -> bool:
            with socket.create_connection((HOST, port), timeout=1):
                return True

        server = self.start(*command)
        eventually(is_listening, f"{server.name} to listen", despite=OSError)

    def cpu_us(self) -> float:
        """Give the CPU time of all processes that are running."""
        return sum(cpu_us(process) for process in self.processes if process.code is None)


def cpu_us(process: Process) -> float:
    """Give the CPU time of all threads of a process."""
    # This is how clock_getcpuclockid(3) makes the id on Linux. Python lacks that call.
    clock = ~process.pid << 3 | 2
    return time.clock_gettime_ns(clock) / 1e3


def memory_mb(process: Process, field: str) -> float:
    """Give a field of a process's status in /proc, such as `RssAnon`."""
    for line in Path(f"/proc/{process.pid}/status").read_text().splitlines():
        if line.startswith(f"{field}:"):
            return int(line.split()[1]) * 1024 / 1e6
    raise process.failure("has ended")


def find_program(*names: str) -> str:
    """Give the path of the first of these programs that is in PEERS or on PATH."""
    folders = os.get_exec_path()
    if peers := os.environ.get("PEERS"):
        folders.insert(0, peers)
    for name in names:
        if path := shutil.which(name, path=os.pathsep.join(folders)):
            return os.path.abspath(path)
    raise Failure(f"{names[0]} is neither in PEERS nor on PATH")
