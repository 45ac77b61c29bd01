"""Processes that a test watches, and commands that it runs to their end."""

import json
import os
import shlex
import signal
import subprocess
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from .waiting import PATIENCE_S, Failure, eventually

Json = dict[str, Any]

_TAIL_BYTES = 2000


def run(
    *command: object, code: int | None = 0, within: float | None = PATIENCE_S, **options: Any
) -> "subprocess.CompletedProcess[str]":
    """Run a command to its end, which must have this exit code unless `code` is None.

    The `options` are those of `subprocess.run`, such as `input`.
    """
    words = [str(word) for word in command]
    if "input" not in options:
        options.setdefault("stdin", subprocess.DEVNULL)
    try:
        ended = subprocess.run(
            words, capture_output=True, errors="replace", timeout=within, check=False, **options
        )
    except subprocess.TimeoutExpired as error:
        output = ((error.stdout or b"") + (error.stderr or b"")).decode(errors="replace")
        raise Failure(f"`{shlex.join(words)}` did not end within {within} s\n{output}") from None
    except OSError as error:
        raise Failure(f"cannot run {words[0]}: {error.strerror}") from None
    if code is not None and ended.returncode != code:
        output = f"{ended.stdout}{ended.stderr}"
        raise Failure(f"`{shlex.join(words)}` exited with code {ended.returncode}\n{output}")
    return ended


class Process:
    """A process in a session of its own, which `Lab.start` creates.

    Its input is a pipe, and both outputs go to its log, so it never waits for the test to read.
    The `options` of `subprocess.Popen` can redirect each of them, and `child` then has the pipes.
    """

    def __init__(self, name: str, command: Sequence[str], log: Path, **options: Any) -> None:
        self.name = name
        self.log = log
        with log.open("ab") as output:
            self._began_at = output.tell()
            streams: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": output, "stderr": output}
            try:
                self.child: subprocess.Popen[bytes] = subprocess.Popen(
                    command, start_new_session=True, **(streams | options)
                )
            except OSError as error:
                raise Failure(f"cannot run {command[0]}: {error.strerror}") from None
        self._read_to = self._began_at
        self.pid = self.child.pid
        _GUARD.watch(self.pid)

    @property
    def code(self) -> int | None:
        """The exit code, which is negative after a signal, or None while the process runs."""
        code = self.child.poll()
        if code is not None:
            _GUARD.forget(self.pid)
        return code

    def output(self) -> str:
        """Return all that the process has written."""
        return self._read_from(self._began_at).decode(errors="replace")

    def tail(self) -> str:
        """Return the end of the output."""
        start = max(self._began_at, self.log.stat().st_size - _TAIL_BYTES)
        return self._read_from(start).decode(errors="replace").strip()

    def failure(self, what: str) -> Failure:
        """Describe what is wrong with the process, with the end of its output."""
        return Failure(f"{self.name} {what}\n{self.tail()}".strip())

    def expect(
        self,
        wanted: str | Callable[[str], object],
        *,
        within: float = PATIENCE_S,
        every: float | None = None,
    ) -> str:
        """Wait for the next line that contains a text or satisfies a function, and return it.

        The lines before it are skipped. It fails at once if the process exits without that line.
        """
        what = repr(wanted) if isinstance(wanted, str) else "the expected line"

        def find() -> list[str]:
            code = self.code
            *whole, _ = self._read_from(self._read_to).split(b"\n")
            for raw in whole:
                self._read_to += len(raw) + 1
                line = raw.decode(errors="replace")
                if wanted in line if isinstance(wanted, str) else wanted(line):
                    return [line]
            if code is not None:
                raise self.failure(f"exited with code {code} before it printed {what}")
            return []

        return eventually(find, f"{self.name} to print {what}", within=within, every=every)[0]

    def event(self, name: str | None = None, *, within: float = PATIENCE_S) -> Json:
        """Wait for the next line that is a JSON object, with this `event` if one is given."""

        def is_wanted(line: str) -> bool:
            return line.startswith("{") and (name is None or json.loads(line).get("event") == name)

        return dict(json.loads(self.expect(is_wanted, within=within)))

    def tell(self, line: str = "") -> None:
        """Write a line to the process's input."""
        assert self.child.stdin, f"the input of {self.name} is not a pipe"
        self.child.stdin.write(f"{line}\n".encode())
        self.child.stdin.flush()

    def close_input(self) -> None:
        """End the process's input."""
        if self.child.stdin:
            with suppress(OSError):
                self.child.stdin.close()

    def send_signal(self, number: int) -> None:
        """Send a signal to the process alone, unless it has exited."""
        self.child.send_signal(number)

    def stall(self) -> None:
        """Send SIGSTOP, and wait until it has stopped every thread."""

        def is_stopped() -> bool:
            stats = Path(f"/proc/{self.pid}/task").glob("*/stat")
            return all(stat.read_text().rpartition(") ")[2].startswith("T") for stat in stats)

        self.send_signal(signal.SIGSTOP)
        # A thread may end while the list is read.
        eventually(is_stopped, f"{self.name} to stall", despite=OSError)

    def resume(self) -> None:
        """Continue after `stall`."""
        self.send_signal(signal.SIGCONT)

    def wait(self, within: float | None = PATIENCE_S) -> int:
        """Wait for the exit, and return its code."""
        try:
            code = self.child.wait(within)
        except subprocess.TimeoutExpired:
            raise self.failure(f"did not exit within {within} s") from None
        _GUARD.forget(self.pid)
        return code

    def stop(self, number: int = signal.SIGTERM) -> int:
        """Send a signal to the process alone, wait for the exit, and return its code."""
        self.send_signal(number)
        return self.wait()

    def kill(self) -> None:
        """End the process, if it still runs, together with its process group."""
        if self.code is None:
            with suppress(ProcessLookupError):
                os.killpg(self.pid, signal.SIGKILL)
        self.wait(None)
        self.close_input()

    def _read_from(self, offset: int) -> bytes:
        with self.log.open("rb") as log:
            log.seek(offset)
            return log.read()


class _Guard:
    """A shell that kills the remaining process groups when this program ends, even by SIGKILL."""

    # Each line replaces the list, and the input ends with this program.
    _SCRIPT = "while read -r line; do groups=$line; done; kill -s KILL -- $groups 2>/dev/null"

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._groups: set[int] = set()
        self._shell: subprocess.Popen[bytes] | None = None

    def watch(self, group: int) -> None:
        with self._lock:
            self._groups.add(group)
            self._send()

    def forget(self, group: int) -> None:
        """Drop a group whose number the system may use again."""
        with self._lock:
            if group in self._groups:
                self._groups.remove(group)
                self._send()

    def _send(self) -> None:
        if self._shell is None:
            self._shell = subprocess.Popen(
                ["sh", "-c", self._SCRIPT], stdin=subprocess.PIPE, cwd="/", start_new_session=True
            )
        assert self._shell.stdin
        self._shell.stdin.write(f"{' '.join(f'-{group}' for group in self._groups)}\n".encode())
        self._shell.stdin.flush()


_GUARD = _Guard()
