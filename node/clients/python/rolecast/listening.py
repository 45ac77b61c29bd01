"""Reading what comes to a role, or what happens in the mesh."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from typing import Any

from .calls import Call, Caller, segment
from .event_source import EventSource
from .events import (
    Closed,
    Event,
    Gap,
    Lagged,
    Lost,
    Message,
    Missed,
    NoQuorum,
    Owner,
    Skipped,
    Taken,
    Unread,
    mesh_event,
    role_event,
)
from .payload import Payload

logger = logging.getLogger("rolecast")


class Events(Iterator[Event]):
    """Events as they come, until `close()`.

    One thread reads it; any thread may close it. It also ends with a `with` block.
    """

    def __init__(self, source: EventSource, parse: Callable[[str, dict[str, Any]], Event]) -> None:
        self._source = source
        self._parse = parse

    def __next__(self) -> Event:
        return self._parse(*next(self._source))

    def __enter__(self) -> Events:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
        self._source.disconnect()

    def close(self) -> None:
        """Read no more. The node gives the role up if nobody reads it again within 30 s."""
        self._source.close()


class Messages(Iterator[Message]):
    """The messages to a role, until `close()`; what is missing between them is logged as a warning.

    One thread reads it; any thread may close it. It also ends with a `with` block.
    """

    def __init__(self, events: Events, role: str) -> None:
        self._events = events
        self._role = role

    def __next__(self) -> Message:
        for event in self._events:
            if isinstance(event, Message):
                return event
            _log(self._role, event)
        raise StopIteration

    def __enter__(self) -> Messages:
        return self

    def __exit__(self, *_: object) -> None:
        self._events.__exit__()

    def close(self) -> None:
        """Read no more. The node gives the role up if nobody reads it again within 30 s."""
        self._events.close()


class _RoleParser:
    """Makes objects of a role's events, with what messages need to be answered."""

    def __init__(self, caller: Caller, timeout: float) -> None:
        self._caller = caller
        self._timeout = timeout
        self._fence: int | None = None

    def __call__(self, name: str, data: dict[str, Any]) -> Event:
        reply = None
        if name == "message" and data.get("request") is not None:
            reply = self._replier(data["request"])
        event = role_event(name, data, fence=self._fence, _reply=reply)
        if isinstance(event, Owner):
            self._fence = event.fence
        elif isinstance(event, (Lost, Taken)):
            self._fence = None
        return event

    def _replier(self, request: object) -> Callable[[Payload], bool]:
        path = f"/v1/requests/{request}/reply"
        what = f"the reply to request {request}"
        return lambda payload: self._caller.tell(path, payload, self._timeout, what)


def events_of_role(
    caller: Caller, role: str, unique: bool, lease: float | None, timeout: float
) -> Events:
    """Hold a role, and read all that comes."""
    path = f"/v1/roles/{segment(role)}/messages"
    call = Call("GET", path, query={"unique": True if unique else None, "lease": lease})
    return Events(EventSource(caller, call), _RoleParser(caller, timeout))


def events_of_mesh(caller: Caller) -> Events:
    """Read what happens in the mesh."""
    return Events(EventSource(caller, Call("GET", "/v1/events")), mesh_event)


def _log(role: str, event: Event) -> None:
    """Tell of what is no message: a warning if something is missing."""
    is_missing = isinstance(event, _MISSING) or (isinstance(event, Lagged) and not event.superseded)
    level = logging.WARNING if is_missing else logging.INFO
    if logger.isEnabledFor(level):
        details = {name: value for name, value in event.data.items() if name not in _KNOWN_ANYWAY}
        about = (event.__doc__ or "").partition("\n")[0]
        logger.log(level, "role %s: %s: %s %s", role, event.name, about, details or "")


_MISSING = (Gap, Missed, Skipped, Unread, Lost, NoQuorum, Closed)
_KNOWN_ANYWAY = {"event", "role", "unix_ms"}
