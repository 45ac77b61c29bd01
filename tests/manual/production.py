"""Follows docs/production.md on three machines: `production.py ROLECAST`, as root.

A machine is a network namespace and a mount namespace. The commands come from the page.
A small script stands in for systemctl, and runs the lines of the installed unit.
The test runs in namespaces of its own, so its processes, links and mounts end with it.
"""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/production.md").read_text()
ALERTS = ROOT / "contrib/alerts.yml"
SECRETS = ("mesh.secret", "admin.token", "tokens.toml")
PATIENCE_S = 60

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


def eventually(holds: Callable[[], T]) -> T:
    """Repeats a check until it returns a true value without a failed assertion."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            value = holds()
            assert value, "it did not happen within a minute"
            return value
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.1)


def blocks(heading: str) -> list[str]:
    """The code blocks of one section of the page."""
    section = PAGE.split(f"# {heading}\n")[1].split("\n##")[0]
    return re.findall(r"^```\w+\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)


def shell(script: str, before: tuple[str, ...] = ()) -> str:
    ended = subprocess.run(
        [*before, "bash", "-euo", "pipefail", "-c", script],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert ended.returncode == 0, f"{script}\n{ended.stdout}{ended.stderr}"
    return ended.stdout


class Machine:
    """Has the address 10.0.0.SEAT, and its own /etc, /run, /var/lib and /usr/local/bin."""

    def __init__(self, seat: int) -> None:
        self.seat = seat
        self.path = Path(f"machine{seat}").resolve()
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
        self.holder = subprocess.Popen(
            ["unshare", "--net", "--mount", "sh", "-c", "echo; exec cat"],
            cwd=self.path,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert self.holder.stdout and self.holder.stdout.readline()
        pid = self.holder.pid
        self.enter = ("nsenter", f"--target={pid}", "--net", "--mount", "--wd")
        shell(f"""
            ip link add port{seat} type veth peer name eth0 netns {pid}
            ip link set port{seat} master switch up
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

    def get(self, path: str) -> str:
        token = self.config.with_name("admin.token").read_text().strip()
        url = f"http://127.0.0.1:7480/{path}"
        return self.run(f"curl -fsS -H 'Authorization: Bearer {token}' {url}")

    def erase(self) -> None:
        self.run("rm -r /var/lib/rolecast /run/rolecast")

    def orders(self) -> list[str]:
        return [it["payload"] for it in self.events("kept read orders", "message")]


def await_healthy(machines: list[Machine]) -> None:
    """Waits until every node is ready, and sees three working electors and keepers."""
    working = re.compile(r"^rolecast_(elector|keeper)_state{.*} 1$", re.MULTILINE)

    def is_healthy(machine: Machine) -> bool:
        is_ready = machine.get("readyz") == "ready\n"
        return is_ready and len(working.findall(machine.get("metrics"))) == 6

    eventually(lambda: all(map(is_healthy, machines)))


def check_the_page_shows_the_files() -> None:
    for heading, name in (
        ("The configuration file", "node.toml"),
        ("The systemd unit", "rolecast.service"),
    ):
        shipped = (ROOT / "contrib" / name).read_text()
        assert blocks(heading) == [shipped], f"the page differs from contrib/{name}"
    rules = re.findall(r"alert: (\w+)", ALERTS.read_text())
    assert re.findall(r"^\| `(Rolecast\w+)`", PAGE, re.MULTILINE) == rules


def check_the_rules() -> None:
    shutil.copy(ALERTS, ".")
    Path("rolecast.token").touch()
    Path("prometheus.yml").write_text(blocks("Monitor")[0])
    shell("promtool check rules alerts.yml && promtool check config prometheus.yml")
    tests = Path(__file__).with_name("alerts_test.yml")
    shell(f"promtool test rules {shlex.quote(str(tests))}")


def install(machines: list[Machine]) -> None:
    files, secrets, _ = blocks("Install")
    for machine in machines:
        machine.run(files)
        text, line = machine.config.read_text(), '\nelector = "{}/3"\n'
        assert line.format(1) in text
        machine.config.write_text(
            text.replace(line.format(1), line.format(machine.seat))
        )
    machines[0].run(secrets)
    for machine in machines[1:]:
        for name in SECRETS:
            shutil.copy(machines[0].config.with_name(name), machine.config.parent)
    for machine in machines:
        machine.start()
    await_healthy(machines)


def run_the_checks(machines: list[Machine]) -> None:
    printed = machines[1].run(blocks("Check that it works")[0])
    assert {"ready", "locked"} <= set(printed.splitlines()), printed
    for machine in machines:
        assert f"10.0.0.{machine.seat}:7400" in printed, printed


def connect_a_worker(machines: list[Machine]) -> None:
    program, commands = blocks("Connect clients")
    machine = machines[1]
    machine.config.write_text(f"{machine.config.read_text()}\n{program}")
    assert machine.run(commands).endswith("HELLO")


def scrape_the_metrics(machines: list[Machine]) -> None:
    """Uses Prometheus's token, on the machine that has a program."""
    machine = machines[1]
    token = machine.config.with_name("tokens.toml").read_text().split('"')[1]
    curl = f"curl -sS -H 'Authorization: Bearer {token}' http://10.0.0.2:7480"
    named = set(re.findall(r"rolecast_\w+", ALERTS.read_text() + PAGE))
    assert named
    # Some metrics exist only for a consumer, or for a role with a limit.
    machine.run("rolecast submit reports --text monthly --keep 1h --no-wait")
    machine.run("rolecast kept limit reports 1G")

    def all_are_served() -> bool:
        text = machines[0].run(f"{curl}/metrics")
        missing = named - set(re.findall(r"^\w+", text, re.MULTILINE))
        assert not missing, f"these metrics are not served: {missing}"
        return True

    eventually(all_are_served)
    refused = machines[0].run(f"{curl}/v1/roles/orders/messages -d forged")
    assert json.loads(refused)["status"] == 403, refused
    machine.run("rolecast stop --all")


