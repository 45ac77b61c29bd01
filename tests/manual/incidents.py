"""Causes real incidents, and checks what an operator is told: `incidents.py ROLECAST`, as root.

Each incident names all alerts that fire within two minutes, and all findings of `rolecast doctor`.
promtool evaluates contrib/alerts.yml over real scrapes of the three nodes.
A scrape is repeated to stretch time, so the series contain only values that a node has served.
Each incident ends with its remedy, after which the mesh must be healthy again.
"""

import json
import re
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from machines import (
    ALERTS,
    Machine,
    Step,
    await_healthy,
    eventually,
    main,
    shell,
    start,
)

SCRAPE_INTERVAL_S = 15
SCRAPE_TIMEOUT_S = 10
TWO_MINUTES = 120 // SCRAPE_INTERVAL_S
# After a power cut, an elector that reaches no other one becomes ready in about 20 s.
STAYS_UNREADY_S = 25
REVOCATION_ATTEMPTS = 5
STRICT = "readyz?restart=true"

# The value of each series, from one scrape of every node.
Scrape = dict[str, str]


def scrape_node(machine: Machine) -> Scrape:
    """Adds the labels and the series `up`, as Prometheus does."""
    target = f'job="rolecast",instance="10.0.0.{machine.seat}:7480"'
    curl = machine.curl("metrics", machine.prometheus_token())
    try:
        text = machine.run(f"{curl} --fail --max-time {SCRAPE_TIMEOUT_S}")
    except AssertionError:
        return {f"up{{{target}}}": "0"}
    samples = re.findall(r"^(\w+)(?:{(.*)})? (\S+)$", text, re.MULTILINE)
    series = {f"{name}{{{target},{labels}}}": value for name, labels, value in samples}
    return {f"up{{{target}}}": "1", **series}


def scrape(machines: list[Machine]) -> Scrape:
    with ThreadPoolExecutor() as pool:
        nodes = pool.map(scrape_node, machines)
    return {series: value for node in nodes for series, value in node.items()}


def check_alerts(timeline: list[Scrape], expected: list[str]) -> None:
    """Checks which alerts fire at any time. A name is listed once for each set of labels."""
    inputs = [
        {
            "series": series,
            "values": " ".join(scraped.get(series, "stale") for scraped in timeline),
        }
        for series in sorted(set().union(*timeline))
    ]
    samples = [
        {"labels": f'{{alertname="Rolecast{name}"}}', "value": count}
        for name, count in Counter(expected).items()
    ]
    fired = {
        "expr": 'count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))',
        "eval_time": f"{(len(timeline) - 1) * SCRAPE_INTERVAL_S}s",
        "exp_samples": samples,
    }
    interval = f"{SCRAPE_INTERVAL_S}s"
    test = {"interval": interval, "input_series": inputs, "promql_expr_test": [fired]}
    with tempfile.NamedTemporaryFile("w", dir=".", suffix=".yml") as file:
        # JSON is also YAML.
        json.dump(
            {
                "rule_files": [str(ALERTS)],
                "evaluation_interval": interval,
                "tests": [test],
            },
            file,
        )
        file.flush()
        shell(f"promtool test rules {Path(file.name).name}")


def check_findings(machine: Machine, expected: list[str]) -> None:
    """Checks the command and the API. A finding is written as its kind and its subject."""
    *lines, code = machine.run("set +e; rolecast doctor --json; echo $?").splitlines()
    printed = [event for event in map(json.loads, lines) if event["event"] == "finding"]
    for findings in (printed, json.loads(machine.get("v1/findings"))["findings"]):
        found = sorted(
            f"{finding['kind']} {finding['subject']}".strip() for finding in findings
        )
        assert found == sorted(expected), (
            f"expected {expected}, found {found} in {findings}"
        )
    assert int(code) == (1 if expected else 0), f"the doctor's exit code is {code}"


def scrape_healthy(machines: list[Machine]) -> Scrape:
    """Waits until there is no finding and no alert."""

    def attempt() -> Scrape:
        assert machines[0].get(STRICT) == "ready\n"
        check_findings(machines[0], [])
        scraped = scrape(machines)
        check_alerts([scraped] * (1 + TWO_MINUTES), [])
        return scraped

    return eventually(attempt)


