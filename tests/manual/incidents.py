"""Causes real incidents, and checks what an operator is told: `incidents.py ROLECAST`, as root.

Each incident names all alerts that fire within two minutes, and all findings of `rolecast doctor`.
promtool evaluates contrib/alerts.yml over real scrapes of the three nodes.
A scrape is repeated to stretch time, so the series contain only values that a node has served.
An incident ends with its remedy, after which the mesh must be healthy again, unless it is the last on its network.
ROLECAST_THOROUGH adds the incidents of the alerts that take longer to fire, and five minutes.
"""

import json
import os
import re
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

from machines import ALERTS, Machine, Step, await_healthy, main, retry, shell, start

SCRAPE_INTERVAL_S = 15
SCRAPE_TIMEOUT_S = 10
TWO_MINUTES = 120 // SCRAPE_INTERVAL_S
# After a power cut, an elector that reaches no other one becomes ready in about 20 s.
STAYS_UNREADY_S = 25
# A schedule with this expression submits jobs only on request.
LEAP_DAY = "--cron '0 3 29 2 *'"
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
        {"series": series, "values": " ".join(scraped.get(series, "stale") for scraped in timeline)}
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
            {"rule_files": [str(ALERTS)], "evaluation_interval": interval, "tests": [test]}, file
        )
        file.flush()
        shell(f"promtool test rules {Path(file.name).name}")


def check_findings(machine: Machine, expected: list[str]) -> bool:
    """Checks the command and the API. A finding is written as its kind and its subject."""
    *lines, code = machine.run("set +e; rolecast doctor --json; echo $?").splitlines()
    printed = [event for event in map(json.loads, lines) if event["event"] == "finding"]
    for findings in (printed, json.loads(machine.get("v1/findings"))["findings"]):
        found = sorted(f"{finding['kind']} {finding['subject']}".strip() for finding in findings)
        assert found == sorted(expected), f"expected {expected}, found {found} in {findings}"
    assert int(code) == (1 if expected else 0), f"the doctor's exit code is {code}"
    return True


def scrape_healthy(machines: list[Machine]) -> Scrape:
    """Waits until there is no finding and no alert."""

    def attempt() -> Scrape:
        assert machines[0].get(STRICT) == "ready\n"
        check_findings(machines[0], [])
        scraped = scrape(machines)
        check_alerts([scraped] * (1 + TWO_MINUTES), [])
        return scraped

    return retry(attempt)


class Incident:
    """Is created while the mesh is healthy. The first machine is the operator's."""

    def __init__(self, machines: list[Machine]) -> None:
        self.machines = machines
        self.before = scrape_healthy(machines)

    def expect(self, alerts: list[str], findings: list[str], minutes: int = 2) -> Scrape:
        """Waits until exactly these are reported, so many minutes after the last healthy scrape."""
        scrapes = minutes * 60 // SCRAPE_INTERVAL_S

        def attempt() -> Scrape:
            check_findings(self.machines[0], findings)
            during = scrape(self.machines)
            check_alerts([self.before] * 2 + [during] * scrapes, alerts)
            return during

        return retry(attempt)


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


@contextmanager
def dropping(machine: Machine, match: str) -> Iterator[None]:
    """Drops some of the UDP packets that arrive."""
    machine.run(f"""nft -f - <<<'table ip lossy {{
        chain in {{ type filter hook input priority 0; iifname eth0 udp dport > 0 {match} drop; }}
    }}'""")
    yield
    machine.run("nft delete table ip lossy")


@contextmanager
def delaying_syncs(machine: Machine, seconds: int) -> Iterator[None]:
    """Holds up each sync of the keeper's thread."""
    comm = machine.run("grep -l rolecast-store /proc/$(</run/node.pid)/task/*/comm")
    inject = f"-e trace=fsync,fdatasync -e inject=fsync,fdatasync:delay_enter={seconds}s"
    thread = Path(comm.strip()).parent
    strace = machine.spawn(f"strace -q -o /dev/null {inject} -p {thread.name}")
    retry(lambda: "TracerPid:\t0" not in (thread / "status").read_text())
    yield
    strace.send_signal(signal.SIGKILL)
    strace.wait()


@contextmanager
def configured(machine: Machine, line: str) -> Iterator[None]:
    """Restarts a node with a further line in its configuration, and again without it."""
    before = machine.config.read_text()
    machine.config.write_text(f"{line}\n{before}")
    machine.run("systemctl restart rolecast")
    yield
    machine.config.write_text(before)
    machine.run("systemctl restart rolecast")


