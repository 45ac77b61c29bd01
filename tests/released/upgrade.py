"""Upgrades a mesh from the release to this version: `upgrade.py RELEASED_ROLECAST ROLECAST`.

It follows "Upgrade to another protocol" in docs/operating/upgrades.md: three keepers stop, and this
version starts on their directories. One node of the release is left running, and has to be refused.
"""

import argparse
import os
import signal
import sys
from functools import partial

from harness import Json, Lab, Node, eventually, run_tests, step

ORDERS = [f"order {number}" for number in range(300)]
PROCESSED = 100
CONFIGURATION = """
attach = "host.sock"
[program.app]
command = ["./first"]
roles = ["app"]
[program.leftover]
command = ["./rolecast", "listen", "leftover", "--reply", "here"]
"""


class Mesh:
    """Three keepers, of which the first supervises a program, and a node without a seat."""

    def __init__(self, lab: Lab, rolecast: str) -> None:
        self.lab = lab
        self.installed = lab.folder / "rolecast"
        lab.rolecast = str(self.installed)
        lab.env["ROLECAST_ATTACH"] = str(lab.folder / "host.sock")
        self.install(rolecast)
        for version in ("first", "second"):
            script = f"#!/bin/sh\nexec {self.installed} listen app --reply {version}\n"
            lab.write(version, script, 0o700)
        self.keepers = [self._keeper(1, "--config", lab.write("node.toml", CONFIGURATION))]
        self.keepers += [self._keeper(seat, seed=self.keepers[0]) for seat in (2, 3)]
        self.straggler = Node(lab, name="straggler", seed=self.keepers[0])

    def _keeper(self, seat: int, *flags: object, seed: Node | None = None) -> Node:
        own = ["--elector", f"{seat}/3", "--store", f"store-{seat}", *flags]
        return Node(self.lab, *own, name=f"keeper-{seat}", seed=seed)

    def install(self, rolecast: str) -> None:
        """Makes this the command that every later process runs."""
        self.installed.unlink(missing_ok=True)
        self.installed.symlink_to(rolecast)
        self.release = self.lab.run(rolecast, "--version").stdout.split()[1]

    def start(self) -> None:
        for keeper in self.keepers:
            keeper.start()
        eventually(
            lambda: all(it.call("GET /readyz?restart=true").status == 200 for it in self.keepers),
            "all electors and keepers to work",
        )

    def stop(self) -> None:
        for keeper in self.keepers:
            keeper.process.send_signal(signal.SIGTERM)
        assert [keeper.process.wait() for keeper in self.keepers] == [0, 0, 0]

    def run(self, command: str, *arguments: str, **options: object) -> str:
        """Runs a command, such as `kept read`, that joins the mesh with the secret."""
        words = [*command.split(), *self.keepers[0].joining, *arguments]
        return self.lab.run(self.installed, *words, **options).stdout

    def get(self, path: str) -> Json:
        response = self.keepers[0].call(f"GET {path}")
        assert response.status == 200, response
        return dict(response.json())

    def ask_daemon(self, *arguments: str, code: int | None = 0) -> str:
        return self.lab.run(self.installed, *arguments, code=code).stdout

    def await_program(self, version: str) -> None:
        eventually(
            lambda: self.run("request", "app", "?", code=None).strip(),
            f"a reply of the {version} version",
            until=lambda reply: reply == version,
        )

    def fence(self) -> int:
        return int(self.run("lock", "migration", "--", "sh", "-c", "echo $ROLECAST_FENCE"))

    def consume(self, count: int) -> list[str]:
        """Processes the next messages of a consumer, and returns their payloads."""
        node, payloads = self.keepers[0], []
        for _ in range(count):
            taken = node.call("POST /v1/queues/orders/take?as=billing&in_order=true&wait=30")
            assert taken.status == 200, taken
            payloads.append(taken.json()["payload"])
            assert node.call(f"POST /v1/jobs/{taken.json()['job']}/done").status == 204
        return payloads

    def schedule(self) -> Json:
        schedule = self.get("/v1/schedules/nightly")
        return {name: schedule[name] for name in ("queue", "cron", "zone", "payload")}

    def request_as(self, guest: str) -> str:
        """Asks the program with a credential, and returns the reply or the error."""
        joining = ["--credential", f"{guest}.credential", "--seed", self.keepers[1].address]
        ended = self.lab.run(self.installed, "request", "app", "?", *joining, code=None)
        return ended.stderr if ended.returncode else ended.stdout.strip()