class Incident:
    """Is created while the mesh is healthy. The first machine is the operator's."""

    def __init__(self, machines: list[Machine]) -> None:
        self.machines = machines
        self.before = scrape_healthy(machines)

    def expect(self, alerts: list[str], findings: list[str]) -> Scrape:
        """Waits until exactly these are reported, two minutes after the last healthy scrape."""

        def attempt() -> Scrape:
            check_findings(self.machines[0], findings)
            during = scrape(self.machines)
            check_alerts([self.before] * 2 + [during] * TWO_MINUTES, alerts)
            return during

        return eventually(attempt)


def post_until_refused(machine: Machine, role: str, query: str, size: int) -> str:
    """Returns the body of the first refusal."""
    (machine.path / "payload").write_bytes(bytes(size))
    # curl repeats the request for each number in the fragment, which it does not send.
    curl = machine.curl(f"v1/roles/{role}/messages?{query}#[1-5000]")
    post = f"{curl} --fail-with-body --fail-early --data-binary @payload -o answer"
    return machine.run(f"{post} || cat answer")


def node_id(machine: Machine) -> str:
    return str(json.loads(machine.get("v1/node"))["node"])


@contextmanager
def cut_off(machine: Machine) -> Iterator[None]:
    """Drops the UDP packets between this machine and the others. HTTP keeps working."""
    machine.run("""nft -f - <<<'table ip cut {
        chain in { type filter hook input priority 0; iifname eth0 udp dport > 0 drop; }
        chain out { type filter hook postrouting priority 0; oifname eth0 udp dport > 0 drop; }
    }'""")
    yield
    machine.run("nft delete table ip cut")


def issue_certificate(machine: Machine, days: int) -> None:
    shell(f"""
        cd {machine.path.name}/etc/rolecast
        [[ -e https.key ]] || openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out https.key
        openssl req -x509 -key https.key -days {days} -subj /CN=rolecast -out next.pem \
            -addext subjectAltName=IP:10.0.0.{machine.seat}
        mv next.pem https.pem
    """)


def issue_credential(machine: Machine, name: str, days: int) -> None:
    secret = "--secret-file /etc/rolecast/mesh.secret"
    machine.run(
        f"rolecast credential new --name {name} --hold prices --for {days}d --out {name}.credential {secret}"
    )


def serve_https(machines: list[Machine]) -> None:
    machine = machines[2]
    issue_certificate(machine, days=90)
    keys = (
        'http-cert = "/etc/rolecast/https.pem"\nhttp-key = "/etc/rolecast/https.key"\n'
    )
    machine.config.write_text(machine.config.read_text() + keys)
    machine.url = machine.url.replace("http:", "https:")


def use_small_disks(machines: list[Machine]) -> None:
    for machine in machines:
        machine.config.write_text(machine.config.read_text().replace('"10G"', '"8M"'))
        machine.run("""
            mkdir -p /var/lib/rolecast/store
            mount -t tmpfs -o size=64M tmpfs /var/lib/rolecast/store
        """)


def locks_are_not_logged(machines: list[Machine]) -> None:
    # An overloaded machine may log a stall, so one quiet attempt is enough.
    def attempt() -> bool:
        before = [machine.log.read_text() for machine in machines]
        assert all(before), "the nodes do not write to these logs"
        for _ in range(20):
            machines[0].run("rolecast lock cron -- true")
        for machine, old in zip(machines, before):
            added = machine.log.read_text().removeprefix(old)
            assert not added, f"node {machine.seat} has logged:\n{added}"
        return True

    eventually(attempt)


def traffic_raises_no_alert(machines: list[Machine]) -> None:
    """Repeats no scrape, so the keepers' commit indexes differ as they do in a busy store."""

    def progress(scraped: Scrape) -> int:
        indexes = (
            value
            for series, value in scraped.items()
            if "keeper_commit_index" in series
        )
        return max(map(int, indexes), default=0)

    def later_scrape() -> Scrape:
        scraped = scrape(machines)
        assert progress(scraped) > progress(timeline[-1]), "the store is idle"
        return scraped

    timeline = [scrape_healthy(machines)]
    ticks = "while echo tick; do sleep 0.02; done"
    with machines[1].running(
        f"bash -c 'exec rolecast send ticks --keep 1h < <({ticks})'"
    ):
        for _ in range(TWO_MINUTES):
            timeline.append(eventually(later_scrape))
    check_alerts(timeline, [])