def issue_certificate(machine: Machine, days: int) -> None:
    """Issues a certificate for 90 days, of which so many are left."""
    shell(f"""
        cd {machine.path.name}/etc/rolecast
        [[ -e https.key ]] || openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out https.key
        faketime -f {days - 90:+}d openssl req -x509 -key https.key -days 90 -subj /CN=rolecast -out next.pem \
            -addext subjectAltName=IP:10.0.0.{machine.seat}
        mv next.pem https.pem
    """)


def issue_credential(machine: Machine, name: str, valid_for: str) -> None:
    secret = "--secret-file /etc/rolecast/mesh.secret"
    machine.run(
        f"rolecast credential new --name {name} --hold prices --for {valid_for} --out {name}.credential {secret}"
    )


def serve_https(machines: list[Machine]) -> None:
    machine = machines[2]
    issue_certificate(machine, days=90)
    keys = 'http-cert = "/etc/rolecast/https.pem"\nhttp-key = "/etc/rolecast/https.key"\n'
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

    retry(attempt)


def traffic_raises_no_alert(machines: list[Machine]) -> None:
    """Repeats no scrape, so the keepers' commit indexes differ as they do in a busy store."""

    def indexes(scraped: Scrape) -> list[int]:
        return [int(scraped[name]) for name in scraped if "keeper_commit_index" in name]

    def progress(scraped: Scrape) -> int:
        return max(indexes(scraped), default=0)

    def behind(scraped: Scrape) -> int:
        return sum(index < progress(scraped) for index in indexes(scraped))

    def scrape_with_a_lag() -> Scrape:
        scraped = scrape(machines[:1])
        assert behind(scraped), "no keeper lags"
        return scraped

    def later_scrape() -> Scrape:
        scraped = scrape(machines)
        assert progress(scraped) > progress(timeline[-1]), "the store is idle"
        return scraped

    timeline = [scrape_healthy(machines)]
    ticks = "while echo tick; do sleep 0.02; done"
    with machines[1].running(f"bash -c 'exec rolecast send ticks --keep 1h < <({ticks})'"):
        for _ in range(TWO_MINUTES):
            timeline.append(retry(later_scrape))
        lagging = retry(scrape_with_a_lag)
    check_alerts(timeline, [])
    # The same lag raises an alert if it lasts.
    check_alerts([lagging] * (1 + TWO_MINUTES), ["KeeperBehind"] * behind(lagging))


def holder_reads_nothing(machines: list[Machine]) -> None:
    incident = Incident(machines)
    with machines[2].running("rolecast listen feed --raw"):
        retry(lambda: "busy" in post_until_refused(machines[1], "feed", "timeout=1", 60_000))
        incident.expect(alerts=["SlowReceiver"], findings=["stuck-holder feed"])


def credential_and_certificate_expire(machines: list[Machine]) -> None:
    incident = Incident(machines)
    certificate = f"HTTPS certificate of {node_id(machines[2])[:10]} at 10.0.0.3:7400"
    issue_credential(machines[1], "shop", "3d")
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
        retry(lambda: 'role="offers",consumer=' in machines[0].get("metrics"))
    incident = Incident(machines)
    machines[1].run("rolecast send offers today --keep 1s")
    # The doctor reports only the present state.
    incident.expect(alerts=["KeptExpired"], findings=[])


def program_keeps_failing(machines: list[Machine]) -> None:
    machine = machines[0]
    script = "until [ -e /run/broken ]; do sleep 0.1; done; false"
    program = f'[program.web]\ncommand = ["sh", "-c", "{script}"]\n'
    machine.config.write_text(machine.config.read_text() + program)
    machine.run("systemctl reload rolecast")
    incident = Incident(machines)
    machine.run("touch /run/broken")
    incident.expect(alerts=["ProgramFailing"], findings=["program-failing web"])
    retry(lambda: "web on 10.0.0.1" in machines[1].run("! rolecast doctor"))
    limited = machine.curl("v1/findings", machine.prometheus_token())
    assert json.loads(machine.run(limited)) == {"findings": []}
    machine.run("rolecast stop web")


