"""What the tests in this folder share: a mesh, requests to it, and checks of the live page."""

from __future__ import annotations

import argparse
import http.client
import json
import sys
import threading
import time
import urllib.parse
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

from harness import PATIENCE_S, Failure, Json, Lab, Process, eventually, run_tests
from harness.browser import Browser

# Without a space, so that it can be the name of a role as well.
MARKUP = """<img/src="x"onerror="document.title='broken'">"""


def expect(what: str, value: object, right: object) -> None:
    if value != right:
        raise Failure(f"{what}: {value!r}, not {right!r}")


def passed(what: str) -> None:
    print(f"ok: {what}", flush=True)


class Mesh:
    """Processes on free ports of this machine, which find each other through the first one.

    They have the default profile, because a faster one declares a node failed on a busy machine.
    """

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.seed: list[str] = []

    def apart(self) -> Mesh:
        """Makes another mesh, which ends with this one."""
        return Mesh(self.lab.enter_context(Lab(self.lab.rolecast)))

    def start(self, name: str, *arguments: str) -> tuple[Process, Json]:
        """Starts a process of the mesh; returns it and what it says of itself."""
        process = self.lab.start(*self.command(*arguments, "--listen", "127.0.0.1:0"), name=name)
        started = process.event("started")
        self.seed = self.seed or ["--seed", started["addr"]]
        return process, started

    def command(self, *arguments: str) -> list[str]:
        has_credential = "--credential" in arguments
        secret = [] if has_credential else ["--secret-file", str(self.lab.secret())]
        return [self.lab.rolecast, "--json", *arguments, *secret, *self.seed]

    def members(self) -> list[Json]:
        """Asks the command line who is there; it does not name itself."""
        told = map(json.loads, self.lab.run(*self.command("members")).stdout.splitlines())
        return [one for one in told if one["event"] == "member"]


def request(
    stack: ExitStack,
    root: str,
    line: str,
    body: bytes | None = None,
    agent: str = "test",
    fields: dict[str, str] | None = None,
) -> http.client.HTTPConnection:
    """Sends a request such as `GET v1/node` below a URL, on a connection that stays open."""
    method, path = line.split()
    url = urllib.parse.urlsplit(root)
    connection = http.client.HTTPConnection(url.netloc, timeout=PATIENCE_S)
    stack.enter_context(closing(connection))
    connection.request(method, url.path + path, body, {"User-Agent": agent, **(fields or {})})
    return connection


def body_of(connection: http.client.HTTPConnection, status: int = 200) -> bytes:
    """The body of an answer with this status."""
    response = connection.getresponse()
    body = response.read()
    if response.status != status:
        raise Failure(f"the status is {response.status}, not {status}: {body[:300]!r}")
    return body


def keep_polling(root: str, queue: str, agent: str = "test") -> None:
    """Stays a worker of an empty queue until its node ends, however long the test takes."""

    def poll() -> None:
        with suppress(OSError, http.client.HTTPException):
            while True:
                with ExitStack() as stack:
                    line = f"POST v1/queues/{queue}/take?wait=60"
                    request(stack, root, line, agent=agent).getresponse().read()

    threading.Thread(target=poll, daemon=True).start()


def next_event(stream: http.client.HTTPResponse, name: str) -> dict[str, Any]:
    """Reads server-sent events up to one of this name."""
    deadline = time.monotonic() + PATIENCE_S
    for line in stream:
        if line.startswith(b"data:") and json.loads(line[5:])["event"] == name:
            return dict(json.loads(line[5:]))
        if time.monotonic() > deadline:
            break
    raise Failure(f"the stream has no event {name}")


def enter_token(browser: Browser, token: str) -> None:
    is_asked = "return !document.getElementById('access').hidden"
    eventually(lambda: browser.run(is_asked), "the page asks for a token")
    browser.write("#token", token)
    browser.click("#access button")


def await_live(browser: Browser) -> None:
    eventually(lambda: browser.text("#status"), "the page is live", until="Live".__eq__)


def await_keeper(stack: ExitStack, url: str, fields: dict[str, str] | None = None) -> None:
    eventually(
        lambda: body_of(request(stack, url, "GET v1/kept/keepers", fields=fields)),
        "a keeper leads",
        until=lambda keepers: b'"leads"' in keepers,
    )


def check_console(browser: Browser) -> None:
    if complaints := browser.complaints():
        raise Failure("the console says: " + "; ".join(complaints))
    passed("the console has no errors and no violations of the page's security policy")


def main(check: Callable[[Lab, str], None], summary: str) -> int:
    """Runs a check in a lab, with the name of the browser, and returns the exit code."""
    parser = argparse.ArgumentParser(description=summary.splitlines()[0])
    parser.add_argument("rolecast", nargs="?", default="target/debug/rolecast")
    parser.add_argument("--browser", default="chromium", help="its name or path")
    arguments = parser.parse_args()

    def test() -> None:
        with Lab(arguments.rolecast) as lab:
            check(lab, arguments.browser)

    return run_tests({Path(sys.argv[0]).stem: test})
