"""Three machines, installed as docs/operating/production.md says, and a runner for steps on them.

A machine is a network namespace and a mount namespace. The commands come from the page.
A small script stands in for systemctl, and runs the lines of the installed unit.
A test runs in namespaces of its own, so its processes, links and mounts end with it.
"""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from harness import Lab, Process, eventually, isolate, run, run_tests, step

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/operating/production.md").read_text()
ALERTS = ROOT / "contrib/alerts.yml"
SECRETS = ("mesh.secret", "admin.token", "tokens.toml")

# The node inherits a file lock, so `stop` can wait for its exit by taking that lock.
SYSTEMCTL = """#!/bin/bash
set -eu
unit() { sed -n "s/^$1=//p" /etc/systemd/system/rolecast.service; }
case "$*" in
"start rolecast" | "enable --now rolecast")
    mkdir -p "/var/lib/$(unit StateDirectory)"
    exec 9>/run/node.lock </dev/null >>node.log 2>&1
    flock --nonblock 9
    cd /
    setsid $(unit ExecStart) &
    echo $! >/run/node.pid ;;
"stop rolecast") kill "$(</run/node.pid)"; flock /run/node.lock true ;;
"kill -s KILL rolecast") kill -KILL "$(</run/node.pid)"; flock /run/node.lock true ;;
"restart rolecast") systemctl stop rolecast; systemctl start rolecast ;;
"reload rolecast") $(unit ExecReload) ;;
*) echo "this test has no systemctl $*" >&2; exit 1 ;;
esac
"""

T = TypeVar("T")


def retry(check: Callable[[], T]) -> T:
    """Repeats a check until it returns a true value without a failed assertion or command."""
    return eventually(check, despite=AssertionError)