def back_up(machines: list[Machine]) -> None:
    machines[0].run("rolecast send orders first --keep 1h")
    machines[0].run(blocks("Back up")[0])
    await_healthy(machines)


def upgrade_one_machine(machines: list[Machine]) -> None:
    assert machines[0].run(blocks("Upgrade")[0]) == "ready\n"
    await_healthy(machines)


def lose_one_machine(machines: list[Machine]) -> None:
    """Kills the leading elector, and replaces it with an empty machine."""

    def leaders() -> list[int]:
        electors = machines[0].events("electors", "elector")
        return [it["seat"] for it in electors if it["state"] == "leads"]

    victim = machines[eventually(leaders)[0] - 1]
    owner, rival = (machine for machine in machines if machine is not victim)
    # The command holds the lock until its input ends.
    command = "rolecast lock cron --lease 20s -- sh -c 'echo $ROLECAST_FENCE; cat'"
    lock = subprocess.Popen(
        [*owner.enter, "timeout", str(3 * PATIENCE_S), *shlex.split(command)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    assert lock.stdout
    fence = int(lock.stdout.readline())
    victim.run("rolecast send orders second --keep 1h")
    victim.run("ip link set eth0 down; systemctl kill -s KILL rolecast")

    assert eventually(rival.orders) == ["first", "second"]
    owners = eventually(lambda: rival.events("owners", "owner"))
    assert {it["role"]: it["fence"] for it in owners}["cron"] == fence, owners
    assert rival.run("rolecast lock cron --no-wait -- true || echo $?") == "75\n"
    _, complaints = lock.communicate(timeout=PATIENCE_S)
    assert lock.returncode == 0, complaints
    assert int(rival.run("rolecast lock cron -- printenv ROLECAST_FENCE")) > fence

    victim.erase()
    victim.run("ip link set eth0 up")
    victim.start()
    # A keeper is ready only when it has copied every message.
    eventually(lambda: victim.get("readyz"))


def lose_all_machines(machines: list[Machine]) -> None:
    for machine in machines:
        machine.run("systemctl kill -s KILL rolecast")
        machine.erase()
    unpack, recover = blocks("Restore")
    restored = machines[2]
    shutil.copy(machines[0].path / "store.tar.gz", restored.path)
    restored.run(unpack)
    for machine in machines:
        machine.start()
    dry_run = recover.splitlines()[0]
    assert "--dry-run" in dry_run
    eventually(lambda: restored.run(dry_run))
    restored.run(recover)
    for machine in machines:
        eventually(partial(machine.get, "readyz"))
    # The second message is newer than the backup.
    assert eventually(machines[0].orders) == ["first"]


def follow_the_page(binary: str) -> None:
    check_the_page_shows_the_files()
    shell(f"""
        touch rolecast
        mount --bind {shlex.quote(binary)} rolecast
        ip link add switch type bridge
        ip link set switch up
    """)
    machines = [Machine(seat) for seat in (1, 2, 3)]
    with ThreadPoolExecutor() as pool:
        rules = pool.submit(check_the_rules)
        for step in (
            install,
            run_the_checks,
            connect_a_worker,
            scrape_the_metrics,
            back_up,
            upgrade_one_machine,
            lose_one_machine,
            lose_all_machines,
        ):
            began = time.monotonic()
            step(machines)
            print(f"ok {step.__name__}: {time.monotonic() - began:.1f} s", flush=True)
        rules.result()
        print("ok check_the_rules")


def run_isolated(binary: str, directory: str) -> int:
    # In memory, so that a busy disk does not slow the keepers down.
    shell(f"mount -t tmpfs tmpfs {shlex.quote(directory)}")
    os.chdir(directory)
    try:
        follow_the_page(binary)
    except Exception:  # noqa: BLE001
        for log in sorted(Path().glob("machine*/node.log")):
            print(f"-- {log}\n{log.read_text()[-3000:]}")
        print(f"{traceback.format_exc()}FAILED: python3 {__file__} {binary}")
        return 1
    return 0


def main() -> int:
    if sys.argv[1:2] == ["--isolated"] and os.getpid() == 1:
        return run_isolated(*sys.argv[2:])
    if len(sys.argv) != 2 or os.geteuid() != 0:
        sys.exit(__doc__)
    path = f"/usr/local/bin:{os.environ['PATH']}:/usr/sbin:{ROOT}/target/tools/bin"
    for tool in ("unshare", "nsenter", "ip", "curl", "openssl", "promtool"):
        if not shutil.which(tool, path=path):
            sys.exit(f"this test needs {tool}")
    unshare = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
    binary = os.path.abspath(sys.argv[1])
    with tempfile.TemporaryDirectory(prefix="rolecast-") as directory:
        command = [*unshare, sys.executable, __file__, "--isolated", binary, directory]
        # The caller's ROLECAST_* and proxy variables must not reach the machines.
        env = {"PATH": path, "HOME": directory}
        return subprocess.run(command, env=env, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
