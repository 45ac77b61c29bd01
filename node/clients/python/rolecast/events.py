"""What comes to the holder of a role, as objects."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from functools import partial
from typing import TYPE_CHECKING, Any

from .frames import Item, with_fields
from .headers import NO_HEADERS, Headers
from .payload import NO_JSON, Body, Payload, Readable, body_of, with_headers

logger = logging.getLogger("rolecast")


@dataclass(frozen=True)
class Event:
    """Something that came. What has no class of its own here is of this one."""

    name: str
    """What kind of event it is, such as `gap`."""
    data: Mapping[str, Any] = field(repr=False)
    """All that the node said of it."""


@dataclass(frozen=True)
class Message(Event, Readable):
    """A message to the role."""

    payload: bytes = b""
    role: str = ""
    """The role to which it was sent, also for a listener of a pattern."""
    kind: str = ""
    """`multicast` to every holder, `single` to this one, or `request`, which waits for a reply."""
    origin: str = ""
    """The node that sent it."""
    epoch: int = 0
    """The number of the sender's incarnation."""
    seq: int | None = None
    """Its number among the multicasts of its sender to the role."""
    position: int | None = None
    """Its place in the role's total order, if it was sent in one."""
    unix_ms: int = 0
    """When it came."""
    fence: int | None = None
    """With `unique=True`: a number larger than that of every owner before, to be checked by what the
    owner writes to."""
    _reply: Callable[[Body], Any] | None = field(default=None, repr=False, compare=False)
    headers: Headers = NO_HEADERS
    is_redelivered: bool = False
    """Whether this listener, or another one of this program, may have begun to handle it."""

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            # Few programs read `data`, so it is made on demand.
            if name != "data":
                raise AttributeError(f"'Message' object has no attribute {name!r}")
            data = {key: value for key, value in vars(self).items() if key not in _ADDED}
            data["headers"] = dict(self.headers)
            return self.__dict__.setdefault("data", _data_of(data))

    @property
    def is_request(self) -> bool:
        """Whether its sender waits for a reply."""
        return self._reply is not None

    def reply(
        self,
        payload: Payload | None = None,
        *,
        json: Any = NO_JSON,
        headers: Mapping[str, str] | None = None,
    ) -> bool:
        """Answer a request; say whether the node took the reply.

        It did not if nobody waits for one: the message is no request, its sender has gone, or the
        node has restarted. A program that answers many goes on then, so that this is no error.
        `NotSent` says that the reply is too large, that a header is invalid, or that the token is wrong.
        """
        return self._reply is not None and self._reply(
            with_headers(body_of(payload, json), headers)
        )


@dataclass(frozen=True)
class Unread(Event):
    """A large message came, and cannot be given to this program."""

    role: str = ""
    origin: str = ""
    seq: int | None = None
    bytes: int | None = None
    """How long it is, if that is known."""
    problem: str = ""
    headers: Headers = NO_HEADERS


@dataclass(frozen=True)
class Holding(Event):
    """The node holds the role from here on."""

    role: str = ""


@dataclass(frozen=True)
class Started(Event):
    """From here on the messages of another sender come."""

    role: str = ""
    origin: str = ""
    epoch: int = 0
    first: int = 0
    """The number of its first message for this node."""
    replayed: int = 0
    """How many of them were sent before the role was held."""


@dataclass(frozen=True)
class Gap(Event):
    """Messages were lost, and will never come."""

    role: str = ""
    why: str = ""
    """`lost`, `declared down`, `passed over` or `evicted`. Only `lost` has `first` and `last`."""
    origin: str | None = None
    epoch: int = 0
    first: int | None = None
    last: int | None = None


@dataclass(frozen=True)
class Lagged(Event):
    """A sender left messages out, because this node was slow."""

    role: str = ""
    origin: str = ""
    epoch: int = 0
    first: int = 0
    last: int = 0
    superseded: bool = False
    """Whether later messages replace them, so that nothing is missing."""


@dataclass(frozen=True)
class Missed(Event):
    """These positions of the role's total order will never come."""

    role: str = ""
    first: int = 0
    last: int = 0


@dataclass(frozen=True)
class Skipped(Event):
    """Events may be missing: this program was too slow or disconnected, or the node restarted."""

    events: int | None = None
    """How many, or None if nobody knows."""


# These come with `unique=True`.


@dataclass(frozen=True)
class Owner(Event):
    """This program owns the role from here on."""

    role: str = ""
    fence: int = 0


@dataclass(frozen=True)
class Taken(Event):
    """Another program owns the role, and this one waits for its turn."""

    role: str = ""
    by: str = ""
    fence: int = 0


@dataclass(frozen=True)
class Lost(Event):
    """This program has lost the role, and has to stop acting as its owner."""

    role: str = ""
    fence: int = 0
    reason: str = ""
    """`expired` if no renewal was confirmed in time, `gone` if the node does not know the claim,
    `lease` if the node lost the electors, `released` or `closed`."""


