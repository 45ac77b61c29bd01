#!/usr/bin/env python3
"""Checks the metrics of a node with an elector, a queue and a program with Prometheus's promtool.

    cargo build && tests/browser/metrics.py

The first argument is that of page.py.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from harness import (
    PATIENCE_S,
    Failure,
    Mesh,
    Missing,
    await_keeper,
    body_of,
    main,
    passed,
    request,
    soon,
)

# A family of metrics appears only when the node has what it measures.
FAMILIES = (
    "rolecast_elector",
    "rolecast_queue",
    "rolecast_program",
    "rolecast_http",
    "rolecast_kept_consumer",
    "rolecast_keeper",
)


def check_metrics(rolecast: str, _: str, directory: Path, stack: ExitStack) -> None:
    if shutil.which("promtool") is None:
        raise Missing("promtool not found: it is in the Debian package prometheus.")
    # The program ends by itself, since programs outlive their daemon.
    config = directory / "node.toml"
    config.write_text(
        "attach = 'host.sock'\nstate-dir = 'state'\nelector = '1/1'\nstore = 'store'\n"
        "[program.broken]\ncommand = ['false']\n"
    )
    mesh = Mesh(rolecast, directory, stack)
    http = ("--http", "127.0.0.1:0")
    url = mesh.start("daemon", "node", "--config", str(config), *http)[1]["http"]

    submit = request(stack, url, "POST v1/queues/resize/jobs")
    job = json.loads(body_of(request(stack, url, "POST v1/queues/resize/take?wait=9")))
    body_of(request(stack, url, f"POST v1/jobs/{job['job']}/done"), 204)
    body_of(submit)

    await_keeper(stack, url)
    body_of(request(stack, url, "POST v1/roles/orders/messages?keep=1h"))
    body_of(request(stack, url, "POST v1/queues/orders/take?as=billing&wait=9"))

    metrics = soon(
        f"the metrics include {FAMILIES}",
        lambda: body_of(request(stack, url, "GET metrics")).decode(),
        lambda text: all(f"\n{family}" in text for family in FAMILIES),
    )
    checked = subprocess.run(
        ["promtool", "check", "metrics"],
        check=False,
        input=metrics,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    if checked.returncode != 0:
        raise Failure(f"promtool says:\n{checked.stdout}{checked.stderr}")
    passed(f"promtool accepts {metrics.count('# TYPE')} metrics")


if __name__ == "__main__":
    sys.exit(main(check_metrics, __doc__))
