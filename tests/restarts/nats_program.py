"""The messages and requests of `python_program.py`, with nats-py: `nats_program.py tls|plain URL..`"""

import asyncio
import ssl
import sys
from collections.abc import Coroutine
from typing import Any

import nats  # type: ignore[import-not-found, unused-ignore]

from traffic import in_background, report, send_steadily

LOOP = asyncio.new_event_loop()


def run(work: Coroutine[Any, Any, Any]) -> Any:
    return asyncio.run_coroutine_threadsafe(work, LOOP).result()


async def connect(security: str, *urls: str) -> Any:
    async def ignore(_: Exception) -> None:
        """Only what happens to the traffic counts."""

    context = None
    if security == "tls":
        context = ssl.create_default_context(cafile="ca.pem")
        context.load_cert_chain("node.pem", "node.key")
    return await nats.connect(list(urls), tls=context, tls_hostname="127.0.0.1", error_cb=ignore)


async def serve(message: Any) -> None:
    report("got", message.subject, message.data.decode())
    if message.reply:
        await message.respond(b"")


def main() -> None:
    in_background(LOOP.run_forever)
    server, client = (run(connect(*sys.argv[1:])) for _ in range(2))
    for subject in ("messages", "requests"):
        run(server.subscribe(subject, cb=serve))
    # The subscriptions have to reach the other servers.
    run(asyncio.sleep(1))
    send_steadily(
        {
            "messages": lambda number: run(client.publish("messages", b"%d" % number)),
            "requests": lambda number: run(client.request("requests", b"%d" % number, timeout=5)),
        },
        every_s=0.02,
    )


if __name__ == "__main__":
    main()
