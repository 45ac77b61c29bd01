"""Checks how the live page lists, finds, cancels and deletes jobs."""

from __future__ import annotations

import urllib.parse
from collections.abc import Callable
from typing import Any

from checks import MARKUP, expect, passed
from harness import eventually
from harness.browser import Browser

Call = Callable[..., Any]

ENTER = "\ue007"
PAGE_JOBS = 50
TRACEBACK = f'Traceback:\n  File "{MARKUP}", line 7'
LISTED = "#queue-table .jobs"


def submit(call: Call, name: str) -> str:
    query = urllib.parse.urlencode({"keep": "1h", "wait": 0, "id": name})
    return str(call(f"POST v1/queues/print/jobs?{query}", f"for {name}".encode(), 202)["ticket"])


def await_names(browser: Browser, names: list[str]) -> None:
    def read() -> list[str]:
        return [text.split()[0] for text in browser.texts(f"{LISTED} .id")]

    eventually(read, "the waiting jobs", until=names.__eq__)


def find(browser: Browser, name: str, phase: str) -> None:
    browser.write("#job-id", name + ENTER)
    eventually(lambda: browser.texts("#found-jobs b"), f"the job {name}", until=[phase].__eq__)


def check_waiting(browser: Browser, call: Call, names: list[str], tickets: list[str]) -> None:
    browser.write("#queue-filter", "print")
    browser.shows("#queue-table", "print")
    browser.click("#queue-table .name")
    await_names(browser, names[:PAGE_JOBS])
    browser.click("#queue-table .next")
    await_names(browser, names[PAGE_JOBS:])
    browser.click("#queue-table .first")
    await_names(browser, names[:PAGE_JOBS])

    browser.click(f"{LISTED} li:first-child .remove")
    expect("the question", browser.confirm(), f"Cancel the job {tickets[0]}?")
    browser.shows("#job-outcome", f"Cancelled the job {tickets[0]}.")
    await_names(browser, names[1:])
    expect("the phase", call(f"GET v1/tickets/{tickets[0]}/status")["phase"], "cancelled")
    browser.click(f"{LISTED} li:first-child .inspect")
    browser.shows("#found-jobs .payload", f"for {names[1]}")
    passed("the page lists waiting jobs by page, shows one, and cancels one")


def check_search(browser: Browser, call: Call, ticket: str) -> None:
    browser.write("#queue-filter", " ")
    find(browser, ticket, "cancelled")
    find(browser, MARKUP, "waiting")
    browser.shows("#found-jobs", "in print")
    browser.write("#job-id", "no such job" + ENTER)
    browser.shows("#job-note", "No job in")

    find(browser, "orders@1", "running")
    browser.click("#found-jobs .remove")
    browser.confirm()
    browser.shows("#job-outcome", "Cancelled the job orders@1")
    expect("the stored messages", call("GET v1/kept/orders/messages")["messages"], [])

    call("POST v1/queues/print/jobs?wait=0&keep=1h&delay=30m&id=task-7:a1b2", status=202)
    find(browser, "task-7", "scheduled")
    browser.click("#found-jobs .remove")
    browser.confirm()
    browser.shows("#job-outcome", "Cancelled the job print@")
    passed("the page finds a job by its id or ticket, and cancels a consumer's message")


def check_failed(browser: Browser, call: Call, names: list[str]) -> None:
    fields = {"Rolecast-Traceback": urllib.parse.quote(TRACEBACK)}
    for _ in names:
        job = call("POST v1/queues/print/take?wait=60")["job"]
        call(f"POST v1/jobs/{job}/reject", b"no paper", 204, fields)

    def dead() -> list[str]:
        return [letter["id"] for letter in call("GET v1/kept/print/dead")["dead"]]

    eventually(dead, "the dead letters", until=names.__eq__)
    find(browser, names[0], "failed")
    shown = ["no paper", TRACEBACK, f"for {names[0]}"]
    expect("the failed job", browser.texts("#found-jobs pre"), shown)
    browser.click("#found-jobs .remove")
    browser.confirm()
    browser.shows("#job-outcome", "Deleted the dead letter 2.")
    expect("the dead letters", dead(), names[1:])

    browser.click("[title='Show the dead letters of print']")
    browser.shows("#dead-list .traceback", TRACEBACK)
    expect("the images", browser.texts("img"), [])
    browser.click("#dead-list [aria-label='Delete 3']")
    browser.confirm()
    browser.shows("#dead-note", "There are no dead letters")
    expect("the other jobs", call("GET v1/kept/print")["waiting"], PAGE_JOBS - len(names))
    passed("the page shows a traceback as text, and deletes a dead letter")


def check_jobs(browser: Browser, call: Call) -> None:
    """Needs the open page of a mesh in which a named consumer runs the first message of `orders`."""
    names = [*(f"page-{number}" for number in range(PAGE_JOBS)), MARKUP]
    tickets = [submit(call, name) for name in names]
    check_waiting(browser, call, names, tickets)
    check_search(browser, call, tickets[0])
    check_failed(browser, call, names[1:3])
