"""Runs the settings of contrib/ on three machines with only IPv6: `ipv6.py ROLECAST`, as root.

The pods get the manifest's configuration, arguments and probes, but no Kubernetes runs.
"""

import json
import re
import shutil
import sys
import textwrap
from functools import partial

from machines import ROOT, SECRETS, Machine, Step, await_healthy, main, retry, start

MANIFEST = (ROOT / "contrib/kubernetes/rolecast.yaml").read_text()


def use_only_ipv6(machines: list[Machine]) -> None:
    for machine in machines:
        machine.url = f"http://[fd00::{machine.seat}]:7480"
        machine.run(f"""
            ip -4 address flush dev eth0
            ip address add fd00::{machine.seat}/64 dev eth0 nodad
            ip -6 route add default via fd00::ff
            echo 1 >/proc/sys/net/ipv6/bindv6only
        """)


def list_the_seeds(machines: list[Machine]) -> None:
    for machine in machines:
        text = machine.config.read_text()
        machine.config.write_text(re.sub(r"10\.0\.0\.(\d)", r"[fd00::\1]", text))


def start_pods(machines: list[Machine]) -> None:
    """The name of the service resolves only when the pods run, as in a new cluster."""
    config = MANIFEST.split("node.toml: |\n")[1].split("---")[0]
    arguments = " ".join(re.findall(r"- (\S+)", MANIFEST.split("args:")[1].split("env:")[0]))
    for machine in machines:
        etc = machine.path / "etc"
        for name in ("config", "secret"):
            (etc / "rolecast" / name).mkdir()
        (etc / "rolecast/config/node.toml").write_text(textwrap.dedent(config))
        for name in SECRETS:
            shutil.copy(etc / "rolecast" / name, etc / "rolecast/secret")
        (etc / "nsswitch.conf").write_text("hosts: files\n")
        (etc / "host.conf").write_text("multi on\n")
        # Some clusters give a pod such an address, with which it reaches only the internet.
        machine.run("""
            ip link add egress type veth peer name outside
            ip link set outside up
            ip link set egress up
            ip address add 169.254.172.2/22 dev egress
            ip route add default via 169.254.172.1
        """)
        own = arguments.replace("$(SEAT)", str(machine.seat))
        own = own.replace("$(MACHINE)", machine.path.name)
        machine.spawn(f"rolecast {own}", log=machine.log)
    for machine in machines:
        retry(partial(machines[0].run, f"curl -fsS {machine.url}/healthz"))
    for machine in machines:
        lines = [f"fd00::{it.seat} rolecast\n" for it in machines]
        (machine.path / "etc/hosts").write_text("".join(lines))
    await_healthy(machines)


def use_the_mesh(machines: list[Machine]) -> None:
    first, second, third = machines
    members = json.loads(first.get("v1/members"))["members"]
    addresses = sorted(member["addr"] for member in members)
    assert addresses == [f"[fd00::{it.seat}]:7400" for it in machines], addresses
    for path in {*re.findall(r"path: /(\w+)", MANIFEST), "readyz?restart=true"}:
        retry(partial(first.run, f"curl -fsS '{second.url}/{path}'"))
    first.run(second.curl("v1/roles/orders/messages?keep=1h") + " --fail -d first")
    assert retry(third.orders) == ["first"]

    # The same listener serves IPv4, and names such a client by its usual address.
    first.url = "http://127.0.0.1:7480"
    clients = first.get("v1/clients")
    assert '"127.0.0.1:' in clients, clients


if __name__ == "__main__":
    networks: dict[str, list[Step]] = {
        "host": [use_only_ipv6, list_the_seeds, start, use_the_mesh],
        "pod": [use_only_ipv6, start_pods, use_the_mesh],
    }
    sys.exit(main(networks))
