#!/usr/bin/env python3
"""Tests the live page of a node in headless Chromium, against a mesh of real nodes.

    cargo build && tests/browser/page.py

The first argument is the path of the rolecast command, if it is another one than that of a debug
build. Chromium and its ChromeDriver are found on PATH; `--browser google-chrome` takes that one.
"""

from __future__ import annotations

import functools
import json
import re
import shlex
import sys
import time
import urllib.parse
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from checks import (
    MARKUP,
    Mesh,
    await_keeper,
    await_live,
    body_of,
    check_console,
    enter_token,
    keep_polling,
    main,
    next_event,
    passed,
    request,
)
from harness import Failure, Lab, Process, eventually
from harness.browser import Browser
from schedules import check_schedules

REPLY = f"not today {MARKUP}"
INTERNAL = "rolecast:"


def shown_nodes(browser: Browser) -> list[str]:
    """The ids in the table of members."""
    script = (
        "return [...document.querySelectorAll('#member-table .name')].map((name) => name.title)"
    )
    return sorted(browser.run(script))


def chosen_member(browser: Browser) -> dict[str, Any]:
    """The row that was clicked, and the address in the details below it."""
    script = """
        const chosen = document.querySelector("#member-table .chosen");
        const cells = [...chosen.querySelectorAll(".member td")].map((cell) => cell.textContent);
        const facts = [...chosen.querySelectorAll("dl > div")].map((fact) => [...fact.children]);
        const address = facts.find(([name]) => name.textContent === "Address")?.[1];
        const roles = chosen.querySelector(".held").textContent.split(" ").filter(Boolean);
        return { node: chosen.querySelector(".name").title, host: cells[2], site: cells[3],
          roles, addr: address?.textContent };
    """
    return dict(browser.run(script))


def check_members(browser: Browser, mesh: Mesh, count: int) -> None:
    members = eventually(mesh.members, f"{count} members", until=lambda all: len(all) == count)
    nodes = sorted(member["node"] for member in members)
    # The command that asked was a member as well, for a moment.
    eventually(lambda: shown_nodes(browser), f"the page's members are {nodes}", until=nodes.__eq__)
    for member in members:
        told = {key: member[key] for key in ("node", "site", "addr")}
        told["host"] = member["host"] or "127.0.0.1"
        told["roles"] = [role for role in member["roles"] if INTERNAL not in role]
        browser.click(f"#member-table .name[title='{member['node']}']")
        eventually(lambda: chosen_member(browser), f"the page shows {told}", until=told.__eq__)
        browser.click("#member-table .chosen .name")
    passed(f"the table shows the {len(members)} members that `rolecast members` names")


def check_roles(browser: Browser, role: str, holders: list[str]) -> None:
    """The list of roles leads to the holders of one."""
    browser.click("#lists [value=roles]")
    browser.write("#filter", role)
    names = "#role-table td:first-child button"
    eventually(lambda: browser.texts(names), "the filter leaves one role", until=[role].__eq__)
    browser.click(names)
    eventually(lambda: shown_nodes(browser), f"the holders of {role}", until=sorted(holders).__eq__)
    browser.write("#filter", " ")
    passed(f"the list of roles leads to the {len(holders)} holders of {role}")


def check_send(browser: Browser, listeners: list[Process]) -> None:
    browser.write("#role", "chat")
    browser.write("#payload", "hello from the page")
    browser.click("#submit")
    for listener in listeners:
        listener.expect(re.compile('"kind":"multicast".*"payload":"hello from the page"').search)
    answer = f"Sent to {len(listeners)} holders."
    eventually(lambda: browser.text("#answer"), f"the page says {answer!r}", until=answer.__eq__)
    passed(f"a message from the form arrives at {len(listeners)} processes")


def check_ask(browser: Browser) -> None:
    browser.click("input[value=ask]")
    browser.write("#payload", "may I?")
    browser.click("#submit")
    eventually(
        lambda: browser.text("#answer pre"),
        f"the page shows the reply {REPLY!r}",
        until=REPLY.__eq__,
    )
    passed("a request from the form shows the reply")