def role_is_at_its_limit(machines: list[Machine]) -> None:
    machines[1].run("rolecast kept limit logs 100K")
    incident = Incident(machines)
    refusal = post_until_refused(machines[1], "logs", "keep=1h", 60_000)
    assert "full" in refusal, refusal
    incident.expect(alerts=["RoleAlmostFull", "KeptSendsFailing"], findings=["role-full logs"])
    machines[1].run("rolecast kept limit logs none")


def one_disk_is_full(machines: list[Machine]) -> None:
    incident = Incident(machines)
    filler = "/var/lib/rolecast/store/filler"
    machines[2].run(f"! cat /dev/zero >{filler}")
    # The keeper first uses up the space that it has allocated.
    (machines[1].path / "payload").write_bytes(bytes(500_000))
    machines[1].run("for _ in {1..6}; do rolecast send scans --file payload --keep 1h; done")
    incident.expect(
        alerts=["StoreAlmostFull", "KeeperDown"], findings=["store-full 3", "keeper-down 3"]
    )
    assert machines[0].status(STRICT) == 503
    machines[2].run(f"rm {filler}")


def store_is_full(machines: list[Machine]) -> None:
    incident = Incident(machines)
    refusal = post_until_refused(machines[1], "scans", "keep=1h", 500_000)
    assert "full" in refusal, refusal
    incident.expect(
        alerts=["StoreFull", "KeptSendsFailing", *["StoreAlmostFull"] * 3],
        findings=["store-full 1", "store-full 2", "store-full 3"],
    )
    assert any("refuses messages" in machine.log.read_text() for machine in machines)
    machines[1].run("rolecast kept purge scans")


def disks_are_slow(machines: list[Machine]) -> None:
    incident = Incident(machines)
    with ExitStack() as stack:
        for machine in machines:
            stack.enter_context(delaying_syncs(machine, seconds=2))
        for _ in range(6):
            machines[0].run("rolecast send orders slow --keep 1h --timeout 60s")
        incident.expect(alerts=["SlowDisk"] * 3, findings=[f"slow-disk {n}" for n in (1, 2, 3)])
        assert all("disk is slow" in machine.log.read_text() for machine in machines)


def disk_hangs(machines: list[Machine]) -> None:
    incident = Incident(machines)
    with delaying_syncs(machines[2], seconds=1000):
        machines[0].run("rolecast send orders stored --keep 1h --timeout 60s")
        incident.expect(alerts=["SlowDisk", "KeeperDown"], findings=["disk-hangs 3"])
        retry(lambda: "its disk does not answer" in machines[2].log.read_text())
        assert machines[0].status(STRICT) == 503


def packets_are_lost(machines: list[Machine]) -> None:
    incident = Incident(machines)
    with dropping(machines[2], "numgen random mod 4 == 0"):
        retry(lambda: "packet-loss" in machines[0].get("v1/findings"))
        incident.expect(alerts=["PacketLoss"], findings=["packet-loss"])


def advertise_is_wrong(machines: list[Machine]) -> None:
    """The same address is right once the machine has it, although its packets come from another."""
    incident = Incident(machines)
    with configured(machines[2], 'advertise = "10.0.0.33:7400"'):
        # No metric shows it.
        incident.expect(alerts=[], findings=["advertise"])
        machines[2].run("ip address add 10.0.0.33/24 dev eth0")
        scrape_healthy(machines)


def profiles_differ(machines: list[Machine]) -> None:
    incident = Incident(machines)
    with configured(machines[2], 'profile = "wan"'):
        incident.expect(alerts=[], findings=["profiles"])


def program_never_starts(machines: list[Machine]) -> None:
    machine = machines[0]
    program = '[program.{}]\ncommand = ["sleep", "1000"]\n'
    machine.config.write_text(machine.config.read_text() + program.format("db"))
    machine.run("systemctl reload rolecast")
    retry(lambda: machine.run("rolecast stop db; echo stopped"))
    incident = Incident(machines)
    machine.run("systemctl stop rolecast")
    waiting = program.format("web") + 'after = ["db"]\n'
    machine.config.write_text(machine.config.read_text() + waiting)
    machine.start()
    incident.expect(alerts=["ProgramNotReady"], findings=["program-waiting web"], minutes=7)
    machine.run("rolecast start db")


