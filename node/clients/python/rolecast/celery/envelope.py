"""A message of kombu as a payload: a line of JSON with its headers and properties, then its body."""

from __future__ import annotations

from typing import Any, TypeAlias

from kombu.utils import json

Envelope: TypeAlias = dict[str, Any]
"""A message as kombu's virtual transports pass it around."""

_PRIORITY_MAX = 255


def encode(message: Envelope) -> bytes:
    """Make the payload."""
    body: str | bytes = message["body"]
    head: str = json.dumps({**message, "body": None})
    return b"%b\n%b" % (head.encode(), body.encode() if isinstance(body, str) else body)


def decode(payload: bytes) -> Envelope:
    """Read a payload, or raise `ValueError` if kombu has not sent it."""
    head, _, body = payload.partition(b"\n")
    message = json.loads(head)
    properties = message.get("properties") if isinstance(message, dict) else None
    if not isinstance(properties, dict) or not isinstance(properties.get("delivery_info"), dict):
        raise ValueError("it has no properties with delivery_info")
    return {**message, "body": body}


def priority_of(message: Envelope) -> int:
    """Give its priority; the largest comes first."""
    return max(0, min(int(message["properties"].get("priority") or 0), _PRIORITY_MAX))


def task_id_of(message: Envelope) -> str | None:
    """Give the id of its task, if it is one."""
    headers = message.get("headers") or {}
    return str(headers["id"]) if "task" in headers and "id" in headers else None


def expiration_s(message: Envelope) -> float | None:
    """Say after how long it is dropped. A task has to reach a worker, which records it as revoked."""
    expiration_ms = message["properties"].get("expiration")
    if expiration_ms is None or "task" in (message.get("headers") or {}):
        return None
    return max(float(expiration_ms), 1.0) / 1000
