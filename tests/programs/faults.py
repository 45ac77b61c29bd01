"""Scripts that misbehave, and machines in their ordinary bad states."""

import contextlib
import json
import os
import resource
import signal
import socket
import time
from collections.abc import Iterator
from pathlib import Path

from harness import Skip, eventually
from machine import Machine

APP = '[program.app]\ncommand = ["./app"]\nroles = ["app"]\n'
ASK = ("request", "app", "x", "--wait", "30s", "--timeout", "30s")
SLEEPS = '[program.app]\ncommand = ["sleep", "600"]\n'


def build(machine: Machine, says: str, name: str = "app") -> None:
    machine.script(name, f"exec rolecast listen app --reply-with 'echo {says}'")


def test_a_container_stops_its_programs_in_reverse_order(machine: Machine) -> None:
    on_term = "sleep $1; echo $ROLECAST_PROGRAM >>stopped; exit"
    machine.script("server", f"trap '{on_term}' TERM; while :; do sleep 0.1; done")
    machine.configure("""[program.db]
command = ["./server", "0"]
[program.web]
command = ["./server", "1"]
after = ["db"]
""")
    machine.start_daemon(before=["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"])
    machine.ready("web")
    pid = machine.daemon.pid
    os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), signal.SIGTERM)
    assert machine.daemon.wait() == 0
    assert (machine.folder / "stopped").read_text() == "web\ndb\n"


def test_no_process_escapes(machine: Machine) -> None:
    machine.script("app", "(env -i setsid sleep 601 &); exec sleep 600")
    machine.script("forks", "(env -i setsid sleep 602 &)")
    machine.configure(
        '[program.app]\ncommand = ["./app"]\n[program.forks]\ncommand = ["./forks"]\n'
    )
    machine.start_daemon()
    machine.ready("app")
    assert "must stay in the foreground" in machine.failure("forks")
    eventually(lambda: machine.pids("sleep\x00601"))
    machine.restart_daemon(signal.SIGKILL)
    assert machine.pids("sleep\x00601")
    machine.ok("stop", "--all")
    assert not machine.pids("sleep\x0060")


def test_revert_works_after_a_build_in_place_and_a_failed_reload_stays_undone(
    machine: Machine,
) -> None:
    build(machine, "old")
    machine.configure(APP)
    machine.start_daemon()
    machine.ready("app")
    build(machine, "new")
    machine.ok("deploy", "app", "app")
    assert machine.ok(*ASK) == "new"
    machine.ok("revert", "app")
    assert machine.ok(*ASK) == "old"
    machine.configure(APP.replace("./app", "false"))
    machine.fails("stays as it was", "reload")
    pids = machine.ready("app")
    machine.restart_daemon()
    assert machine.ready("app") == pids


def test_a_switched_link_reserves_slot(machine: Machine) -> None:
    for release in "123":
        build(machine, release, f"{release}/app")
        machine.configure(APP, f"{release}/node.toml")
    current = machine.folder / "current"
    current.symlink_to("1")
    machine.start_daemon("current/node.toml")
    machine.ready("app")
    for release, command in [("2", ["reload"]), ("3", ["restart", "app"])]:
        current.unlink()
        current.symlink_to(release)
        machine.ok(*command)
        assert machine.ok(*ASK) == release


def test_a_restart_goes_back_from_a_broken_release_or_build(machine: Machine) -> None:
    machine.script("good/app", "echo good >ran; exec sleep 600")
    machine.script("bad/app", "exit 1")
    current = machine.folder / "current"
    current.symlink_to("good")
    machine.configure('[program.app]\ncommand = ["current/app"]\n')
    machine.start_daemon()
    machine.ready("app")

    def assert_goes_back() -> None:
        (machine.folder / "ran").unlink()
        machine.fails("stays as it was", "restart", "app")
        assert machine.status("app")["state"] == "ready" and (machine.folder / "ran").exists()

    current.unlink()
    current.symlink_to("bad")
    assert_goes_back()
    current.unlink()
    current.symlink_to("good")
    machine.script("good/app", "exit 1")
    assert_goes_back()


