"""Overloads with jobs and kept messages whose workers have stopped."""

import asyncio
from dataclasses import replace

from capped import OFFERED, Mesh, check_finding, check_refusal, check_status, shares, until
from harness import Failure, Node
from wire import Http, Submitter

BATCH = 5_000


async def large_jobs(mesh: Mesh) -> str:
    return await _jobs(mesh, 300_000)


async def small_jobs(mesh: Mesh) -> str:
    return await _jobs(mesh, 10_000)


async def _jobs(mesh: Mesh, size: int) -> str:
    node = mesh.start()
    client = await Submitter.open(node)
    waiting = {}

    def has_settled() -> bool:
        unanswered = sum(not answer.done() for answer in answers)
        return int(node.call("GET /v1/queues/stopped").json()["waiting"]) == unanswered

    answers = [await client.submit("stopped", _payload(n, size)) for n in range(OFFERED // size)]
    await until(has_settled, "each job to wait or to be refused")
    for number, answer in enumerate(answers):
        if answer.done():
            check_refusal(answer.result())
        else:
            waiting[number] = answer
    await check_finding(node, "jobs")
    full = shares(node)

    async def check_job(queue: str) -> None:
        answer = await client.submit(queue, _payload(0, size))
        await _drain(node, f"{queue}/take/batch?", {0})
        check_status(await answer, 200)

    await check_job("other")
    await _drain(node, "stopped/take/batch?", set(waiting))
    for answer in waiting.values():
        check_status(await answer, 200)
    await check_finding(node, None)
    await check_job("stopped")
    return f"{len(waiting)} jobs fit, {full}"


async def kept_groups(mesh: Mesh) -> str:
    node = mesh.start("--elector", "1/1", "--store", "store")
    http = Http(node)
    check_status(await http.post("/v1/kept/orders/consumers/billing"), 200, 201)
    path = "/v1/roles/orders/messages/batch?keep=1h"
    accepted: set[int] = set()
    batches = (range(first, first + BATCH) for first in range(0, 1 << 30, BATCH))
    has_refused = False

    async def send(overload: int) -> None:
        nonlocal has_refused
        http = Http(node)
        for numbers in batches:
            messages = [{"payload": f"{number} ", "group": str(number)} for number in numbers]
            # The time of a batch that is partly stored, or waits behind one, is not that of a refusal.
            was_full = has_refused
            answer = await http.post(path, {"messages": messages})
            results = answer.json().get("results", [])
            stored = [number for number, own in zip(numbers, results) if "position" in own]
            accepted.update(stored)
            if len(stored) < BATCH:
                check_refusal(answer if was_full and not stored else replace(answer, seconds=0))
                has_refused |= answer.status == 424
            if has_refused and numbers.stop > overload * len(accepted):
                return

    await asyncio.gather(*(send(10) for _ in range(16)))
    # The batches that waited took memory too, so one sender fills the room that they have left.
    has_refused = False
    await send(1)
    await check_finding(node, "store")
    full, count = shares(node), len(accepted)
    await _drain(node, "orders/take/batch?as=billing&", accepted)
    await check_finding(node, None)
    check_status(await http.post("/v1/roles/orders/messages?keep=1h"), 200)
    return f"{count} messages fit, {full}"


async def late_consumers(mesh: Mesh) -> str:
    """Consumers begin on a stored backlog, and would each index all of it."""
    node = mesh.start("--elector", "1/1", "--store", "store")
    http = Http(node)
    count = 250_000
    for first in range(0, count, BATCH):
        messages = [{"payload": f"{n} ", "group": str(n)} for n in range(first, first + BATCH)]
        await http.post("/v1/roles/orders/messages/batch?keep=1h", {"messages": messages})
    for number in range(50):
        check_status(await http.post(f"/v1/queues/orders/take?as=late-{number}&wait=20"), 200)
    full = shares(node)
    await _drain(node, "orders/take/batch?as=last&", set(range(count // 10)))
    return str(full)


def _payload(number: int, size: int) -> bytes:
    return f"{number} ".encode().ljust(size, b"x")


async def _drain(node: Node, path: str, missing: set[int]) -> None:
    """Do jobs until each of these numbers has come."""
    http = Http(node)
    while missing:
        answer = await http.post(f"/v1/queues/{path}count=1000&wait=20")
        if answer.status != 200:
            raise Failure(f"{len(missing)} accepted jobs are missing: {answer}")
        jobs = answer.json()["jobs"]
        missing.difference_update(int(job["payload"].split()[0]) for job in jobs)
        ends = [{"job": job["job"], "end": "done"} for job in jobs]
        check_status(await http.post("/v1/jobs/batch", {"jobs": ends}), 200)
