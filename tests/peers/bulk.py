"""One process of the scenario `python`, which sends or receives many messages.

    bulk.py aio|nats PORT publish COUNT BATCH
    bulk.py aio|nats PORT loop COUNT
    bulk.py aio|nats PORT subscribe COUNT
    bulk.py aio|nats PORT drain COUNT

It prints `ready`, begins at the next line of its standard input, and prints one JSON object.
"""

import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import rolecast.aio

ROLE = "bulk"
PAYLOAD = b"Z" * 64
JOBS_AT_ONCE = 256
STORED_AT_ONCE = 1000


@asynccontextmanager
async def measured(count: int) -> AsyncIterator[None]:
    """Wait for the start, and print the rate of the block."""
    print("ready", flush=True)
    await asyncio.to_thread(input)
    began = time.monotonic()
    yield
    print(json.dumps({"per_s": count / (time.monotonic() - began)}), flush=True)


class Rolecast:
    """The tasks, with the asyncio client."""

    def __init__(self, port: str) -> None:
        self._mesh = rolecast.aio.Mesh(f"http://127.0.0.1:{port}")

    async def publish(self, count: int, batch: int) -> None:
        async with measured(count):
            for _ in range(count // batch):
                if batch == 1:
                    await self._mesh.publish(ROLE, PAYLOAD)
                else:
                    await self._mesh.publish_many(ROLE, [PAYLOAD] * batch)

    async def loop(self, count: int) -> None:
        await self._mesh.node()
        async with measured(count):
            for _ in range(count):
                await self._mesh.publish_nowait(ROLE, PAYLOAD)
            await self._mesh.flush()

    async def subscribe(self, count: int) -> None:
        async with self._mesh.listen(ROLE) as messages, measured(count):
            for _ in range(count):
                await anext(messages)

    async def drain(self, count: int) -> None:
        for _ in range(count // STORED_AT_ONCE):
            await self._mesh.send_many(ROLE, [b""] * STORED_AT_ONCE, keep="1h")
        left = count

        async def handle(_: rolecast.aio.Job) -> None:
            nonlocal left
            left -= 1
            if left == 0:
                self._mesh.drain()

        async with measured(count):
            await self._mesh.work(ROLE, handle, at_once=JOBS_AT_ONCE, kept_as="worker")


class Nats:
    """The same tasks, with nats-py."""

    def __init__(self, client: Any) -> None:
        self._client = client

    async def publish(self, count: int, batch: int) -> None:
        async with measured(count):
            for _ in range(count // batch):
                for _ in range(batch):
                    await self._client.publish(ROLE, PAYLOAD)
                await self._client.flush()

    async def loop(self, count: int) -> None:
        async with measured(count):
            for _ in range(count):
                await self._client.publish(ROLE, PAYLOAD)
            await self._client.flush()

    async def subscribe(self, count: int) -> None:
        left, is_done = count, asyncio.Event()

        async def handle(_: object) -> None:
            nonlocal left
            left -= 1
            if left == 0:
                is_done.set()

        await self._client.subscribe(ROLE, cb=handle)
        await self._client.flush()
        async with measured(count):
            await is_done.wait()

    async def drain(self, count: int) -> None:
        stream = self._client.jetstream()
        await stream.add_stream(name=ROLE, subjects=[ROLE], retention="workqueue")
        for _ in range(count // STORED_AT_ONCE):
            await asyncio.gather(*(stream.publish(ROLE) for _ in range(STORED_AT_ONCE)))
        async with measured(count):
            consumer = await stream.pull_subscribe(ROLE, "worker")
            while count:
                for job in await consumer.fetch(min(count, JOBS_AT_ONCE)):
                    await job.ack()
                    count -= 1
            await self._client.flush()


async def main() -> None:
    name, port, task, *numbers = sys.argv[1:]
    client: Rolecast | Nats
    if name == "aio":
        client = Rolecast(port)
    else:
        # Neither Rolecast's clients nor the type check need this package.
        import nats  # type: ignore[import-not-found, unused-ignore]

        client = Nats(await nats.connect(f"nats://127.0.0.1:{port}"))
    await getattr(client, task)(*map(int, numbers))


if __name__ == "__main__":
    asyncio.run(main())
