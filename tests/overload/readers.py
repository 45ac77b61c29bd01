"""Overloads with messages for readers that have stopped, beside one that reads."""

import asyncio
import json
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from itertools import cycle, islice

from capped import OFFERED, Mesh, check_refusal, check_status, shares, until
from harness import Failure, Node
from wire import Http, Stream

SIZE = 10_000
BATCH = json.dumps({"messages": [{"payload": "x" * SIZE}] * 20}).encode()


async def stalled_readers(mesh: Mesh) -> str:
    node, sender = mesh.start(), mesh.start()
    roles = [f"stalled-{number}" for number in range(160)]
    streams = await _subscribe(node, sender, roles, "")

    async def send(roles: Iterator[str]) -> None:
        http = Http(sender)
        for role in roles:
            check_status(await http.post(f"/v1/roles/{role}/messages/batch", BATCH), 200)

    async with _bystander(node, sender):
        turns = islice(cycle(roles), OFFERED // len(BATCH))
        await asyncio.gather(*(send(turns) for _ in range(4)))
        full = shares(node)
    for stream in streams:
        stream.close()
    return str(full)


async def waiting_readers(mesh: Mesh) -> str:
    """Their windows, of 4 MiB each, are ten times the limit."""
    node, sender = mesh.start(), mesh.start()
    roles = [f"waiting-{number}" for number in range(OFFERED >> 22)]
    streams = await _subscribe(node, sender, roles, "?slow=wait")
    sent: Counter[str] = Counter()
    received: Counter[str] = Counter()
    confirms = asyncio.Event()

    async def send(role: str) -> None:
        http = Http(sender)
        path = f"/v1/roles/{role}/messages?timeout=5"
        while (await http.post(path, b"x" * SIZE)).status == 200:
            sent[role] += 1

    async def read(role: str, stream: Stream) -> None:
        http = Http(node)
        async for number, data in stream.events():
            if b'"message"' in data[:100]:
                await confirms.wait()
                received[role] += 1
                check_status(await http.post(f"/v1/roles/{role}/ack?upto={number}"), 204)

    reading = asyncio.gather(*map(read, roles, streams))
    async with _bystander(node, sender):
        await asyncio.gather(*map(send, roles))
        full = [shares(node), shares(sender)]
    confirms.set()
    await until(lambda: reading.done() or received == sent, "all accepted messages", 120)
    await _cancel(reading)
    return f"{sent.total()} messages fit, {full}"


async def large_payloads(mesh: Mesh) -> str:
    node, sender = mesh.start(), mesh.start()
    roles = [f"stalled-{number}" for number in range(40)]
    streams = await _subscribe(node, sender, roles, "")
    statuses: Counter[int] = Counter()
    kinds = [("messages", 4 << 20), ("messages", 30 << 20), ("requests", 15 << 20)]
    payloads = [(kind, b"x" * size) for kind, size in kinds]

    async def send(role: str, first: int) -> None:
        http = Http(sender)
        offered = 0
        for kind, payload in islice(cycle(payloads), first, None):
            # The node stops reading a refused body after a moment.
            with suppress(ConnectionError):
                answer = await http.post(f"/v1/roles/{role}/{kind}?timeout=3", payload)
                statuses[answer.status] += 1
            http.close()
            if (offered := offered + len(payload)) > OFFERED / len(roles):
                return

    async with _bystander(node, sender):
        await asyncio.gather(*(send(role, index % 3) for index, role in enumerate(roles)))
        full = [shares(node), shares(sender)]
    for stream in streams:
        stream.close()
    await _pass_large_payload(node, sender, payloads[1][1])
    return f"statuses {dict(statuses)}, {full}"


async def _pass_large_payload(node: Node, sender: Node, payload: bytes) -> None:
    (stream,) = await _subscribe(node, sender, ["files"], "")
    sending = asyncio.create_task(Http(sender).post("/v1/roles/files/messages", payload))
    async for _, data in stream.events():
        if path := json.loads(data or "{}").get("payload_at"):
            await (await Stream.open(node, path)).skip(len(payload))
            break
    check_status(await sending, 200)


async def many_names(mesh: Mesh) -> str:
    """One stalled reader of a pattern gets messages to ever new names."""
    node, sender = mesh.start(), mesh.start()
    stream = await Stream.open(node, "/v1/roles/user:*/messages")
    names = iter(range(OFFERED // SIZE))

    async def send() -> None:
        http = Http(sender)
        for name in names:
            answer = await http.post(f"/v1/roles/user:{name}/messages?if_nobody=drop", b"x" * SIZE)
            if answer.status != 200:
                check_refusal(answer)

    async with _bystander(node, sender):
        await asyncio.gather(*(send() for _ in range(16)))
        full = [shares(node), shares(sender)]
    stream.close()
    return str(full)


async def _subscribe(node: Node, sender: Node, roles: list[str], query: str) -> list[Stream]:
    streams = [await Stream.open(node, f"/v1/roles/{role}/messages{query}") for role in roles]
    await until(lambda: node.id in sender.call(f"GET /v1/roles/{roles[-1]}").text, "the holder")
    return streams


@asynccontextmanager
async def _bystander(node: Node, sender: Node) -> AsyncIterator[None]:
    """Send to a reader that keeps up, which must get every message."""
    (stream,) = await _subscribe(node, sender, ["healthy"], "")
    count: Counter[str] = Counter()
    is_over = False

    async def send() -> None:
        http = Http(sender)
        while not is_over:
            due = time.monotonic() + 0.01
            check_status(await http.post("/v1/roles/healthy/messages", b"x" * SIZE), 200)
            count["sent"] += 1
            await asyncio.sleep(due - time.monotonic())

    async def read() -> None:
        async for _, data in stream.events():
            if b'"skipped"' in data[:100]:
                raise Failure(f"the healthy reader has missed messages: {data!r}")
            count["received"] += b'"message"' in data[:100]

    sending, reading = asyncio.create_task(send()), asyncio.create_task(read())
    yield
    is_over = True
    await sending
    await until(lambda: reading.done() or count["received"] == count["sent"], "the healthy reader")
    await _cancel(reading)


async def _cancel(task: "asyncio.Future[None] | asyncio.Future[list[None]]") -> None:
    """End a task, and raise its error if it has had one."""
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
