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
import resource
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from harness import (
    Browser,
    Failure,
    Mesh,
    await_keeper,
    await_live,
    body_of,
    check_console,
    expect,
    main,
    passed,
    request,
    soon,
)

IS_THOROUGH = "ROLECAST_THOROUGH" in os.environ
ROLES = 50_000 if IS_THOROUGH else 5_000
LAST_ROLE = f"user:{ROLES - 1}"
QUEUES = 3_000 if IS_THOROUGH else 70
# The names of 5,000 roles alone take more.
ROLE_BYTES_MAX = 40_000
ELEMENTS_MAX = 8_000
# Far above what is measured, so that a busy machine passes.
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


def longest_task(browser: Browser) -> str:
    """The longest task since the last call. The browser reports only those of 50 ms or more."""
    longest = browser.run("return Math.max(0, ...tasks.splice(0))")
    if longest > TASK_MS_MAX:
        raise Failure(f"the page has been frozen for {longest} ms")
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
    soon("the roles that match", lambda: browser.texts(names), found.__eq__)
    browser.click("#role-table tbody:last-child button")
    members = "#member-table .name"
    soon("its holders", lambda: browser.texts(members), [holder[:10]].__eq__)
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
    soon(
        "the page has read all messages, or has given up",
        lambda: browser.text("#tail-state") + " " + browser.text("#tail-count"),
        lambda text: "250,000" in text or "faster than this tab" in text,
    )
    state = f"{browser.text('#tail-state')} {browser.text('#tail-count')}"
    passed(f"{rate:,.0f} messages a second: {longest_task(browser)}; {state}")

    browser.click("#tail-start")
    browser.shows("#tail-state", "Watching")
    for number, mebibytes in enumerate([7, 16] * 3, 1):
        call(url, send, b"\xff" * (mebibytes << 20))
        browser.shows("#tail-count", f"{number} message")
    passed(f"binary payloads of 7 and 16 MiB: {longest_task(browser)}")

    browser.run(
        "setTimeout(() => { for (const end = Date.now() + 5000; Date.now() < end; ); }, 200)"
    )
    for _ in range(20):
        call(url, f"{send}?if_nobody=drop", b"\xff" * (7 << 20))
    browser.shows("#tail-state", "messages arrive faster than this tab can read")
    soon("the subscribers", lambda: call(url, "GET v1/roles/flood")["subscribers"], [].__eq__)
    passed("a tab that has fallen behind stops watching")


def add_queues(stack: ExitStack, url: str) -> None:
    """Every other queue has a worker, and the rest have a scheduled job."""

    def with_worker() -> int:
        queues = call(url, "GET v1/queues")["queues"]
        return sum(bool(queue["workers"]) for queue in queues)

    for number in range(1, QUEUES, 2):
        job = f"POST v1/queues/queue-{number}/jobs?keep=1h&delay=30m&wait=0"
        call(url, job, status=202)
    for workers, number in enumerate(range(0, QUEUES, 2), 1):
        request(stack, url, f"POST v1/queues/queue-{number}/take?wait=60")
        if workers % 250 == 0 or workers == QUEUES // 2:
            soon("the queues with a worker", with_worker, workers.__eq__)


def check_large(rolecast: str, browser_name: str, directory: Path, stack: ExitStack) -> None:
    # Each worker waits on a connection of its own.
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    mesh = Mesh(rolecast, directory, stack)
    config = directory / "roles.toml"
    config.write_text(f"roles = {json.dumps([f'user:{n}' for n in range(ROLES)])}")
    # A node takes up its roles much faster while it is alone.
    _, holder = mesh.start("holder", "node", "--config", str(config))
    store = ("--elector", "1/1", "--store", str(directory / "store"))
    url = mesh.start("keeper", "node", "--http", "127.0.0.1:0", *store)[1]["http"]
    small, _ = mesh.start("small", "node", "--role", f"user:{ROLES - 2}", "--role", "vault")
    browser = Browser(browser_name, directory, stack)
    await_keeper(stack, url)
    add_queues(stack, url)
    soon("the roles", lambda: call(url, f"GET v1/roles/{LAST_ROLE}")["holders"], len)

    browser.devtools("Page.addScriptToEvaluateOnNewDocument", {"source": RECORDER})
    browser.open(url)
    await_live(browser)
    browser.shows("#lists", "Members 3")
    small.end(signal.SIGKILL)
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