@dataclass(frozen=True)
class NoQuorum(Event):
    """No majority of the electors answers, and nobody can say who owns the role."""

    role: str = ""


@dataclass(frozen=True)
class Closed(Event):
    """The node closed the stream, and the client reconnects."""

    reason: str = ""


@dataclass(frozen=True)
class MeshEvent(Event):
    """Something that happened in the mesh, such as `joined` or `down`."""

    node: str = ""
    """To whom."""


_KINDS: dict[str, type[Event]] = {
    "holding": Holding,
    "started": Started,
    "gap": Gap,
    "lagged": Lagged,
    "missed": Missed,
    "skipped": Skipped,
    "owner": Owner,
    "taken": Taken,
    "lost": Lost,
    "no-quorum": NoQuorum,
    "closed": Closed,
}


MESSAGE_EVENTS = ("message", "large")
"""The names of the events that bring a payload."""


class RoleParser:
    """Makes objects of a role's events, with what messages need to be answered."""

    def __init__(
        self,
        message: type[Message],
        reply: Callable[[Any, int, Body], Any],
        fence: int | None = None,
    ) -> None:
        self._class = message
        self._reply = reply
        self._fence = fence
        self._highest: dict[object, int] = {}
        """The highest number in each total order and each flow, with the one used last at the end."""

    def __call__(self, data: Item) -> Event:
        """Make an object of an event, which takes over `data`.

        A payload behind `payload_at` has to be fetched first.
        """
        name = data["event"]
        if name not in MESSAGE_EVENTS or data.get("payload") is None or data.get("problem"):
            return self._notice(name, data)
        data["name"] = name
        headers = data.get("headers")
        data["headers"] = Headers(headers) if headers else NO_HEADERS
        if self._fence is not None:
            data["fence"] = self._fence
        if "kind" not in data:
            data["kind"] = "multicast"
        if (request := data.get("request")) is not None:
            data["_reply"] = partial(self._reply, data["via"], request)
        if (position := data.get("position")) is not None:
            self._mark_repeat(data, data.get("role"), position)
        elif request is None and (flow := data.get("flow")) is not None:
            # Short messages may overtake a large one.
            self._mark_repeat(data, (data["origin"], data["epoch"], flow, name), data["seq"])
        if "redelivered" in data:
            data["is_redelivered"] = data["redelivered"]
        return with_fields(self._class, data)

    def _mark_repeat(self, data: Item, sequence: object, number: int) -> None:
        """Mark a message that has come before, as when a crashed node was further ahead."""
        highest = self._highest.pop(sequence, -1)
        if number <= highest:
            data["redelivered"] = True
            number = highest
        self._highest[sequence] = number
        if len(self._highest) > _SEQUENCES_MAX:
            del self._highest[next(iter(self._highest))]

    def _notice(self, name: str, data: Item) -> Event:
        if name in MESSAGE_EVENTS:
            return _event(
                Unread, name, data, problem=data.get("problem") or "the node sent no payload"
            )
        event = _event(_KINDS.get(name, Event), name, data)
        if isinstance(event, Owner):
            self._fence = event.fence
        elif isinstance(event, Lost):
            self._fence = None
        return event


def mesh_event(data: Item) -> Event:
    """Make an object of an event of the mesh."""
    name = data["event"]
    return _event(_KINDS[name] if name in ("skipped", "closed") else MeshEvent, name, data)


def log_event(role: str, event: Event) -> None:
    """Tell of what is no message: a warning if something is missing."""
    is_missing = isinstance(event, _MISSING) or (isinstance(event, Lagged) and not event.superseded)
    level = logging.WARNING if is_missing else logging.INFO
    if logger.isEnabledFor(level):
        details = {name: value for name, value in event.data.items() if name not in _KNOWN_ANYWAY}
        about = (event.__doc__ or "").partition("\n")[0]
        # For a listener of a pattern, the event names the role.
        role = event.data.get("role", role)
        logger.log(level, "role %s: %s: %s %s", role, event.name, about, details or "")


def _event(event: type[Event], name: str, data: dict[str, Any], **more: Any) -> Event:
    known = {field.name for field in fields(event)} - {"name", "data", "payload"}
    said = {name: value for name, value in data.items() if name in known}
    if "headers" in said:
        said["headers"] = Headers(said["headers"])
    return event(name=name, data=_data_of(data), **{**said, **more})


def _data_of(item: Item) -> dict[str, Any]:
    """Give an event as the JSON of the HTTP API has it."""
    data = {name: value for name, value in item.items() if name not in ("id", "via", "payload")}
    if (payload := item.get("payload")) is not None:
        try:
            data["payload"] = payload.decode()
        except UnicodeDecodeError:
            data["payload_hex"] = payload.hex()
    return data


_SEQUENCES_MAX = 1024
_ADDED = ("name", "fence", "_reply", "is_redelivered")
_MISSING = (Gap, Missed, Skipped, Unread, Lost, NoQuorum, Closed)
_KNOWN_ANYWAY = {"event", "role", "unix_ms", "headers"}
