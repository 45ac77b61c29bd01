#!/usr/bin/env python3
"""Tests the live page of a node in headless Chromium, against a mesh of real nodes.

    cargo build && tests/browser/page.py

The first argument is the path of the rolecast command, if it is another one than that of a debug
build. Chromium and its ChromeDriver are found on PATH; `--browser google-chrome` takes that one.
"""

from __future__ import annotations

import argparse
import functools
import http.client
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

PATIENCE_S = 10.0
POLL_S = 0.1
# Without a space, so that it can be the name of a role as well.
MARKUP = """<img/src="x"onerror="document.title='broken'">"""
REPLY = f"not today {MARKUP}"
INTERNAL = "rolecast:"


class Failure(Exception):
    """The page, or what it needs, is not as it should be."""


class Missing(Exception):
    """A program that the test needs is not installed."""


def soon(what: str, read: Callable[[], T], is_right: Callable[[T], object]) -> T:
    """Reads again and again until what was read is right."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        value = read()
        if is_right(value):
            return value
        if time.monotonic() > deadline:
            raise Failure(f"{what}: after {PATIENCE_S:.0f} s it is still {value!r}")
        time.sleep(POLL_S)


def passed(what: str) -> None:
    print(f"ok: {what}", flush=True)


def output(command: list[str], code: int = 0) -> str:
    """What a command writes that ends by itself, and with this exit code."""
    done = subprocess.run(
        command,
        check=False,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    if done.returncode != code:
        raise Failure(
            f"{shlex.join(command)} ends with {done.returncode}: {done.stderr.strip()}"
        )
    return done.stdout


class Process:
    """A program that runs until the test ends, and writes into a file."""

    def __init__(self, name: str, command: list[str], directory: Path) -> None:
        self.name = name
        self.path = directory / f"{name}.txt"
        with self.path.open("wb") as file:
            self.child = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )

    def text(self) -> str:
        return self.path.read_text(errors="replace")

    def find(self, pattern: str) -> str:
        """Waits for a line that matches, and returns its first group."""

        def read() -> re.Match[str] | None:
            found = re.search(pattern, self.text(), re.MULTILINE)
            if found is None and self.child.poll() is not None:
                raise Failure(f"{self.name} has ended: {self.text().strip()}")
            return found

        found = soon(f"{self.name} says {pattern}", read, lambda found: found)
        assert found is not None
        return found[1]

    def end(self, how: signal.Signals = signal.SIGTERM) -> None:
        if self.child.poll() is None:
            self.child.send_signal(how)
        try:
            self.child.wait(PATIENCE_S)
        except subprocess.TimeoutExpired:
            self.child.kill()
            self.child.wait()


class Mesh:
    """Nodes on free ports of this machine, which find each other through the first one."""

    def __init__(self, rolecast: str, directory: Path, stack: ExitStack) -> None:
        self.rolecast = rolecast
        self.directory = directory
        self.stack = stack
        self.secret = directory / "mesh.secret"
        self.seed: list[str] = []
        output([rolecast, "secret", "new", "--out", str(self.secret)])

    def start(self, name: str, *arguments: str) -> tuple[Process, dict[str, Any]]:
        """Starts a process of the mesh; returns it and what it says of itself."""
        listen = ["--listen", "127.0.0.1:0"]
        command = self.command(*arguments, *listen)
        process = Process(name, command, self.directory)
        # No node is left to hear a farewell, which takes a second.
        self.stack.callback(process.end, signal.SIGKILL)
        started = json.loads(process.find(r'^(\{.*"event":"started".*\})$'))
        self.seed = self.seed or ["--seed", started["addr"]]
        return process, started

    def command(self, *arguments: str) -> list[str]:
        joining = ["--secret-file", str(self.secret), "--profile", "fast", *self.seed]
        return [self.rolecast, "--json", *arguments, *joining]

    def members(self) -> list[dict[str, Any]]:
        """Asks the command line who is there; it does not name itself."""
        told = [
            json.loads(line) for line in output(self.command("members")).splitlines()
        ]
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
    connection.request(
        method, url.path + path, body, {"User-Agent": agent, **(fields or {})}
    )
    return connection


def body_of(connection: http.client.HTTPConnection, status: int = 200) -> bytes:
    """The body of an answer with this status."""
    response = connection.getresponse()
    body = response.read()
    if response.status != status:
        raise Failure(f"the status is {response.status}, not {status}: {body[:300]!r}")
    return body


def next_event(stream: http.client.HTTPResponse, name: str) -> dict[str, Any]:
    """Reads server-sent events up to one of this name."""
    deadline = time.monotonic() + PATIENCE_S
    for line in stream:
        if line.startswith(b"data:") and json.loads(line[5:])["event"] == name:
            return dict(json.loads(line[5:]))
        if time.monotonic() > deadline:
            break
    raise Failure(f"the stream has no event {name}")


class Browser:
    """Chromium, driven with the WebDriver protocol."""

    def __init__(self, browser: str, directory: Path, stack: ExitStack) -> None:
        paths = {name: shutil.which(name) for name in (browser, "chromedriver")}
        missing = [name for name, path in paths.items() if path is None]
        if missing:
            raise Missing(
                f"{' and '.join(missing)} not found: "
                "install the browser with `apt-get install chromium chromium-driver`."
            )
        driver = Process(
            "chromedriver", [str(paths["chromedriver"]), "--port=0"], directory
        )
        stack.callback(driver.end)
        port = int(driver.find(r"successfully on port (\d+)"))
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=30)
        self.session = ""
        options = [
            "--headless=new",
            "--disable-gpu",
            "--disable-quic",
            "--no-first-run",
            "--disable-background-networking",
            "--disable-component-update",
            "--disable-sync",
            "--window-size=1280,900",
            f"--user-data-dir={directory / 'profile'}",
            # Chromium does not start as root otherwise.
            *(["--no-sandbox"] if os.geteuid() == 0 else []),
        ]
        capabilities = {
            "goog:chromeOptions": {"binary": paths[browser], "args": options},
            "goog:loggingPrefs": {"browser": "ALL"},
        }
        asked = {"capabilities": {"alwaysMatch": capabilities}}
        self.session = f"/session/{self.call('POST', '/session', asked)['sessionId']}"
        stack.callback(self.call, "DELETE", "")

    def call(self, method: str, path: str, body: dict[str, Any] | None = None) -> Any:
        text = None if body is None else json.dumps(body)
        self.connection.request(method, self.session + path, text)
        value = json.loads(self.connection.getresponse().read())["value"]
        if isinstance(value, dict) and "error" in value:
            raise Failure(f"the browser says: {value['message'].splitlines()[0]}")
        return value

    def open(self, url: str) -> None:
        self.call("POST", "/url", {"url": url})

    def add_window(self) -> str:
        """Unlike a tab in the background, a window's page keeps running."""
        return str(self.call("POST", "/window/new", {"type": "window"})["handle"])

    @contextmanager
    def window(self, handle: str) -> Iterator[None]:
        before = self.call("GET", "/window")
        self.call("POST", "/window", {"handle": handle})
        yield
        self.call("POST", "/window", {"handle": before})

    def run(self, script: str, *arguments: Any) -> Any:
        return self.call("POST", "/execute/sync", {"script": script, "args": arguments})

    def element(self, selector: str) -> str:
        query = {"using": "css selector", "value": selector}
        return f"/element/{next(iter(self.call('POST', '/element', query).values()))}"

    def click(self, selector: str) -> None:
        self.call("POST", f"{self.element(selector)}/click", {})

    def write(self, selector: str, text: str) -> None:
        element = self.element(selector)
        self.call("POST", f"{element}/clear", {})
        self.call("POST", f"{element}/value", {"text": text})

    def text(self, selector: str) -> str:
        script = "return document.querySelector(arguments[0])?.textContent ?? ''"
        return str(self.run(script, selector))

    def shows(self, selector: str, text: str) -> None:
        """Waits until an element contains a text."""
        read = functools.partial(self.text, selector)
        soon(f"{selector} has the text {text!r}", read, lambda all: text in all)

    def rows(self, table: str) -> list[list[str]]:
        """The texts in the cells of a table's body."""
        script = """
            const rows = [...document.querySelectorAll(`${arguments[0]} tbody tr`)];
            return rows.map((row) => [...row.cells].map((cell) => cell.innerText));
        """
        return list(self.run(script, table))

    def complaints(self) -> list[str]:
        """What the console has shown, such as errors and violations of the page's policy."""
        entries = self.call("POST", "/se/log", {"type": "browser"})
        return [f"{entry['level']} {entry['message']}" for entry in entries]


