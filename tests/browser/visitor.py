"""Checks the TypeScript client in Chromium, on a page of another origin than the node's.

    visitor.py [ROLECAST] [--browser NAME]

It needs the client's folder `dist`, which `.ci/tools typescript` writes.
One node issues the tokens and publishes. The page listens at a second one, which restarts.
"""

from __future__ import annotations

import http.server
import json
import sys
import threading
import time
import urllib.parse
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from checks import Mesh, expect, main, passed, request
from harness import PATIENCE_S, Failure, Lab, Process, eventually
from harness.browser import Browser

DIST = Path(__file__).resolve().parents[2] / "node/clients/typescript/dist"
ADMIN_TOKEN = "the-token-of-the-web-server"
OWN_NAMES = "user:17:*"
TABS = 20
ROLES = [f"user:17:room{number}" for number in range(5)]

PAGE = b"""<!doctype html>
<script type="module">
  import { Mesh } from "/index.js";

  const query = new URLSearchParams(location.search);
  const token = async () => (await fetch("/token")).text();
  const mesh = new Mesh({ url: query.get("node"), token, patience: 3000 });
  const page = (window.page = { state: "loaded", numbers: [], losses: [] });
  try {
    const events = await mesh.events(query.get("name"));
    page.state = "listening";
    for await (const item of events) {
      if (item.event === "message") page.numbers.push(item.json());
      else if (["gap", "lagged", "missed", "skipped"].includes(item.event)) page.losses.push(item.event);
    }
    page.state = "ended";
  } catch (error) {
    page.state = `failed: ${error.type}`;
  }
</script>
"""

TAB = b"""<!doctype html>
<script type="module">
  import { Mesh } from "/index.js";

  const query = new URLSearchParams(location.search);
  window.mesh = new Mesh({ url: query.get("node"), token: query.get("token"), patience: "30s" });
  const streams = await Promise.all(query.getAll("role").map((role) => mesh.listen(role)));
  window.heard = [];
  for (const stream of streams) heard.push((await stream.next()).value.text());
</script>
"""


class Site:
    """A web server with the page, the client's modules, and tokens for user 17."""

    def __init__(self, stack: ExitStack, issue: Callable[[], str]) -> None:
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                name = urllib.parse.urlsplit(self.path).path.rpartition("/")[2]
                if name == "token":
                    kind, body = "text/plain", issue().encode()
                elif name.endswith(".js"):
                    kind, body = "text/javascript", (DIST / name).read_bytes()
                else:
                    kind, body = "text/html", TAB if name == "tab" else PAGE
                self.send_response(200)
                self.send_header("Content-Type", kind)
                if name.endswith(".js"):
                    self.send_header("Cache-Control", "max-age=600")
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, format: str, *args: Any) -> None:
                """Keeps the requests out of the test's output."""

        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        stack.callback(server.server_close)
        stack.callback(server.shutdown)
        self.origin = f"http://localhost:{server.server_port}"


class Application:
    """The two nodes, and what the web server does with the first of them."""

    def __init__(self, lab: Lab) -> None:
        self.mesh = Mesh(lab)
        self.site = Site(lab, self.issue)
        self.valid_for = "10s"
        # While this is clear, the page waits for its next token.
        self.may_issue = threading.Event()
        self.may_issue.set()
        self.is_page_waiting = False
        self.tokens_asked = 0
        self.expires_at = 0.0
        self.published = 0
        self.token_file = lab.write("admin.token", ADMIN_TOKEN)
        _, self.back_url = self.start_node("back", "127.0.0.1:0")
        self.front, self.front_url = self.start_front(f"127.0.0.1:{lab.port()}")

    def start_node(self, name: str, address: str, *flags: str) -> tuple[Process, str]:
        http = ["--http", address, "--http-token-file", str(self.token_file)]
        process, started = self.mesh.start(name, "node", *http, *flags)
        return process, started["http"]

    def start_front(self, address: str) -> tuple[Process, str]:
        flags = ["--http-allow-origin", self.site.origin]
        return self.start_node("front", address, *flags)

    def post(self, path: str, document: object) -> Any:
        fields = {"Authorization": f"Bearer {ADMIN_TOKEN}"}
        body = json.dumps(document).encode()
        with ExitStack() as stack:
            sent = request(stack, self.back_url, f"POST {path}", body, fields=fields)
            response = sent.getresponse()
            answer = response.read()
        if response.status >= 300:
            raise Failure(f"{path} answers with {response.status}: {answer!r}")
        return json.loads(answer)

    def issue(self) -> str:
        self.tokens_asked += 1
        self.is_page_waiting = not self.may_issue.is_set()
        self.may_issue.wait(PATIENCE_S)
        path = f"v1/tokens?valid_for={self.valid_for}"
        issued = self.post(path, {"subscribe": [OWN_NAMES]})
        self.expires_at = issued["expires_unix_ms"] / 1000
        return str(issued["token"])

    def publish(self, role: str = "user:17:news") -> int:
        """Publishes the next number, and returns it."""
        self.published += 1
        self.post(f"v1/roles/{role}/messages?if_nobody=drop", self.published)
        return self.published


