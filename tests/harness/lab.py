"""A temporary folder, and everything that a test starts in it."""

import atexit
import itertools
import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import ExitStack, suppress
from pathlib import Path
from types import TracebackType
from typing import Any

from .process import Process, run
from .waiting import Failure

HOST = "127.0.0.1"

# Linux chooses ports by itself only from 32768 on, and browsers refuse port 10080.
_PORTS = range(10_081, 32_768)
_REPORTED_PROCESSES_MAX = 12


class Lab(ExitStack):
    """Owns a folder, processes and ports, all of which are gone after `close` or a `with` block.

    It is an `ExitStack`, so `callback` and `enter_context` give it other things to clean up.
    """

    def __init__(self, rolecast: str | Path = "rolecast") -> None:
        super().__init__()
        self.rolecast = os.path.abspath(rolecast) if "/" in str(rolecast) else str(rolecast)
        """The command under test."""
        self.folder = Path(tempfile.mkdtemp(prefix="rolecast-"))
        self.keeps_folder = False
        """Set this to leave the folder for a person to look at."""
        self.env = {name: value for name, value in os.environ.items() if _is_inherited(name)}
        """The environment of its processes, through which they find no mesh of the user's."""
        self.env["ROLECAST_ATTACH"] = str(self.folder / "no-daemon.sock")
        self.processes: list[Process] = []
        self._numbers = itertools.count(1)
        self._secret_lock = threading.Lock()
        # A lab in another thread is still open when a signal ends the main thread.
        atexit.register(self.close)
        self.callback(atexit.unregister, self.close)
        self.callback(self._remove_folder)

    def start(
        self, *command: object, name: str = "", log: Path | None = None, **options: Any
    ) -> Process:
        """Start a process in the folder. Its output is appended to `log`, if that is given.

        The `options` are those of `subprocess.Popen`, except that `env` adds to the lab's.
        """
        words = [str(word) for word in command]
        name = name or os.path.basename(words[0])
        log = log or self.folder / f"{name}.{next(self._numbers)}.log"
        process = Process(name, words, log, **self._in_folder(options))
        self.processes.append(process)
        self.callback(process.kill)
        return process

    def run(self, *command: object, **options: Any) -> "subprocess.CompletedProcess[str]":
        """Run a command in the folder, with the options of `harness.run`."""
        return run(*command, **self._in_folder(options))

    def write(self, name: str, text: str, mode: int = 0o600) -> Path:
        """Write a file into the folder, and return its path."""
        path = self.folder / name
        path.touch(mode)
        path.write_text(text)
        return path

    def secret(self) -> Path:
        """Return the file with the secret of the lab's mesh, which the first call creates."""
        path = self.folder / "mesh.secret"
        with self._secret_lock:
            if not path.exists():
                self.run(self.rolecast, "secret", "new", "--out", path)
        return path

    def port(self) -> int:
        """Reserve a port of loopback for TCP and UDP, also across restarts of its server.

        The system never chooses it for another socket. Other labs skip it, even those of other
        programs, because this one holds an abstract Unix socket with its number.
        """
        for port in random.sample(_PORTS, 1000):
            with ExitStack() as attempt, suppress(OSError):
                reservation = attempt.enter_context(socket.socket(socket.AF_UNIX))
                reservation.bind(f"\0rolecast-test-port-{port}")
                for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                    with socket.socket(type=kind) as probe:
                        probe.bind((HOST, port))
                self.push(attempt.pop_all())
                return port
        raise Failure("no port is free")

    def mount_tmpfs(self, name: str = ".", size: str = "50%") -> Path:
        """Mount a file system in memory on a directory of the folder. This needs root."""
        path = self.folder / name
        path.mkdir(exist_ok=True)
        run("mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", path)
        self.callback(run, "umount", "--lazy", path)
        return path

    def report(self) -> str:
        """Return the last output of the latest processes."""
        latest = self.processes[-_REPORTED_PROCESSES_MAX:]
        tails = ((process.name, process.tail()) for process in latest)
        return "\n".join(f"-- {name}\n{tail}" for name, tail in tails if tail)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            if sys.version_info >= (3, 11) and isinstance(error, Exception):
                error.add_note(self.report())
        finally:
            super().__exit__(kind, error, traceback)

    def _in_folder(self, options: dict[str, Any]) -> dict[str, Any]:
        return {"cwd": self.folder, **options, "env": self.env | options.get("env", {})}

    def _remove_folder(self) -> None:
        if not self.keeps_folder:
            shutil.rmtree(self.folder, ignore_errors=True)


def _is_inherited(variable: str) -> bool:
    # Reading further certificates takes Node.js a third of the time that it needs to start.
    prefixes = ("ROLECAST", "NODE_EXTRA_CA_CERTS")
    return not variable.startswith(prefixes) and not variable.lower().endswith("_proxy")