def store_messages(mesh: Mesh) -> None:
    """Stores a backlog, of which a consumer processes a part."""
    mesh.run("send", "orders", "--keep", "1h", "--id", "orders", input="\n".join(ORDERS))
    assert mesh.consume(PROCESSED) == ORDERS[:PROCESSED]


def check_messages(mesh: Mesh) -> None:
    # The ids are stored too, so this adds nothing.
    mesh.run("send", "orders", "--keep", "1h", "--id", "orders", input="\n".join(ORDERS))
    mesh.run("send", "orders", "last", "--keep", "1h")
    rest = [*ORDERS[PROCESSED:], "last"]
    assert mesh.consume(len(rest)) == rest


def issue_credentials(mesh: Mesh) -> None:
    for guest in ("shop", "thief"):
        rights = ["--name", guest, "--send", "app", "--out", f"{guest}.credential"]
        mesh.lab.run(mesh.installed, "credential", "new", *rights, "--secret-file", "mesh.secret")
    mesh.run("credential revoke", "thief.credential")
    check_credentials(mesh)


def check_credentials(mesh: Mesh) -> None:
    assert mesh.request_as("shop") == "second"
    refusal = mesh.request_as("thief")
    assert "revoked" in refusal, refusal


def check_refusal(mesh: Mesh, earlier: str) -> None:
    def names_both(line: str) -> bool:
        return earlier in line and mesh.release in line

    mesh.keepers[0].process.expect(names_both)
    members = {member["node"] for member in mesh.get("/v1/members")["members"]}
    assert mesh.straggler.process.code is None, "the node of the release has exited"
    assert mesh.straggler.id not in members, "the node of the release has joined"


def upgrade(mesh: Mesh, rolecast: str) -> None:
    earlier = mesh.release
    with step(f"a mesh of {earlier} stores its data"):
        mesh.start()
        mesh.straggler.start().await_ready()
        mesh.await_program("first")
        mesh.ask_daemon("deploy", "app", "second")
        store_messages(mesh)
        ticket = mesh.run("submit", "shout", "--text", "hi", "--keep", "1h", "--no-wait").strip()
        timing = ["--cron", "0 3 29 2 *", "--zone", "Europe/Amsterdam"]
        mesh.run("schedule set", "nightly", "--queue", "shout", "--text", "report", *timing)
        schedule = mesh.schedule()
        fence = max(mesh.fence() for _ in range(3))
        issue_credentials(mesh)
        ids = [keeper.id for keeper in mesh.keepers]

    with step("it stops, and this version starts on its directories"):
        # The operator forgets the other program, which outlives its daemon.
        mesh.ask_daemon("stop", "app")
        mesh.stop()
        mesh.install(rolecast)
        mesh.start()
        mesh.ask_daemon("start", "app")

    with step("a supervised program of the release is replaced"):
        eventually(
            lambda: mesh.run("request", "leftover", "?", code=None).strip() == "here",
            "a reply of the program that was left running",
        )

    with step("everything that was stored is there"):
        assert [keeper.id for keeper in mesh.keepers] == ids
        mesh.await_program("second")
        check_messages(mesh)
        worker = ["work", "shout", "--with", "tr a-z A-Z", *mesh.keepers[0].joining]
        mesh.lab.start(mesh.installed, *worker, name="worker")
        assert mesh.run("result", ticket).strip() == "HI"
        assert mesh.schedule() == schedule
        assert mesh.fence() > fence
        check_credentials(mesh)
        mesh.ask_daemon("revert", "app")
        mesh.await_program("first")

    with step(f"the remaining node of {earlier} is refused"):
        check_refusal(mesh, earlier)


def check(args: argparse.Namespace) -> None:
    with Lab() as lab:
        mesh = Mesh(lab, args.released)
        try:
            upgrade(mesh, args.rolecast)
        finally:
            # The program would outlive its daemon.
            mesh.ask_daemon("stop", "--all", code=None)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("released", type=os.path.abspath, help="the command of the release")
    parser.add_argument("rolecast", type=os.path.abspath, help="the command to test")
    return run_tests({"an upgrade": partial(check, parser.parse_args())})


if __name__ == "__main__":
    sys.exit(main())
