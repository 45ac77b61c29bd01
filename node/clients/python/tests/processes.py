"""Real nodes and Python programs, as processes on this machine."""

import json
import os
import queue
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

CLIENT = Path(__file__).resolve().parents[1]
WITHIN_S = 20


def eventually(test, within=WITHIN_S):
    """Poll until a function gives something true, and give that."""
    until = time.monotonic() + within
    while not (found := test()):
        assert time.monotonic() < until, f"it did not happen within {within} s"
        time.sleep(0.01)
    return found


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as unused:
        return unused.getsockname()[1]


class Process:
    """A process whose lines, from both outputs, can be awaited."""

    def __init__(self, command, folder):
        env = {k: v for k, v in os.environ.items() if not k.startswith("ROLECAST")}
        env |= {"PYTHONPATH": str(CLIENT), "ROLECAST_ATTACH": str(folder / "no-daemon.sock")}
        self.lines = []
        self._unread = queue.Queue()
        self.popen = subprocess.Popen(
            [str(part) for part in command],
            cwd=folder,
            env=env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self):
        with self.popen.stdout as output:
            for line in output:
                self.lines.append(line.strip())
                self._unread.put(line.strip())
        self._unread.put(None)

    def expect(self, text):
        """Wait for the next line that has this text, and give it."""
        try:
            while (line := self._unread.get(timeout=WITHIN_S)) is not None:
                if text in line:
                    return line
        except queue.Empty:
            pass
        raise AssertionError(f"it did not say {text!r}, but {self.lines[-20:]}")

    def tell(self):
        """Let an `input()` return."""
        self.popen.stdin.write("\n")
        self.popen.stdin.flush()

    def signal(self, number):
        self.popen.send_signal(number)

    def wait(self, within=WITHIN_S):
        return self.popen.wait(within)

    def kill(self):
        self.popen.kill()
        self.popen.wait()
        self.popen.stdin.close()


class Node:
    """A node that keeps its addresses when it restarts."""

    def __init__(self, lab, flags):
        self._lab = lab
        self.port, self.address = free_port(), f"127.0.0.1:{free_port()}"
        self.url = f"http://127.0.0.1:{self.port}"
        self._flags = [*flags, "--listen", self.address, "--http", f"127.0.0.1:{self.port}"]
        self._flags += ["--state-dir", f"state-{self.port}"]

    def start(self):
        self.process = self._lab.rolecast("node", "--json", *self._flags)
        self.id = json.loads(self.process.expect('"started"'))["node"]
        eventually(self._listens)
        return self

    def stop(self, number=signal.SIGTERM):
        self.process.signal(number)
        self.process.wait()

    def _listens(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


class Lab:
    """A folder and the processes in it, all of which `close` removes."""

    def __init__(self):
        binary = os.environ.get("ROLECAST_BIN")
        if not binary or not os.access(binary, os.X_OK):
            raise RuntimeError("set ROLECAST_BIN to the command, such as target/debug/rolecast")
        self._binary = os.path.abspath(binary)
        self._temporary = tempfile.TemporaryDirectory()
        self.folder = Path(self._temporary.name)
        self._processes = []
        assert self.start(self._binary, "secret", "new", "--out", "mesh.secret").wait() == 0

    def start(self, *command):
        self._processes.append(Process(command, self.folder))
        return self._processes[-1]

    def rolecast(self, *arguments):
        return self.start(self._binary, *arguments, "--secret-file", "mesh.secret")

    def node(self, *flags):
        """Describe a node, which is not started yet."""
        return Node(self, flags)

    def python(self, source, *arguments):
        return self.start(sys.executable, "-B", "-u", "-c", source, *arguments)

    def close(self):
        for process in self._processes:
            process.kill()
        self._temporary.cleanup()
