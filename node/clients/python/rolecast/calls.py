"""Calls to a node, without I/O: a request, its answer, and what is done when there is none.

An operation that takes several calls is a generator, which yields each call and gets its answer or its
error back. The blocking client and the asyncio client run the same generators.
"""

from __future__ import annotations

import json
import os
import ssl
import sys
import time
from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from math import inf
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypeVar
from urllib.parse import quote, urlencode

from . import frames
from .address import Address
from .errors import MayHaveArrived, NotSent, RolecastError, error_of
from .payload import Body
from .retry import Retry
from .routes import Routes

if TYPE_CHECKING:
    from .connection import Connection

T = TypeVar("T")

Query: TypeAlias = dict[str, str | int | float | bool | timedelta | list[str] | None]

CallKind: TypeAlias = Literal["short", "request", "result"]
"""What a send waits for: the node alone, holders, or workers."""

# The node's own answer that the time is over comes first.
_GRACE_S = 10.0

_PATIENCE_S = 2.0
_TIMEOUT_S = 30.0
# A shorter body does not explain a timeout.
_TRANSFER_BYTES_MIN = 32 << 10

_VISITOR_TOKEN_PREFIX = "rcv1."
_PROGRAM_CHARS_MAX = 128
# This leaves room in the first frame for the encoded headers of a message.
_HEAD_BYTES_MAX = 38 << 10
# Calls that differ in these parameters do not wait for each other.
_ROUTING = ("to", "priority", "site", "host", "service", "instance")

# The parameters that count from when the program made its call.
_TIME_LIMITS = ("timeout", "deadline", "wait")
# The least time that the node accepts.
_TIME_MIN_S = 0.001


@dataclass(eq=False)
class Call:
    """A request to a node."""

    method: str
    path: str
    query: Query = field(default_factory=dict)
    """What stands behind the `?`, but for None. A list repeats its parameter."""
    body: Body | None = None
    fields: Mapping[str, str] = field(default_factory=dict)
    timeout: float | None = None
    """How many seconds the node may take; None is as long as it lives."""
    has_default_timeout: bool = False
    """Whether it goes to a role, and the program has set no timeout."""
    patience: float | None = None
    """For how many seconds it is tried again at most; None is as long as the endpoint says."""
    is_repeatable: bool = False
    """Whether it may arrive twice without harm."""
    is_ordered: bool = False
    """Whether it must not arrive after a later call to its destination."""
    is_batchable: bool = False
    """Whether it is a publish whose result the response to a batch has too."""
    is_urgent: bool = False
    is_last: bool = False
    """Whether it must not pass the sends that wait for the connection's window."""
    via: Connection | None = None
    """The connection to the node that knows what it names. It is used while it is open."""
    kind: CallKind | None = None
    """Whose limit it counts towards. With None it never waits for other calls."""
    shares_with: str | None = None
    """A name for the calls that count as one destination, if their paths differ."""
    queue_within: float | None = None
    """How many seconds it may wait for other calls, if that is less than `timeout`."""
    pause: float = 0.0
    """How many seconds an operation waits before it makes this call."""

    head: bytes = field(default=b"", init=False)
    destination: str = field(default="", init=False)
    """The name of its send queue."""
    silence_max: float = field(default=inf, init=False)
    """After how many seconds without progress it is given up."""

    def encode(self) -> bytes:
        """Derive `head`, `destination` and `silence_max` for all its uses, and give the head."""
        query = [
            (name, _text(value))
            for name, values in self.query.items()
            if values is not None
            for value in (values if isinstance(values, list) else (values,))
        ]
        target = f"{self.path}?{urlencode(query)}" if query else self.path
        head = f"{self.method} {target}\n".encode() + frames.lines_of(self.fields)
        if len(head) > _HEAD_BYTES_MAX:
            raise NotSent("not sent: its name and its options are too long", type="malformed")
        if self.kind is not None:
            routing = [pair for pair in query if pair[0] in _ROUTING]
            path, is_kept = self.path.removesuffix("/batch"), self.query.get("keep") is not None
            self.destination = self.shares_with or f"{path} {routing} {is_kept} {self.is_ordered}"
        if self.timeout is not None:
            self.silence_max = self.timeout + min(self.timeout, _GRACE_S)
        self.head = head
        return head

    @property
    def queued_max(self) -> float:
        """After how many seconds behind other calls it is given up."""
        limits = (self.timeout, self.queue_within)
        return min((limit for limit in limits if limit is not None), default=inf)

    def for_body(self, body: Body) -> Call:
        """Leave the default timeout of a long body to the node, which sees whether it advances."""
        if body.length is not None and body.length < _TRANSFER_BYTES_MIN:
            return self
        query = self.query | {"timeout": None}
        return replace(self, query=query, timeout=None, queue_within=self.queued_max)

    def after_waiting(self, seconds: float) -> Call:
        """Give this call with the time that is left of its limits."""
        left: Query = {
            name: max(limit - seconds, _TIME_MIN_S)
            for name in _TIME_LIMITS
            if isinstance(limit := self.query.get(name), (int, float)) and limit > 0
        }
        return replace(self, query=self.query | left)


@dataclass(slots=True)
class Answer:
    """What a node answered."""

    status: int
    headers: Mapping[str, str]
    """The headers, with their names in lower case."""
    body: bytes
    via: Connection | None = None
    said: dict[str, Any] | None = None
    """For a message that has shared a call: its result, which stands in for the body."""

    def error(self, path: str = "") -> RolecastError:
        """Make an error of an answer whose status is not a success, given the path of its call."""
        return error_of(self.status, self.headers.get("content-type", ""), self.body, path)


