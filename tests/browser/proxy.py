#!/usr/bin/env python3
"""Tests events, the live page and its form behind real nginx.

    cargo build && tests/browser/proxy.py

nginx has its default settings at the root and under a sub-path, and those of contrib/nginx.conf.
The arguments are those of page.py.
"""

from __future__ import annotations

import http.client
import json
import re
import shutil
import sys
import time
import urllib.parse
from contextlib import ExitStack, closing
from pathlib import Path

from checks import (
    Mesh,
    await_live,
    body_of,
    enter_token,
    main,
    next_event,
    passed,
    request,
)
from harness import PATIENCE_S, Failure, Lab, Process, eventually
from harness.browser import Browser

PAUSED_COUNT = 40
RECOMMENDED = Path(__file__).parents[2] / "contrib" / "nginx.conf"
# Less than the 4 s after which a keep-alive comment could push an event out.
AT_ONCE_S = 3.5
TOKEN = "sixteen-letters-or-more"
CLIENTS = Path(__file__).resolve().parents[2] / "node" / "clients"
WORKER = """
import rolecast, sys
rolecast.Mesh(program=f"echo-{sys.argv[1]}").work(sys.argv[1], lambda job: job.payload)
"""
SUBMITTER = """
const { Mesh } = await import(process.argv[1]);
const result = await new Mesh().submit(process.argv[2], new Uint8Array(2_000_000));
if (result.payload.length !== 2_000_000) throw new Error("the result has changed");
"""


def start_nginx(lab: Lab, servers: dict[int, str]) -> None:
    """Starts nginx with the locations of each port."""
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    lines = [f"{kind}_temp_path {lab.folder / kind};" for kind in kinds]
    for port, locations in servers.items():
        lines.append(f"server {{ listen 127.0.0.1:{port};\n{locations}\n}}")
    config = lab.folder / "nginx.conf"
    config.write_text(
        f"daemon off; master_process off; pid {lab.folder / 'nginx.pid'};\n"
        "error_log stderr notice; events {}\n"
        "http { access_log off;\n" + "\n".join(lines) + "\n}\n"
    )
    # It logs this when its sockets listen.
    lab.start("nginx", "-e", "stderr", "-c", config).expect("getrlimit")


def check_events(stack: ExitStack, url: str, where: str) -> None:
    def seconds_for_events() -> float:
        start = time.monotonic()
        with request(stack, url, "GET v1/events").getresponse() as events:
            next_event(events, "watching")
        with request(stack, url, "GET v1/roles/news/messages").getresponse() as events:
            next_event(events, "holding")
            body_of(request(stack, url, "POST v1/roles/news/messages", b"hello"))
            next_event(events, "message")
        return time.monotonic() - start

    # A proxy that buffers delays every attempt, and a busy machine only some.
    eventually(seconds_for_events, f"events at once {where}", until=lambda took: took < AT_ONCE_S)
    passed(f"events arrive at once {where}")


def send_from_page(browser: Browser, url: str, text: str) -> None:
    browser.open(url)
    await_live(browser)
    browser.write("#role", "chat")
    browser.shows("#holders", "1 holder")
    browser.write("#payload", text)
    browser.click("#submit")


def check_form(browser: Browser, listener: Process, url: str, where: str) -> None:
    send_from_page(browser, url, url)
    browser.shows("#answer", "Sent to 1 holder.")
    eventually(listener.output, "the message arrives", until=lambda text: f'"{url}"' in text)
    passed(f"the page is live, and its form sends, {where}")