def consumer_is_paused(machines: list[Machine]) -> None:
    """Neither a job for next week nor a pause that holds nothing back is an incident."""
    submit = "rolecast submit letters --text x --keep 30d --no-wait"
    machines[1].run(f"{submit} --delay 7d; rolecast kept pause letters")
    incident = Incident(machines)
    with machines[1].running("rolecast work letters --with true"):
        machines[1].run(submit)
        incident.expect(alerts=[], findings=["paused letters"])
        machines[1].run("rolecast kept resume letters")
        scrape_healthy(machines)


def single_machine_is_healthy(machines: list[Machine]) -> None:
    """With the seeds of three machines, and without a seat but with a seed that is itself."""
    machine = machines[0]
    for change in (
        "s|1/3|1/1|",
        '/^(elector|store)/d; s/^seeds.*/seeds = ["10.0.0.1:7400", "127.0.0.1:7400"]/',
    ):
        machine.run(f"sed -i -E '{change}' /etc/rolecast/node.toml")
        machine.start()
        scrape_healthy([machine])
        machine.run("systemctl stop rolecast")


def stopped_node_reaches_nobody(machines: list[Machine]) -> None:
    restart_behind_a_firewall(machines, "systemctl stop rolecast")


def killed_node_reaches_nobody(machines: list[Machine]) -> None:
    restart_behind_a_firewall(machines, "systemctl kill -s KILL rolecast")


def restart_behind_a_firewall(machines: list[Machine], stop: str) -> None:
    *others, victim = machines
    incident = Incident(machines)
    victim.run(stop)
    with cut_off(victim):
        victim.start()
        retry(partial(victim.get, "healthz"))
        until = time.monotonic() + STAYS_UNREADY_S
        retry(lambda: others[0].run("rolecast send orders missed --keep 1h; echo sent"))
        # The victim reports that there is no leader, which must not raise the critical alerts.
        incident.expect(
            alerts=["NodeCutOff", "ElectorDown", "KeeperDown"],
            findings=["elector-down 3", "keeper-down 3"],
        )
        while True:
            is_over = time.monotonic() > until
            assert victim.status("readyz") == 503, "the node is ready, and reaches nobody"
            assert [other.status(STRICT) for other in others] == [503, 503]
            if is_over:
                break
            time.sleep(1)
        assert [other.status("readyz") for other in others] == [200, 200]
        assert "reaches no other node" in victim.run("! rolecast doctor")
    for machine in machines:
        retry(partial(machine.get, STRICT))


def power_is_cut(machines: list[Machine]) -> None:
    """The first machine that comes back is ready, so that the others can be started."""
    for machine in machines:
        machine.run("systemctl kill -s KILL rolecast")
    machines[0].run("""
        cat /proc/sys/kernel/random/uuid >/run/boot_id
        mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
    """)
    machines[0].start()
    retry(partial(machines[0].get, "readyz"))


def link_is_cut(machines: list[Machine]) -> None:
    incident = Incident(machines)
    with dropping(machines[0], "ip saddr 10.0.0.2"):
        incident.expect(alerts=["ElectorLinkCut"], findings=["cut-link"])


def address_changes(machines: list[Machine]) -> None:
    machine = machines[0]
    machine.run("ip address flush eth0; ip address add 10.0.0.23/24 dev eth0")
    retry(lambda: "address 10.0.0.1, which" in machine.run("! rolecast doctor"))


def secret_file_is_damaged(machines: list[Machine]) -> None:
    incident = Incident(machines)
    file = machines[0].config.with_name("mesh.secret")
    secret = file.read_text()
    file.write_text(secret[:20])
    incident.expect(alerts=[], findings=["refused-file"])
    assert machines[0].status(STRICT) == 503
    file.write_text(secret)


def credential_expires_in_use(machines: list[Machine]) -> None:
    incident = Incident(machines)
    issue_credential(machines[1], "till", "15s")
    with machines[1].running(
        "rolecast listen prices --credential till.credential --seed 10.0.0.1:7400"
    ):
        retry(lambda: "is shut out" in machines[0].get("v1/findings"))
        incident.expect(alerts=["ExpiresSoon"], findings=["expiry credential till"])
    machines[1].run("rolecast credential revoke till.credential")


def jobs_keep_failing(machines: list[Machine]) -> None:
    incident = Incident(machines)
    with machines[1].running("rolecast work mail --with false"):
        submit = "rolecast submit mail --text x --keep 1h --attempts 50 --no-wait"
        machines[1].run(f"for _ in {{1..5}}; do {submit}; done")
        incident.expect(alerts=[], findings=["jobs-failing mail"])
        machines[1].run("rolecast kept purge mail")


