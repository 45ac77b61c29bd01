"""Overloads with connections and subscriptions."""

import asyncio

from capped import Mesh, check_refusal, check_status, shares, until
from wire import Http, Refused, Session


async def many_clients(mesh: Mesh) -> str:
    return await _clients(mesh, roles_each=1)


async def many_subscriptions(mesh: Mesh) -> str:
    return await _clients(mesh, roles_each=200)


async def _clients(mesh: Mesh, roles_each: int) -> str:
    node = mesh.start()
    http = Http(node)
    check_status(await http.post("/v1/roles/0:0/messages?if_nobody=drop"), 200)
    sessions: list[Session] = []
    tried = 0

    async def connect(number: int) -> None:
        session = None
        try:
            session = await Session.open(node)
            await session.subscribe([f"{number}:{role}" for role in range(roles_each)])
            sessions.append(session)
        except Refused as refusal:
            check_refusal(refusal.answer)
            if session:
                session.close()

    await connect(0)
    while tried < 10 * len(sessions):
        await asyncio.gather(*(connect(tried + 1 + index) for index in range(4)))
        tried += 4
    full, count = await asyncio.to_thread(shares, node), len(sessions)
    check_status(await http.post("/v1/roles/0:0/messages", b"still served"), 200)
    await sessions[0].next_batch()
    while sessions:
        sessions.pop().close()
    await until(lambda: shares(node).get("clients", 0) < 8, "free memory", 60)
    await (await Session.open(node)).subscribe(["again"])
    return f"{count} clients with {roles_each} roles each fit, {full}"
