"""Limits of memory and CPU, and the shutdown of the machine. tests/systemd has both with the real systemd."""

import contextlib
import signal
import time
from collections.abc import Iterator
from pathlib import Path

from harness import Json, Skip, eventually
from machine import Machine

ROOT = Path("/sys/fs/cgroup")
APP = '[program.app]\ncommand = ["./app"]\n'
# It takes a bounded amount, so that a limit that does not work cannot harm the machine.
ALLOCATE = "dd if=/dev/zero of=/dev/null count=1 bs="
LEAKS = f"until rm leak 2>/dev/null; do sleep 0.1; done; exec {ALLOCATE}128M"


def own_cgroup(controller: str) -> Path:
    """This process's cgroup in the hierarchy that has the controller."""
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    paths = {}
    for _, controllers, path in (line.split(":", 2) for line in lines):
        paths.update(dict.fromkeys(controllers.split(","), path.lstrip("/")))
    if controller in paths:
        return ROOT / controller / paths[controller]
    own = ROOT / paths.get("", "")
    with contextlib.suppress(OSError):
        if controller in (own / "cgroup.subtree_control").read_text().split():
            return own
    raise Skip(f"no cgroup with the {controller} controller can be made here")


@contextlib.contextmanager
def delegated(machine: Machine, controller: str) -> Iterator[tuple[Path, list[str]]]:
    """Yields a cgroup for the daemon, and the words that start a command in it."""
    cgroup = own_cgroup(controller) / machine.folder.name
    try:
        cgroup.mkdir()
    except OSError as error:
        raise Skip(f"no cgroup can be made here: {error}") from error

    def is_removed() -> bool:
        machine.kill_all()
        with contextlib.suppress(OSError):
            for directory in [*filter(Path.is_dir, cgroup.iterdir()), cgroup]:
                directory.rmdir()
        return not cgroup.exists()

    try:
        yield cgroup, ["sh", "-c", f'echo 0 >{cgroup}/cgroup.procs && exec "$@"', "sh"]
    finally:
        eventually(is_removed)


def assert_leaves_no_cgroup(machine: Machine, cgroup: Path) -> None:
    assert list(cgroup.glob("program-*"))
    machine.ok("stop", "--all")
    assert not list(cgroup.glob("program-*"))


def test_a_leak_is_killed_and_the_reason_is_shown(machine: Machine) -> None:
    machine.script("app", LEAKS)
    machine.configure(APP + 'memory-max = "32M"\n')
    with delegated(machine, "memory") as (cgroup, enter):
        machine.start_daemon(before=enter)
        first = machine.ready("app")
        assert "limit_problem" not in machine.status("app")
        (machine.folder / "leak").touch()
        assert "lack of memory (`memory-max` is 32 MiB)" in machine.failure("app")
        assert "lack of memory" in machine.ok("programs")
        assert machine.ready("app") != first
        assert_leaves_no_cgroup(machine, cgroup)


def test_a_leak_of_an_adopted_instance_is_killed_and_the_reason_is_shown(machine: Machine) -> None:
    machine.script("app", LEAKS)
    machine.configure(APP + 'memory-max = "32M"\n')
    with delegated(machine, "memory") as (cgroup, enter):
        machine.start_daemon(before=enter)
        first = machine.ready("app")
        machine.restart_daemon(signal.SIGKILL, before=enter)
        assert machine.ready("app") == first
        (machine.folder / "leak").touch()
        assert "lack of memory" in machine.failure("app")
        assert machine.ready("app") != first
        assert_leaves_no_cgroup(machine, cgroup)


def test_a_changed_limit_replaces_instances_or_is_rolled_back(machine: Machine) -> None:
    machine.script("app", f"{ALLOCATE}32M && exec rolecast listen app")
    program = APP + 'roles = ["app"]\n'
    machine.configure(program)
    with delegated(machine, "memory") as (cgroup, enter):
        machine.start_daemon(before=enter)
        unlimited = machine.ready("app")
        machine.configure(program + 'memory-max = "256M"\n')
        machine.ok("reload")
        assert machine.ready("app") != unlimited
        machine.configure(program + 'memory-max = "16M"\n')
        ended = machine.attempt("reload")
        assert ended.returncode == 1, ended
        assert "lack of memory" in ended.stderr and "stays as it was" in ended.stderr
        machine.ready("app")
        assert_leaves_no_cgroup(machine, cgroup)


