"""Checks the schedules on the live page."""

from __future__ import annotations

import json
import urllib.parse
from contextlib import ExitStack
from typing import Any

from checks import MARKUP, body_of, expect, passed, request
from harness import eventually
from harness.browser import Browser

PAGE_ROWS = 50
# No schedule runs by itself during the test.
LEAP_DAY = {"cron": "0 3 29 2 *", "zone": "Asia/Kathmandu"}


def call(url: str, line: str, body: str = "", status: int = 200) -> Any:
    with ExitStack() as stack:
        return json.loads(body_of(request(stack, url, line, body.encode()), status) or "null")


def await_names(browser: Browser, names: list[str]) -> None:
    shown = "#schedule-table td:first-child > span"
    eventually(lambda: browser.texts(shown), "the schedules", until=names.__eq__)


def check_pages(browser: Browser, users: list[str]) -> None:
    expect("the requests before it is opened", browser.fetched("v1/schedules"), [])
    browser.click("#schedules summary")
    first = [MARKUP, *users[: PAGE_ROWS - 1]]
    await_names(browser, first)
    browser.click("#schedule-next")
    await_names(browser, users[PAGE_ROWS - 1 :])
    browser.click("#schedule-previous")
    await_names(browser, first)
    browser.write("#schedule-filter", users[-1])
    await_names(browser, users[-1:])
    browser.write("#schedule-filter", MARKUP[0])
    await_names(browser, [MARKUP])
    passed("the page reads schedules only when asked, by page, and finds one on a later page")


def check_actions(browser: Browser, url: str) -> None:
    action = "#schedule-table td:last-child button:nth-child({})".format
    browser.shows("#schedule-table", "0 3 29 2 * (Asia/Kathmandu), for report")
    browser.shows("#schedule-table", "-02-29 03:00:00 +05:45")
    browser.click(action(1))
    browser.shows("#schedule-table td:nth-child(2)", "paused")
    browser.click(action(2))
    browser.shows("#schedule-outcome", "Submitted the job report@1-")
    job = call(url, "POST v1/queues/report/take?wait=30")["job"]
    call(url, f"POST v1/jobs/{job}/reject", MARKUP, 204)
    browser.click(action(1))
    browser.shows("#schedule-table td:nth-child(3)", f"Its jobs fail: {MARKUP}")
    expect("the images", browser.texts("img"), [])
    browser.click(action(3))
    browser.confirm()
    browser.shows("#schedule-note", "No name begins like that.")
    passed("the page pauses, runs, resumes and removes a schedule, and shows its error as text")


def check_schedules(browser: Browser, url: str) -> None:
    """Needs the open page of a mesh with a store."""
    users = [f"user-{number:02}" for number in range(PAGE_ROWS + 1)]
    query = urllib.parse.urlencode({"queue": "report", **LEAP_DAY})
    for name in (MARKUP, *users):
        call(url, f"POST v1/schedules/{urllib.parse.quote(name, safe='')}?{query}")
    check_pages(browser, users)
    check_actions(browser, url)
