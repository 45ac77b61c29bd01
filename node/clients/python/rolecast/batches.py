"""Many messages or jobs in one call, without I/O, for both clients."""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from itertools import accumulate, chain
from operator import add
from typing import Any, TypeAlias, TypedDict

from .calls import Answer, Call, CallKind, Endpoint, Steps
from .connection import Connection
from .errors import MayHaveArrived, NotSent, RolecastError, error_of
from .frames import batch_of, each_with_fields, lines_of
from .headers import check_headers, from_fields, json_field
from .operations import Place, Sent, published, query_of, sent_of
from .options import check_keywords, check_types
from .payload import NO_JSON, Body, body_of
from .times import Moment, Seconds

REPLIES_MAX = 24
"""So many short replies fit into one frame."""

SHORT_BYTES_MAX = 4 * 1024
"""A longer result or message gets a call of its own, which is cheaper than JSON or a further copy."""

# Items and payloads of this length are fewer than 10,000, and fit into a frame with commas and a head.
_PART_BYTES_MAX = 56 << 10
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
    delay: Moment | None
    history: bool


Batch: TypeAlias = Iterable[bytes | str | Outgoing]
Said: TypeAlias = dict[str, Any]
"""What the node says of one message of a batch. Only a failure has a `status`."""


def send_many(
    endpoint: Endpoint, call: Call, messages: Batch, ack: bool, options: BatchOptions
) -> Steps[list[Sent]]:
    """Send messages with a call from `role_call`, and raise an error unless all have succeeded."""
    if isinstance(messages, (str, bytes, Mapping)):
        raise TypeError("give a list of messages, and not one")
    check_types(ack=ack)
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
    results = results_of(endpoint, answer, len(listed))
    # Usually each has only its `id` and `holders`.
    if set(map(len, results)) == {2}:
        return list(each_with_fields(Sent, results))
    outcomes = [failure_of(said) if "status" in said else sent_of(said) for said in results]
    sent = [outcome for outcome in outcomes if isinstance(outcome, Sent)]
    if len(sent) < len(outcomes):
        raise _batch_error(outcomes)
    return sent


def publish_many(
    endpoint: Endpoint, role: str, call: Call, messages: Batch, ack: bool, place: Place
) -> Steps[list[Sent]]:
    """Do the same for messages that need no receiver."""
    query = {**call.query, "if_nobody": "drop", **query_of("publish_many", place, Place)}
    sent = yield from send_many(endpoint, replace(call, query=query), messages, ack, {})
    if sent:
        published(role, sent[0])
    return sent


def results_of(endpoint: Endpoint, answer: Answer, count: int) -> list[Said]:
    """Read the response to a batch of so many messages."""
    results = list(chain.from_iterable(map(_each_of, endpoint.parse(answer).get("results", ()))))
    if len(results) != count:
        raise endpoint.foreign(f"it has {len(results)} results for {count} messages", answer.status)
    return results


def failure_of(said: Said) -> RolecastError:
    """Make an error of a result that has a `status`."""
    return error_of(said["status"], "json", json.dumps(said).encode())


@lru_cache(maxsize=1024)
def call_for_batch(call: Call) -> Call:
    """Turn a shared call for a publish into one for a batch with the same options."""
    return replace(call, path=f"{call.path}/batch", fields=_BINARY, is_batchable=False)


def head_for_batch(head: bytes) -> bytes:
    """Turn the head of a publish into that of a batch with the same options."""
    return head.replace(b"?", b"/batch?", 1) + lines_of(_BINARY)


def items_of(payloads: list[bytes], fields: list[Mapping[str, str] | None]) -> list[str]:
    """Encode the items of a batch's list, given the fields with each message's headers."""
    if not any(fields):
        return list(map(_bare_item, map(len, payloads)))
    return [
        f'{{"payload":{len(payload)},"headers":{_headers_of(tuple(own.items()))}}}'
        if own
        else _bare_item(len(payload))
        for payload, own in zip(payloads, fields, strict=True)
    ]


def parts_of(items: list[str], payloads: list[bytes]) -> Iterator[slice]:
    """Divide short messages into batches."""
    sizes_before = list(accumulate(map(add, map(len, items), map(len, payloads)), initial=0))
    first = 0
    while first < len(items):
        end = bisect_right(sizes_before, sizes_before[first] + _PART_BYTES_MAX, first + 2) - 1
        yield slice(first, end)
        first = end


def join(items: Iterable[str], payloads: list[bytes]) -> bytes:
    """Encode a batch from the results of `items_of`."""
    return batch_of(f"[{','.join(items)}]", payloads)


def rest_of(batch: Body, first: int) -> Body:
    """Leave out the messages of a batch before this index."""
    data = bytes(batch.data or b"")
    at = 4 + int.from_bytes(data[:4], "big")
    items = json.loads(data[4:at])
    at += sum(item["payload"] for item in items[:first])
    return Body(batch_of(_encode(items[first:]), [data[at:]]))


def is_short(body: Body) -> bool:
    """Say whether a result or a message is cheaper in a batch than alone."""
    return body.data is not None and len(body.data) <= SHORT_BYTES_MAX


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


def _batch_error(outcomes: list[Sent | RolecastError]) -> RolecastError:
    """Make the error of a batch, which is a `NotSent` only if all of it can be sent again."""
    failures = [outcome for outcome in outcomes if isinstance(outcome, RolecastError)]
    first = failures[0]
    is_unsent = all(isinstance(outcome, NotSent) for outcome in outcomes)
    error = (NotSent if is_unsent else MayHaveArrived)(
        f"{len(failures)} of {len(outcomes)} messages failed, "
        f"the first at index {outcomes.index(first)}: {first.detail}",
        type=first.type,
        status=first.status,
    )
    error.outcomes = outcomes
    return error


def _tell_many(
    endpoint: Endpoint, via: Connection | None, path: str, text: str
) -> Steps[list[bool]]:
    call = Call("POST", path, body=Body(text), timeout=endpoint.timeout, patience=0, via=via)
    return [result is None for result in endpoint.parse((yield call))["results"]]


@lru_cache(maxsize=1024)
def _bare_item(length: int) -> str:
    return f'{{"payload":{length}}}'


@lru_cache(maxsize=64)
def _headers_of(fields: tuple[tuple[str, str], ...]) -> str:
    # It is ASCII, so that its length is its size.
    return json.dumps(dict(from_fields(dict(fields))), separators=(",", ":"))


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
    pairs = [_outgoing_of(message) for message in messages]
    listed = _encode([{**item, "payload": len(payload)} for item, payload in pairs])
    return batch_of(listed, [payload for _, payload in pairs])


def _outgoing_of(message: bytes | str | Outgoing) -> tuple[dict[str, Any], bytes]:
    if not isinstance(message, Mapping):
        return {}, _bytes_of(message)
    check_keywords("send_many", message, Outgoing)
    item: dict[str, Any] = dict(message)
    body = body_of(item.pop("payload", None), item.pop("json", NO_JSON))
    item["headers"] = headers = dict(message.get("headers") or {})
    check_headers(headers)
    if body.is_json and json_field(headers, message.get("group")):
        headers["content-type"] = "application/json"
    return item, _bytes_of(body.data)


def _bytes_of(payload: object) -> bytes:
    if isinstance(payload, str):
        return payload.encode()
    if not isinstance(payload, (bytes, bytearray, memoryview)):
        raise TypeError(f"a payload in a batch is bytes or str, and not {type(payload).__name__}")
    return bytes(payload)
