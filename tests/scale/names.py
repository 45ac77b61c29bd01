#!/usr/bin/env python3
"""What one change of roles costs in a mesh of six nodes, and whether a node serves 10,000 subscriptions.

    cargo build --release && tests/scale/names.py [--elector]

The first node holds 10 roles, and then 50,000. A reader over HTTP takes up one more and releases it, which is two changes.
It prints the processor time of all six nodes and the bytes on loopback for each change, less what the idle mesh uses.
The script makes a network namespace of its own, and so needs root.
"""

import json
import os
import socket
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from harness import HOST, Lab, Node, eventually, isolate, raise_file_limit

ROLECAST = os.path.realpath(os.environ.get("ROLECAST", "target/release/rolecast"))
NODES = 6
VISITORS = 2_000
SUBSCRIPTIONS = 10_000


def start_mesh(lab: Lab, held: int) -> list[Node]:
    """Start the nodes, and wait until the last one knows the first one's roles."""
    roles = [f"user:{number}" + ":*" * (number % 10 == 9) for number in range(held)]
    first = Node(lab, "--config", lab.write("first.toml", f"roles = {json.dumps(roles)}\n"))
    elector = ["--elector", "1/1"] if "--elector" in sys.argv else []
    nodes = [first, Node(lab, *elector, seed=first)]
    nodes += [Node(lab, seed=first) for _ in range(NODES - 2)]
    for node in nodes:
        node.start()
    eventually(lambda: '"holders":["' in nodes[-1].call(f"GET /v1/roles/user:{held - 2}").text)
    time.sleep(5)
    return nodes


def await_event(connection: socket.socket, name: str) -> None:
    read = b""
    while f"event: {name}".encode() not in read:
        piece = connection.recv(4096)
        if not piece:
            sys.exit(f"the stream ended before {name}: {read!r}")
        read += piece


def subscribe(node: Node, role: str) -> socket.socket:
    connection = socket.create_connection((HOST, node.port))
    target = f"/v1/roles/{role}/messages?release=true"
    head = f"GET {target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    connection.sendall(head.encode())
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


def visit(node: Node) -> None:
    for number in range(VISITORS):
        subscribe(node, f"visitor:{number}").close()


def serve_many(nodes: list[Node]) -> None:
    began = time.monotonic()
    readers = [subscribe(nodes[0], f"session:{number}") for number in range(SUBSCRIPTIONS)]
    for number, reader in enumerate(readers):
        nodes[-1].call(f"POST /v1/roles/session:{number}/messages")
        await_event(reader, "message")
    print(
        f"{SUBSCRIPTIONS} open subscriptions got one message each in {time.monotonic() - began:.1f} s"
    )


def main() -> None:
    isolate()
    raise_file_limit()
    for held in (10, 50_000):
        with Lab(ROLECAST) as lab:
            nodes = start_mesh(lab, held)
            pids = [node.process.pid for node in nodes]
            idle, idle_seconds, idle_sent = measure(pids, lambda: time.sleep(5))
            took, seconds, sent = measure(pids, partial(visit, nodes[0]))
            changes = 2 * VISITORS
            each_ms = 1e3 * (seconds - idle_seconds * took / idle) / changes
            each_bytes = (sent - idle_sent * took / idle) / changes
            print(
                f"{held} held: {each_ms:.2f} ms and {each_bytes:.0f} bytes a change, "
                f"{changes / took:.0f} changes a second; idle, {idle_seconds / idle:.1%} of a core"
            )
            if held > SUBSCRIPTIONS:
                serve_many(nodes)


if __name__ == "__main__":
    main()
