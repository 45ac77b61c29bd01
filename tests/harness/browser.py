"""Headless Chromium."""

import functools
import http.client
import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

from .lab import HOST, Lab
from .waiting import PATIENCE_S, Failure, eventually

# WebDriver finds an element's place first, and then clicks there, when the page may have moved.
_GUARD_CLICK = """
    const [selector] = arguments;
    window.clickGuard?.abort();
    window.clickGuard = new AbortController();
    const guard = (event) => {
      if (!document.querySelector(selector)?.contains(event.target)) {
        event.preventDefault();
        event.stopImmediatePropagation();
      } else if (event.type === "click") clickGuard.abort();
    };
    for (const type of ["mousedown", "mouseup", "click"]) addEventListener(type, guard, { capture: true, signal: clickGuard.signal });
"""


class Browser:
    """Chromium, driven with the WebDriver protocol."""

    def __init__(self, lab: Lab, browser: str = "chromium") -> None:
        paths = {name: shutil.which(name) for name in (browser, "chromedriver")}
        missing = [name for name, path in paths.items() if path is None]
        if missing:
            raise Failure(
                f"{' and '.join(missing)} not found: "
                "install the browser with `apt-get install chromium chromium-driver`."
            )
        port = lab.port()
        lab.start(paths["chromedriver"], f"--port={port}").expect("started successfully")
        self.connection = http.client.HTTPConnection(HOST, port, timeout=PATIENCE_S)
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
            f"--user-data-dir={lab.folder / f'profile-{port}'}",
            # Chromium does not start as root otherwise.
            *(["--no-sandbox"] if os.geteuid() == 0 else []),
        ]
        capabilities = {
            "goog:chromeOptions": {"binary": paths[browser], "args": options},
            "goog:loggingPrefs": {"browser": "ALL"},
            "unhandledPromptBehavior": "ignore",
        }
        asked = {"capabilities": {"alwaysMatch": capabilities}}
        self.session = f"/session/{self.call('POST', '/session', asked)['sessionId']}"
        lab.callback(self.call, "DELETE", "")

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
        """Waits for an element, and clicks it once. A click that lands elsewhere has no effect."""

        def hits() -> bool:
            self.run(_GUARD_CLICK, selector)
            self.call("POST", f"{self.element(selector)}/click", {})
            # The click may have opened a dialog, which blocks scripts, or another document.
            with suppress(Failure):
                return not self.run("return window.clickGuard?.signal.aborted === false")
            return True

        eventually(hits, f"a click on {selector}", despite=Failure)

    def confirm(self) -> str:
        """Waits for a dialog, accepts it, and returns its question."""
        question = eventually(lambda: self.call("GET", "/alert/text"), "a dialog", despite=Failure)
        self.call("POST", "/alert/accept", {})
        return str(question)

    def write(self, selector: str, text: str) -> None:
        """Waits for a field, and replaces its text."""

        def clear() -> str:
            element = self.element(selector)
            self.call("POST", f"{element}/clear", {})
            return element

        element = eventually(clear, f"the field {selector}", despite=Failure)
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
        eventually(read, f"{selector} has the text {text!r}", until=lambda all: text in all)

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
