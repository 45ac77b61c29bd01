#!/usr/bin/env python3
"""Tests what the live page gives the person on call: findings, rates, jobs and live messages.

    cargo build && tests/browser/on_call.py

The arguments are those of page.py.
"""

from __future__ import annotations

import json
import sys
import time
from contextlib import ExitStack
from decimal import ROUND_HALF_UP, Decimal
from typing import Any

from checks import (
    MARKUP,
    Mesh,
    await_keeper,
    await_live,
    body_of,
    check_console,
    enter_token,
    expect,
    main,
    passed,
    request,
)
from findings import check_findings
from harness import Failure, Lab, eventually
from harness.browser import Browser
from jobs import check_jobs

ADMIN = "sixteen-letters-or-more"
LIMITED = "another-sixteen-letters"
ENTER = "\ue007"
ARROW_DOWN = "\ue015"


class Api:
    """A node's API, with the admin token."""

    def __init__(self, stack: ExitStack, url: str) -> None:
        self.stack = stack
        self.url = url
        self.fields = {"Authorization": f"Bearer {ADMIN}"}

    def call(
        self, line: str, body: bytes = b"", status: int = 200, fields: dict[str, str] | None = None
    ) -> Any:
        with ExitStack() as stack:
            connection = request(stack, self.url, line, body, fields=self.fields | (fields or {}))
            return json.loads(body_of(connection, status) or "null")

    def fail_next(self, queue: str, end: str) -> None:
        job = self.call(f"POST v1/queues/{queue}/take?wait=60")["job"]
        self.call(f"POST v1/jobs/{job}/{end}", MARKUP.encode(), 204)

    def subscribers(self, role: str) -> list[str]:
        return list(self.call(f"GET v1/roles/{role}")["subscribers"])


def watch(browser: Browser, role: str) -> None:
    browser.write("#tail-role", role + ENTER)
    browser.shows("#tail-state", f"Watching {role}.")


def payloads(browser: Browser) -> list[str]:
    return browser.texts("#tail-list pre")


def check_live_view(browser: Browser, api: Api) -> None:
    send = "POST v1/roles/orders:new/messages?if_nobody=drop"
    watch(browser, "orders:new")
    expect("the holders", api.call("GET v1/roles/orders:new")["holders"], [])
    api.call("POST v1/roles/orders:new/requests", status=503)
    api.call("POST v1/roles/orders:newer/messages?if_nobody=drop", b"another role")
    api.call(send, MARKUP.encode())
    api.call(send, b"\xff\x00")
    eventually(lambda: payloads(browser), "the messages", until=["ff 00", MARKUP].__eq__)

    browser.click("#tail-pause")
    api.call(send, b"during the pause")
    browser.shows("#tail-count", "3 messages")
    browser.click("#tail-pause")
    api.call(send, b"after the pause")
    shown = ["after the pause", "ff 00", MARKUP]
    eventually(lambda: payloads(browser), "the messages", until=shown.__eq__)
    browser.click("#tail-stop")
    eventually(lambda: api.subscribers("orders:new"), "the subscribers", until=[].__eq__)
    passed("the live view shows a role without holding it, pauses and stops")


def check_live_limits(browser: Browser, api: Api) -> None:
    send = "POST v1/roles/orders:new/messages?if_nobody=drop"
    watch(browser, "orders:*")
    batch = [{"payload": str(number)} for number in range(500)]
    api.call(send.replace("?", "/batch?"), json.dumps({"messages": batch}).encode())
    newest = [str(number) for number in range(499, 399, -1)]
    eventually(lambda: payloads(browser), "the newest messages", until=newest.__eq__)
    api.call(send, b"x" * (1 << 20))
    browser.shows("#tail-list", "1.0 MiB, shortened")
    expect("the length of the text", len(payloads(browser)[0]), 2_000)
    api.call(send, b"x" * (16 << 20))
    browser.shows("#tail-list", "16.0 MiB, too large to show")
    expect("the fetches of payloads", browser.fetched("v1/payloads"), [])
    passed("the live view keeps 100 messages, shortens them, and fetches no payload")

    browser.open("about:blank")
    eventually(lambda: api.subscribers("orders:new"), "the subscribers", until=[].__eq__)
    passed("leaving the page ends the live view")