def check_streamed_body(stack: ExitStack, url: str) -> None:
    """A reader hears of a long multicast before its sender has sent the end."""
    # More than nginx takes by default, and than the node puts into an event.
    part = b"x" * (9 << 20)
    with request(stack, url, "GET v1/roles/files/messages").getresponse() as events:
        next_event(events, "holding")
        parts = urllib.parse.urlsplit(url)
        sender = http.client.HTTPConnection(parts.netloc, timeout=PATIENCE_S)
        stack.enter_context(closing(sender))
        sender.putrequest("POST", f"{parts.path}v1/roles/files/messages")
        sender.putheader("Transfer-Encoding", "chunked")
        sender.endheaders(b"%x\r\n%b\r\n" % (len(part), part))
        payload_at = next_event(events, "large")["payload_at"]
        if not payload_at.startswith(parts.path):
            raise Failure(f"the payload is at {payload_at}, outside {parts.path}")
        fetch = request(stack, url, f"GET {payload_at.removeprefix(parts.path)}")
        sender.send(b"3\r\nend\r\n0\r\n\r\n")
        if body_of(fetch) != part + b"end":
            raise Failure("the payload has changed")
        body_of(sender)
    clients = json.loads(body_of(request(stack, url, "GET v1/clients")))["clients"]
    if not any(client["forwarded_for"] == "127.0.0.1" for client in clients):
        raise Failure(f"the node does not learn its clients' addresses: {clients}")
    passed("contrib/nginx.conf streams a long body, and names the client")


def check_slash_in_name(stack: ExitStack, url: str) -> None:
    """An escaped slash stays part of a role's name."""
    role = json.loads(body_of(request(stack, url, "GET v1/roles/eu%2Forders")))["role"]
    if role != "eu/orders":
        raise Failure(f"the role eu/orders has become {role}")
    passed("contrib/nginx.conf keeps a slash in a name")


def check_paused_reader(stack: ExitStack, url: str) -> None:
    """A reader outlasts the server's `send_timeout`, with more waiting than the sockets hold."""
    path = "v1/roles/paused/messages"
    with request(stack, url, f"GET {path}").getresponse() as events:
        next_event(events, "holding")
        # JSON writes each of these bytes as six.
        for _ in range(PAUSED_COUNT):
            body_of(request(stack, url, f"POST {path}", b"\x01" * 60_000))
        time.sleep(1)
        try:
            for _ in range(PAUSED_COUNT):
                next_event(events, "message")
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise Failure(f"nginx has cut off a paused reader: {error}") from None
    passed("contrib/nginx.conf lets a reader pause")


def check_long_headers(stack: ExitStack, url: str) -> None:
    """A job's headers pass at their full length, in both directions."""
    fields = {f"Rolecast-Header-h{number:02}": "x" * 253 for number in range(32)}
    request(stack, url, "POST v1/queues/mail/jobs", fields=fields)
    accept = {"Accept": "application/octet-stream"}
    take = request(stack, url, "POST v1/queues/mail/take?wait=60", fields=accept)
    job = take.getresponse()
    if any(job.getheader(name) != value for name, value in fields.items()):
        raise Failure(f"the job comes with status {job.status}, without its headers")
    passed("contrib/nginx.conf passes 32 headers of 8 KiB")


def check_tokens(browser: Browser, origin: str) -> None:
    """A token that was entered under one path is not sent to another."""
    for path in ("/one/", "/other/"):
        browser.open(origin + path)
        enter_token(browser, TOKEN)
        await_live(browser)
    browser.call("POST", "/back", {})
    await_live(browser)
    browser.call("POST", "/refresh", {})
    await_live(browser)
    passed("the page keeps a token for each path, and is live again after Back")


def check_clients(lab: Lab, browser: Browser, url: str, transport: str) -> None:
    """Both clients work for each other, and the page shows them by name."""
    env = {"ROLECAST_URL": url, "PYTHONPATH": str(CLIENTS / "python")}
    worker = lab.start(sys.executable, "-c", WORKER, transport, env=env)
    client = CLIENTS / "typescript" / "dist" / "index.js"
    lab.run("node", "--input-type=module", "-e", SUBMITTER, client, transport, env=env)

    def transports() -> list[str]:
        with ExitStack() as stack:
            clients = json.loads(body_of(request(stack, url, "GET v1/clients")))["clients"]
        programs = [client["program"] for client in clients if "program" in client]
        return [own["transport"] for own in programs if own["name"] == f"echo-{transport}"]

    eventually(transports, "the worker's one connection", until=[transport].__eq__)
    browser.open(url)
    for text in (f"echo-{transport}", f"works on {transport} (0 jobs)"):
        browser.shows("#client-table", text)
    worker.kill()
    passed(f"the clients work over {transport}")