class Visit:
    """The page, which has just tried to listen to a name."""

    def __init__(self, browser: Browser, origin: str, node: str, name: str) -> None:
        self.browser = browser
        query = urllib.parse.urlencode({"node": node, "name": name})
        browser.open(f"{origin}/?{query}")
        self.outcome = eventually(
            lambda: self.read("state"),
            f"the page has tried to listen to {name}",
            until=lambda state: state not in (None, "loaded"),
        )

    def read(self, field: str) -> Any:
        return self.browser.run("return window.page?.[arguments[0]]", field)

    def numbers_up_to(self, last: int) -> list[int]:
        numbers: list[int] = eventually(
            lambda: self.read("numbers"),
            f"the page has message {last}",
            until=lambda numbers: last in numbers,
        )
        return numbers


def check_messages(app: Application, visit: Visit) -> None:
    expect("the page of the allowed origin", visit.outcome, "listening")
    sent = [app.publish()]
    app.publish("user:170:news")
    sent += [app.publish() for _ in range(20)]
    expect("the messages", visit.numbers_up_to(sent[-1]), sent)
    passed("a page of another origin gets its user's messages in order, and no others")


def check_expiry(app: Application, visit: Visit) -> None:
    """Publishes while the token runs out, while the page has none, and afterwards."""
    expected = list(visit.read("numbers"))
    app.may_issue.clear()

    def publish_and_look() -> bool:
        expected.extend(app.publish() for _ in range(5))
        return app.is_page_waiting and time.time() > app.expires_at + 1

    eventually(publish_and_look, "the page asks for another token, and its token expires")
    expected.extend(app.publish() for _ in range(20))
    if expected[-1] in visit.read("numbers"):
        raise Failure("the page gets messages although its token has expired")
    app.valid_for = "10m"
    app.may_issue.set()
    visit.numbers_up_to(expected[-1])
    expected.append(app.publish())
    expect("the messages", visit.numbers_up_to(expected[-1]), expected)
    expect("the losses that the page was told of", visit.read("losses"), [])
    passed("the stream continues across the expiry of its token, without loss or repeats")


def check_restart(app: Application, visit: Visit) -> None:
    before = list(visit.read("numbers"))
    tokens_asked = app.tokens_asked
    app.front.kill()
    app.front, _ = app.start_front(urllib.parse.urlsplit(app.front_url).netloc)

    def publish_and_read() -> list[int]:
        app.publish()
        return list(visit.read("numbers")[len(before) :])

    first = eventually(publish_and_read, "the page gets a message after the restart")[0]
    last = [app.publish() for _ in range(20)][-1]
    expected = [*before, *range(first, last + 1)]
    expect("the messages", visit.numbers_up_to(last), expected)
    if first <= before[-1]:
        raise Failure(f"message {first} has come twice")
    expect("the tokens after the restart", app.tokens_asked, tokens_asked)
    expect("the losses that the page was told of", visit.read("losses"), ["skipped"])
    passed("the page survives a restart of its node with the token that it had")


def check_other_names(app: Application, browser: Browser) -> None:
    for name in ("user:18:*", "user:18:news", "user:*", "user:17*"):
        visit = Visit(browser, app.site.origin, app.front_url, name)
        expect(f"the page that listens to {name}", visit.outcome, "failed: not-allowed")
    passed("the page is refused another user's name, and wider patterns")


def check_other_origin(app: Application, browser: Browser) -> None:
    """The page and the token are the same; only the name of the web server differs."""
    origin = app.site.origin.replace("localhost", "127.0.0.1")
    browser.complaints()
    visit = Visit(browser, origin, app.front_url, OWN_NAMES)
    if not visit.outcome.startswith("failed"):
        raise Failure(f"the page of {origin} is {visit.outcome}")
    if not any("blocked by CORS policy" in line for line in browser.complaints()):
        raise Failure(f"the page of {origin} has {visit.outcome}, but not for its origin")
    passed("a page of an origin that is not allowed cannot listen")


def check_tabs(app: Application, browser: Browser) -> None:
    """A browser has six HTTP connections to a host for all its tabs."""
    rights = {"subscribe": [OWN_NAMES], "send": [OWN_NAMES], "send_rate": "100"}
    token = app.post("v1/tokens", rights)["token"]
    query = urllib.parse.urlencode({"node": app.front_url, "token": token, "role": ROLES}, True)
    browser.open(f"{app.site.origin}/tab?{query}")
    others = "Array.from({ length: arguments[0] }, () => open(location.href))"
    browser.run(f"window.tabs = [window, ...{others}]", TABS - 1)

    def await_tabs(what: str, expected: list[str]) -> None:
        eventually(
            lambda: browser.run("return tabs.map((tab) => tab.heard)"),
            what,
            until=lambda heard: heard == [expected] * TABS,
        )

    await_tabs("all tabs listen", [])
    send = "(role) => mesh.publish(role, role).then(() => 'sent', (error) => error.type)"
    outcomes = browser.run(f"return Promise.all(arguments[0].map({send}))", [*ROLES, "user:18:a"])
    expect("the visitor's sends", outcomes, ["sent"] * len(ROLES) + ["not-allowed"])
    await_tabs("all tabs have the message of each role", ROLES)
    passed(f"{TABS} tabs listen to {len(ROLES)} roles each, and get what a visitor sends")


def check(lab: Lab, browser_name: str) -> None:
    if not (DIST / "index.js").exists():
        raise Failure("the client is not built: run `.ci/tools typescript`.")
    app = Application(lab)
    browser = Browser(lab, browser_name)
    visit = Visit(browser, app.site.origin, app.front_url, OWN_NAMES)
    check_messages(app, visit)
    check_expiry(app, visit)
    check_restart(app, visit)
    check_other_names(app, browser)
    check_other_origin(app, browser)
    check_tabs(app, browser)


if __name__ == "__main__":
    sys.exit(main(check, __doc__))