def cause_trouble(api: Api, mesh: Mesh) -> dict[str, str]:
    """Gives `mail` a job in each phase and a dead letter, and `invoices` a job but no worker.

    Returns the tickets of the unfinished jobs of `mail`, by their ids.
    """
    tickets = {}
    mail = "POST v1/queues/mail/jobs?keep=1h&wait=0"
    api.call(f"{mail}&id=bounced", status=202)
    api.fail_next("mail", "reject")
    tickets["welcome"] = api.call(f"{mail}&id=welcome&back_off=10m..10m", status=202)["ticket"]
    api.fail_next("mail", "failed")
    tickets["receipt"] = api.call(f"{mail}&id=receipt", status=202)["ticket"]
    api.call("POST v1/queues/mail/take?wait=60")
    tickets["reminder"] = api.call(f"{mail}&id=reminder&delay=30m", status=202)["ticket"]
    api.call("POST v1/queues/invoices/jobs?keep=1h&wait=0", status=202)
    # A job stays in memory for as long as its request is open.
    request(api.stack, api.url, "POST v1/queues/invoices/jobs", fields=api.fields)
    api.call("POST v1/queues/later/jobs?keep=1h&wait=0&delay=30m", status=202)
    api.call("POST v1/roles/orders/messages?keep=1h")
    api.call("POST v1/queues/orders/take?as=billing&wait=60")

    credential = str(mesh.lab.folder / "shop.credential")
    issue = [mesh.lab.rolecast, "credential", "new", "--name", "shop", "--for", "3d"]
    secret = ["--secret-file", str(mesh.lab.secret())]
    mesh.lab.run(*issue, "--hold", "shop", "--out", credential, *secret)
    mesh.start("shop", "listen", "shop", "--credential", credential)
    return tickets


def check_alerts(browser: Browser) -> None:
    wrong = [
        "The queue invoices has 2 jobs and no worker.",
        "The credential shop expires in 2 days.",
        "The role mail has 1 dead letter.",
    ]
    texts = "#trouble-list p > :first-child"
    eventually(lambda: browser.texts(texts), "the findings", until=wrong.__eq__)
    eventually(lambda: browser.text("#trouble-summary"), "the summary", until="3 problems.".__eq__)
    eventually(lambda: browser.run("return document.title")[:4], "the title", until="(3) ".__eq__)
    passed("the top of the page names what is wrong, and nothing else")


def check_queues(browser: Browser, tickets: dict[str, str]) -> None:
    def rows() -> list[list[str]]:
        cells = browser.texts("#queue-table .queue :is(.name, .number > span)")
        return [cells[at : at + 5] for at in range(0, len(cells), 7)]

    # The numbers are those of the waiting, running, retrying and scheduled jobs.
    queues = [
        ["invoices", "2", "0", "0", "0"],
        ["later", "0", "0", "0", "1"],
        ["mail", "0", "1", "1", "1"],
        ["orders as billing", "0", "1", "0", "0"],
    ]
    eventually(rows, "the queues", until=queues.__eq__)
    browser.click("#trouble-list li:first-child button")
    browser.shows("#queue-table .chosen", "waitinginvoices@1")
    browser.shows("#queue-table .chosen", "Not shown: 1 job waiting in the memory of clients.")
    browser.press(ARROW_DOWN + ARROW_DOWN + ENTER)
    jobs = [
        *("running", f"receipt {tickets['receipt']}", ""),
        *("retrying", f"welcome {tickets['welcome']}", MARKUP),
        *("scheduled", f"reminder {tickets['reminder']}", ""),
    ]
    eventually(lambda: browser.texts(".jobs :is(b, .id, pre)"), "the jobs", until=jobs.__eq__)
    expect("the images", browser.texts("img"), [])
    browser.shows("#queue-heads", "Failed attempts")
    browser.shows("#queue-table .chosen", "0 done, 2 failed attempts")
    passed("each queue has one row, which opens by keyboard to its jobs and errors")


def check_phone(browser: Browser) -> None:
    size = {"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": False}
    browser.devtools("Emulation.setDeviceMetricsOverride", size)
    script = """
        const parts = document.querySelectorAll("html, section, .scroll, .queue td, .details td");
        return [...parts].filter((part) => part.scrollWidth > part.clientWidth).map((part) => part.outerHTML.slice(0, 80));
    """
    eventually(lambda: browser.run(script), "what is too wide", until=[].__eq__)
    browser.devtools("Emulation.clearDeviceMetricsOverride", {})
    passed("nothing is cut off at the width of a phone")


