"""NATS's programs for `scenarios/disruption.py`, which describes the lines that they read and write.

steady.py URL tls|plain ROLE..
"""

import asyncio
import json
import ssl
import sys
import time
from typing import Any

import nats  # type: ignore[import-not-found, unused-ignore]

# Rolecast's default.
TIMEOUT_S = 5


async def main(url: str, security: str, *roles: str) -> None:
    context = None
    if security == "tls":
        context = ssl.create_default_context(cafile="ca.pem")
        context.load_cert_chain("node.pem", "node.key")
    client = await nats.connect(url, tls=context, tls_hostname="127.0.0.1")
    for role in roles:
        await client.subscribe(role, queue="servers" if role == "requests" else "", cb=serve)
    # A flush can overtake the subscriptions, but the second one cannot.
    await client.flush()
    await client.flush()
    print("ready", flush=True)
    async with asyncio.TaskGroup() as tasks:
        while order := await asyncio.to_thread(sys.stdin.readline):
            tasks.create_task(send_steadily(client, json.loads(order)))
    await client.drain()


async def serve(message: Any) -> None:
    report("got", message.subject, int.from_bytes(message.data[:8], "little"), time.time())
    if message.reply:
        await message.respond(b"")


async def send_steadily(client: Any, traffic: dict[str, Any]) -> None:
    began_at = time.time()
    async with asyncio.TaskGroup() as tasks:
        for number in range(traffic["count"]):
            due_at = began_at + number / traffic["per_s"]
            await asyncio.sleep(due_at - time.time())
            report("due", traffic["role"], number, due_at)
            tasks.create_task(send(client, traffic, number))


async def send(client: Any, traffic: dict[str, Any], number: int) -> None:
    role = traffic["role"]
    payload = number.to_bytes(8, "little").ljust(traffic["size"])
    try:
        if traffic["kind"] == "publish":
            await client.publish(role, payload)
        else:
            await client.request(role, payload, timeout=traffic["timeout_s"] or TIMEOUT_S)
    except nats.errors.Error:
        report("failed", role, number, time.time())
    else:
        report("done", role, number, time.time())


def report(what: str, role: str, number: int, at: float) -> None:
    print(f"{what} {role} {number} {at}", flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
