"""Calls to a node, without I/O: a request, its answer, and what is done when there is none.

An operation that takes several calls is a generator, which yields each call and gets its answer or its
error back. The blocking client and the asyncio client run the same generators.
"""

from __future__ import annotations

import json
import os
import ssl
import time
from collections.abc import Generator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta, timezone
from functools import cached_property
from typing import Any, TypeAlias, TypeVar
from urllib.parse import quote, urlencode

from .connection import CONNECT_WITHIN_S, Address
from .errors import MayHaveArrived, NotSent, RolecastError, error_of, reason_of
from .payload import STREAMED_ABOVE_BYTES, Body
from .pool import CallKind
from .retry import Retry

T = TypeVar("T")

Seconds: TypeAlias = float | str | timedelta
"""A time in seconds, or with a unit, such as `"7d"`."""

Query: TypeAlias = dict[str, str | int | float | bool | timedelta | list[str] | None]

# The node's own answer that the time is over comes first.
_GRACE_S = 10.0

_PATIENCE_S = 2.0

_VISITOR_TOKEN_PREFIX = "rcv1."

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
    accept: str = "*/*"
    timeout: float | None = None
    """How many seconds the node may take; None is as long as it lives."""
    patience: float | None = None
    """For how many seconds it is tried again at most; None is as long as the endpoint says."""
    is_repeatable: bool = False
    """Whether it may arrive twice without harm."""
    connect_within: float = CONNECT_WITHIN_S
    kind: CallKind | None = CallKind.SHORT
    """Whose connections it uses. With None it never waits for one: a worker, a stream or a claim
    makes only one such call at a time."""
    shares_with: str | None = None
    """A name for the calls that count as one destination, if their paths differ."""
    queue_within: float | None = None
    """How many seconds it may wait for a connection, if that is less than `timeout`."""
    pause: float = 0.0
    """How many seconds an operation waits before it makes this call."""

    @cached_property
    def destination(self) -> str:
        """What the calls have in common that wait for a connection in one queue."""
        query = self.query
        return self.shares_with or f"{self.path} {query.get('to')} {query.get('priority')}"

    @property
    def queued_max(self) -> float | None:
        """After how many seconds without a connection it is given up."""
        limits = (self.timeout, self.queue_within)
        return min((limit for limit in limits if limit is not None), default=None)

    def after_waiting(self, seconds: float) -> Call:
        """Give this call with the time that is left of its limits."""
        left: Query = {
            name: max(limit - seconds, _TIME_MIN_S)
            for name in _TIME_LIMITS
            if isinstance(limit := self.query.get(name), (int, float)) and limit > 0
        }
        return replace(self, query=self.query | left)

    @property
    def silence_max(self) -> float | None:
        """After how many seconds without a byte the connection counts as broken."""
        return None if self.timeout is None else self.timeout + min(self.timeout, _GRACE_S)


@dataclass(slots=True)
class Answer:
    """What a node answered."""

    status: int
    headers: Mapping[str, str]
    """The headers, with their names in lower case."""
    body: bytes

    def error(self) -> RolecastError:
        """Make an error of an answer whose status is not a success."""
        return error_of(self.status, self.headers.get("content-type", ""), self.body)


Steps: TypeAlias = Generator[Call, Answer, T]
"""An operation: the calls that it makes, and its result."""


