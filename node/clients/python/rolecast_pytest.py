"""The pytest fixture `rolecast_url`, which starts an isolated node.

pytest loads this plugin in every project that has the client, before its `conftest.py`.
So it imports neither `rolecast` nor `ssl`, which have to come after gevent's patches.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import pytest

_READY_WITHIN_S = 60.0
_POLL_EVERY_S = 0.02
# These choose how the command logs and which of its code runs. All others could lead to another mesh.
_KEPT_VARIABLES = {"ROLECAST_LOG", "ROLECAST_SYSTEM"}


@pytest.fixture
def rolecast_url() -> Iterator[str]:
    """Start a node with an empty store for this test, and give its URL.

    During the test, `Mesh()` and the `rolecast` command use that node, also in child processes.
    """
    # The path of `tmp_path` can be too long for a Unix socket.
    with (
        tempfile.TemporaryDirectory(prefix="rolecast-") as folder,
        pytest.MonkeyPatch.context() as patch,
    ):
        for name in list(os.environ):
            if name.startswith("ROLECAST_") and name not in _KEPT_VARIABLES:
                patch.delenv(name)
        patch.setenv("ROLECAST_ATTACH", os.path.join(folder, "host.sock"))
        with _running_node(Path(folder)) as url:
            patch.setenv("ROLECAST_URL", url)
            # The node writes a token on a system that cannot tell it the user of a client.
            if (token := Path(folder, "http.token")).exists():
                patch.setenv("ROLECAST_TOKEN", token.read_text().strip())
            yield url


@contextlib.contextmanager
def _running_node(folder: Path) -> Iterator[str]:
    ports = ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]
    command = [_find_command(), "--json", "dev", "--dir", str(folder), *ports]
    events = folder / "events.json"
    with (
        events.open("wb") as output,
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output) as node,
    ):
        try:
            yield _await_ready(node, events)
        finally:
            # An orderly stop would wait for the clients that the test has left open.
            node.kill()


def _find_command() -> str:
    """Prefer the wheel's command, which is not in `PATH` unless its environment is activated."""
    with contextlib.suppress(metadata.PackageNotFoundError):
        for file in metadata.files("rolecast-cli") or ():
            if file.name == "rolecast" and os.path.isfile(path := str(file.locate())):
                return path
    if found := shutil.which("rolecast"):
        return found
    remedy = "install the wheel rolecast-cli, which is the extra rolecast[cli], or put it in PATH"
    raise FileNotFoundError(f"rolecast_url needs the command `rolecast`: {remedy}")


def _await_ready(node: subprocess.Popen[bytes], events: Path) -> str:
    for _ in range(int(_READY_WITHIN_S / _POLL_EVERY_S)):
        if (url := _url_in(events)) and _is_ready(url):
            return url
        if node.poll() is not None:
            raise RuntimeError(f"`rolecast dev` has exited with code {node.returncode}; see stderr")
        time.sleep(_POLL_EVERY_S)
    raise TimeoutError(f"`rolecast dev` was not ready within {_READY_WITHIN_S:g} s")


def _url_in(events: Path) -> str | None:
    *whole_lines, _ = events.read_bytes().split(b"\n")
    urls = (event["http"] for event in map(json.loads, whole_lines) if "http" in event)
    return next((url.rstrip("/") for url in urls), None)


def _is_ready(url: str) -> bool:
    from http.client import HTTPConnection

    connection = HTTPConnection(url.removeprefix("http://"), timeout=_READY_WITHIN_S)
    with contextlib.closing(connection), contextlib.suppress(ConnectionError):
        connection.request("GET", "/readyz")
        return connection.getresponse().status == 200
    return False