def blocks(heading: str) -> list[str]:
    """The code blocks of one section of the page."""
    section = PAGE.split(f"# {heading}\n")[1].split("\n##")[0]
    return re.findall(r"^```\w+\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)


def shell(script: str, before: tuple[str, ...] = ()) -> str:
    return run(*before, "bash", "-euo", "pipefail", "-c", script).stdout


class Machine:
    """Has the address 10.0.0.SEAT, and its own /etc, /run, /var/lib and /usr/local/bin."""

    def __init__(self, lab: Lab, network: str, seat: int) -> None:
        self.lab = lab
        self.seat = seat
        self.url = f"http://10.0.0.{seat}:7480"
        self.path = Path(f"{network}{seat}").resolve()
        self.log = self.path / "node.log"
        self.config = self.path / "etc/rolecast/node.toml"
        for name in ("etc", "run", "lib", "bin", "target/release"):
            (self.path / name).mkdir(parents=True)
        shutil.copytree(ROOT / "contrib", self.path / "contrib")
        for name in ("passwd", "group"):
            shutil.copy(f"/etc/{name}", self.path / "etc")
        self.script("bin/systemctl", SYSTEMCTL)
        # A debug binary is too large to copy for every installation.
        binary = shlex.quote(str(Path("rolecast").resolve()))
        self.script("target/release/rolecast", f'#!/bin/sh\nexec {binary} "$@"\n')

        # This process keeps the namespaces alive.
        keep = ["unshare", "--net", "--mount", "sh", "-c", "echo unshared; exec cat"]
        holder = lab.start(*keep, name=self.path.name, cwd=self.path)
        holder.expect("unshared")
        pid = holder.pid
        self.enter = ("nsenter", f"--target={pid}", "--net", "--mount", "--wd")
        shell(f"""
            ip link add {network}{seat} type veth peer name eth0 netns {pid}
            ip link set {network}{seat} master {network} up
        """)
        self.run(f"""
            ip link set lo up
            ip address add 10.0.0.{seat}/24 dev eth0
            ip link set eth0 up
            mount --bind run /run
            mount --bind lib /var/lib
            mount --bind bin /usr/local/bin
            mount --bind etc /etc
        """)

    def script(self, name: str, text: str) -> None:
        (self.path / name).write_text(text)
        (self.path / name).chmod(0o755)

    def run(self, script: str) -> str:
        return shell(script, self.enter)

    def events(self, command: str, event: str) -> list[dict[str, Any]]:
        lines = self.run(f"rolecast --json {command}").splitlines()
        return [it for it in map(json.loads, lines) if it["event"] == event]

    def start(self) -> None:
        self.run(blocks("Install")[2])

    def spawn(self, command: str, **options: Any) -> Process:
        """Starts a command in the background."""
        words = shlex.split(command)
        return self.lab.start(*self.enter, *words, name=f"{self.path.name}-{words[0]}", **options)

    @contextmanager
    def running(self, command: str) -> Iterator[None]:
        """Runs a command during a block. Its output goes to a pipe that is never read."""
        process = self.spawn(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
        yield
        process.send_signal(signal.SIGTERM)
        assert process.child.stdout
        process.child.stdout.close()
        process.wait()

    def curl(self, path: str, token: str | None = None) -> str:
        """The command for a request to this machine's node, by default with the admin token."""
        token = token or self.config.with_name("admin.token").read_text().strip()
        command = f"curl -sS -H 'Authorization: Bearer {token}' '{self.url}/{path}'"
        if self.url.startswith("https:"):
            return f"{command} --cacert /etc/rolecast/https.pem"
        return command

    def get(self, path: str) -> str:
        return self.run(f"{self.curl(path)} --fail-with-body")

    def status(self, path: str, options: str = "") -> int:
        return int(self.run(f"{self.curl(path)} {options} -o /dev/null -w %{{http_code}}"))

    def prometheus_token(self) -> str:
        return self.config.with_name("tokens.toml").read_text().split('"')[1]

    def erase(self) -> None:
        self.run("rm -r /var/lib/rolecast /run/rolecast")

    def orders(self) -> list[str]:
        return [it["payload"] for it in self.events("kept read orders", "message")]


Step = Callable[[list[Machine]], None]


def await_healthy(machines: list[Machine]) -> None:
    """Waits until every node is ready, and sees three working electors and keepers."""
    working = re.compile(r"^rolecast_(elector|keeper)_state{.*} 1$", re.MULTILINE)

    def is_healthy(machine: Machine) -> bool:
        is_ready = machine.get("readyz") == "ready\n"
        return is_ready and len(working.findall(machine.get("metrics"))) == 6

    retry(lambda: all(map(is_healthy, machines)))


def install(machines: list[Machine]) -> None:
    files, secrets, _ = blocks("Install")
    for machine in machines:
        machine.run(files)
        text, line = machine.config.read_text(), '\nelector = "{}/3"\n'
        assert line.format(1) in text
        machine.config.write_text(text.replace(line.format(1), line.format(machine.seat)))
    machines[0].run(secrets)
    for machine in machines[1:]:
        for name in SECRETS:
            shutil.copy(machines[0].config.with_name(name), machine.config.parent)


def start(machines: list[Machine]) -> None:
    for machine in machines:
        machine.start()
    await_healthy(machines)


def run_steps(network: str, steps: Sequence[Step]) -> None:
    """Runs the steps on three machines of their own."""
    shell(f"ip link add {network} type bridge && ip link set {network} up")
    with Lab() as lab:
        # Each machine has a daemon at the default socket.
        del lab.env["ROLECAST_ATTACH"]
        machines = [Machine(lab, network, seat) for seat in (1, 2, 3)]
        try:
            for function in (install, *steps):
                with step(f"{network}: {function.__name__}"):
                    function(machines)
        except Exception as error:
            for log in (machine.log for machine in machines if machine.log.exists()):
                error.add_note(f"-- {log.parent.name}\n{log.read_text()[-3000:]}")
            raise
        finally:
            # Its nodes would take processor time from the other networks.
            for machine in machines:
                run(*machine.enter, "systemctl", "kill", "-s", "KILL", "rolecast", code=None)


@contextmanager
def isolated_lab(path: str, tools: Sequence[str]) -> Iterator[Lab]:
    """Starts the script again in namespaces, and makes a lab its home and current directory."""
    for tool in tools:
        if not shutil.which(tool, path=path):
            sys.exit(f"this test needs {tool}")
    # The caller's own cluster, mesh and proxy must not be reached.
    kept = {name: os.environ[name] for name in ["ROLECAST_THOROUGH"] if name in os.environ}
    isolate({"PATH": path, **kept})
    with Lab(os.path.abspath(sys.argv[1])) as lab:
        # In memory, so that a busy disk does not slow the keepers down.
        os.chdir(lab.mount_tmpfs())
        home = {"HOME": str(lab.folder), "TMPDIR": str(lab.folder)}
        os.environ.update(home)
        lab.env |= home
        yield lab


def main(networks: dict[str, list[Step]]) -> int:
    """Runs the steps of each network, or of those that the arguments name, side by side."""
    if len(sys.argv) < 2 or set(sys.argv[2:]) - set(networks) or os.geteuid() != 0:
        sys.exit(f"usage, as root: {sys.argv[0]} ROLECAST [{' | '.join(networks)}]...")
    path = f"/usr/local/bin:{os.environ['PATH']}:/usr/sbin:{ROOT}/target/tools/bin"
    tools = ("unshare", "nsenter", "ip", "nft", "curl", "openssl", "promtool")
    with isolated_lab(path, tools) as lab:
        shell(f"touch rolecast && mount --bind {shlex.quote(lab.rolecast)} rolecast")
        tests = {
            name: partial(run_steps, name, networks[name]) for name in sys.argv[2:] or networks
        }
        return run_tests(tests, at_once=len(tests), again=sys.argv[:2])