def check_rates(browser: Browser, api: Api) -> None:
    """The burst of messages was over before this page opened."""
    samples = api.call("GET v1/rates")["samples"]
    peak = max(round(sample["sent"] - sample["internal_sent"], 2) for sample in samples)
    # Python rounds a half to even, and JavaScript up.
    digits = Decimal(peak).quantize(Decimal("0.1" if peak < 100 else "1"), ROUND_HALF_UP)
    browser.shows("#rates [data-key=sent]", f"peak {digits:,}/s at")
    # Only queues and keepers have made requests.
    browser.shows("#rates [data-key=internal]", "peak")
    browser.shows("#rates [data-key=requests]", "none in this time")

    # No test can wait for an hour, so the page gets that history from a stand-in for `fetch`.
    browser.run("""
        const samples = Array.from({ length: 900 }, (_, at) => ({
          unix_ms: Date.now() + 5000 * at, sent: { 100: 9000, 200: 700 }[at] ?? 20, delivered: 0, requests: 0, skipped: 0 }));
        const real = fetch;
        window.fetch = async (url, options) => (url.includes("v1/rates") ? Response.json({ interval_ms: 5000, samples }) : real(url, options));
        return import("./v1/page/rates.js").then(({ refreshRates }) => refreshRates());
    """)
    browser.shows("#rates [data-key=sent]", "20.0/speak 700/s")
    browser.click("#spans [value='300000']")
    browser.shows("#rates [data-key=sent]", "20.0/speak 20.0/s")
    passed("the rates begin before the page was opened, and span an hour or 5 minutes")


def check_limited_token(browser: Browser) -> None:
    # Until the page has been reloaded, the old one keeps polling, and is refused without a token.
    browser.run("window.isOld = true")
    browser.click("#change-token")
    eventually(lambda: browser.run("return !window.isOld"), "the reload", despite=Failure)
    browser.complaints()
    enter_token(browser, LIMITED)
    await_live(browser)
    browser.shows("#queue-note", "This token may not see the queues.")
    browser.shows("#trouble-summary", "This token may not see: queues, keepers")
    browser.write("#tail-role", "orders:new" + ENTER)
    browser.shows("#tail-state", "lacks the right to hold orders:new")
    watch(browser, "shop")
    browser.run("""
        return import("./v1/page/queues.js").then(({ refreshQueues }) => refreshQueues());
    """)
    refused = [line for line in browser.complaints() if "v1/queues " in line]
    expect("the refused requests for the queues", len(refused), 1)
    passed("with a limited token, the page says what it may not see, and asks once")


def check_on_call(lab: Lab, browser_name: str) -> None:
    mesh = Mesh(lab)
    (lab.folder / "token").write_text(ADMIN)
    (lab.folder / "tokens").write_text(f"[shop]\ntoken='{LIMITED}'\nhold=['shop']\n")
    _, started = mesh.start(
        *("keeper", "node", "--http", "127.0.0.1:0"),
        *("--elector", "1/1", "--store", str(lab.folder / "store")),
        *("--http-token-file", str(lab.folder / "token")),
        *("--http-tokens", str(lab.folder / "tokens")),
    )
    api = Api(lab, started["http"])
    browser = Browser(lab, browser_name)
    await_keeper(lab, api.url, api.fields)
    browser.open(api.url)
    enter_token(browser, ADMIN)
    browser.shows("#trouble-summary", "Nothing is wrong.")
    eventually(lambda: browser.texts("#trouble-list li"), "the findings", until=[].__eq__)
    passed("on a healthy mesh, the page says that nothing is wrong")
    # The first request had no token.
    browser.complaints()

    check_findings(browser)
    check_live_view(browser, api)
    check_live_limits(browser, api)
    sent_ms = time.time() * 1000
    tickets = cause_trouble(api, mesh)
    browser.open(api.url)
    check_alerts(browser)
    check_queues(browser, tickets)
    check_phone(browser)
    eventually(
        lambda: api.call(f"GET v1/rates?since={sent_ms:.0f}")["samples"],
        "the node has sampled the burst",
    )
    browser.call("POST", "/refresh", {})
    check_rates(browser, api)
    check_jobs(browser, api.call)
    check_console(browser)
    check_limited_token(browser)


if __name__ == "__main__":
    sys.exit(main(check_on_call, __doc__))
