"""One process of the scenario `python`, which sends requests or replies to them.

    echo.py aio|blocking|nats PORT reply
    echo.py aio|blocking|nats PORT request AT_ONCE MILLISECONDS

It follows the protocol of `layers-load`: it prints `ready` when it is warm, begins at the next
line of its standard input, and prints one JSON object.
"""

import asyncio
import json
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import rolecast
import rolecast.aio

ROLE = "echo"
PAYLOAD = b"Z" * 64


class Measurement:
    """The round trips of one process that keeps `at_once` requests in flight."""

    def __init__(self, at_once: int, duration_s: float) -> None:
        self.at_once = at_once
        self._duration_s = duration_s
        self._times_s: list[float] = []

    def deadlines(self) -> Iterator[float]:
        """Give the end of the warm-up, then the end of the measurement, and print the result."""
        yield time.monotonic() + self._duration_s / 5
        print("ready", flush=True)
        input()
        self._times_s.clear()
        began = time.monotonic()
        yield began + self._duration_s
        count = len(self._times_s)
        result = {
            "count": count,
            "per_s": count / (time.monotonic() - began),
            "p50_us": statistics.median(self._times_s) * 1e6,
        }
        print(json.dumps(result), flush=True)
        # The parent reads this process's CPU time before it ends the process.
        sys.stdin.read()

    def record(self, reply: bytes, began: float) -> None:
        self._times_s.append(time.monotonic() - began)
        if reply != PAYLOAD:
            raise ValueError(f"the reply differs from the request: {reply!r}")


def main() -> None:
    client, port, task, *numbers = sys.argv[1:]
    measurement = None
    if task == "request":
        measurement = Measurement(int(numbers[0]), int(numbers[1]) / 1e3)
    if client == "aio":
        asyncio.run(run_aio(port, measurement))
    elif client == "blocking":
        run_blocking(port, measurement)
    else:
        asyncio.run(run_nats(port, measurement))


async def run_aio(port: str, measurement: Measurement | None) -> None:
    async with rolecast.aio.Mesh(f"http://127.0.0.1:{port}") as mesh:

        async def request() -> bytes:
            return (await mesh.request(ROLE, PAYLOAD)).payload

        if measurement:
            await request_in_tasks(request, measurement)
            return
        async with mesh.listen(ROLE) as messages:
            print("ready", flush=True)
            async for message in messages:
                await message.reply(message.payload)


def run_blocking(port: str, measurement: Measurement | None) -> None:
    mesh = rolecast.Mesh(f"http://127.0.0.1:{port}")
    if measurement:
        request_in_threads(lambda: mesh.request(ROLE, PAYLOAD).payload, measurement)
        return
    messages = mesh.listen(ROLE)
    print("ready", flush=True)
    for message in messages:
        message.reply(message.payload)


async def run_nats(port: str, measurement: Measurement | None) -> None:
    # Neither Rolecast's clients nor the type check need this package.
    import nats  # type: ignore[import-not-found, unused-ignore]

    client = await nats.connect(f"nats://127.0.0.1:{port}", allow_reconnect=False)

    async def request() -> bytes:
        payload: bytes = (await client.request(ROLE, PAYLOAD, timeout=10)).data
        return payload

    async def reply(message: Any) -> None:
        await message.respond(message.data)

    if measurement:
        await request_in_tasks(request, measurement)
        return
    await client.subscribe(ROLE, cb=reply)
    await client.flush()
    print("ready", flush=True)
    await asyncio.Event().wait()


async def request_in_tasks(
    request: Callable[[], Awaitable[bytes]], measurement: Measurement
) -> None:
    async def repeat_until(deadline: float) -> None:
        while (began := time.monotonic()) < deadline:
            measurement.record(await request(), began)

    # The first request may wait for the route to the replier.
    await request()
    for deadline in measurement.deadlines():
        await asyncio.gather(*(repeat_until(deadline) for _ in range(measurement.at_once)))


def request_in_threads(request: Callable[[], bytes], measurement: Measurement) -> None:
    def repeat_until(deadline: float) -> None:
        while (began := time.monotonic()) < deadline:
            measurement.record(request(), began)

    # The first request may wait for the route to the replier.
    request()
    with ThreadPoolExecutor(measurement.at_once) as pool:
        for deadline in measurement.deadlines():
            list(pool.map(repeat_until, [deadline] * measurement.at_once))


if __name__ == "__main__":
    main()
