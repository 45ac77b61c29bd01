"""What both drivers share: the protocol's values, and the steps that are one call of the client.

The two clients have the same method names, so `call` returns either a result or an awaitable.
"""

import dataclasses
import io
import itertools
import json
import os
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any

import rolecast
from rolecast.jobs import BaseJob

Table = dict[str, Any]

_LOSSES = (rolecast.Skipped, rolecast.Gap, rolecast.Lagged, rolecast.Missed, rolecast.Unread)
_LITERAL_BYTES_MAX = 16 * 1024
_OF_MESH = {
    "send",
    "publish",
    "send-many",
    "publish-many",
    "request",
    "request-all",
    "submit",
    "ticket",
    "own",
    "watch",
    "drain",
    "visitor-token",
    "schedules",
}
_OF_HANDLE = {"reply", "result", "state", "status", "close", "wait"}
_KEPT = {"status", "read", "last", "dead", "again", "purge", "rewind", "limit", "forget"}

_handles: dict[int, Any] = {}
_numbers = itertools.count(1)
_output = threading.Lock()


def write(line: Table) -> None:
    """Write a response or an event."""
    text = json.dumps(line)
    with _output:
        sys.stdout.write(f"{text}\n")
        sys.stdout.flush()


def parse(line: str | bytes) -> tuple[int, str, Table]:
    """Return a step's number, name and arguments, with its handle and payload resolved."""
    arguments = json.loads(line)
    if "on" in arguments:
        arguments["on"] = _handles[arguments["on"]]
    if "payload" in arguments:
        arguments["payload"] = _payload_of(arguments["payload"])
    if "from" in arguments:
        arguments["start"] = arguments.pop("from")
    if "back_off" in arguments:
        arguments["back_off"] = tuple(arguments["back_off"])
    return arguments.pop("step"), arguments.pop("do"), arguments


def handle_of(value: object) -> Table:
    """Keep an object for later steps."""
    number = next(_numbers)
    _handles[number] = value
    return {"handle": number}


def call(mesh: Any, name: str, arguments: Table) -> Any:
    """Do a step that is a single call of the client."""
    method = name.replace("-", "_")
    target = arguments.pop("on", None)
    if name in _OF_MESH:
        return getattr(mesh, method)(**arguments)
    if name in _OF_HANDLE:
        return getattr(target, method)(**arguments)
    if name == "listen":
        return mesh.events(**arguments)
    if name == "cancel-job":
        return target.cancel()
    if name == "is-lost":
        return target.job.is_lost if isinstance(target, Running) else target.lost
    if name == "view":
        return getattr(mesh, arguments.pop("of").replace("-", "_"))(**arguments)
    if name in ("kept-consumer", "kept-pause", "kept-resume", "kept-retry"):
        kept = mesh.kept(arguments.pop("role"))
        return getattr(kept, name.removeprefix("kept-"))(arguments.pop("consumer"), **arguments)
    if name.removeprefix("kept-") in _KEPT:
        if name == "kept-limit":
            arguments.setdefault("bytes_max", None)
        return getattr(mesh.kept(arguments.pop("role")), name.removeprefix("kept-"))(**arguments)
    if name.startswith("schedule-"):
        schedule = mesh.schedule(arguments.pop("name"))
        return getattr(schedule, method.removeprefix("schedule_"))(**arguments)
    if name == "open-file":
        return os.close(os.open(os.devnull, os.O_RDONLY))
    if name == "ping":
        return None
    raise ValueError(f"the driver does not know the step {name}")


@dataclasses.dataclass
class Running:
    """A job whose handler waits for the runner's orders."""

    job: Any
    orders: Any
    """The queue from which the handler takes the steps for this job."""

    def announce(self) -> None:
        """Report that the handler has begun."""
        write({"event": "job", **handle_of(self), **describe(self.job)})


def returned(arguments: Table) -> Any:
    """Return what a handler returns for the step `return`."""
    if arguments.get("unencodable"):
        return {"callback": print}
    return arguments.get("payload", arguments.get("value"))


def is_wanted(event: rolecast.Event, name: str | None) -> bool:
    """Say whether the step `next` stops at this event."""
    if name is None:
        return isinstance(event, (rolecast.Message, *_LOSSES))
    return event.name == name


def collect(event: rolecast.Event | None, found: list[Any]) -> bool:
    """Add an event to the result of the step `read`, and say whether the step continues."""
    if isinstance(event, rolecast.Message):
        found.append(event.payload)
    elif event is None or isinstance(event, _LOSSES):
        found.append(event)
        return False
    return True


def describe(value: Any) -> Any:
    """Write a result of the client as the protocol's JSON."""
    if isinstance(value, list | tuple):
        return [describe(item) for item in value]
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, bytes):
        return _describe_payload(value)
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, datetime):
        return value.timestamp() if value.tzinfo else "a time without a zone"
    if isinstance(value, Exception):
        return describe_error(value)
    if isinstance(value, rolecast.VisitorToken):
        return {"token": value.token}
    if isinstance(value, BaseJob):
        names = ["attempt", "headers", "job_key", "position", "id", "key", "group", "scheduled_for"]
        return _attributes(value, names if value.job_key else [*names, "payload"])
    if not dataclasses.is_dataclass(value):
        # A stream, an ownership or a ticket.
        known = ("fence", "id", "is_duplicate", "duplicate_of", "replaced")
        names = [name for name in known if hasattr(value, name)]
        return handle_of(value) | _attributes(value, names)
    names = [field.name for field in dataclasses.fields(value) if field.repr]
    described = _attributes(value, names)
    if isinstance(value, rolecast.Event):
        described["event"] = described.pop("name")
    if isinstance(value, rolecast.Message):
        described |= {"event": "message", "is_request": value.is_request, **handle_of(value)}
    if isinstance(value, rolecast.Unread):
        described["event"] = "unread"
    return described


def describe_error(error: Exception) -> Table:
    """Write an exception as the protocol's JSON."""
    if not isinstance(error, rolecast.RolecastError):
        return {"kind": "other", "detail": repr(error)}
    described = _attributes(error, ["type", "status", "detail", "outcomes"])
    if isinstance(error, rolecast.JobFailed):
        return (
            {"kind": "job-failed"} | described | _attributes(error, ["reason", "attempts", "node"])
        )
    kind = "not-sent" if isinstance(error, rolecast.NotSent) else "may-have-arrived"
    return {"kind": kind} | described


def _attributes(value: Any, names: list[str]) -> Table:
    described = {name: describe(getattr(value, name)) for name in names}
    if isinstance(described.get("payload"), str):
        with suppress(ValueError):
            described["json"] = value.json()
    return described


def _payload_of(payload: str | Table) -> Any:
    if isinstance(payload, str):
        return payload
    if "hex" in payload:
        return bytes.fromhex(payload["hex"])
    if "streamed" in payload:
        return _Pipe(_generate(payload["streamed"]))
    return _generate(payload["generated"])


def _describe_payload(payload: bytes) -> str | Table:
    if len(payload) > _LITERAL_BYTES_MAX:
        return {"generated" if payload == _generate(len(payload)) else "damaged": len(payload)}
    try:
        return payload.decode()
    except UnicodeDecodeError:
        return {"hex": payload.hex()}


def _generate(length: int) -> bytes:
    return (bytes(range(251)) * (length // 251 + 1))[:length]


class _Pipe(io.BytesIO):
    """A payload whose length the client cannot know."""

    def seekable(self) -> bool:
        return False