def shown_nodes(browser: Browser) -> list[str]:
    """The ids in the table of members."""
    script = "return [...document.querySelectorAll('#member-table .name')].map((name) => name.title)"
    return sorted(browser.run(script))


def chosen_member(browser: Browser) -> dict[str, Any]:
    """The row that was clicked, and the address in the details below it."""
    script = """
        const chosen = document.querySelector("tbody.chosen");
        const cells = [...chosen.querySelectorAll(".member td")].map((cell) => cell.textContent);
        const facts = [...chosen.querySelectorAll("dl > div")].map((fact) => [...fact.children]);
        const address = facts.find(([name]) => name.textContent === "Address")?.[1];
        const roles = chosen.querySelector(".held").textContent.split(" ").filter(Boolean);
        return { node: chosen.querySelector(".name").title, host: cells[2], site: cells[3],
          roles, addr: address?.textContent };
    """
    return dict(browser.run(script))


def check_members(browser: Browser, mesh: Mesh) -> None:
    members = mesh.members()
    nodes = sorted(member["node"] for member in members)
    # The command that asked was a member as well, for a moment.
    soon(f"the page's members are {nodes}", lambda: shown_nodes(browser), nodes.__eq__)
    for member in members:
        told = {key: member[key] for key in ("node", "site", "addr")}
        told["host"] = member["host"] or "127.0.0.1"
        told["roles"] = [role for role in member["roles"] if INTERNAL not in role]
        browser.click(f"#member-table .name[title='{member['node']}']")
        soon(f"the page shows {told}", lambda: chosen_member(browser), told.__eq__)
        browser.click("tbody.chosen .name")
    passed(f"the table shows the {len(members)} members that `rolecast members` names")