def test_data_is_copied_to_another_machine_and_few_versions_are_kept(machine: Machine) -> None:
    machine.env["XDG_CONFIG_HOME"] = str(machine.folder / "config")
    key = machine.ok("operator", "new")
    key = next(word for word in key.replace('"', " ").split() if len(word) == 64)
    build(machine, "$(cat $ROLECAST_DATA/deep/word)")
    machine.configure(f'host = "far"\noperators = ["{key}"]\n{APP}keep-versions = 2\n')
    machine.start_daemon()
    machine.ready("app")
    for word in ("first", "second"):
        machine.install("data/deep/word", word)
        machine.ok("deploy", "app", "--data", "data", "--copy", "--on", "far")
    assert machine.ok(*ASK) == "second"
    machine.ok("revert", "app")
    assert machine.ok(*ASK) == "first"
    machine.fails("no earlier version", "revert", "app")


def test_a_full_disk_and_a_deleted_socket_double_no_instance(machine: Machine) -> None:
    state = machine.mount_tmpfs("state", size="1m")
    machine.configure(SLEEPS)
    machine.start_daemon(before=["sh", "-c", 'exec "$@" >/dev/full', "sh"])
    first = machine.ready("app")
    with contextlib.suppress(OSError):
        (state / "ballast").write_bytes(bytes(2 << 20))
    os.kill(first[0], signal.SIGKILL)
    eventually(lambda: machine.ready("app") != first)
    second = machine.ready("app")
    (machine.folder / "host.sock").unlink()
    assert machine.ready("app") == second
    machine.restart_daemon(signal.SIGKILL)
    assert machine.ready("app") == second == machine.pids("sleep\x00600")


def mount_disk(machine: Machine, name: str) -> Path:
    """Mounts a file system that can be frozen, which a tmpfs cannot."""
    path = machine.folder / name
    path.mkdir()
    script = f"truncate -s 16M image && mkfs.ext4 -q image && mount -o loop image {name}"
    if machine.run("sh", "-c", script, code=None).returncode != 0:
        raise Skip("no loop device can be mounted")
    machine.callback(machine.run, "umount", "--lazy", path)
    return path


@contextlib.contextmanager
def hanging(machine: Machine, disk: Path) -> Iterator[None]:
    """Holds up every write, so that not even an exit ends the thread that waits."""
    machine.run("fsfreeze", "--freeze", disk)
    try:
        yield
    finally:
        machine.run("fsfreeze", "--unfreeze", disk)


def test_a_program_is_restarted_while_its_log_hangs(machine: Machine) -> None:
    disk = mount_disk(machine, "state")
    machine.script("app", "while echo tick; do echo >>ticks; sleep 0.1; done")
    machine.configure('[program.app]\ncommand = ["./app"]\n')
    machine.start_daemon()
    first = machine.ready("app")
    ticks = machine.folder / "ticks"
    with hanging(machine, disk):
        before = ticks.stat().st_size
        eventually(lambda: ticks.stat().st_size > before + 2, "output that waits for the disk")
        os.kill(first[0], signal.SIGKILL)
        eventually(lambda: machine.ready("app") != first)
        eventually(lambda: "state of app has waited" in machine.attempt("doctor").stdout)
    eventually(lambda: machine.attempt("doctor").returncode == 0)


def test_an_elector_whose_disk_hangs_is_named(machine: Machine) -> None:
    disk = mount_disk(machine, "state")
    machine.configure('elector = "1/1"\n')
    machine.start_daemon()
    machine.ok("lock", "short", "--", "true")
    with hanging(machine, disk):
        machine.start("rolecast", "lock", "long", "--lease", "60s", "--", "true")
        eventually(lambda: "directory does not answer" in machine.attempt("doctor").stdout)
    eventually(lambda: machine.attempt("doctor").returncode == 0)


