"""Many messages or jobs in one call, without I/O, for both clients."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any, TypeAlias, TypedDict

from .calls import Call, CallKind, Endpoint, Seconds, Steps
from .connection import Connection
from .errors import NotSent, RolecastError, error_of
from .frames import batch_of, each_with_fields
from .headers import json_field
from .operations import Place, Sent, check_keywords, published, query_of, sent_of
from .payload import NO_JSON, Body, body_of

REPLIES_MAX = 24
"""So many short replies fit into one frame."""

# A longer result is cheaper as the body of a call of its own than in JSON.
_SHORT_BYTES_MAX = 4 * 1024
_encode = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode
_BINARY = {"content-type": "application/vnd.rolecast.batch"}


class Outgoing(TypedDict, total=False):
    """A message of a batch that has more than a payload. `id`, `key` and `group` need `keep`."""

    payload: bytes | str
    json: Any
    headers: Mapping[str, str] | None
    id: str | None
    key: str | None
    group: str | None


class BatchOptions(Place, total=False):
    """The further keyword arguments of `Mesh.send_many`."""

    keep: Seconds | None
    replace: bool
    delay: Seconds | None
    history: bool


Batch: TypeAlias = Iterable[bytes | str | Outgoing]
Outcomes: TypeAlias = list[Sent | RolecastError]


def send_many(
    endpoint: Endpoint, call: Call, messages: Batch, ack: bool, options: BatchOptions
) -> Steps[Outcomes]:
    """Send messages with a call from `role_call`, and give what became of each."""
    if isinstance(messages, (str, bytes, Mapping)):
        raise TypeError("give a list of messages, and not one")
    listed = list(messages)
    body = Body(_batch_of(listed))
    have_ids = all(isinstance(one, Mapping) and one.get("id") is not None for one in listed)
    query = {**call.query, "ack": ack or None, **query_of("send_many", options, BatchOptions)}
    kind: CallKind = "request" if ack else "short"
    call = replace(call, path=f"{call.path}/batch", query=query, body=body, kind=kind)
    call.fields, call.is_repeatable = _BINARY, have_ids
    try:
        answer = yield call
    except NotSent as error:
        if error.type != "too-large":
            raise
        detail = f"split the batch ({error.detail})"
        raise NotSent(detail, type=error.type, status=error.status) from None
    results = list(chain.from_iterable(map(_each_of, endpoint.parse(answer)["results"])))
    # Usually each has only its `id` and `holders`.
    if set(map(len, results)) == {2}:
        return list(each_with_fields(Sent, results))
    return [
        error_of(said["status"], "json", json.dumps(said).encode())
        if "status" in said
        else sent_of(said)
        for said in results
    ]


def publish_many(
    endpoint: Endpoint, role: str, call: Call, messages: Batch, ack: bool, place: Place
) -> Steps[Outcomes]:
    """Do the same for messages that need no receiver."""
    query = {**call.query, "if_nobody": "drop", **query_of("publish_many", place, Place)}
    outcomes = yield from send_many(endpoint, replace(call, query=query), messages, ack, {})
    if outcomes and isinstance(first := outcomes[0], Sent):
        published(role, first)
    return outcomes


def is_short(body: Body) -> bool:
    """Say whether a result is cheaper in a batch than alone."""
    return body.data is not None and len(body.data) <= _SHORT_BYTES_MAX


def finish_many(
    endpoint: Endpoint, via: Connection | None, results: Sequence[tuple[int, Body]]
) -> Steps[list[bool]]:
    """End jobs with their short results, and say for each whether that has succeeded."""
    jobs = ",".join(
        f'{{"job":{job},"end":"done","payload_hex":"{(body.data or b"").hex()}"}}'
        for job, body in results
    )
    return _tell_many(endpoint, via, "/v1/jobs/batch", f'{{"jobs":[{jobs}]}}')


def reply_many(
    endpoint: Endpoint, via: Connection | None, replies: Sequence[tuple[int, Body]]
) -> Steps[list[bool]]:
    """Do the same for short replies without headers."""
    items = [
        f'{{"request":{request},"payload_hex":"{(body.data or b"").hex()}"}}'
        for request, body in replies
    ]
    return _tell_many(endpoint, via, "/v1/requests/batch", f'{{"replies":[{",".join(items)}]}}')


def _tell_many(
    endpoint: Endpoint, via: Connection | None, path: str, text: str
) -> Steps[list[bool]]:
    call = Call("POST", path, body=Body(text), timeout=endpoint.timeout, patience=0, via=via)
    return [result is None for result in endpoint.parse((yield call))["results"]]


def _each_of(result: dict[str, Any]) -> list[dict[str, Any]]:
    """Give a result for each message that this one stands for. Their ids count up."""
    if (count := result.pop("count", 1)) == 1:
        return [result]
    if result["id"] is None:
        return [result.copy() for _ in range(count)]
    prefix, _, first = result["id"].rpartition("/")
    holders, numbers = result["holders"], range(int(first), int(first) + count)
    return [{"id": f"{prefix}/{number}", "holders": holders} for number in numbers]


def _batch_of(messages: list[Any]) -> bytes:
    """Encode messages. Bare payloads are the usual case, and need no object for each."""
    kinds = set(map(type, messages))
    if kinds in ({str}, {bytes}):
        payloads = messages if bytes in kinds else list(map(str.encode, messages))
        items = '{"payload":%d},' * len(payloads) % tuple(map(len, payloads))
        return batch_of(f"[{items[:-1]}]", payloads)
    pairs = [_item_of(message) for message in messages]
    listed = _encode([{**item, "payload": len(payload)} for item, payload in pairs])
    return batch_of(listed, [payload for _, payload in pairs])


def _item_of(message: bytes | str | Outgoing) -> tuple[dict[str, Any], bytes]:
    if not isinstance(message, Mapping):
        return {}, _bytes_of(message)
    check_keywords("send_many", message, Outgoing)
    item: dict[str, Any] = dict(message)
    body = body_of(item.pop("payload", None), item.pop("json", NO_JSON))
    item["headers"] = headers = dict(message.get("headers") or {})
    if body.is_json and json_field(headers, message.get("group")):
        headers["content-type"] = "application/json"
    return item, _bytes_of(body.data)


def _bytes_of(payload: object) -> bytes:
    if isinstance(payload, str):
        return payload.encode()
    if not isinstance(payload, (bytes, bytearray, memoryview)):
        raise TypeError(f"a payload in a batch is bytes or str, and not {type(payload).__name__}")
    return bytes(payload)