def check_roles(browser: Browser, role: str, holders: list[str]) -> None:
    """The list of roles leads to the holders of one."""
    browser.click("#lists [value=roles]")
    browser.write("#filter", role)
    browser.click("#role-table tbody button")
    soon(f"the holders of {role}", lambda: shown_nodes(browser), sorted(holders).__eq__)
    browser.write("#filter", " ")
    passed(f"the list of roles leads to the {len(holders)} holders of {role}")


def check_send(browser: Browser, listeners: list[Process]) -> None:
    browser.write("#role", "chat")
    browser.write("#payload", "hello from the page")
    browser.click("#submit")
    for listener in listeners:
        listener.find(r'"kind":"multicast".*"payload":"(hello from the page)"')
    answer = f"Sent to {len(listeners)} holders."
    soon(f"the page says {answer!r}", lambda: browser.text("#answer"), answer.__eq__)
    passed(f"a message from the form arrives at {len(listeners)} processes")


def check_ask(browser: Browser) -> None:
    browser.click("input[value=ask]")
    browser.write("#payload", "may I?")
    browser.click("#submit")
    soon(
        f"the page shows the reply {REPLY!r}",
        lambda: browser.text("#answer pre"),
        REPLY.__eq__,
    )
    passed("a request from the form shows the reply")


