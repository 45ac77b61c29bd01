"""Reads the code blocks of the manual, and pastes them into shells as a reader would.

A comment `prints: X` in a block is a line that must appear on the terminal.

The examples use the default ports and socket. Each test therefore runs in namespaces
of its own, with a private network and /run, and its processes end with it. A suite
starts itself again with `run_isolated`, and then, where `is_isolated()`, enters `fresh_machine`.
"""

import os
import pty
import re
import shutil
import sys
import threading
import tty
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import PATIENCE_S, Lab, Skip, eventually, isolated, run

ROOT = Path(__file__).resolve().parents[2]
BIN = Path("/run/bin")
HOME = Path("/run/home")


@dataclass
class Block:
    """A code block of a page."""

    page: str
    line: int
    heading: str
    language: str
    code: str
    # The name under which the paragraph above asks the reader to save the block.
    file: str | None

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"

    def prints(self) -> list[str]:
        return re.findall(r"(?:#|//) .*\bprints: (.+)", self.code)


def blocks_of(page: str) -> list[Block]:
    text = (ROOT / page).read_text()
    heading_or_block = (
        r"^#+ (?P<heading>[^\n]+)"
        r"|^(?P<indent> *)```(?P<language>\w*)[^\n]*\n(?P<code>.*?)^(?P=indent)```$"
    )
    blocks, heading, end = [], "", 0
    for found in re.finditer(heading_or_block, text, re.DOTALL | re.MULTILINE):
        saved = re.search(r"[Ss]ave this as `(.+?)`", text[end : found.start()])
        end = found.end()
        if found["heading"]:
            heading = found["heading"]
        else:
            line = text.count("\n", 0, found.start()) + 1
            file = saved[1] if saved else None
            blocks.append(Block(page, line, heading, found["language"], found["code"], file))
    return blocks


def section(page: str, heading: str) -> list[Block]:
    return [block for block in blocks_of(page) if block.heading == heading]


class Terminal:
    """A shell whose stdout is a terminal. It exits when a command fails."""

    def __init__(self, lab: Lab, name: str) -> None:
        self.screen = HOME / f"{name}.stdout"
        self.status = HOME / f"{name}.status"
        self.screen.touch()
        master, slave = pty.openpty()
        tty.setraw(slave)
        self.shell = lab.start("bash", "-euo", "pipefail", name=name, cwd=None, stdout=slave)
        threading.Thread(target=self.record, args=(master,), daemon=True).start()

    def record(self, master: int) -> None:
        with self.screen.open("ab", buffering=0) as screen:
            while True:
                screen.write(os.read(master, 4096))

    def lines(self) -> list[str]:
        return self.screen.read_text(errors="replace").split("\n")[:-1]

    def start(self, script: str) -> None:
        """Types a script, without waiting for its end."""
        self.status.unlink(missing_ok=True)
        # Without the redirection, a command could read the rest of the script.
        self.shell.tell(f"{{\n{script}\n}} </dev/null; : >{self.status}")

    def is_idle(self) -> bool:
        code = self.shell.code
        assert code is None, f"a command failed with exit code {code}"
        return self.status.exists()

    def run(self, script: str, prints: list[str] | None = None, within: float = PATIENCE_S) -> None:
        """Runs a script, and waits until it has printed these lines in this order."""
        before = len(self.lines())

        def has_printed() -> bool:
            lines = iter(self.lines()[before:])
            return all(expected in lines for expected in prints or [])

        self.start(script)
        eventually(self.is_idle, f"the end of {script!r}", within=within)
        eventually(has_printed, f"the lines {prints}")

    def matches(self, pattern: str) -> list[Any]:
        return re.findall(pattern, "\n".join(self.lines()), re.MULTILINE)


def run_isolated(
    script: str,
    *arguments: str,
    tools: Iterable[str] = (),
    env: Mapping[str, str] | None = None,
    within: float = 5 * PATIENCE_S,
) -> None:
    """Runs a Python script in new namespaces, with `tools` in its PATH and `env` added."""
    if why := why_not_here():
        raise Skip(why)
    path = f"{BIN}:{Path(sys.executable).parent}:/usr/bin:/bin:/usr/sbin:/sbin"
    for tool in tools:
        if (found := shutil.which(tool)) is None:
            raise Skip(f"it needs {tool}")
        path += f":{Path(found).parent}"
    with Lab() as lab:
        # The caller's ROLECAST_*, XDG_* and proxy variables must not reach the examples.
        lab.env = {
            "PATH": path,
            "HOME": str(HOME),
            "NO_COLOR": "1",
            "PYTHONPATH": str(ROOT / "node/clients/python"),
            "PYTHONDONTWRITEBYTECODE": "1",
            **(env or {}),
        }
        inside = isolated(sys.executable, os.path.abspath(script), *arguments)
        test = lab.start(*inside, name=Path(script).stem)
        assert test.wait(within=within) == 0, test.output()


@contextmanager
def fresh_machine(binary: str) -> Iterator[Lab]:
    """Inside the namespaces, installs `binary` as `rolecast` and enters an empty directory.

    A failure shows the end of every terminal's screen.
    """
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    BIN.mkdir()
    (BIN / "rolecast").symlink_to(binary)
    (HOME / "examples").mkdir(parents=True)
    os.chdir(HOME / "examples")
    with Lab() as lab:
        # The examples use the default socket.
        del lab.env["ROLECAST_ATTACH"]
        try:
            yield lab
        except Exception as error:
            for screen in sorted(HOME.glob("*.stdout")):
                error.add_note(f"-- {screen.name}\n{screen.read_text(errors='replace')[-2000:]}")
            raise


def why_not_here() -> str | None:
    if os.geteuid() != 0:
        return "it needs root"
    for tool in ("unshare", "ip", "pgrep"):
        if not shutil.which(tool, path="/usr/bin:/bin:/usr/sbin:/sbin"):
            return f"it needs {tool}"
    if run(*isolated("true"), code=None).returncode != 0:
        return "it needs permission to create namespaces"
    return None
