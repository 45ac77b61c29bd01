#!/usr/bin/env python3
"""Tests the live page of a mesh with many roles and queues, and prints what the page costs.

    cargo build --release && ROLECAST_THOROUGH=1 tests/browser/large.py target/release/rolecast

With ROLECAST_THOROUGH the mesh has 50,000 roles and 3,000 queues, and the live view gets a flood of messages.
Without it, the mesh has 5,000 roles and 70 queues.
The arguments are those of page.py.
"""

from __future__ import annotations

import json
import os
import sys
import time
from contextlib import ExitStack
from typing import Any

from checks import (
    Mesh,
    await_keeper,
    await_live,
    body_of,
    check_console,
    expect,
    keep_polling,
    main,
    passed,
    request,
)
from harness import Failure, Lab, eventually, raise_file_limit
from harness.browser import Browser

IS_THOROUGH = "ROLECAST_THOROUGH" in os.environ
ROLES = 50_000 if IS_THOROUGH else 5_000
LAST_ROLE = f"user:{ROLES - 1}"
QUEUES = 3_000 if IS_THOROUGH else 70
# The names of 5,000 roles alone take more.
ROLE_BYTES_MAX = 40_000
ELEMENTS_MAX = 8_000
# In processor time, and far above what is measured.
TASK_MS_MAX = 1_500

RECORDER = """
    performance.setResourceTimingBufferSize(10000);
    window.tasks = [];
    new PerformanceObserver((list) => tasks.push(...list.getEntries().map((task) => task.duration))).observe({ type: "longtask" });
    window.filledAt = {};
    new MutationObserver(() => {
      for (const name of ["member", "queue"]) if (document.querySelector(`tr.${name}`)) filledAt[name] ??= performance.now();
    }).observe(document, { childList: true, subtree: true });
"""


def call(url: str, line: str, body: bytes = b"", status: int = 200) -> Any:
    with ExitStack() as stack:
        return json.loads(body_of(request(stack, url, line, body), status))


def readers(url: str) -> int:
    with ExitStack() as stack:
        lines = body_of(request(stack, url, "GET metrics")).decode().splitlines()
    return sum(int(line.split()[-1]) for line in lines if line.startswith("rolecast_http_readers"))


def longest_task(browser: Browser) -> str:
    """The longest task since the last call. The browser reports only those of 50 ms or more."""
    longest = browser.run("return Math.max(0, ...tasks.splice(0))")
    # On a busy machine, the page's thread runs for only a part of the time that its tasks take.
    metrics = browser.devtools("Performance.getMetrics", {})["metrics"]
    seconds = {metric["name"]: metric["value"] for metric in metrics}
    share = min(1, seconds["ThreadTime"] / seconds["TaskDuration"])
    if longest * share > TASK_MS_MAX:
        raise Failure(f"the page has been frozen for {longest} ms, with {share:.0%} of a core")
    return f"longest task {longest} ms" if longest else "no task of 50 ms"


def check_roles(browser: Browser, holder: str) -> None:
    browser.shows("#member-table", f"{ROLES:,} roles: user:0 ")
    browser.click("#lists [value=roles]")
    browser.shows("#member-note", f"only the first 200 of {ROLES:,} roles")
    names = "#role-table td:first-child button"
    expect("the rows", len(browser.texts(names)), 200)
    prefix = LAST_ROLE[:-1]
    browser.write("#filter", prefix)
    found = [prefix, *(f"{prefix}{digit}" for digit in range(10))]
    eventually(lambda: browser.texts(names), "the roles that match", until=found.__eq__)
    browser.click("#role-table tbody:last-child button")
    members = "#member-table .name"
    eventually(lambda: browser.texts(members), "its holders", until=[holder[:10]].__eq__)
    browser.write("#role", LAST_ROLE)
    browser.shows("#holders", "1 holder")
    browser.write("#role", "user:*")
    browser.shows("#holders", "at least 1 holder")
    passed(f"the filter and the form find the holder of any of {ROLES:,} roles")


def check_queues(browser: Browser) -> None:
    names = "#queue-table .name"
    browser.shows("#queue-note", f"shows 50 of {QUEUES:,} queues")
    expect("the rows", len(browser.texts(names)), 50)
    browser.write("#queue-filter", f"queue-{QUEUES - 1}")
    expect("the queues that match", browser.texts(names), [f"queue-{QUEUES - 1}"])
    browser.write("#queue-filter", " ")
    browser.shows("#keeper-table", "leads")
    browser.write("#filter", " ")
    browser.shows("#member-table", f"works on {QUEUES // 2:,} queues, elector 1, keeper")
    passed(f"the table shows 50 of {QUEUES:,} queues, and its filter finds any")