def check_headers(browser: Browser, url: str) -> None:
    """The form sends headers, and shows those of a reply, and a pattern, as text."""
    role, note = f"{MARKUP}:new", "<script>document.title='broken'</script> Zürich 東京"
    path = f"v1/roles/{urllib.parse.quote(MARKUP, safe='')}"
    with ExitStack() as stack:
        holder, subscriber = (
            stack.enter_context(
                request(stack, url, f"GET {path}:{end}/messages").getresponse()
            )
            for end in ("new", "*")
        )
        browser.click("input[value=all]")
        browser.write("#role", role)
        browser.shows("#holders", "1 holder, 1 subscriber")
        browser.write("#headers", "no value")
        browser.click("#submit")
        browser.shows("#answer", "Not sent")
        browser.write("#headers", f"Note={note}\ntrace_id: a=b")
        browser.click("#submit")
        headers = next_event(subscriber, "message")["headers"]
        if headers != {"note": note, "trace_id": "a=b"}:
            raise Failure(f"the headers of the form arrive as {headers}")
        next_event(holder, "message")
        browser.shows("#answer", "Sent to")

        browser.click("input[value=ask]")
        soon("a request", lambda: browser.text("#holders"), "1 holder".__eq__)
        browser.click("#submit")
        line = f"POST v1/requests/{next_event(holder, 'message')['request']}/reply"
        fields = {"Rolecast-Headers": urllib.parse.urlencode(headers)}
        body_of(request(stack, url, line, b"yes", fields=fields), 204)
        browser.shows("#answer ul", f"note={note}trace_id=a=b")
        browser.click("#lists [value=roles]")
        browser.shows("#role-table", f"{MARKUP}:*1 subscriber")
        if browser.run("return document.querySelector('main script, main img')"):
            raise Failure("a header or a pattern has become markup")
        browser.click("#lists [value=members]")
        browser.write("#headers", " ")
    passed("the form sends headers, and the page shows headers and patterns as text")


def check_markup(browser: Browser, mesh: Mesh, node: str, title: str) -> None:
    """What other nodes call themselves, reply and fail with is text wherever it is shown."""
    # Rows are clicked before the command below comes and goes, which moves them.
    browser.click(f"#member-table .name[title='{node}']")
    # Markup sorts before letters.
    queue = "#queue-table tbody button"
    soon("the page shows the queue", lambda: browser.text(queue), MARKUP.__eq__)
    browser.click(queue)
    # The job fails, as it should, and so does the command.
    output(mesh.command("submit", MARKUP, "--attempts", "1"), code=1)
    for place in (
        "#member-table .chosen .member",
        "#member-table .details",
        "#map-sites",
        "#event-list",
        "#queue-table .details",
        "#owner-table",
        "#client-table",
        "#answer pre",
    ):
        browser.shows(place, MARKUP)
    made = browser.run("return document.querySelectorAll('img, [onerror]').length")
    if made != 0:
        raise Failure(f"the page has made {made} elements of what other nodes say")
    if (now := browser.run("return document.title")) != title:
        raise Failure(f"the page's title has become {now!r}")
    passed("markup from other nodes stays text")


def start_clients(stack: ExitStack, url: str) -> int:
    """Connects HTTP clients that read, claim and work; returns the fence of `cron`."""
    markup = urllib.parse.quote(MARKUP, safe="")
    streams = []
    for path, agent in (
        ("cron/messages?unique=true", "scheduler"),
        ("news/messages", "scheduler"),
        (f"{markup}:own/messages?unique=true", MARKUP),
    ):
        connection = request(stack, url, f"GET v1/roles/{path}", agent=agent)
        streams.append(stack.enter_context(connection.getresponse()))
    for _ in range(2):
        request(stack, url, "POST v1/queues/idle/take?wait=60", agent="worker")
    next_event(streams[2], "owner")
    return int(next_event(streams[0], "owner")["fence"])


def check_owners(browser: Browser, node: str, fence: int) -> None:
    owner = ["cron", f"{node[:10]} on rack-1", str(fence)]
    soon(
        f"the unique roles include {owner}",
        lambda: [row[:3] for row in browser.rows("#owner-table")],
        lambda rows: owner in rows,
    )
    passed("the page names the owner of a unique role, its host and its fence")


def check_clients(browser: Browser) -> None:
    def read() -> dict[str, tuple[str, str]]:
        rows = browser.rows("#client-table")
        return {row[0].split()[0]: (row[1], row[2].split()[0]) for row in rows}

    clients = {
        "scheduler": ("claims cron, reads news", "2"),
        "worker": ("works on idle", "2"),
    }
    soon(
        f"the clients include {clients}",
        read,
        lambda shown: clients.items() <= shown.items(),
    )
    passed("the page groups connections by client, and says what each client does")


