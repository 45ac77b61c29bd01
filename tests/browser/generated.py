#!/usr/bin/env python3
"""Uses a client that openapi-python-client has generated, against a node that is an elector and a keeper.

    PYTHONPATH=DIRECTORY tests/browser/generated.py URL

The directory has the client as the package `rolecast_api`; .ci/http generates it.
"""

from __future__ import annotations

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from io import BytesIO
from pathlib import Path
from typing import TypeVar

import rolecast_api
from rolecast_api import Client, models
from rolecast_api.api.kept import dead_letters, kept_role, last_kept, send_again
from rolecast_api.api.node import clients
from rolecast_api.api.queues import cancel_ticket, done, follow_ticket, reject, submit, take
from rolecast_api.api.roles import ask, release_claim, renew_claim, reply, send
from rolecast_api.types import File

from checks import body_of, next_event, passed, request
from harness import PATIENCE_S, Failure, eventually

T = TypeVar("T")

WAIT = str(PATIENCE_S)
# It is no UTF-8, so that a client that takes it for text fails.
BINARY = b"\xff\x00 photo"


def expect(kind: type[T], answer: object) -> T:
    if not isinstance(answer, kind):
        raise Failure(f"the answer is no {kind.__name__}: {answer!r}")
    return answer


def same(found: object, wanted: object) -> None:
    if found != wanted:
        raise Failure(f"found {found!r} in place of {wanted!r}")


def file(payload: bytes) -> File:
    return File(BytesIO(payload))


def content(answer: object) -> bytes:
    return expect(File, answer).payload.read()


def check_operations(stack: ExitStack, url: str) -> None:
    paths = json.loads(body_of(request(stack, url, "GET v1/openapi.json")))["paths"]
    operations = [
        operation["operationId"].lower()
        for path in paths.values()
        for method, operation in path.items()
        if method != "parameters"
    ]
    modules = Path(rolecast_api.__file__).parent.glob("api/*/[a-z]*.py")
    same(sorted(module.stem.replace("_", "") for module in modules), sorted(operations))
    passed(f"the client has all {len(operations)} operations")


def check_roles(client: Client, stack: ExitStack, url: str) -> None:
    # The generated client waits for the end of a response, so it cannot read a stream.
    reader = request(stack, url, "GET v1/roles/orders:new/messages")
    events = stack.enter_context(reader.getresponse())
    next_event(events, "holding")

    def sent(kind: type[T], answer: object) -> T:
        typed = expect(kind, answer)
        same(next_event(events, "message")["payload_hex"], BINARY.hex())
        return typed

    role, total = "orders:new", models.SendOrder.TOTAL
    answer = send.sync(role, client=client, body=file(BINARY), ack=True)
    same(sent(models.SentToAll, answer).acknowledged, 0)
    answer = send.sync("orders:*", client=client, body=file(BINARY), pattern=True)
    same(sent(models.SentToAll, answer).roles, [models.SentToRole(role=role, holders=1)])
    sent(models.SentToOne, send.sync(role, client=client, body=file(BINARY), to="one"))
    answer = send.sync("unheld", client=client, body=file(BINARY), order=total)
    expect(models.SentInOrder, answer)

    def asked(to: str) -> bytes:
        with ThreadPoolExecutor() as pool:
            asking = pool.submit(ask.sync, role, client=client, body=file(b"?"), to=to)
            number = next_event(events, "message")["request"]
            same(reply.sync(number, client=client, body=file(BINARY)), None)
            return content(asking.result())

    same(asked("one"), BINARY)
    answers = models.Answers.from_dict(json.loads(asked("all"))).answers
    same([answer.payload_hex for answer in answers], [BINARY.hex()])
    expect(models.Connections, clients.sync(client=client))
    send.sync(role, client=client, body=file(b"!"), rolecast_headers="a=%C3%A9", traceparent="1")
    same(next_event(events, "message")["headers"], {"a": "é", "traceparent": "1"})
    passed("the client sends, asks and replies")


def check_claim(client: Client, stack: ExitStack, url: str) -> None:
    reader = request(stack, url, "GET v1/roles/cron/messages?unique=true&renew=true&lease=60")
    events = stack.enter_context(reader.getresponse())
    claim = next_event(events, "holding")["claim"]
    fence = next_event(events, "owner")["fence"]
    same(expect(models.Renewal, renew_claim.sync(claim, client=client)).fence, fence)
    same(release_claim.sync(claim, client=client), None)
    same(expect(models.Problem, renew_claim.sync(claim, client=client)).status, 404)
    passed("the client renews and releases a claim")


def check_jobs(client: Client) -> None:
    def submitted() -> str:
        answer = submit.sync("resize", client=client, body=file(BINARY), wait="0")
        return expect(models.Ticket, answer).ticket

    def taken() -> int:
        job = expect(models.Job, take.sync("resize", client=client, wait=WAIT))
        same(job.payload_hex, BINARY.hex())
        return job.job

    with ThreadPoolExecutor() as pool:
        job = pool.submit(submit.sync, "resize", client=client, body=file(BINARY), timeout=WAIT)
        same(done.sync(taken(), client=client, body=file(b"\xfe")), None)
        same(content(job.result()), b"\xfe")

    ticket = submitted()
    expect(models.Ticket, follow_ticket.sync(ticket, client=client))
    same(done.sync(taken(), client=client, body=file(b"small")), None)
    same(content(follow_ticket.sync(ticket, client=client, wait=WAIT)), b"small")

    ticket = submitted()
    same(reject.sync(taken(), client=client, body=file(b"no photo")), None)
    failed = expect(models.Problem, follow_ticket.sync(ticket, client=client, wait=WAIT))
    same((failed.reason, failed.attempts), ("no photo", 1))

    part = submit.sync("merge", client=client, wait="0", key="k", parts=2, part="a")
    same(expect(models.Problem, part).status, 400)

    ticket = submitted()
    same(cancel_ticket.sync(ticket, client=client), None)
    same(expect(models.Problem, follow_ticket.sync(ticket, client=client)).status, 404)
    passed("the client submits, takes and ends jobs, and follows and cancels tickets")


def check_kept(client: Client) -> None:
    role = "invoices"
    answer = send.sync(role, client=client, body=file(BINARY), keep="7d", key="k")
    position = expect(models.SentToKeepers, answer).position
    same(expect(models.KeptRole, kept_role.sync(role, client=client)).waiting, 1)
    last = expect(models.KeptMessage, last_kept.sync(role, client=client, key="k"))
    same(last.payload_hex, BINARY.hex())
    job = expect(models.Job, take.sync(role, client=client, as_="billing", wait=WAIT))
    same(job.position, position)
    same(reject.sync(job.job, client=client, body=file(b"no stock")), None)
    letters = eventually(
        lambda: expect(models.DeadLetters, dead_letters.sync(role, client=client)).dead,
        "it is a dead letter",
    )
    same(letters[0].reason, "no stock")
    same(expect(models.SentAgain, send_again.sync(role, client=client)).again, 1)

    answer = submit.sync("print", client=client, keep="1d", wait="0")
    ticket = expect(models.Ticket, answer).ticket
    same(expect(models.Ticket, follow_ticket.sync(ticket, client=client)).ticket, ticket)
    passed("the client keeps messages and jobs, and sends a dead letter again")


def main(url: str) -> None:
    with Client(url, raise_on_unexpected_status=True) as client, ExitStack() as stack:
        check_operations(stack, url)
        check_roles(client, stack, url)
        check_claim(client, stack, url)
        check_jobs(client)
        check_kept(client)


if __name__ == "__main__":
    main(sys.argv[1])
