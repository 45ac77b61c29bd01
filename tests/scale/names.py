#!/usr/bin/env python3
"""What one change of roles costs in a mesh of six nodes, and whether a node serves 10,000 subscriptions.

    cargo build --release && tests/scale/names.py [--elector]

The first node holds 10 roles, and then 50,000. A reader over HTTP takes up one more and releases it, which is two changes.
It prints the processor time of all six nodes and the bytes on loopback for each change, less what the idle mesh uses.
The script makes a network namespace of its own, and so needs root.
"""

import json
import os
import resource
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

ROLECAST = os.path.realpath(os.environ.get("ROLECAST", "target/release/rolecast"))
NODES = 6
HTTP_PORT = 7480
VISITORS = 2_000
SUBSCRIPTIONS = 10_000


@contextmanager
def mesh(held: int) -> Iterator[list[int]]:
    """Run the nodes until the last one knows the first one's roles, and give their process ids."""
    roles = [f"user:{number}" + ":*" * (number % 10 == 9) for number in range(held)]
    Path("first.toml").write_text(f"roles = {json.dumps(roles)}\n")
    nodes = []
    for number in range(NODES):
        command = [ROLECAST, "node", "--secret-file", "mesh.secret", "--seed", "127.0.0.1:7400"]
        command += [
            "--listen",
            f"127.0.0.1:{7400 + number}",
            "--http",
            f"127.0.0.1:{HTTP_PORT + number}",
        ]
        command += ["--config", "first.toml"] * (number == 0)
        command += ["--elector", "1/1"] * (number == 1 and "--elector" in sys.argv)
        nodes.append(subprocess.Popen(command, stdout=subprocess.DEVNULL))
    try:
        while b'"holders":["' not in get(NODES - 1, f"/v1/roles/user:{held - 2}"):
            time.sleep(0.5)
        time.sleep(5)
        yield [node.pid for node in nodes]
    finally:
        for node in nodes:
            node.kill()
            node.wait()


def ask(node: int, method: str, target: str) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", HTTP_PORT + node))
    head = f"{method} {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    connection.sendall(head.encode())
    return connection


def get(node: int, target: str, method: str = "GET") -> bytes:
    try:
        with ask(node, method, target) as connection:
            return connection.makefile("rb").read()
    except ConnectionError:
        return b""


def await_event(connection: socket.socket, name: str) -> None:
    read = b""
    while f"event: {name}".encode() not in read:
        piece = connection.recv(4096)
        if not piece:
            sys.exit(f"the stream ended before {name}: {read!r}")
        read += piece


def subscribe(role: str) -> socket.socket:
    connection = ask(0, "GET", f"/v1/roles/{role}/messages?release=true")
    await_event(connection, "holding")
    return connection


def usage(pids: list[int]) -> tuple[float, int]:
    """Give the processor seconds of these processes, and the bytes on loopback."""
    tasks = [path for pid in pids for path in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    seconds = sum(int(path.read_text().split()[0]) for path in tasks) / 1e9
    loopback = next(
        line for line in Path("/proc/net/dev").read_text().splitlines() if "lo:" in line
    )
    return seconds, int(loopback.split()[1])


def measure(pids: list[int], work: Callable[[], None]) -> tuple[float, float, int]:
    """Give the wall time of some work, and what it used."""
    seconds, sent = usage(pids)
    began = time.monotonic()
    work()
    took = time.monotonic() - began
    seconds_after, sent_after = usage(pids)
    return took, seconds_after - seconds, sent_after - sent


def visit() -> None:
    for number in range(VISITORS):
        subscribe(f"visitor:{number}").close()


def serve_many() -> None:
    began = time.monotonic()
    readers = [subscribe(f"session:{number}") for number in range(SUBSCRIPTIONS)]
    for number, reader in enumerate(readers):
        get(NODES - 1, f"/v1/roles/session:{number}/messages", "POST")
        await_event(reader, "message")
    print(
        f"{SUBSCRIPTIONS} open subscriptions got one message each in {time.monotonic() - began:.1f} s"
    )


def main() -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    subprocess.run(
        [ROLECAST, "secret", "new", "--out", "mesh.secret"], check=True, capture_output=True
    )
    for held in (10, 50_000):
        with mesh(held) as pids:
            idle, idle_seconds, idle_sent = measure(pids, lambda: time.sleep(5))
            took, seconds, sent = measure(pids, visit)
            changes = 2 * VISITORS
            each_ms = 1e3 * (seconds - idle_seconds * took / idle) / changes
            each_bytes = (sent - idle_sent * took / idle) / changes
            print(
                f"{held} held: {each_ms:.2f} ms and {each_bytes:.0f} bytes a change, "
                f"{changes / took:.0f} changes a second; idle, {idle_seconds / idle:.1%} of a core"
            )
            if held > SUBSCRIPTIONS:
                serve_many()


if __name__ == "__main__":
    if os.getpid() != 1:
        # When the script ends, so do all processes of its namespace of ids.
        namespaces = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        os.execvp("unshare", [*namespaces, sys.executable, *sys.argv])
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        main()