class Endpoint:
    """A node, and how it is called: what `Mesh` was told, or what the environment says."""

    def __init__(
        self,
        url: str | None,
        token: str | None,
        timeout: float,
        patience: float | None,
        tls: ssl.SSLContext | None,
        program: str | None = None,
    ) -> None:
        own_url = os.environ.get("ROLECAST_URL") or "http://127.0.0.1:7480"
        url = own_url if url is None else url
        if token is None and url == own_url:
            token = os.environ.get("ROLECAST_TOKEN") or None
        self.address = Address(url)
        self.tls = (tls or ssl.create_default_context()) if self.address.is_https else None
        self.timeout = timeout
        self.patience = _PATIENCE_S if patience is None else patience
        self.is_supervised = url == own_url and "ROLECAST_RUN" in os.environ
        """Whether a daemon has given this program the address, which is then known to be right."""
        self.stream_patience = None if self.is_supervised else self.patience
        """How long a stream waits for a node that it has never reached; None is for ever."""
        self.worker_patience = None if self.is_supervised else patience
        """The same for a worker."""
        is_visitor = token is not None and token.strip().startswith(_VISITOR_TOKEN_PREFIX)
        self.program = None if is_visitor else program
        """The name that listeners and workers send. A visitor holds nothing, so it has none."""
        # The node's page tells the programs of one machine apart by this.
        self._headers = {"User-Agent": f"rolecast-python (pid {os.getpid()})"}
        if token is not None:
            self._headers["Authorization"] = f"Bearer {token.strip()}"

    def target(self, call: Call) -> str:
        """Give the path of a request as it is sent."""
        query = [
            (name, _text(value))
            for name, values in call.query.items()
            if values is not None
            for value in (values if isinstance(values, list) else (values,))
        ]
        return f"{self.address.path}{call.path}{'?' if query else ''}{urlencode(query)}"

    def headers(self, accept: str) -> dict[str, str]:
        """Give what every request has to say."""
        return {**self._headers, "Accept": accept}

    def retry(self, call: Call, began: float) -> Retry:
        """Give the pauses between the attempts at a call that began at this monotonic time."""
        patience = self.patience if call.patience is None else min(call.patience, self.patience)
        return Retry(f"{call.method} {call.path}", patience - (time.monotonic() - began))

    def parse(self, answer: Answer) -> dict[str, Any]:
        """Read an answer that is a JSON object."""
        try:
            said = json.loads(answer.body)
        except ValueError:
            said = None
        if not isinstance(said, dict):
            raise self.foreign("it does not send JSON", answer.status)
        return said

    def foreign(self, why: str, status: int | None = None) -> RolecastError:
        """Make the error for an answer that no node would give."""
        detail = f"what answers at {self.address} is no Rolecast node: {why}"
        return MayHaveArrived(detail, type="foreign", status=status)

    def crowded(self, call: Call) -> RolecastError:
        """Make the error for a call that got no connection in time."""
        return NotSent(
            f"not sent: other calls used all connections to {self.address} for "
            f"{call.queued_max:g} s; make fewer calls at once, or raise the limit of open files",
            type="busy",
        )

    def unanswered(self, error: BaseException) -> RolecastError:
        """Make the error for a connection that broke after the request was sent."""
        return MayHaveArrived(
            f"{self.address} broke off without an answer ({reason_of(error)}); what was sent may "
            "have arrived",
            type="cut-off",
        )

    def unfinished(self, body: Body | None, error: BaseException) -> RolecastError:
        """Make the error for a connection that broke while the request was sent."""
        length = 0 if body is None else body.length
        kind = NotSent if length is not None and length <= STREAMED_ABOVE_BYTES else MayHaveArrived
        return kind(f"{self.address} broke off in the middle ({reason_of(error)})", type="cut-off")


def may_repeat(call: Call, body: Body | None, error: RolecastError) -> bool:
    """Say whether a call that failed can be made again without doing anything twice."""
    is_harmless = call.is_repeatable or not error.may_have_arrived
    return is_harmless and (body is None or body.is_repeatable)


def segment(name: str) -> str:
    """Escape a name, of a role or a queue, as one part of a path."""
    if not isinstance(name, str) or not name:
        raise ValueError(f"a role or queue has a name, and not {name!r}")
    return quote(name, safe="")


def range_of(pauses: tuple[float, float] | None) -> str | None:
    """Write a back-off as a parameter."""
    return None if pauses is None else "{:f}..{:f}".format(*pauses)


def since_of(since: Seconds | datetime | None) -> Seconds | None:
    """Give a point in time as the node reads it. A `datetime` without a zone is local time."""
    return since.astimezone(timezone.utc).isoformat() if isinstance(since, datetime) else since


def _text(value: str | int | float | bool | timedelta | None) -> str:
    if isinstance(value, timedelta):
        value = value.total_seconds()
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        # Never with an exponent.
        return f"{value:.3f}"
    return str(value)