def schedule_finds_no_worker(machines: list[Machine]) -> None:
    """A schedule needs no worker until it has a job."""
    machines[1].run(f"rolecast schedule set nightly --queue reports {LEAP_DAY}")
    incident = Incident(machines)
    machines[1].run("rolecast schedule run nightly")
    incident.expect(
        alerts=["ScheduleTrouble", "QueueBacklog"],
        findings=["schedule-no-worker nightly", "no-worker reports"],
    )
    with machines[1].running("rolecast work reports --with true"):
        scrape_healthy(machines)


def schedule_fails(machines: list[Machine]) -> None:
    machines[1].run(f"rolecast schedule set billing --queue bills --attempts 1 {LEAP_DAY}")
    incident = Incident(machines)
    with machines[1].running("rolecast work bills --with 'test -e /run/fixed'"):
        machines[1].run("rolecast schedule run billing")
        incident.expect(
            alerts=["ScheduleTrouble", "DeadLetters"],
            findings=["schedule-failing billing", "dead-letters bills"],
        )
        machines[1].run('touch /run/fixed; rolecast result "$(rolecast schedule run billing)"')
        incident.expect(alerts=["DeadLetters"], findings=["dead-letters bills"])
    machines[1].run("rolecast kept purge bills")


def schedule_is_refused(machines: list[Machine]) -> None:
    machine = machines[1]
    with machine.running("rolecast work feeds --with true"):
        machine.run("rolecast schedule set poll --queue feeds --every 1s")
        incident = Incident(machines)
        (machine.path / "payload").write_bytes(bytes(120_000))
        machine.run("""
            rolecast submit feeds payload --keep 7d --delay 1d --no-wait
            rolecast kept limit feeds 100K
        """)
        incident.expect(
            alerts=["ScheduleTrouble", "RoleAlmostFull"],
            findings=["schedule-refused poll", "role-full feeds"],
        )
        machine.run("rolecast kept limit feeds none")
        scrape_healthy(machines)


def all_seats_are_gone(machines: list[Machine]) -> None:
    """Leaves a node that has no seat, and that was never scraped."""
    survivor, *others = machines
    survivor.run("""
        systemctl stop rolecast
        sed -i -E '/^(elector|store)/d' /etc/rolecast/node.toml
    """)
    survivor.start()
    retry(lambda: survivor.get("v1/electors").count('"seat"') == 2)
    retry(lambda: survivor.get("v1/members").count("rolecast:keeper:any") == 2)
    for machine in others:
        machine.run("systemctl stop rolecast")
    findings = ["alone", "no-elector-leader", "no-keeper-leader"]
    retry(partial(check_findings, survivor, findings))
    alerts = ["NoElectorLeader", "NoKeeperLeader"]
    check_alerts([scrape([survivor])] * (1 + TWO_MINUTES), alerts)


def all_copies_are_damaged(machines: list[Machine]) -> None:
    incident = Incident(machines)
    marker = b"an intact contract"
    machines[0].run(f"rolecast send contracts '{marker.decode()}' --keep 1h")

    def damage(machine: Machine) -> bool:
        for path in (machine.path / "lib/rolecast/store").rglob("*"):
            if path.is_file() and (at := path.read_bytes().find(marker)) >= 0:
                with path.open("r+b") as file:
                    file.seek(at)
                    file.write(b"?")
                return True
        return False

    for machine in machines:
        retry(partial(damage, machine))
    with machines[0].running("rolecast kept read contracts"):
        incident.expect(
            alerts=["KeeperMissesMessages"] * 3,
            findings=[f"keeper-behind {seat}" for seat in (1, 2, 3)],
            minutes=32,
        )


def kept_message_grows_old(machines: list[Machine]) -> None:
    """Starts the nodes again with clocks that are two hours ahead."""
    incident = Incident(machines)
    machines[0].run("rolecast send letters unread --keep 7d")
    # This one is not late.
    machines[0].run("rolecast submit remind --text x --keep 30d --delay 7d --no-wait")
    for machine in machines:
        machine.run("systemctl stop rolecast")
    for machine in machines:
        machine.run("""
            sed -i '2s/exec/LD_PRELOAD=$(faketime now printenv LD_PRELOAD) FAKETIME=+2h DONT_FAKE_MONOTONIC=1 exec/' /usr/local/bin/rolecast
        """)
    start(machines)
    incident.expect(alerts=["KeptBacklog"], findings=[], minutes=7)
    machines[0].run("rolecast kept purge letters")