def check_chart(browser: Browser, stack: ExitStack, url: str) -> None:
    """Three jobs have waited since the page opened; the chart remembers that when they are done."""
    browser.shows("#queue-table", "up to 3 waiting")
    for _ in range(3):
        take = request(stack, url, "POST v1/queues/resize/take?wait=5")
        job = json.loads(body_of(take))["job"]
        body_of(request(stack, url, f"POST v1/jobs/{job}/done"), 204)
    browser.shows("#queue-table", "up to 3 waiting3 done, up to")
    script = """
        const row = [...document.querySelectorAll("#queue-table .queue")].find((row) => row.cells[0].innerText === "resize");
        return [...row.querySelectorAll("path")].map((path) => path.getBBox().height);
    """
    soon("the chart has two curves", lambda: browser.run(script), all)
    widths = (
        "return ['queues', 'send'].map((id) => document.getElementById(id).offsetWidth)"
    )
    soon("the queues are wide", lambda: browser.run(widths), lambda w: w[0] > w[1])
    soon("the trouble is over", lambda: browser.text("#troubles"), "".__eq__)
    passed("a queue's chart shows the jobs that waited and those that were done")


def check_internal(browser: Browser) -> None:
    """Internal roles are nowhere, not even in a tooltip, until they are asked for."""
    markup = "return document.querySelector('main').innerHTML"
    browser.click("#lists [value=roles]")
    if found := re.search(f".{{0,80}}{INTERNAL}.{{0,40}}", browser.run(markup)):
        raise Failure(f"the page shows an internal role: {found[0]}")
    browser.click("#with-internal")
    for place in ("#member-table", "#role-table", "#map", "#event-list"):
        browser.shows(place, f"{INTERNAL}worker:")
    browser.shows("#owner-table", INTERNAL)
    browser.click("#lists [value=members]")
    passed("internal roles are hidden until they are asked for")


def check_address(browser: Browser, node: str) -> None:
    """A user who opens the page's address sees the member that was chosen, and internal roles."""
    browser.click(f"#member-table .name[title='{node}']")
    read = functools.partial(browser.run, "return location.href")
    address = soon("the address names the node", read, lambda url: node in url)
    browser.open("about:blank")
    browser.open(address)
    script = "return document.querySelector('tbody.chosen .name')?.title"
    soon("the address leads there", lambda: browser.run(script), node.__eq__)
    browser.shows("#member-table", INTERNAL)
    soon("the page follows events", lambda: browser.text("#event-list"), len)
    passed("the page's address restores the chosen member and the internal roles")


def check_killed(browser: Browser, process: Process, node: str) -> None:
    if node not in shown_nodes(browser):
        raise Failure(f"the page does not show {node}, which is about to be killed")
    start = time.monotonic()
    process.end(signal.SIGKILL)
    soon(
        f"the page leaves out {node}",
        lambda: shown_nodes(browser),
        lambda ids: node not in ids,
    )
    passed(f"a killed node disappears after {time.monotonic() - start:.1f} s")
    missing = "nobody holds db:backup, db:master"
    soon(
        f"the page says that {missing}",
        lambda: browser.text("#troubles"),
        lambda text: missing in text,
    )
    passed("the page names the roles that a killed node has left without a holder")


def enter_token(browser: Browser, token: str) -> None:
    is_asked = "return !document.getElementById('access').hidden"
    soon("the page asks for a token", lambda: browser.run(is_asked), bool)
    browser.write("#token", token)
    browser.click("#access button")


def await_live(browser: Browser) -> None:
    soon("the page is live", lambda: browser.text("#status"), "Live".__eq__)