def test_a_killed_keeper_drains_a_full_disk_that_also_has_its_state(machine: Machine) -> None:
    state = machine.mount_tmpfs("state", size="64m")
    machine.configure('elector = "1/1"\nstore = "state/kept"\n')
    machine.start_daemon()
    machine.ok("send", "orders", "17 shoes", "--keep", "1h", "--wait", "60s")
    machine.daemon.stop(signal.SIGKILL)
    with contextlib.suppress(OSError):
        (state / "ballast").write_bytes(bytes(64 << 20))
    machine.start_daemon()
    assert "17 shoes" in machine.ok("kept", "read", "orders", "--wait", "20s")


def test_a_read_only_store_is_refused_and_does_not_count_as_damaged(machine: Machine) -> None:
    machine.configure('elector = "1/1"\nstore = "kept"\n')
    machine.start_daemon()
    machine.ok("send", "orders", "17 shoes", "--keep", "1h", "--wait", "60s")
    machine.daemon.stop()
    store = machine.folder / "kept"
    segment = min(file for file in store.iterdir() if file.name != "store")
    for path in [store, segment]:
        machine.run("mount", "-o", "bind,ro", path, path)
        try:
            ended = machine.attempt("node", "--config", "node.toml")
        finally:
            machine.run("umount", path)
        assert ended.returncode != 0 and "Read-only file system" in ended.stderr, ended
        assert "damaged" not in ended.stderr, ended
    machine.start_daemon()
    assert "17 shoes" in machine.ok("kept", "read", "orders", "--wait", "60s")


def test_idle_connections_leave_files_for_supervision(machine: Machine) -> None:
    port = machine.port()
    machine.configure(f'http = "127.0.0.1:{port}"\n{SLEEPS}')
    machine.start_daemon(before=["prlimit", "--nofile=200:200"])
    first = machine.ready("app")
    with contextlib.ExitStack() as idle:
        for _ in range(250):
            idle.enter_context(socket.create_connection(("127.0.0.1", port)))
        os.kill(first[0], signal.SIGKILL)
        eventually(lambda: machine.ready("app") != first)


def test_another_user_gets_its_files_and_its_log_and_no_more(machine: Machine) -> None:
    lines = "echo first; echo $(ls /proc/$$/fd/7 2>&-)second >/dev/stderr; exec sleep 600"
    machine.script("app", lines)
    machine.script("next", lines)
    machine.script("private", "exec sleep 601", "700")
    machine.configure("""[program.app]
command = ["./app"]
user = "nobody"
replace = "start-first"
[program.own]
command = ["./app"]
replace = "start-first"
""")
    machine.start_daemon(before=["sh", "-c", 'umask 027; exec "$@" 7<mesh.secret', "sh"])
    machine.ready("app")
    eventually(lambda: machine.ok("logs", "app").split(), until=["first", "second"].__eq__)
    machine.ok("deploy", "app", "next")
    machine.ok("deploy", "own", "private")
    (copy,) = [file for file in machine.folder.glob("state/programs/own/**/private")]
    assert copy.stat().st_mode & 0o777 == 0o700


def test_a_user_that_is_removed_is_detached(machine: Machine) -> None:
    machine.configure(f'attach-users = ["nobody"]\n{SLEEPS}')
    machine.start_daemon()
    machine.start("rolecast", "listen", "app", "--reply", "here", user="nobody")
    assert machine.ok(*ASK) == "here"
    machine.configure(SLEEPS)
    machine.ok("reload")
    eventually(lambda: machine.attempt("request", "app", "x", "--timeout=2s").returncode == 1)


def test_messages_name_the_cause(machine: Machine) -> None:
    machine.script("app", "exec sleep 600")
    machine.configure("""[program.bare]
command = ["app"]
[program.path]
command = ["sleep", "600"]
env = { PATH = "/opt/bin:$PATH" }
""")
    machine.start_daemon()
    assert '"./app"' in machine.failure("bare")
    machine.ready("path")


