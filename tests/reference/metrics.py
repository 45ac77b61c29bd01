"""The reference of metrics. The sources say which exist, and a busy node describes them."""

import json
import re
from dataclasses import dataclass

from harness import Failure, Node, eventually
from markup import codes, table
from sources import product_code

CONFIGURATION = """
attach = "host.sock"
elector = "1/1"
store = "store"
memory-max = "1G"
# A program that kept running would outlive the node.
[program.broken]
command = ["false"]
"""
"""The settings with which a node exports the metrics of electors, keepers and programs."""

# The labels of the metrics that need a fault or a credential. Their help comes from the sources.
RARE = {
    "rolecast_credential_expiry_seconds": [],
    "rolecast_elector_link_cut": ["from", "to"],
    "rolecast_expiry_seconds": ["kind", "name"],
    "rolecast_packet_loss": ["from", "to"],
    "rolecast_schedule_trouble": ["schedule", "queue", "trouble"],
    "rolecast_short_of_memory": ["member", "share"],
    "rolecast_stuck_holder": ["role", "holder"],
}
# Each of these prefixes has a table, and the other metrics are in the table "node".
GROUPS = ("queue", "kept", "schedule", "elector", "keeper", "program", "http")


@dataclass
class Metric:
    kind: str
    labels: list[str]
    meaning: str


def render(node: Node) -> dict[str, str]:
    source = product_code()
    names = set(re.findall(r'"(rolecast_\w+)"', source))
    metrics = {name: _rare(name, source) for name in RARE}
    _give_work(node)

    def missing() -> set[str]:
        metrics.update(_parse(node.call("GET /metrics").text))
        return names - metrics.keys()

    advice = "every metric of the sources (rebuild, or extend `_give_work` or `RARE` in metrics.py)"
    eventually(missing, advice, until=lambda rest: not rest)
    rows: dict[str, list[list[str]]] = {group: [] for group in ("node", *GROUPS)}
    for name, metric in sorted(metrics.items()):
        group = next((group for group in GROUPS if name.startswith(f"rolecast_{group}")), "node")
        rows[group].append([f"`{name}`", metric.kind, codes(metric.labels), metric.meaning])
    return {group: table(("metric", "type", "labels", "meaning"), rows[group]) for group in rows}


def _give_work(node: Node) -> None:
    eventually(lambda: '"leads"' in node.call("GET /v1/kept/keepers").text, "a leading keeper")
    for request in (
        "POST /v1/kept/resize/consumers/default",
        "POST /v1/kept/resize/limit?bytes_max=1G",
        "POST /v1/queues/resize/jobs?keep=1h&wait=0",
        "POST /v1/queues/mail/jobs?wait=0",
    ):
        _call(node, request)
    job = json.loads(_call(node, "POST /v1/queues/mail/take?wait=60"))["job"]
    _call(node, f"POST /v1/jobs/{job}/done")


def _call(node: Node, request: str) -> str:
    response = node.call(request)
    if response.status >= 300:
        raise Failure(f"{request}: {response.text}")
    return response.text


def _parse(scrape: str) -> dict[str, Metric]:
    meanings = dict(re.findall(r"# HELP (\w+) (.*)", scrape))
    metrics = {}
    for name, kind, sample in re.findall(r"# TYPE (\w+) (\w+)\n(.*)", scrape):
        if name not in meanings:
            raise Failure(f"the metric {name} has no help text")
        labels = [it for it in re.findall(r'(\w+)="', sample) if it not in ("node", "le")]
        metrics[name] = Metric(kind, labels, meanings[name])
    return metrics


def _rare(name: str, source: str) -> Metric:
    in_gateway = rf'"{name.removeprefix("rolecast_")}" => [{{\s]*'
    in_library = rf'"{name}";.*?describe_\w+!\(\s*\w+,\s*'
    meaning = re.search(rf'(?:{in_gateway}|{in_library})"(.*?)"', source, re.DOTALL)
    if not meaning or f'"{name}"' not in source:
        raise Failure(f"the sources have no metric {name} with a help text")
    return Metric("counter" if name.endswith("_total") else "gauge", RARE[name], meaning[1])