@contextmanager
def stopped_node(browser: Browser, mesh: Mesh) -> Iterator[None]:
    """Stops a node whose page is open in another window. The page notices while other checks run."""
    node, served = mesh.start("stopped", "node", "--http", "127.0.0.1:0")
    window = browser.add_window()
    with browser.window(window):
        browser.open(served["http"])
        await_live(browser)
        browser.shows("#owner-note", "No node is an elector")
        # The status changes again when a request times out, which may be before the test looks.
        browser.run("""
            const line = document.getElementById("status");
            const note = () => { line.dataset.first ??= line.textContent; };
            new MutationObserver(note).observe(line, { childList: true });
        """)
    passed("a mesh without electors has no unique roles, which is no error")
    node.child.send_signal(signal.SIGSTOP)
    yield
    with browser.window(window):
        browser.shows("#status", "What you see is from before")
        first = browser.run("return document.getElementById('status').dataset.first")
        if not first.startswith("Nothing has come from this node"):
            raise Failure(f"the page has not noticed the silence of events: {first}")
        node.child.send_signal(signal.SIGCONT)
        await_live(browser)
        browser.open("about:blank")
    passed("the page is not live while its node is stopped, and is live again after it")


def check_programs(browser: Browser, mesh: Mesh) -> None:
    token = "sixteen-letters-or-more"
    (mesh.directory / "token").write_text(token)
    # The program ends by itself, since programs outlive their daemon.
    failing = json.dumps(["sh", "-c", f"echo {shlex.quote(MARKUP)}; exit 1"])
    config = mesh.directory / "node.toml"
    config.write_text(
        "attach = 'host.sock'\nstate-dir = 'state'\nhttp-token-file = 'token'\n"
        f"[program.broken]\ncommand = {failing}\n"
    )
    http = ("--http", "127.0.0.1:0")
    _, served = mesh.start("daemon", "node", "--config", str(config), *http)
    browser.open(served["http"])
    enter_token(browser, token)

    def shows(what: str, text: str) -> None:
        soon(what, lambda: browser.text("#program-table"), lambda all: text in all)

    shows("a program's last line is there as text", MARKUP)
    browser.click("[aria-label='Stop broken']")
    browser.call("POST", "/alert/accept", {})
    shows("the program is stopped", "stopped")
    browser.click("[aria-label='Start broken']")
    shows("the page says why the start failed", "broken is not ready")
    passed("the page shows a program, stops it and starts it")


def await_keeper(stack: ExitStack, url: str) -> None:
    soon(
        "a keeper leads",
        lambda: body_of(request(stack, url, "GET v1/kept/keepers")),
        lambda keepers: b'"leads"' in keepers,
    )


def check_kept(browser: Browser, mesh: Mesh, stack: ExitStack) -> None:
    store = ("--elector", "1/1", "--store", str(mesh.directory / "store"))
    url = mesh.start("keeper", "node", "--http", "127.0.0.1:0", *store)[1]["http"]
    await_keeper(stack, url)
    odd = urllib.parse.quote(MARKUP, safe="")

    def take() -> dict[str, Any]:
        line = f"POST v1/queues/{odd}/take?as=billing&wait=30"
        return dict(json.loads(body_of(request(stack, url, line))))

    for number in range(2):
        send = f"POST v1/roles/{odd}/messages?keep=1h&key={odd}&id={odd}{number}"
        fields = {"Rolecast-Headers": f"note={odd}"}
        body_of(request(stack, url, send, MARKUP.encode(), fields=fields))
        job = take()
        reject = f"POST v1/jobs/{job['job']}/reject"
        body_of(request(stack, url, reject, MARKUP.encode()), 204)
    browser.open(url)
    soon(
        "the role and its consumer have two dead letters",
        lambda: [(row[0], row[4]) for row in browser.rows("#kept-table")],
        lambda rows: rows == [(MARKUP, "2"), ("billing", "2")],
    )
    browser.shows("#keeper-table", "leads")
    expiring = f"POST v1/roles/{odd}/messages?keep=50ms"
    body_of(request(stack, url, expiring))
    body_of(request(stack, url, f"POST v1/kept/{odd}/limit?bytes_max=1G"), 204)
    soon(
        "the role shows its limit, and one message has expired",
        lambda: [(row[0], row[5]) for row in browser.rows("#kept-table")],
        lambda rows: rows == [(f"{MARKUP} limit 1.0 GiB", "1"), ("billing", "1")],
    )
    browser.click("#kept-table .kept button")
    soon(
        "each letter has its reason, id, key, header and payload as text",
        lambda: browser.text("#dead-list"),
        lambda text: text.count(MARKUP) == 10,
    )
    browser.click("#dead-list li:last-child button")
    browser.shows("#dead-outcome", "Sent 1 message again")
    if (again := take())["position"] != job["position"]:
        raise Failure(f"another letter was sent again: {again}")
    browser.click("#dead-again")
    browser.call("POST", "/alert/accept", {})
    browser.shows("#dead-note", "There are no dead letters")
    passed("the page lists kept messages, and shows dead letters and sends them again")