def test_a_restriction_holds_when_the_daemon_has_one_file_left(machine: Machine) -> None:
    listen = "rolecast listen other --json >said 2>&1"
    machine.script("app", f"until [ -e go ]; do sleep 0.1; done; {listen}; exec sleep 600")
    machine.configure('[program.app]\ncommand = ["./app"]\nmay = ["allowed"]\n')
    machine.start_daemon()
    machine.ready("app")
    pid, said = machine.daemon.pid, machine.folder / "said"
    looks = []
    for _ in range(3):
        time.sleep(0.05)
        looks.append(set(map(int, os.listdir(f"/proc/{pid}/fd"))))
    first_free = min(set(range(1_000)) - set.intersection(*looks))
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (first_free + 1, limits[1]))
    (machine.folder / "go").touch()
    assert '"event":"error"' in eventually(said.read_text, despite=FileNotFoundError)


def test_a_cgroup_finds_what_a_killed_guardian_has_left(machine: Machine) -> None:
    mounts = [line.split() for line in Path("/proc/mounts").read_text().splitlines()]
    writable = [mount[1] for mount in mounts if mount[2] == "cgroup2" and "rw" in mount[3][:2]]
    if not writable:
        raise Skip("no cgroup of version 2 can be made here")
    own = Path("/proc/self/cgroup").read_text().split("0::/")[1].strip()
    cgroup = Path(writable[0], own, machine.folder.name)
    cgroup.mkdir()
    machine.script("app", "(env -i setsid sleep 601 &); exec sleep 600")
    machine.configure('[program.app]\ncommand = ["./app"]\n')
    try:
        machine.start_daemon(before=["sh", "-c", f'echo 0 >{cgroup}/cgroup.procs; exec "$@"', "sh"])
        (main,) = machine.ready("app")
        (escaped,) = machine.pids("sleep\x00601")
        guardian = Path(f"/proc/{main}/stat").read_text().rsplit(")")[-1].split()[1]
        os.kill(int(guardian), signal.SIGKILL)
        eventually(lambda: escaped not in machine.pids())
        machine.ok("stop", "app")
        assert not list(cgroup.glob("program-*"))
    finally:
        machine.kill_all()
        eventually(lambda: "populated 0" in (cgroup / "cgroup.events").read_text())
        for directory in [*cgroup.glob("program-*"), cgroup]:
            directory.rmdir()


def test_an_attached_process_is_back_after_two_days_of_suspend(machine: Machine) -> None:
    (library,) = Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1")
    machine.install("clock", "+0\n")
    clock = {
        "LD_PRELOAD": str(library),
        "FAKETIME_TIMESTAMP_FILE": str(machine.folder / "clock"),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }
    machine.env.update(clock)
    build(machine, "awake")
    machine.configure(APP)
    machine.start_daemon()
    pids = machine.ready("app")
    machine.install("clock", "+2d\n")
    time.sleep(4)
    # A new link checks the certificate, which was for one day.
    direct = ["--secret-file", "mesh.secret", "--seed"]
    members = map(json.loads, machine.ok("members", "--json").splitlines())
    address = next(member["addr"] for member in members if "app" in member.get("roles", []))
    assert machine.ok(*ASK, *direct, address) == "awake"
    assert machine.ready("app") == pids


def test_a_failed_deploy_quotes_the_version_that_has_failed(machine: Machine) -> None:
    machine.script("app", "while sleep 0.01; do echo fine; done")
    machine.script("broken", "echo no such module; sleep 0.2; exit 1")
    machine.configure('[program.app]\ncommand = ["./app"]\nreplace = "start-first"\n')
    machine.start_daemon()
    machine.ready("app")
    machine.fails("no such module", "deploy", "app", "broken")