def check_proxy(lab: Lab, browser_name: str) -> None:
    if shutil.which("nginx") is None:
        raise Failure("nginx not found: install it with `apt-get install nginx-light`.")
    browser = Browser(lab, browser_name)
    mesh = Mesh(lab)
    ports = [lab.port() for _ in range(4)]
    root, below, recommended, no_upgrade = (f"http://127.0.0.1:{port}" for port in ports)

    nodes: dict[str, Process] = {}

    def node(name: str, *arguments: str) -> str:
        nodes[name], started = mesh.start(name, "node", "--http", "127.0.0.1:0", *arguments)
        return str(started["http"])

    listener, _ = mesh.start("listener", "node", "--role", "chat")
    (lab.folder / "token").write_text(TOKEN)
    with_token = ("--http-token-file", str(lab.folder / "token"))
    at_root = node("root", *with_token, "--http-public-url", root)
    at_path = node("path", *with_token, "--http-public-url", f"{below}/mesh/")
    tuned = node("tuned", *with_token, "--http-public-url", f"{recommended}/mesh/")
    plain = node("plain")
    locked = node("locked", *with_token)
    # The proxy adds the token, as it would after a login of its own.
    login = f'proxy_set_header Authorization "Bearer {TOKEN}";'
    upstream = f"{tuned.rstrip('/')}; {login}"
    location = RECOMMENDED.read_text().replace("http://127.0.0.1:7480;", upstream)
    servers = [
        f"location / {{ proxy_pass {at_root.rstrip('/')}; {login} }}",
        f"""
        location /mesh/ {{ proxy_pass {at_path}; {login} }}
        location /no-slash {{ proxy_pass {at_path}; {login} }}
        location /plain/ {{ proxy_pass {plain}; }}
        location /one/ {{ proxy_pass {locked}; }}
        location /other/ {{ proxy_pass {locked}; }}
        location /buffered/ {{ proxy_pass {plain}; proxy_ignore_headers X-Accel-Buffering; }}
        """,
        # This stands for nginx's default of 60 s.
        "send_timeout 200ms;\n" + location,
        # The same without WebSocket.
        re.sub(r".*proxy_set_header (Upgrade|Connection).*", "", location),
    ]
    start_nginx(lab, dict(zip(ports, servers, strict=True)))

    # This page takes a few seconds to notice, while the other checks run.
    window = browser.add_window()
    with browser.window(window):
        browser.open(f"{below}/buffered/")

    for url, where in (
        (f"{root}/", "at the root"),
        (f"{below}/mesh/", "under a sub-path"),
        (f"{recommended}/mesh/", "with contrib/nginx.conf"),
    ):
        check_events(lab, url, where)
        check_form(browser, listener, url, where)
    check_form(browser, listener, f"{below}/no-slash", "at a path without its slash")
    check_streamed_body(lab, f"{recommended}/mesh/")
    check_long_headers(lab, f"{recommended}/mesh/")
    check_slash_in_name(lab, f"{recommended}/mesh/")
    check_paused_reader(lab, f"{recommended}/mesh/")
    check_clients(lab, browser, f"{recommended}/mesh/", "websocket")
    check_clients(lab, browser, f"{no_upgrade}/mesh/", "http")
    check_tokens(browser, below)

    send_from_page(browser, f"{below}/plain/", "refused")
    browser.shows("#answer", "--http-public-url")
    passed("without --http-public-url the form's error names that flag")

    with browser.window(window):
        browser.shows("#status", "no events arrive. A proxy may be buffering them")
    passed("behind a proxy that buffers, the page says so and is not live")

    nodes["plain"].kill()
    browser.shows("#status", "A proxy answers with status 502")
    passed("the page says when the proxy answers in place of the node")


if __name__ == "__main__":
    sys.exit(main(check_proxy, __doc__))