def check_cost(browser: Browser) -> None:
    sizes = {}
    for name in ("members", "roles", "queues", "kept"):
        sizes[name] = max(browser.fetched(f"v1/{name}"))
    if sizes["members"] + sizes["roles"] > ROLE_BYTES_MAX:
        raise Failure(f"the page fetches too many bytes: {sizes}")
    elements = browser.run("return document.querySelectorAll('*').length")
    if elements > ELEMENTS_MAX:
        raise Failure(f"the page has {elements} elements")
    times = browser.run("""
        const paint = performance.getEntriesByName("first-contentful-paint")[0].startTime;
        return [paint, filledAt.member, filledAt.queue].map(Math.round);
    """)
    passed(f"bytes per refresh: {sizes}; {elements} elements; {longest_task(browser)}")
    print("    first paint after {} ms, members after {} ms, queues after {} ms".format(*times))


def check_flood(browser: Browser, url: str) -> None:
    send = "POST v1/roles/flood/messages"
    browser.write("#tail-role", "flood")
    browser.click("#tail-start")
    browser.shows("#tail-state", "Watching")
    batch = json.dumps({"messages": [{"payload": "x" * 100}] * 5_000}).encode()
    start = time.monotonic()
    for number in range(50):
        time.sleep(max(0, start + number / 10 - time.monotonic()))
        call(url, f"{send}/batch?if_nobody=drop", batch)
    rate = 250_000 / (time.monotonic() - start)
    eventually(
        lambda: browser.text("#tail-state") + " " + browser.text("#tail-count"),
        "the page has read all messages, or has given up",
        until=lambda text: "250,000" in text or "faster than this tab" in text,
    )
    state = f"{browser.text('#tail-state')} {browser.text('#tail-count')}"
    passed(f"{rate:,.0f} messages a second: {longest_task(browser)}; {state}")

    browser.click("#tail-start")
    browser.shows("#tail-state", "Watching")
    for number, mebibytes in enumerate([7, 16] * 3, 1):
        call(url, f"{send}?if_nobody=drop", b"\xff" * (mebibytes << 20))
        browser.shows("#tail-count", f"{number} message")
    passed(f"binary payloads of 7 and 16 MiB: {longest_task(browser)}")

    expect("the readers", readers(url), 1)
    browser.run(
        "setTimeout(() => { for (const end = Date.now() + 5000; Date.now() < end; ); }, 200)"
    )
    for _ in range(20):
        call(url, f"{send}?if_nobody=drop", b"\xff" * (7 << 20))
    browser.shows("#tail-state", "messages arrive faster than this tab can read")
    eventually(lambda: readers(url) == 0, "the node has no reader")
    passed("a tab that has fallen behind stops watching")


def add_queues(url: str) -> None:
    """Every other queue has a worker, and the rest have a scheduled job."""

    def with_worker() -> int:
        queues = call(url, "GET v1/queues")["queues"]
        return sum(bool(queue["workers"]) for queue in queues)

    for number in range(1, QUEUES, 2):
        job = f"POST v1/queues/queue-{number}/jobs?keep=1h&delay=30m&wait=0"
        call(url, job, status=202)
    for workers, number in enumerate(range(0, QUEUES, 2), 1):
        keep_polling(url, f"queue-{number}")
        if workers % 250 == 0 or workers == QUEUES // 2:
            eventually(with_worker, "the queues with a worker", until=workers.__eq__)


def check_large(lab: Lab, browser_name: str) -> None:
    # Each worker waits on a connection of its own.
    raise_file_limit()
    mesh = Mesh(lab)
    config = lab.folder / "roles.toml"
    config.write_text(f"roles = {json.dumps([f'user:{n}' for n in range(ROLES)])}")
    # A node takes up its roles much faster while it is alone.
    _, holder = mesh.start("holder", "node", "--config", str(config))
    store = ("--elector", "1/1", "--store", str(lab.folder / "store"))
    url = mesh.start("keeper", "node", "--http", "127.0.0.1:0", *store)[1]["http"]
    small, _ = mesh.start("small", "node", "--role", f"user:{ROLES - 2}", "--role", "vault")
    browser = Browser(lab, browser_name)
    await_keeper(lab, url)
    add_queues(url)
    eventually(lambda: call(url, f"GET v1/roles/{LAST_ROLE}")["holders"], "the roles")

    browser.devtools("Page.addScriptToEvaluateOnNewDocument", {"source": RECORDER})
    browser.devtools("Performance.enable", {})
    browser.open(url)
    await_live(browser)
    browser.shows("#lists", "Members 3")
    browser.shows("#member-table", "vault")
    small.kill()
    check_roles(browser, holder["node"])
    check_queues(browser)
    # Its other role has a holder that the page does not see in its list of members.
    browser.shows("#troubles", ", nobody holds vault. Start")
    passed("a shortened list of roles does not make a role seem to have no holder")
    check_cost(browser)
    if IS_THOROUGH:
        check_flood(browser, url)
    check_console(browser)


if __name__ == "__main__":
    sys.exit(main(check_large, __doc__))
