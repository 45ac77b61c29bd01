"""What the tests in this folder share: real nodes, requests to them, and headless Chromium."""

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


def expect(what: str, value: object, right: object) -> None:
    if value != right:
        raise Failure(f"{what}: {value!r}, not {right!r}")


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
        raise Failure(f"{shlex.join(command)} ends with {done.returncode}: {done.stderr.strip()}")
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
        has_credential = "--credential" in arguments
        secret = [] if has_credential else ["--secret-file", str(self.secret)]
        joining = [*secret, "--profile", "fast", *self.seed]
        return [self.rolecast, "--json", *arguments, *joining]

    def members(self) -> list[dict[str, Any]]:
        """Asks the command line who is there; it does not name itself."""
        told = [json.loads(line) for line in output(self.command("members")).splitlines()]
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
        driver = Process("chromedriver", [str(paths["chromedriver"]), "--port=0"], directory)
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

    def texts(self, selector: str) -> list[str]:
        script = (
            "return [...document.querySelectorAll(arguments[0])].map((found) => found.textContent)"
        )
        return list(self.run(script, selector))

    def press(self, keys: str) -> None:
        """Presses keys on whichever element has the focus."""
        strokes = [{"type": way, "value": key} for key in keys for way in ("keyDown", "keyUp")]
        keyboard = {"type": "key", "id": "keyboard", "actions": strokes}
        self.call("POST", "/actions", {"actions": [keyboard]})

    def devtools(self, command: str, parameters: dict[str, Any]) -> Any:
        return self.call("POST", "/goog/cdp/execute", {"cmd": command, "params": parameters})

    def fetched(self, path: str) -> list[int]:
        """The sizes of the answers that the page has received from URLs with this path."""
        script = """
            const answers = performance.getEntriesByType("resource");
            return answers.filter(({ name }) => name.includes(arguments[0])).map((answer) => answer.encodedBodySize);
        """
        return list(self.run(script, path))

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


def enter_token(browser: Browser, token: str) -> None:
    is_asked = "return !document.getElementById('access').hidden"
    soon("the page asks for a token", lambda: browser.run(is_asked), bool)
    browser.write("#token", token)
    browser.click("#access button")


def await_live(browser: Browser) -> None:
    soon("the page is live", lambda: browser.text("#status"), "Live".__eq__)


def await_keeper(stack: ExitStack, url: str, fields: dict[str, str] | None = None) -> None:
    soon(
        "a keeper leads",
        lambda: body_of(request(stack, url, "GET v1/kept/keepers", fields=fields)),
        lambda keepers: b'"leads"' in keepers,
    )


def check_console(browser: Browser) -> None:
    if complaints := browser.complaints():
        raise Failure("the console says: " + "; ".join(complaints))
    passed("the console has no errors and no violations of the page's security policy")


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
    except (Failure, OSError, http.client.HTTPException, subprocess.SubprocessError) as error:
        print(f"FAILED: {error}", file=sys.stderr)
        return 1
    return 0
