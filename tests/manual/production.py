"""Follows docs/operating/production.md on three machines: `production.py ROLECAST`, as root.

incidents.py stages what can go wrong on such machines.
"""

import json
import re
import shlex
import shutil
import sys
from functools import partial
from pathlib import Path

from machines import (
    ALERTS,
    PAGE,
    ROOT,
    Machine,
    Step,
    await_healthy,
    blocks,
    main,
    retry,
    shell,
    start,
)

MONITORING = (ROOT / "docs/operating/monitoring.md").read_text()


def check_the_page_shows_the_files(_: list[Machine]) -> None:
    for heading, name in (
        ("The configuration file", "node.toml"),
        ("The systemd unit", "rolecast.service"),
    ):
        shipped = (ROOT / "contrib" / name).read_text()
        assert blocks(heading) == [shipped], f"the page differs from contrib/{name}"
    rules = re.findall(r"alert: (\w+)", ALERTS.read_text())
    assert re.findall(r"^\| `(Rolecast\w+)`", MONITORING, re.MULTILINE) == rules


def check_the_rules(_: list[Machine]) -> None:
    shutil.copy(ALERTS, ".")
    Path("rolecast.token").touch()
    Path("prometheus.yml").write_text(blocks("Monitor")[0])
    shell("promtool check rules alerts.yml && promtool check config prometheus.yml")
    tests = Path(__file__).with_name("alerts_test.yml")
    shell(f"promtool test rules {shlex.quote(str(tests))}")


def run_the_checks(machines: list[Machine]) -> None:
    printed = machines[1].run(blocks("Check that it works")[0])
    assert {"ready", "locked"} <= set(printed.splitlines()), printed
    assert "nothing is wrong among the 3 nodes, 3 electors and 3 keepers" in printed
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
    curl = partial(machine.curl, token=machine.prometheus_token())
    named = set(re.findall(r"rolecast_\w+", ALERTS.read_text() + PAGE))
    assert named
    # These exist only during an incident, or with a certificate or a credential.
    named -= {"rolecast_stuck_holder", "rolecast_packet_loss", "rolecast_expiry_seconds"}
    named -= {"rolecast_schedule_trouble", "rolecast_short_of_memory", "rolecast_elector_link_cut"}
    # Some metrics exist only for a consumer, or for a role with a limit.
    machine.run("rolecast submit reports --text monthly --keep 1h --no-wait")
    machine.run("rolecast kept limit reports 1G")

    def all_are_served() -> bool:
        text = machines[0].run(curl("metrics"))
        missing = named - set(re.findall(r"^\w+", text, re.MULTILINE))
        assert not missing, f"these metrics are not served: {missing}"
        return True

    retry(all_are_served)
    refused = machines[0].run(curl("v1/roles/orders/messages") + " -d forged")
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

    victim = machines[retry(leaders)[0] - 1]
    owner, rival = (machine for machine in machines if machine is not victim)
    # The command holds the lock until its input ends.
    command = "rolecast lock cron --lease 20s -- sh -c 'echo $ROLECAST_FENCE; cat'"
    lock = owner.spawn(command)
    fence = int(lock.expect(str.isdigit))
    victim.run("rolecast send orders second --keep 1h")
    victim.run("ip link set eth0 down; systemctl kill -s KILL rolecast")

    assert retry(rival.orders) == ["first", "second"]
    owners = retry(lambda: rival.events("owners", "owner"))
    assert {it["role"]: it["fence"] for it in owners}["cron"] == fence, owners
    assert rival.run("rolecast lock cron --no-wait -- true || echo $?") == "75\n"
    lock.close_input()
    assert lock.wait() == 0, lock.tail()
    assert int(rival.run("rolecast lock cron -- printenv ROLECAST_FENCE")) > fence

    victim.erase()
    victim.run("ip link set eth0 up")
    victim.start()
    # A keeper is ready only when it has copied every message.
    retry(lambda: victim.get("readyz"))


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
    retry(lambda: restored.run(dry_run))
    restored.run(recover)
    for machine in machines:
        retry(partial(machine.get, "readyz"))
    # The second message is newer than the backup.
    assert retry(machines[0].orders) == ["first"]


STEPS: list[Step] = [
    check_the_page_shows_the_files,
    check_the_rules,
    start,
    run_the_checks,
    connect_a_worker,
    scrape_the_metrics,
    back_up,
    upgrade_one_machine,
    lose_one_machine,
    lose_all_machines,
]

if __name__ == "__main__":
    sys.exit(main({"page": STEPS}))
