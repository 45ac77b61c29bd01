#!/usr/bin/env python3
"""Connects browsers that read five roles each, restarts their node, and times their return.

    browsers.py ROLECAST [BROWSERS]

Each has a visitor's token of its own, and reads one role of its own and four that others share.
"""

import asyncio
import json
import sys
import time
from pathlib import Path

from harness import Failure, Lab, Node, raise_file_limit
from wire import Http, Refused, Session

AT_ONCE = 200
BACK_WITHIN_S = 10


def roles_of(number: int) -> list[str]:
    return [f"user:{number}", f"team:{number // 10}", f"room:{number // 100}", "news", "alerts"]


async def connect_all(node: Node, tokens: list[str]) -> list[Session]:
    """Return when all have subscribed, and have got a message."""
    sessions: list[Session] = []
    waiting = enumerate(tokens)

    async def connect() -> None:
        for number, token in waiting:
            session = await Session.open(node, token)
            await session.subscribe(roles_of(number))
            sessions.append(session)

    await asyncio.gather(*(connect() for _ in range(AT_ONCE)))
    await Http(node).post("/v1/roles/news/messages", b"hello")
    for session in sessions:
        while b"hello" not in await session.next_batch():
            pass
    return sessions


async def measure(node: Node, count: int) -> None:
    http = Http(node)
    tokens = []
    for number in range(count):
        answer = await http.post("/v1/tokens", {"subscribe": roles_of(number)})
        tokens.append(answer.json()["token"])
    sessions = await connect_all(node, tokens)
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    resident_mib = int(status.split("VmRSS:")[1].split()[0]) >> 10
    began = time.monotonic()
    await asyncio.to_thread(node.stop)
    for session in sessions:
        session.close()
    await asyncio.to_thread(node.start)
    await connect_all(node, tokens)
    back_s = round(time.monotonic() - began, 1)
    print(json.dumps({"browsers": count, "resident_mib": resident_mib, "back_s": back_s}))
    if back_s > BACK_WITHIN_S:
        raise Failure(f"they were not back within {BACK_WITHIN_S} s")


def main() -> None:
    if len(sys.argv) not in (2, 3) or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    raise_file_limit()
    count = int(sys.argv[2]) if sys.argv[2:] else 10_000
    with Lab(sys.argv[1]) as lab:
        try:
            asyncio.run(measure(Node(lab).start(), count))
        except Refused as refusal:
            raise Failure(f"a browser was refused: {refusal.answer}") from None


if __name__ == "__main__":
    main()
