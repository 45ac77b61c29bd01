#!/usr/bin/env python3
"""Checks the metrics of a node with an elector, a queue and a program with Prometheus's promtool.

    cargo build && tests/browser/metrics.py

The first argument is that of page.py.
"""

from __future__ import annotations

import json
import shutil
import sys

from checks import Mesh, await_keeper, body_of, main, passed, request
from harness import Failure, Lab, eventually

# A family of metrics appears only when the node has what it measures.
FAMILIES = (
    "rolecast_elector",
    "rolecast_queue",
    "rolecast_program",
    "rolecast_http",
    "rolecast_kept_consumer",
    "rolecast_keeper",
    "rolecast_job_wait_seconds_bucket",
    "rolecast_job_run_seconds_bucket",
    "process_",
)


def check_metrics(lab: Lab, _: str) -> None:
    if shutil.which("promtool") is None:
        raise Failure("promtool not found: it is in the Debian package prometheus.")
    # The program ends by itself, since programs outlive their daemon.
    config = lab.folder / "node.toml"
    config.write_text(
        "attach = 'host.sock'\nstate-dir = 'state'\nelector = '1/1'\nstore = 'store'\n"
        "[program.broken]\ncommand = ['false']\n"
    )
    mesh = Mesh(lab)
    http = ("--http", "127.0.0.1:0")
    url = mesh.start("daemon", "node", "--config", str(config), *http)[1]["http"]

    submit = request(lab, url, "POST v1/queues/resize/jobs")
    job = json.loads(body_of(request(lab, url, "POST v1/queues/resize/take?wait=60")))
    body_of(request(lab, url, f"POST v1/jobs/{job['job']}/done"), 204)
    body_of(submit)

    await_keeper(lab, url)
    body_of(request(lab, url, "POST v1/roles/orders/messages?keep=1h"))
    body_of(request(lab, url, "POST v1/queues/orders/take?as=billing&wait=60"))

    metrics = eventually(
        lambda: body_of(request(lab, url, "GET metrics")).decode(),
        f"the metrics include {FAMILIES}",
        until=lambda text: all(f"\n{family}" in text for family in FAMILIES),
    )
    lab.run("promtool", "check", "metrics", input=metrics)
    passed(f"promtool accepts {metrics.count('# TYPE')} metrics")


if __name__ == "__main__":
    sys.exit(main(check_metrics, __doc__))
