"""The Python programs of the ageing test: `echo ROLE`, or `resident NAME` of ../residents.py."""

import asyncio
import sys
from collections.abc import AsyncIterable, Awaitable, Callable
from contextlib import aclosing

from rolecast import Event, Message, RolecastError, Skipped
from rolecast.aio import Mesh

PATIENCE_S = 10
TIME_TO_LIVE_S = 60
FEED_HOLDERS = 4

mesh = Mesh(timeout=PATIENCE_S)


class Unconfirmed(Exception):
    """A receipt or a peer has reported that a message may be lost."""


async def echo(role: str) -> None:
    """Answer requests until the daemon replaces the program."""
    async for request in mesh.listen(role):
        await request.reply(request.payload)


async def reside(name: str) -> None:
    """Receive messages, and execute the orders on stdin."""
    streams = [await mesh.events(role) for role in (f"name:{name}:*", "feed")]
    orders = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(orders), sys.stdin)
    print("ready")
    async with asyncio.TaskGroup() as tasks:
        for stream in streams:
            tasks.create_task(report_all(stream))
        async for order in orders:
            tasks.create_task(execute(*order.decode().split()))


async def report_all(events: AsyncIterable[Event]) -> None:
    async for event in events:
        report(event)


def report(event: Event) -> None:
    if isinstance(event, Message):
        print("got", event.text)
    elif isinstance(event, Skipped):
        print("skipped", event.events or "unknown")


async def execute(kind: str, id: str, peer: str) -> None:
    operations: dict[str, Callable[[], Awaitable[object]]] = {
        "names": lambda: multicast(f"name:{peer}:{id}", id, 1),
        "feed": lambda: multicast("feed", id, FEED_HOLDERS),
        "subscriptions": lambda: subscribe(id, peer),
        "queues": lambda: work(id, peer),
        "consumers": lambda: consume(id),
        "locks": lambda: lock(id),
        "ids": lambda: mesh.send("ledger", id, keep=TIME_TO_LIVE_S, id=id, key=id),
    }
    try:
        await operations[kind]()
    except (RolecastError, Unconfirmed) as error:
        print("failed", id, *str(error).split())
    else:
        print("ok", id)


async def multicast(role: str, id: str, holders: int) -> None:
    sent = await mesh.send(role, id, ack=True)
    if (sent.acknowledged or 0) < holders:
        raise Unconfirmed("the receipt lacks a holder")


async def subscribe(id: str, peer: str) -> None:
    role = f"subscription:{id}:new"
    name = f"subscription:{id}:*" if id.endswith(("0", "5")) else role
    async with mesh.events(name, where={"id": id}, release=True) as events:

        async def read_one() -> None:
            async for event in events:
                report(event)
                if isinstance(event, Message | Skipped):
                    return

        await await_call_back(read_one(), role, peer)


async def work(id: str, peer: str) -> None:
    async def work_once() -> None:
        async with aclosing(mesh.work(f"queue:{id}")) as jobs:
            job = await anext(jobs)
            print("got", job.text)
            await job.done()

    await await_call_back(work_once(), f"queue:{id}", peer)


async def await_call_back(receiving: Awaitable[None], role: str, peer: str) -> None:
    task = asyncio.ensure_future(receiving)
    try:
        reply = await mesh.request(f"call-back:{peer}", role, timeout=2 * PATIENCE_S)
        if reply.text != "ok":
            raise Unconfirmed(reply.text)
        # If the message does not come, the test's ledger misses it.
        await asyncio.wait([task], timeout=2 * PATIENCE_S)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def consume(id: str) -> None:
    role = f"kept:{id}"
    await mesh.send(role, id, keep=TIME_TO_LIVE_S)
    try:
        async with aclosing(mesh.work(role, kept_as=id)) as jobs:
            job = await anext(jobs)
            print("got", job.text)
            await job.done()
    finally:
        await forget(role, id)


async def forget(role: str, consumer: str) -> None:
    """Remove a consumer, which would otherwise be the test's own leak."""
    while True:
        try:
            await mesh.kept(role).forget(consumer)
            return
        except RolecastError:
            await asyncio.sleep(1)


async def lock(id: str) -> None:
    async with mesh.own(f"lock:{id}"):
        pass


if __name__ == "__main__":
    asyncio.run({"echo": echo, "resident": reside}[sys.argv[1]](sys.argv[2]))