def holder_reads_nothing(machines: list[Machine]) -> None:
    incident = Incident(machines)
    with machines[2].running("rolecast listen feed --raw"):
        eventually(
            lambda: (
                "busy" in post_until_refused(machines[1], "feed", "timeout=1", 60_000)
            )
        )
        incident.expect(alerts=["SlowReceiver"], findings=["stuck-holder feed"])


def credential_and_certificate_expire(machines: list[Machine]) -> None:
    incident = Incident(machines)
    certificate = f"HTTPS certificate of {node_id(machines[2])[:10]} at 10.0.0.3:7400"
    issue_credential(machines[1], "shop", days=3)
    issue_certificate(machines[2], days=3)
    with machines[1].running(
        "rolecast listen prices --credential shop.credential --seed 10.0.0.1:7400"
    ):
        incident.expect(
            alerts=["ExpiresSoon", "ExpiresSoon"],
            findings=["expiry credential shop", f"expiry {certificate}"],
        )
    issue_certificate(machines[2], days=90)


def rotation_is_unfinished(machines: list[Machine]) -> None:
    incident = Incident(machines)
    machines[1].run("rolecast secret add --file /etc/rolecast/mesh.secret")
    # No work fails, and no metric shows the secrets.
    incident.expect(alerts=[], findings=["rotation"])
    machines[1].run("rolecast secret retire --file /etc/rolecast/mesh.secret")


def queue_has_no_worker(machines: list[Machine]) -> None:
    incident = Incident(machines)
    machines[1].run("rolecast submit reports --text monthly --keep 1h --no-wait")
    with machines[1].running("rolecast submit resize --text photo"):
        incident.expect(
            alerts=["QueueBacklog", "QueueBacklog"],
            findings=["no-worker reports", "no-worker resize"],
        )
    machines[1].run("rolecast kept purge reports")


def message_becomes_a_dead_letter(machines: list[Machine]) -> None:
    incident = Incident(machines)
    machines[1].run("rolecast send invoices broken --keep 1h")
    with machines[1].running("rolecast work invoices --kept --attempts 1 --with false"):
        incident.expect(alerts=["DeadLetters"], findings=["dead-letters invoices"])
    machines[1].run("rolecast kept purge invoices")


def message_expires_unread(machines: list[Machine]) -> None:
    with machines[1].running("rolecast listen offers --kept"):
        eventually(lambda: 'role="offers",consumer=' in machines[0].get("metrics"))
    incident = Incident(machines)
    machines[1].run("rolecast send offers today --keep 1s")
    # The doctor reports only the present state.
    incident.expect(alerts=["KeptExpired"], findings=[])


def program_keeps_failing(machines: list[Machine]) -> None:
    machine = machines[1]
    script = "until [ -e /run/broken ]; do sleep 0.1; done; false"
    program = f'[program.web]\ncommand = ["sh", "-c", "{script}"]\n'
    machine.config.write_text(machine.config.read_text() + program)
    machine.run("systemctl reload rolecast")
    incident = Incident(machines)
    machine.run("touch /run/broken")
    # The doctor does not examine programs.
    incident.expect(alerts=["ProgramFailing"], findings=[])
    machine.run("rolecast stop web")


def role_is_at_its_limit(machines: list[Machine]) -> None:
    machines[1].run("rolecast kept limit logs 100K")
    incident = Incident(machines)
    refusal = post_until_refused(machines[1], "logs", "keep=1h", 60_000)
    assert "full" in refusal, refusal
    incident.expect(
        alerts=["RoleAlmostFull", "KeptSendsFailing"], findings=["role-full logs"]
    )
    machines[1].run("rolecast kept limit logs none")


def one_disk_is_full(machines: list[Machine]) -> None:
    incident = Incident(machines)
    filler = "/var/lib/rolecast/store/filler"
    machines[2].run(f"! cat /dev/zero >{filler}")
    # The keeper first uses up the space that it has allocated.
    (machines[1].path / "payload").write_bytes(bytes(500_000))
    machines[1].run(
        "for _ in {1..6}; do rolecast send scans --file payload --keep 1h; done"
    )
    incident.expect(
        alerts=["StoreAlmostFull", "KeeperDown", "KeeperBehind"],
        findings=["store-full 3", "keeper-down 3"],
    )
    assert machines[0].status(STRICT) == 503
    machines[2].run(f"rm {filler}")


def store_is_full(machines: list[Machine]) -> None:
    incident = Incident(machines)
    refusal = post_until_refused(machines[1], "scans", "keep=1h", 500_000)
    assert "full" in refusal, refusal
    incident.expect(
        alerts=["KeptSendsFailing", *["StoreAlmostFull"] * 3],
        findings=["store-full 1", "store-full 2", "store-full 3"],
    )
    machines[1].run("rolecast kept purge scans")