def receiver_misses_messages(machines: list[Machine]) -> None:
    sender, other, victim = machines
    victim_id = node_id(victim)
    send = f"{sender.curl('v1/roles/news/messages')} --fail -d x"
    listen = "v1/roles/news/messages"
    with victim.running(victim.curl(listen)), other.running(other.curl(listen)):
        retry(lambda: len(json.loads(sender.get("v1/roles/news"))["holders"]) == 2)
        sender.run(send)
        incident = Incident(machines)
        with cut_off(victim):
            retry(lambda: victim_id not in sender.get("v1/members"))
            sender.run(send)
        retry(lambda: victim_id in sender.get("v1/roles/news"))
        sender.run(send)
        incident.expect(alerts=["MessagesLost"], findings=[])


def job_grows_old(machines: list[Machine]) -> None:
    """Takes five minutes. The only worker is busy with the first job."""
    machine = machines[0]
    incident = Incident(machines)
    machine.run("""
        exec &>/dev/null
        rolecast work slow --with 'sleep 1000' &
        for _ in 1 2; do rolecast submit slow --text x & done
    """)
    time.sleep(300)
    incident.expect(alerts=["QueueBacklog"], findings=["backlog slow"], minutes=7)


def revocation_misses_a_node(machines: list[Machine]) -> None:
    operator, _, victim = machines
    victim_id = node_id(victim)

    def revoke(name: str) -> list[str]:
        (revoked,) = operator.events(f"credential revoke {name}.credential", "revoked")
        return list(revoked["unconfirmed"])

    issue_credential(operator, "known", "30d")
    assert revoke("known") == []
    issue_credential(operator, "missed", "30d")
    with cut_off(victim):
        assert revoke("missed") == [victim_id]
        retry(lambda: victim_id not in operator.get("v1/members"))
        assert revoke("missed") == [victim_id]
    await_healthy(machines)
    retry(lambda: revoke("missed") == [])


def nodes_crash(machines: list[Machine]) -> None:
    """Kills one node, and then the majority."""
    incident = Incident(machines)
    machines[2].run("systemctl kill -s KILL rolecast")
    one_down = incident.expect(
        alerts=["NodeDown", "ElectorDown", "KeeperDown"],
        findings=["elector-down 3", "keeper-down 3"],
    )
    issue_credential(machines[0], "late", "30d")
    revoke = "rolecast credential revoke late.credential 2>&1"
    retry(lambda: "elector 3 is missing" in machines[0].run(revoke))

    machines[1].run("systemctl kill -s KILL rolecast")
    # Without a majority, the remaining elector and keeper do not work either.
    seats = [f"{kind}-down {seat}" for kind in ("elector", "keeper") for seat in (1, 2, 3)]
    majority_down = incident.expect(
        alerts=[
            "NoElectorLeader",
            "NoKeeperLeader",
            *["NodeDown"] * 2,
            *["ElectorDown", "KeeperDown"] * 3,
        ],
        findings=["alone", "no-elector-leader", "no-keeper-leader", *seats],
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
    "disks": [start, disks_are_slow, disk_hangs, all_is_well_again],
    "mistakes": [
        start,
        advertise_is_wrong,
        profiles_differ,
        consumer_is_paused,
        program_never_starts,
        packets_are_lost,
        all_is_well_again,
    ],
    "schedules": [start, schedule_finds_no_worker, schedule_fails, schedule_is_refused],
    "single": [single_machine_is_healthy],
    "firewall": [start, stopped_node_reaches_nobody, receiver_misses_messages],
    "kills": [start, killed_node_reaches_nobody, power_is_cut],
    "machine": [
        start,
        link_is_cut,
        secret_file_is_damaged,
        credential_expires_in_use,
        jobs_keep_failing,
        all_is_well_again,
        all_seats_are_gone,
        address_changes,
    ],
    "crashes": [start, traffic_raises_no_alert, revocation_misses_a_node, nodes_crash],
}
if "ROLECAST_THOROUGH" in os.environ:
    NETWORKS["age"] = [start, kept_message_grows_old, all_copies_are_damaged]
    NETWORKS["queue"] = [start, job_grows_old]

if __name__ == "__main__":
    sys.exit(main(NETWORKS))