Steps: TypeAlias = Generator[Call, Answer, T]
"""An operation: the calls that it makes, and its result."""


class Endpoint:
    """The nodes, and how they are called: what `Mesh` was told, or what the environment says."""

    def __init__(
        self,
        url: str | Sequence[str] | None,
        token: str | None,
        timeout: float | None,
        patience: float | None,
        tls: ssl.SSLContext | None,
        program: str | None = None,
        shuffle: bool = False,
        proxy: bool | None = None,
    ) -> None:
        own_url = os.environ.get("ROLECAST_URL") or "http://127.0.0.1:7480"
        url = own_url if url is None else url
        url = url if isinstance(url, str) else ",".join(url)
        if token is None and url == own_url:
            token = os.environ.get("ROLECAST_TOKEN") or None
        self.addresses = [
            Address(part.strip()) for part in url.strip().removesuffix(",").split(",")
        ]
        self.url = ",".join(map(str, self.addresses))
        self.shuffle = shuffle
        self.routes = Routes(self.addresses, proxy)
        has_https = any(address.is_https for address in self.addresses)
        self.tls = (tls or _default_tls()) if has_https else None
        self.timeout = _TIMEOUT_S if timeout is None else timeout
        self.has_default_timeout = timeout is None
        self.patience = _PATIENCE_S if patience is None else patience
        self.is_supervised = url == own_url and "ROLECAST_RUN" in os.environ
        """Whether a daemon has given this program the address, which is then known to be right."""
        self.stream_patience = None if self.is_supervised else self.patience
        """How long a stream waits for a node that it has never reached; None is for ever."""
        self.worker_patience = None if self.is_supervised else patience
        """The same for a worker."""
        self._program = _own_name() if program is None else program
        self._token = None if token is None else token.strip()
        self.is_visitor = (self._token or "").startswith(_VISITOR_TOKEN_PREFIX)
        self.given_program = program
        """The name under which its listeners hand over to their successors, if they do."""
        if self._token and not self._token.isprintable():
            raise ValueError("a token has only one line")

    def fields(self) -> dict[str, str]:
        """Give the fields of every HTTP request. A proxy may want to see the token too."""
        # The node's page tells the processes of one program apart by this.
        fields = {"User-Agent": f"rolecast-python (pid {os.getpid()})"}
        if self._token is not None:
            fields["Authorization"] = f"Bearer {self._token}"
        return fields

    def hello(self) -> bytes:
        """Give the first frame of a connection."""
        agent = self.fields()["User-Agent"]
        hello = {"protocol": 1, "token": self._token, "program": self._program, "agent": agent}
        return frames.frame(frames.HELLO, 0, json.dumps(hello | {"moves": True}).encode())

    def retry(self, call: Call, began: float, first: RolecastError, fails_over: bool) -> Retry:
        """Give the pauses between the attempts at a call that began at this monotonic time.

        `fails_over` says that the call leaves a node that is cut off from its mesh.
        """
        spent = time.monotonic() - began
        # The time for which a node had the call does not count against the patience.
        has_had_it = fails_over or first.may_have_arrived or first.type == "closed"
        patience = self.patience - (0.0 if has_had_it else spent)
        if call.patience is not None:
            patience = min(patience, call.patience - spent)
        return Retry(f"{call.method} {call.path}", patience)

    def parse(self, answer: Answer) -> dict[str, Any]:
        """Read an answer that is a JSON object."""
        if answer.said is not None:
            return answer.said
        try:
            said = frames.decode_json(answer.body.decode())[0]
        except ValueError:
            said = None
        if not isinstance(said, dict):
            raise self.foreign("it does not send JSON", answer.status)
        return said

    def foreign(self, why: str, status: int | None = None) -> RolecastError:
        """Make the error for an answer that no node would give."""
        detail = f"what answers at {self.url} is no Rolecast node: {why}"
        return MayHaveArrived(detail, type="foreign", status=status)

    def crowded(self, call: Call) -> RolecastError:
        """Make the error for a call whose turn did not come in time."""
        return NotSent(
            f"not sent: it waited behind other calls to {self.url} for {call.queued_max:g} s; "
            "make fewer calls at once",
            type="busy",
        )


def may_repeat(call: Call, body: Body | None, error: RolecastError) -> bool:
    """Say whether a call that failed can be made again without doing anything twice."""
    is_harmless = call.is_repeatable or not error.may_have_arrived
    return is_harmless and (body is None or body.is_repeatable)


def segment(name: str) -> str:
    """Escape a name, of a role or a queue, as one part of a path."""
    if not isinstance(name, str) or not name:
        raise ValueError(f"a role or queue has a name, and not {name!r}")
    return quote(name, safe="")


def _default_tls() -> ssl.SSLContext:
    """Make a context that names its protocol, as that of `http.client` does."""
    context = ssl.create_default_context()
    context.set_alpn_protocols(["http/1.1"])
    return context


def _own_name() -> str | None:
    """Name this program for the node's lists: as its daemon does, or by its module or script."""
    main = sys.modules.get("__main__")
    module = getattr(getattr(main, "__spec__", None), "name", "").removesuffix("__main__")
    script = (getattr(main, "__file__", None) or "").removesuffix(f"{os.sep}__main__.py")
    name = module.rstrip(".") or os.path.basename(script)
    name = os.environ.get("ROLECAST_PROGRAM") or name
    return name.encode(errors="replace").decode()[:_PROGRAM_CHARS_MAX] or None


def _text(value: str | int | float | bool | timedelta | None) -> str:
    if isinstance(value, str):
        # For a member of an enum, `str` would give its name instead of its value.
        return str.__str__(value)
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        # Never with an exponent.
        return f"{value:.3f}"
    return str(value)