def test_a_busy_loop_is_throttled_and_its_usage_is_shown(machine: Machine) -> None:
    machine.script("app", "while :; do :; done")
    machine.configure(APP + 'cpu-max = "5%"\n')

    def usage() -> Json:
        return dict(machine.status("app")["processes"][0]["usage"])

    with delegated(machine, "cpu") as (cgroup, enter):
        began = time.monotonic()
        machine.start_daemon(before=enter)
        machine.ready("app")
        (stat,) = cgroup.glob("program-*/cpu.stat")
        eventually(lambda: "nr_throttled 0\n" not in stat.read_text())
        eventually(lambda: usage()["cpu_ms"] >= 100)
        # A loaded machine can only lower the share.
        assert usage()["cpu_ms"] / 1000 < 0.1 * (time.monotonic() - began)
        assert 100_000 < usage()["memory_bytes"] < 100_000_000
        assert "app/1" in machine.ok("programs")
        assert_leaves_no_cgroup(machine, cgroup)


def test_a_limit_that_cannot_apply_is_reported(machine: Machine) -> None:
    machine.script("app", "exec sleep 600")
    machine.configure(APP + 'memory-max = "64M"\ncpu-max = 0.5\n')
    hide = f'mount -t tmpfs -o ro tmpfs {ROOT} && exec "$@"'
    machine.start_daemon(before=["unshare", "--mount", "sh", "-c", hide, "sh"])
    machine.ready("app")
    problem = machine.status("app")["limit_problem"]
    assert "`memory-max` does not apply" in problem and "Delegate=yes" in problem
    assert problem in machine.ok("programs")
    eventually(lambda: problem in machine.daemon.output())


def test_an_invalid_limit_is_refused_with_an_example(machine: Machine) -> None:
    invalid = {
        ("memory-max", '"512M"'): ['"lots"', '"1M"', "512", "-1", '"50%"', "true"],
        ("cpu-max", '"50%"'): ['"half"', "0", "-1", '"0%"', '"500m"', "nan", "true"],
    }
    for (key, example), values in invalid.items():
        for value in values:
            machine.configure(f"{APP}{key} = {value}\n")
            ended = machine.attempt("node", "--config", "node.toml")
            assert ended.returncode == 2, ended
            assert f"`{key}` should be" in ended.stderr and example in ended.stderr


def test_a_shutdown_stops_programs_in_reverse_order_and_a_restart_does_not(
    machine: Machine,
) -> None:
    on_term = "sleep $1; echo $ROLECAST_PROGRAM >>stopped; exit"
    machine.script("server", f"trap '{on_term}' TERM; while :; do sleep 0.1; done")
    machine.configure("""[program.db]
command = ["./server", "0"]
[program.web]
command = ["./server", "0.5"]
after = ["db"]
""")
    stopped = machine.folder / "stopped"

    def set_system_state(state: str) -> None:
        # The real command also fails in every state but `running`.
        answer = f'[ "$*" = is-system-running ] && echo {state}; exit 1'
        machine.script("bin/systemctl", answer)

    machine.start_daemon()
    first = machine.ready("web")
    # This daemon is no service of systemd.
    set_system_state("stopping")
    machine.env["INVOCATION_ID"] = "1"
    machine.restart_daemon()
    set_system_state("degraded")
    machine.restart_daemon()
    assert machine.ready("web") == first and not stopped.exists()

    set_system_state("stopping")
    assert machine.daemon.stop() == 0
    assert not machine.pids("./server")
    assert stopped.read_text() == "web\ndb\n"
    machine.start_daemon()
    assert machine.ready("web") != first
