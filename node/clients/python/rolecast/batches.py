"""Many messages or jobs in one call, without I/O, for both clients."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from json.encoder import encode_basestring
from typing import Any, TypeAlias, TypedDict
from urllib.parse import quote

from .calls import Answer, Call, Endpoint, Query, Seconds, Steps
from .errors import NotSent, RolecastError, error_of
from .headers import json_field
from .operations import Place, Sent, check_keywords, query_of, sent_of
from .payload import NO_JSON, Body, body_of, payload_of
from .pool import CallKind

# A longer result is cheaper as the body of a call of its own than in JSON.
_SHORT_BYTES_MAX = 4 * 1024
NO_BATCHES = {403, 404}
"""How a node of release 0.1.2 refuses a batch, without a token and with a limited one."""
_encode = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode
_HINTS = {
    "not-found": "the node is of a release without batches: upgrade it",
    "too-large": "split the batch: as JSON, binary payloads take several times their length",
}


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
    body = Body(_batch_of(list(messages)))
    query = {**call.query, "ack": ack or None, **query_of("send_many", options, BatchOptions)}
    kind = CallKind.REQUEST if ack else CallKind.SHORT
    try:
        answer = yield replace(call, path=f"{call.path}/batch", query=query, body=body, kind=kind)
    except NotSent as error:
        if error.type not in _HINTS:
            raise
        detail = f"{_HINTS[error.type]} ({error.detail})"
        raise NotSent(detail, type=error.type, status=error.status) from None
    return [
        error_of(said["status"], "json", json.dumps(said).encode())
        if "status" in said
        else sent_of(said)
        for said in endpoint.parse(answer)["results"]
    ]


def publish_many(
    endpoint: Endpoint, call: Call, messages: Batch, ack: bool, place: Place
) -> Steps[Outcomes]:
    """Do the same for messages that need no receiver."""
    query = {**call.query, "if_nobody": "drop", **query_of("publish_many", place, Place)}
    return send_many(endpoint, replace(call, query=query), messages, ack, {})


def take_many(take: Call, count: int) -> Call:
    """Make a call that takes one job into one that takes up to `count`."""
    query: Query = {**take.query, "count": count}
    return replace(take, path=f"{take.path}/batch", query=query, accept="application/json")


def answer_of(job: Mapping[str, Any]) -> Answer:
    """Give a job of a batch as it would have come alone, but without its headers."""
    fields = {"rolecast-job": job["job"], "rolecast-attempt": job["attempt"]}
    if "position" in job:
        fields["rolecast-position"] = job["position"]
    for name in ("id", "key", "group", "job_key"):
        if text := job.get(name):
            fields[f"rolecast-{name.replace('_', '-')}"] = quote(text) if "%" in text else text
    return Answer(200, fields, payload_of(job))


def is_short_end(call: Call) -> bool:
    """Say whether a call that ends a job belongs in a batch."""
    return call.body is not None and is_short(call.body)


def is_short(body: Body) -> bool:
    """Say whether a reply or a result is cheaper in a batch than alone."""
    return body.data is not None and len(body.data) <= _SHORT_BYTES_MAX


def replies_of(replies: Iterable[tuple[int, object]]) -> bytes:
    """Encode the numbers of requests and the payloads of their replies."""
    items = [{"request": request, **_payload_item(payload)} for request, payload in replies]
    return _encode({"replies": items}).encode()


def taken_of(answer: Answer, count: int) -> list[bool]:
    """Say for each reply of a batch whether the node is known to have taken it."""
    with contextlib.suppress(ValueError, KeyError, TypeError):
        if answer.status == 200 and len(results := json.loads(answer.body)["results"]) == count:
            return [result is None for result in results]
    return [False] * count


def end_many(endpoint: Endpoint, calls: Sequence[Call]) -> Steps[list[bool]]:
    """Make short calls that end jobs as one, and say for each whether it has succeeded."""
    jobs = []
    for call in calls:
        assert call.body is not None
        assert call.body.data is not None, "only short bodies are batched"
        _, job, end = call.path.rsplit("/", 2)
        jobs.append({"job": int(job), "end": end, **_payload_item(call.body.data)})
    body = Body(_encode({"jobs": jobs}))
    answer = yield replace(calls[0], path="/v1/jobs/batch", body=body, patience=0)
    return [result is None for result in endpoint.parse(answer)["results"]]


def _batch_of(messages: list[Any]) -> str:
    """Encode messages. Bare texts are the usual case, and need no object for each."""
    kinds = set(map(type, messages))
    if kinds in ({str}, {bytes}):
        with contextlib.suppress(UnicodeDecodeError):
            texts = messages if str in kinds else map(bytes.decode, messages)
            items = '},{"payload":'.join(map(encode_basestring, texts))
            return f'{{"messages":[{{"payload":{items}}}]}}'
    return _encode({"messages": [_item_of(message) for message in messages]})


def _item_of(message: bytes | str | Outgoing) -> dict[str, Any]:
    if not isinstance(message, Mapping):
        return _payload_item(message)
    check_keywords("send_many", message, Outgoing)
    item: dict[str, Any] = dict(message)
    body = body_of(item.pop("payload", None), item.pop("json", NO_JSON))
    item["headers"] = headers = dict(message.get("headers") or {})
    if body.is_json and json_field(headers, message.get("group")):
        headers["content-type"] = "application/json"
    return item | _payload_item(body.data)


def _payload_item(payload: object) -> dict[str, str]:
    if isinstance(payload, str):
        return {"payload": payload}
    if not isinstance(payload, (bytes, bytearray, memoryview)):
        raise TypeError(f"a payload in a batch is bytes or str, and not {type(payload).__name__}")
    try:
        return {"payload": str(payload, "utf-8")}
    except UnicodeDecodeError:
        return {"payload_hex": payload.hex()}