def check_headers(browser: Browser, url: str) -> None:
    """The form sends headers, and shows those of a reply, and a pattern, as text."""
    role, note = f"{MARKUP}:new", "<script>document.title='broken'</script> Zürich 東京"
    path = f"v1/roles/{urllib.parse.quote(MARKUP, safe='')}"
    with ExitStack() as stack:
        holder, subscriber = (
            stack.enter_context(request(stack, url, f"GET {path}:{end}/messages").getresponse())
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
        eventually(lambda: browser.text("#holders"), "a request", until="1 holder".__eq__)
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
    browser.click(f"#member-table .name[title='{node}']")
    # Markup sorts before letters.
    queue = "#queue-table tbody button"
    eventually(lambda: browser.text(queue), "the page shows the queue", until=MARKUP.__eq__)
    browser.click(queue)
    # The job fails, as it should, and so does the command.
    mesh.lab.run(*mesh.command("submit", MARKUP, "--attempts", "1"), code=1)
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
    # The title begins with the number of problems.
    if not (now := browser.run("return document.title")).endswith(title):
        raise Failure(f"the page's title has become {now!r}")
    passed("markup from other nodes stays text")


def start_clients(stack: ExitStack, url: str) -> int:
    """Connects HTTP clients that read, claim and work; returns the fence of `cron`."""
    markup = urllib.parse.quote(MARKUP, safe="")
    streams = []
    for path, agent in (
        # With the default lease, a short stall of the node would change the fence.
        ("cron/messages?unique=true&lease=60", "scheduler"),
        ("news/messages", "scheduler"),
        (f"{markup}:own/messages?unique=true&lease=60", MARKUP),
    ):
        connection = request(stack, url, f"GET v1/roles/{path}", agent=agent)
        streams.append(stack.enter_context(connection.getresponse()))
    for _ in range(2):
        keep_polling(url, "idle", agent="worker")
    next_event(streams[2], "owner")
    return int(next_event(streams[0], "owner")["fence"])


def check_owners(browser: Browser, node: str, fence: int) -> None:
    owner = ["cron", f"{node[:10]} on rack-1", str(fence)]
    eventually(
        lambda: [row[:3] for row in browser.rows("#owner-table")],
        f"the unique roles include {owner}",
        until=lambda rows: owner in rows,
    )
    passed("the page names the owner of a unique role, its host and its fence")


def check_clients(browser: Browser) -> None:
    def read() -> dict[str, tuple[str, str]]:
        rows = browser.rows("#client-table")
        return {row[0].split()[0]: (row[1], row[2].split()[0]) for row in rows}

    clients = {"scheduler": ("claims cron, reads news", "2"), "worker": ("works on idle", "2")}
    eventually(
        read, f"the clients include {clients}", until=lambda shown: clients.items() <= shown.items()
    )
    passed("the page groups connections by client, and says what each client does")


def check_chart(browser: Browser, stack: ExitStack, url: str) -> None:
    """Three jobs have waited since the page opened; the chart remembers that when they are done."""
    browser.shows("#queue-table", "up to 3 waiting")
    for _ in range(3):
        take = request(stack, url, "POST v1/queues/resize/take?wait=60")
        job = json.loads(body_of(take))["job"]
        body_of(request(stack, url, f"POST v1/jobs/{job}/done"), 204)
    # The counts are the worker's, and would go with it.
    keep_polling(url, "resize")
    browser.shows("#queue-table", "up to 3 waiting3 done, up to")
    script = """
        const row = [...document.querySelectorAll("#queue-table .queue")].find((row) => row.querySelector(".name").textContent === "resize");
        return [...row.querySelectorAll("path")].map((path) => path.getBBox().height);
    """
    eventually(lambda: browser.run(script), "the chart has two curves", until=all)
    widths = "return ['queues', 'send'].map((id) => document.getElementById(id).offsetWidth)"
    eventually(lambda: browser.run(widths), "the queues are wide", until=lambda w: w[0] > w[1])
    eventually(
        lambda: browser.text("#troubles").strip(),
        "the trouble is over",
        until="Nothing is wrong.".__eq__,
    )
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
    address = eventually(read, "the address names the node", until=lambda url: node in url)
    browser.open("about:blank")
    browser.open(address)
    script = "return document.querySelector('#member-table .chosen .name')?.title"
    eventually(lambda: browser.run(script), "the address leads there", until=node.__eq__)
    browser.shows("#member-table", INTERNAL)
    eventually(lambda: browser.text("#event-list"), "the page follows events")
    passed("the page's address restores the chosen member and the internal roles")


def check_killed(browser: Browser, process: Process, node: str) -> None:
    if node not in shown_nodes(browser):
        raise Failure(f"the page does not show {node}, which is about to be killed")
    start = time.monotonic()
    process.kill()
    eventually(
        lambda: shown_nodes(browser),
        f"the page leaves out {node}",
        until=lambda ids: node not in ids,
    )
    passed(f"a killed node disappears after {time.monotonic() - start:.1f} s")
    missing = "nobody holds db:backup, db:master"
    eventually(
        lambda: browser.text("#troubles"),
        f"the page says that {missing}",
        until=lambda text: missing in text,
    )
    passed("the page names the roles that a killed node has left without a holder")


@contextmanager
def stopped_node(browser: Browser, mesh: Mesh) -> Iterator[None]:
    """Stops a node whose page is open in another window. The page notices while other checks run."""
    node, served = mesh.start("stopped", "node", "--http", "127.0.0.1:0")
    window = browser.add_window()
    with browser.window(window):
        # The page has to notice the silence of events, so no request may time out before that.
        patient = "AbortSignal.timeout = () => new AbortController().signal"
        browser.devtools("Page.addScriptToEvaluateOnNewDocument", {"source": patient})
        browser.open(served["http"])
        await_live(browser)
        browser.shows("#owner-note", "No node is an elector")
    passed("a mesh without electors has no unique roles, which is no error")
    node.stall()
    yield
    with browser.window(window):
        browser.shows("#status", "What you see is from before")
        browser.shows("#status", "Nothing has come from this node")
        node.resume()
        await_live(browser)
        browser.open("about:blank")
    passed("the page is not live while its node is stopped, and is live again after it")


def check_programs(browser: Browser, mesh: Mesh) -> None:
    token = "sixteen-letters-or-more"
    (mesh.lab.folder / "token").write_text(token)
    # The program ends by itself, since programs outlive their daemon.
    failing = json.dumps(["sh", "-c", f"echo {shlex.quote(MARKUP)}; exit 1"])
    config = mesh.lab.folder / "node.toml"
    config.write_text(
        "attach = 'host.sock'\nstate-dir = 'state'\nhttp-token-file = 'token'\n"
        f"[program.broken]\ncommand = {failing}\n"
    )
    http = ("--http", "127.0.0.1:0")
    _, served = mesh.start("daemon", "node", "--config", str(config), *http)
    browser.open(served["http"])
    enter_token(browser, token)

    def shows(what: str, text: str) -> None:
        eventually(lambda: browser.text("#program-table"), what, until=lambda all: text in all)

    shows("a program's last line is there as text", MARKUP)
    browser.click("[aria-label='Stop broken']")
    browser.confirm()
    shows("the program is stopped", "stopped")
    browser.click("[aria-label='Start broken']")
    shows("the page says why the start failed", "broken is not ready")
    passed("the page shows a program, stops it and starts it")


def check_kept(browser: Browser, mesh: Mesh, stack: ExitStack) -> None:
    store = ("--elector", "1/1", "--store", str(mesh.lab.folder / "store"))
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
    eventually(
        lambda: [(row[0], row[4]) for row in browser.rows("#kept-table")],
        "the role has two dead letters",
        until=lambda rows: rows == [(MARKUP, "2")],
    )
    browser.shows("#queue-table", f"{MARKUP} as billingkept2 dead")
    browser.shows("#keeper-table", "leads")
    expiring = f"POST v1/roles/{odd}/messages?keep=50ms"
    body_of(request(stack, url, expiring))
    body_of(request(stack, url, f"POST v1/kept/{odd}/limit?bytes_max=1G"), 204)
    browser.shows("#kept-table", f"{MARKUP} limit 1.0 GiB")
    browser.shows("#queue-table", "2 dead1 expired")
    browser.click("#queue-table button.bad")
    eventually(
        lambda: browser.text("#dead-list"),
        "each letter has its reason, id, key, header and payload as text",
        until=lambda text: text.count(MARKUP) == 10,
    )
    browser.click("#dead-list li:last-child button")
    browser.shows("#dead-outcome", "Sent 1 message again")
    if (again := take())["position"] != job["position"]:
        raise Failure(f"another letter was sent again: {again}")
    browser.click("#dead-again")
    browser.confirm()
    browser.shows("#dead-note", "There are no dead letters")
    passed("the page lists kept messages, and shows dead letters and sends them again")
    check_consumers(browser)
    check_schedules(browser, url)


def check_consumers(browser: Browser) -> None:
    browser.click("#consumers summary")
    browser.write("#consumer-role", MARKUP)
    browser.write("#consumer-name", "audit")
    browser.write("#consumer-form [name=attempts]", "7")
    browser.click("#consumer-save")
    browser.shows("#consumer-table", f"{MARKUP} as audit7 attempts")
    action = "#consumer-table tbody tr:first-child button:nth-child({})".format
    browser.click(action(1))
    browser.shows("#consumer-table", "paused, 7 attemptsResume")
    browser.click(action(1))
    browser.shows("#consumer-table", "audit7 attemptsPause")
    browser.click(action(2))
    browser.shows("#consumer-outcome", "Ended the back-off of 0 messages")
    browser.click(action(3))
    browser.confirm()
    browser.shows("#consumer-outcome", "Purged 0 messages")
    passed("the page creates, pauses and resumes a consumer, and purges nothing that is unfinished")


def check_page(lab: Lab, browser_name: str) -> None:
    browser = Browser(lab, browser_name)
    mesh = Mesh(lab)
    first = ["--site", "ams", "--host", "rack-1", "--elector", "1/1"]
    first += ["--state-dir", str(lab.folder / "elector")]
    _, served = mesh.start("node-1", "node", "--http", "127.0.0.1:0", *first)
    database, started = mesh.start(
        "node-2", "node", "--site", "fra", "--role", "db:master", "--role", "db:backup"
    )
    chat = [
        mesh.start(f"listener-{number}", "listen", "chat", "--reply", REPLY) for number in (1, 2)
    ]
    fence = start_clients(lab, served["http"])
    for _ in range(3):
        request(lab, served["http"], "POST v1/queues/resize/jobs")
    browser.open(served["http"])
    await_live(browser)
    eventually(lambda: browser.text("#event-list"), "the page follows events")
    title = f"{served['node'][:10]} - Rolecast"

    # These come while the page is open, so that it tells of them as events as well.
    odd = [*("--role", MARKUP), *("--site", MARKUP), *("--label", f"note={MARKUP}")]
    _, odd_started = mesh.start("node-3", "node", *odd, "--host", MARKUP)
    failing = f"echo {shlex.quote(MARKUP)} >&2; exit 1"
    mesh.start("worker", "work", MARKUP, "--with", failing)
    eventually(lambda: browser.rows("#queue-table"), "three queues", until=lambda q: len(q) == 3)
    browser.shows("#troubles", "resize has 3 jobs and no worker")

    check_members(browser, mesh, 6)
    check_roles(browser, "chat", [told["node"] for _, told in chat])
    check_send(browser, [listener for listener, _ in chat])
    check_ask(browser)
    check_markup(browser, mesh, odd_started["node"], title)
    check_owners(browser, served["node"], fence)
    check_clients(browser)
    check_headers(browser, served["http"])
    with stopped_node(browser, mesh.apart()):
        check_chart(browser, lab, served["http"])
        check_internal(browser)
        check_address(browser, started["node"])
        check_killed(browser, database, started["node"])
    check_kept(browser, mesh.apart(), lab)
    check_console(browser)
    check_programs(browser, mesh)


if __name__ == "__main__":
    sys.exit(main(check_page, __doc__))