def restarted_node_reaches_nobody(machines: list[Machine]) -> None:
    *others, victim = machines
    incident = Incident(machines)
    victim.run("systemctl stop rolecast")
    with cut_off(victim):
        victim.start()
        eventually(partial(victim.get, "healthz"))
        until = time.monotonic() + STAYS_UNREADY_S
        eventually(
            lambda: others[0].run("rolecast send orders missed --keep 1h; echo sent")
        )
        # The victim reports that there is no leader, which must not raise the critical alerts.
        incident.expect(
            alerts=["ElectorDown", "KeeperDown", "KeeperBehind"],
            findings=["elector-down 3", "keeper-down 3"],
        )
        while True:
            is_over = time.monotonic() > until
            assert victim.status("readyz") == 503, (
                "the node is ready, and reaches nobody"
            )
            assert [other.status(STRICT) for other in others] == [503, 503]
            if is_over:
                break
            time.sleep(1)
        assert [other.status("readyz") for other in others] == [200, 200]
    for machine in machines:
        eventually(partial(machine.get, STRICT))


def revocation_misses_a_node(machines: list[Machine]) -> None:
    operator, _, victim = machines
    victim_id = node_id(victim)

    def revoke(name: str) -> list[str]:
        (revoked,) = operator.events(f"credential revoke {name}.credential", "revoked")
        return list(revoked["unconfirmed"])

    issue_credential(operator, "known", days=30)
    assert revoke("known") == []
    # The command omits a node that is declared failed, which can happen first on an overloaded machine.
    for attempt in range(REVOCATION_ATTEMPTS):
        issue_credential(operator, f"missed{attempt}", days=30)
        await_healthy(machines)
        with cut_off(victim):
            unconfirmed = revoke(f"missed{attempt}")
            is_member = victim_id in operator.get("v1/members")
        if unconfirmed or is_member:
            break
    assert unconfirmed == [victim_id], unconfirmed


def nodes_crash(machines: list[Machine]) -> None:
    """Kills one node, and then the majority."""
    incident = Incident(machines)
    machines[2].run("systemctl kill -s KILL rolecast")
    one_down = incident.expect(
        alerts=["NodeDown", "ElectorDown", "KeeperDown"],
        findings=["elector-down 3", "keeper-down 3"],
    )
    issue_credential(machines[0], "late", days=30)
    revoke = "rolecast credential revoke late.credential 2>&1"
    eventually(lambda: "elector 3 is missing" in machines[0].run(revoke))

    machines[1].run("systemctl kill -s KILL rolecast")
    # Without a majority, the remaining elector and keeper do not work either.
    seats = [
        f"{kind}-down {seat}" for kind in ("elector", "keeper") for seat in (1, 2, 3)
    ]
    majority_down = incident.expect(
        alerts=[
            "NoElectorLeader",
            "NoKeeperLeader",
            *["NodeDown"] * 2,
            *["ElectorDown", "KeeperDown"] * 3,
        ],
        findings=["no-elector-leader", "no-keeper-leader", *seats],
    )

    start(machines[1:])
    after = scrape_healthy(machines)
    # A restart or an election that takes half a minute raises no alert.
    for during in (one_down, majority_down):
        check_alerts([incident.before, during, during, *[after] * TWO_MINUTES], [])


def all_is_well_again(machines: list[Machine]) -> None:
    scrape_healthy(machines)


# The incidents on one network follow each other, so that each has only its own alerts.
NETWORKS: dict[str, list[Step]] = {
    "members": [
        serve_https,
        start,
        locks_are_not_logged,
        holder_reads_nothing,
        credential_and_certificate_expire,
        rotation_is_unfinished,
        program_keeps_failing,
        all_is_well_again,
    ],
    "store": [
        use_small_disks,
        start,
        queue_has_no_worker,
        message_becomes_a_dead_letter,
        message_expires_unread,
        role_is_at_its_limit,
        one_disk_is_full,
        store_is_full,
        all_is_well_again,
    ],
    "firewall": [start, restarted_node_reaches_nobody],
    "crashes": [start, traffic_raises_no_alert, revocation_misses_a_node, nodes_crash],
}

if __name__ == "__main__":
    sys.exit(main(NETWORKS))
