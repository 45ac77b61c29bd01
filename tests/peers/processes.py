"""Starts, watches and ends the processes of one run."""

import atexit
import contextlib
import itertools
import json
import os
import queue
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, TypeVar

from options import Options

Json = dict[str, Any]
Result = TypeVar("Result")

PORTS = 1000
# Runs take the ports in turn, so that none meets the closing connections of the one before.
PORT_OFFSETS = itertools.cycle(range(PORTS))


class Failed(Exception):
    """One run did not work."""


@dataclass(frozen=True)
class Line:
    """A line of a process's output, or the end of the output if `text` is None."""

    text: str | None
    arrived_at: float


class Process:
    """A child in its own process group, whose output is read in the background."""

    def __init__(self, command: Sequence[str], folder: Path, env: dict[str, str]) -> None:
        self.name = os.path.basename(command[0])
        self.lines: queue.Queue[Line] = queue.Queue()
        descriptor, log = tempfile.mkstemp(dir=folder, suffix=".log")
        self._log = Path(log)
        with open(descriptor, "wb") as stderr:
            self.child = subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                text=True,
                cwd=folder,
                env=env,
                process_group=0,
            )
        threading.Thread(target=self._read, daemon=True).start()

    def is_running(self) -> bool:
        return self.child.poll() is None

    def log(self) -> str:
        """Give what the process has written to its standard error."""
        return self._log.read_text(errors="replace")

    def failure(self, what: str) -> Failed:
        """Describe what went wrong with the process, with the end of its log."""
        return Failed(f"{self.name} {what}: {self.log()[-300:]}")

    def await_line(self, part: str, timeout_s: float = 20) -> str:
        """Give the next line that contains `part`, and drop the lines before it."""
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                line = self.lines.get(timeout=max(0, deadline - time.monotonic()))
            except queue.Empty:
                raise self.failure(f"did not print {part!r} within {timeout_s} s") from None
            if line.text is None:
                raise self.failure("has ended")
            if part in line.text:
                return line.text

    def await_json(self, timeout_s: float = 20) -> Json:
        result: Json = json.loads(self.await_line("{", timeout_s))
        return result

    def send_line(self, line: str) -> None:
        assert self.child.stdin
        self.child.stdin.write(f"{line}\n")
        self.child.stdin.flush()

    def cpu_us(self) -> float:
        """Give the CPU time of all its threads."""
        # This is how clock_getcpuclockid(3) makes the id on Linux. Python lacks that call.
        clock = ~self.child.pid << 3 | 2
        return time.clock_gettime_ns(clock) / 1e3

    def memory_mb(self, field: str) -> float:
        """Give a field of the process's status in /proc, such as `RssAnon`."""
        for line in Path(f"/proc/{self.child.pid}/status").read_text().splitlines():
            if line.startswith(f"{field}:"):
                return int(line.split()[1]) * 1024 / 1e6
        raise self.failure("has ended")

    def end(self) -> None:
        """Kill the process and its children. A second call does nothing."""
        if self.is_running():
            os.killpg(self.child.pid, signal.SIGKILL)
        self.child.wait()
        assert self.child.stdin
        with contextlib.suppress(OSError):
            self.child.stdin.close()

    def _read(self) -> None:
        assert self.child.stdout
        with self.child.stdout as output:
            for text in output:
                self.lines.put(Line(text.strip(), time.monotonic()))
        self.lines.put(Line(None, time.monotonic()))


class Lab:
    """The folder and the processes of one run, all of which are gone after it."""

    def __init__(self, options: Options) -> None:
        self.options = options
        self.folder = Path(tempfile.mkdtemp(prefix="peers-"))
        self.env = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("ROLECAST", "ETCD")) and not name.lower().endswith("_proxy")
        }
        # No command may attach to a daemon that runs on this machine.
        self.env["ROLECAST_ATTACH"] = str(self.folder / "absent.sock")
        self._processes: list[Process] = []
        # A signal may interrupt the cleanup at the end of the `with` block.
        atexit.register(self.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        for process in reversed(self._processes):
            process.end()
        shutil.rmtree(self.folder, ignore_errors=True)

    def free_port(self) -> int:
        """Give a port of loopback that is free for both TCP and UDP."""
        for offset in itertools.islice(PORT_OFFSETS, PORTS):
            port = self.options.first_port + offset
            with (
                contextlib.suppress(OSError),
                socket.socket() as tcp,
                socket.socket(type=socket.SOCK_DGRAM) as udp,
            ):
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
                return port
        raise Failed("no port is free")

    def start(self, *command: object) -> Process:
        process = Process([str(word) for word in command], self.folder, self.env)
        self._processes.append(process)
        return process

    def start_server(self, port: int, *command: object) -> None:
        """Start a process, and wait until it accepts connections at `port`."""

        def is_listening() -> bool:
            with socket.create_connection(("127.0.0.1", port), timeout=1):
                return True

        server = self.start(*command)
        wait_until(is_listening, f"{server.name} listens")

    def run(self, *command: object) -> str:
        """Run a short command to its end, and give its output."""
        words = [str(word) for word in command]
        finished = subprocess.run(
            words,
            capture_output=True,
            text=True,
            cwd=self.folder,
            env=self.env,
            timeout=20,
            check=False,
        )
        if finished.returncode:
            raise Failed(f"{os.path.basename(words[0])}: {finished.stderr[-300:]}")
        return finished.stdout

    def write(self, name: str, text: str) -> str:
        """Write a file into the folder in which the processes run, and give its name."""
        (self.folder / name).write_text(text)
        return name

    def cpu_us(self) -> float:
        """Give the CPU time of all processes that are running."""
        return sum(process.cpu_us() for process in self._processes if process.is_running())


def find_program(*names: str) -> str:
    """Give the path of the first of these programs that is in PEERS or on PATH."""
    folders = os.get_exec_path()
    if peers := os.environ.get("PEERS"):
        folders.insert(0, peers)
    for name in names:
        if path := shutil.which(name, path=os.pathsep.join(folders)):
            return os.path.abspath(path)
    raise Failed(f"{names[0]} is neither in PEERS nor on PATH")


def wait_until(probe: Callable[[], Result | None], what: str, timeout_s: float = 20) -> Result:
    """Call `probe` until it gives something other than None and raises no OSError."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            result = probe()
            if result is not None:
                return result
        time.sleep(0.05)
    raise Failed(f"{what}: not within {timeout_s} s")