def check_console(browser: Browser) -> None:
    if complaints := browser.complaints():
        raise Failure("the console says: " + "; ".join(complaints))
    passed("the console has no errors and no violations of the page's security policy")


def check_page(
    rolecast: str, browser_name: str, directory: Path, stack: ExitStack
) -> None:
    browser = Browser(browser_name, directory, stack)
    mesh = Mesh(rolecast, directory, stack)
    first = ["--site", "ams", "--host", "rack-1", "--elector", "1/1"]
    _, served = mesh.start("node-1", "node", "--http", "127.0.0.1:0", *first)
    database, started = mesh.start(
        "node-2", "node", "--site", "fra", "--role", "db:master", "--role", "db:backup"
    )
    chat = [
        mesh.start(f"listener-{number}", "listen", "chat", "--reply", REPLY)
        for number in (1, 2)
    ]
    fence = start_clients(stack, served["http"])
    for _ in range(3):
        request(stack, served["http"], "POST v1/queues/resize/jobs")
    browser.open(served["http"])
    await_live(browser)
    soon("the page follows events", lambda: browser.text("#event-list"), len)
    title = browser.run("return document.title")

    # These come while the page is open, so that it tells of them as events as well.
    odd = [*("--role", MARKUP), *("--site", MARKUP), *("--label", f"note={MARKUP}")]
    _, odd_started = mesh.start("node-3", "node", *odd, "--host", MARKUP)
    failing = f"echo {shlex.quote(MARKUP)} >&2; exit 1"
    mesh.start("worker", "work", MARKUP, "--with", failing)
    # What appears above the members moves their rows, so it comes before any is clicked.
    soon("three queues", lambda: browser.rows("#queue-table"), lambda q: len(q) == 3)
    browser.shows("#troubles", "3 jobs of resize cannot begin")

    check_members(browser, mesh)
    check_roles(browser, "chat", [told["node"] for _, told in chat])
    check_send(browser, [listener for listener, _ in chat])
    check_ask(browser)
    check_markup(browser, mesh, odd_started["node"], title)
    check_owners(browser, served["node"], fence)
    check_clients(browser)
    check_headers(browser, served["http"])
    apart = directory / "apart"
    apart.mkdir()
    with stopped_node(browser, Mesh(rolecast, apart, stack)):
        check_chart(browser, stack, served["http"])
        check_internal(browser)
        check_address(browser, started["node"])
        check_killed(browser, database, started["node"])
    kept = directory / "kept"
    kept.mkdir()
    check_kept(browser, Mesh(rolecast, kept, stack), stack)
    check_console(browser)
    check_programs(browser, mesh)


def main(check: Callable[[str, str, Path, ExitStack], None], summary: str) -> int:
    """Runs a check with the command line's arguments, and returns the exit code."""
    parser = argparse.ArgumentParser(description=summary.splitlines()[0])
    parser.add_argument("rolecast", nargs="?", default="target/debug/rolecast")
    parser.add_argument("--browser", default="chromium", help="its name or path")
    arguments = parser.parse_args()
    # The user's own mesh is no part of the test.
    for name in [name for name in os.environ if name.startswith("ROLECAST_")]:
        del os.environ[name]
    # A test that is ended from outside ends what it has started, too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    try:
        with (
            tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory,
            ExitStack() as stack,
        ):
            check(arguments.rolecast, arguments.browser, Path(directory), stack)
    except Missing as error:
        print(error, file=sys.stderr)
        return 2
    except (
        Failure,
        OSError,
        http.client.HTTPException,
        subprocess.SubprocessError,
    ) as error:
        print(f"FAILED: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(check_page, __doc__))
