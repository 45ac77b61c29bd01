"""The operations of the HTTP API and their results, for both clients."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timezone
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypedDict, TypeVar
from urllib.parse import quote

from .calls import Answer, Call, CallKind, Endpoint, Query, Steps, may_repeat, segment
from .connection import Connection
from .errors import (
    JobFailed,
    MayHaveArrived,
    NotSent,
    RolecastError,
    Unreachable,
)
from .frames import with_fields
from .headers import NO_HEADERS, Headers, from_fields
from .options import check_keywords, check_types
from .payload import NO_JSON, Body, Payload, Readable, body_of, payload_of, with_headers
from .retry import Retry
from .times import BackOff, Moment, Seconds, delay_of, range_of, seconds_of
from .wildcards import warn_of_foreign_wildcard, warn_of_published_pattern

logger = logging.getLogger("rolecast")

JobState: TypeAlias = Literal["waiting", "running", "done", "failed"]
JobPhase: TypeAlias = Literal[
    "scheduled", "waiting", "running", "retrying", "done", "failed", "cancelled", "expired"
]
TicketT = TypeVar("TicketT", bound="BaseTicket")

POLL_S = 20.0
"""How long one call waits for the end of a job."""

# The node waits 30 s for dead electors to be declared failed, and 30 s for the new group.
_RECOVERED_WITHIN_S = 65.0
# The sender of a streamed payload may pause for 30 s.
_PAYLOAD_SILENT_S = 35.0
# What was to be answered or ended is not there any more.
_GONE = {404, 409}
# Errors of a lookup that say nothing about the job.
_NO_OUTCOME = frozenset({"foreign", "busy", "closed", "no-keepers", "no-quorum"})
# The ends of a job, whether or not the node names a phase.
_OUTCOMES = frozenset({"failed", "expired", "result-dropped", "gone"})
# A wait for a result that is behind others for so long asks without waiting. This is a guess.
_LOOK_EVERY_S = 5.0
# How long a lookup may go on after the timeout of its wait. This is a guess.
_LAST_LOOK_S = 5.0
_TELL_AGAIN_AFTER_S = 0.2
# The node's default for a job in memory.
_ATTEMPTS = 3
_STATES: dict[JobPhase, JobState] = {
    "running": "running",
    "done": "done",
    "failed": "failed",
    "cancelled": "failed",
    "expired": "failed",
}


@dataclass(frozen=True)
class Sent:
    """What became of a message."""

    id: str | None
    """The message's id, if it has one."""
    holders: int
    """To how many holders it went; 0 in total order and with `keep`, where the sender does not learn that."""
    node: str | None = None
    """Who took it, if it was for one."""
    position: int | None = None
    """With `order="total"`: its place in the role's order. With `keep`: its place in the store."""
    roles: Mapping[str, int] = field(default_factory=dict, hash=False)
    """With a pattern: the number of holders of each role that matched."""
    acknowledged: int | None = None
    """With `ack=True`: how many holders acknowledged it."""
    lost: tuple[str, ...] = ()
    """With `ack=True`: the nodes that did not acknowledge it."""
    is_duplicate: bool = False
    """With `keep` and `id`: whether a message with this id was stored already, and this one is not."""
    outcome: Literal["taken", "dead", "expired", "purged", "waiting", "unknown"] | None = None
    """With `keep` and `ack=True`: what became of it within the timeout. It was stored in any case."""
    reason: str | None = None
    """If the outcome is `dead`: why its last attempt failed."""
    has_evicted_id: bool = False
    """With `keep` and `id`: whether the keepers forgot an older id of the role early, to make room.

    Sending that older message again would store it twice.
    """
    skipped: tuple[str, ...] = ()
    """With `ack=True`: the nodes at which a listener was too slow for it."""
    replaced: int = 0
    """With `replace=True`: how many stored messages it has replaced."""

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            # `with_fields` runs no default factory, and few programs read `roles`.
            if name != "roles":
                raise AttributeError(f"'Sent' object has no attribute {name!r}")
            return self.__dict__.setdefault("roles", {})


@dataclass(frozen=True)
class Reply(Readable):
    """The reply to a request."""

    payload: bytes
    node: str
    """Who replied."""
    headers: Headers = NO_HEADERS


@dataclass(frozen=True)
class NoReply:
    """A holder that was asked by `request_all`, and did not reply."""

    node: str
    problem: str
    """What happened, as a sentence."""
    may_have_arrived: bool
    """Whether the holder may have had the request, and acted on it."""


@dataclass(frozen=True)
class Result(Readable):
    """The result of a job."""

    payload: bytes
    node: str
    """Who did it."""
    attempts: int
    """How many attempts it took."""
    is_duplicate: bool = False
    """With `id`: whether it is the result of an earlier job with that id."""


@dataclass(frozen=True)
class JobStatus:
    """Where a job is in its life."""

    phase: JobPhase
    attempt: int = 0
    """The attempt that is running, or else the last one; 0 before the first."""
    node: str | None = None
    """The worker that runs it, or that has done it."""
    due_in: float | None = None
    """How many seconds are left of its delay or its back-off."""
    last_error: str | None = None
    """Why its last failed attempt has failed."""


@dataclass(frozen=True)
class VisitorToken:
    """A short-lived token with which a browser may subscribe to certain roles."""

    token: str
    expires_at: datetime


class KeepOptions(TypedDict, total=False):
    """The keyword arguments of `Mesh.send` for a kept message."""

    keep: Seconds | None
    id: str | None
    key: str | None
    group: str | None
    replace: bool
    delay: Moment | None
    history: bool


class Place(TypedDict, total=False):
    """The keyword arguments that say which of a role's holders are meant."""

    pattern: bool
    exact: bool
    site: str | None
    host: str | None
    service: bool
    instance: int | None


class Addressing(Place, total=False):
    """The same, and how one holder is chosen."""

    prefer_site: str | None
    sticky: str | None


class SendOptions(KeepOptions, Addressing, total=False):
    """The further keyword arguments of `Mesh.send`."""


class JobOptions(TypedDict, total=False):
    """The keyword arguments of `Mesh.submit`."""

    json: Any
    headers: Mapping[str, str] | None
    priority: int | None
    attempts: int | None
    back_off: BackOff | None
    deadline: Seconds | None
    timeout: Seconds | None
    key: str | None
    parts: int | None
    part: str | None
    keep: Seconds | None
    id: str | None
    message_key: str | None
    group: str | None
    replace: bool
    reschedule: bool
    free_id: bool
    delay: Moment | None


@dataclass(frozen=True)
class Submission:
    """A job and its options, as `Mesh.submit` describes them."""

    queue: str
    body: Body
    priority: int | None = None
    attempts: int | None = None
    back_off: BackOff | None = None
    deadline: float | None = None
    timeout: float | None = None
    key: str | None = None
    parts: int | None = None
    part: str | None = None
    keep: Seconds | None = None
    id: str | None = None
    delay: Moment | None = None
    message_key: str | None = None
    replace: bool = False
    group: str | None = None
    reschedule: bool = False
    free_id: bool = False

    @classmethod
    def of(cls, queue: str, payload: Payload | None, options: JobOptions) -> Submission:
        """Check the arguments of `Mesh.submit`."""
        others: dict[str, Any] = dict(options)
        check_keywords("submit", options, JobOptions)
        body = body_of(payload, others.pop("json", NO_JSON))
        body = with_headers(body, others.pop("headers", None), options.get("group"))
        for limit in ("deadline", "timeout"):
            others[limit] = seconds_of(others.get(limit))
        return cls(queue, body, **others)

    def result(self, endpoint: Endpoint) -> Steps[Result]:
        """Submit the job, and wait for its result."""
        if self.keep is None:
            return _result_of((yield from self._post()))
        # Only with its ticket can a kept job be found again after the node has restarted.
        began = time.monotonic()
        ticket = yield from self.ticket(endpoint, partial(BaseTicket, endpoint))
        left = None if self.timeout is None else self.timeout - (time.monotonic() - began)
        try:
            result = yield from ticket._result(left)
        except RolecastError as error:
            raise _of_stored_job(error, ticket) from None
        return replace(result, is_duplicate=ticket.is_duplicate)

    def ticket(self, endpoint: Endpoint, make: Callable[[str], TicketT]) -> Steps[TicketT]:
        """Store the job with the keepers, and give its ticket."""
        said = endpoint.parse((yield self._call(0)))
        ticket = make(said["ticket"])
        ticket._has_reached_node = True
        ticket.is_duplicate = said.get("duplicate", False)
        ticket.replaced = said.get("replaced", 0)
        if ticket.is_duplicate and "phase" in said:
            ticket.duplicate_of = status_of(said)
        return ticket

    def _post(self) -> Steps[Answer]:
        """Await a job in memory, and post a keyed part again each time that its job starts over."""
        began, submission = time.monotonic(), self
        while True:
            try:
                return (yield submission._call(None))
            except RolecastError as error:
                attempts = (submission.attempts or _ATTEMPTS) - 1
                left = None if self.timeout is None else self.timeout - (time.monotonic() - began)
                is_spent = attempts < 1 or (left is not None and left < 0.001)
                if error.type != "send-again" or is_spent or not self.body.is_repeatable:
                    raise
                submission = replace(self, attempts=attempts, timeout=left)

    def _call(self, wait: int | None) -> Call:
        query: Query = {
            "priority": self.priority,
            "attempts": self.attempts,
            "back_off": range_of(self.back_off),
            "deadline": self.deadline,
            "timeout": self.timeout,
            "key": self.key,
            "parts": self.parts,
            "part": self.part,
            "wait": wait,
            "keep": self.keep,
            "id": self.id,
            "delay": delay_of(self.delay),
            "message_key": self.message_key,
            "replace": self.replace or None,
            "group": self.group,
            "reschedule": self.reschedule or None,
            "free_id": self.free_id or None,
        }
        limits = [limit for limit in (self.deadline, self.timeout) if limit is not None]
        kind: CallKind | None = "result" if wait is None else "short"
        if self.key is not None:
            # The parts that are open would wait for those behind them.
            kind = None
        return Call(
            "POST",
            f"/v1/queues/{segment(self.queue)}/jobs",
            query,
            self.body,
            timeout=self.timeout if wait is None else POLL_S,
            patience=min(limits, default=None),
            kind=kind,
            is_repeatable=self.id is not None and not self.free_id,
            is_ordered=kind == "short",
            queue_within=min(limits, default=None),
        )


class BaseTicket:
    """A kept job, whose result can be fetched later."""

    def __init__(self, endpoint: Endpoint, id: str) -> None:
        if not isinstance(id, str):
            raise TypeError(f"the id of a ticket is a str, not {type(id).__name__}")
        self.id = id
        """With this text, `Mesh.ticket` finds the job at any node."""
        self.is_duplicate = False
        """Whether `Mesh.submit` found a kept job with the same `id`, whose ticket this is."""
        self.duplicate_of: JobStatus | None = None
        """If so: how far that job had come."""
        self.replaced = 0
        """With `replace` or `reschedule`: how many stored jobs this one has replaced."""
        self._endpoint = endpoint
        self._has_reached_node = False
        self._path = f"/v1/tickets/{quote(id, safe='')}"

    def __repr__(self) -> str:
        return f"Ticket({self.id})"

    def _result(self, timeout: float | None) -> Steps[Result]:
        """Wait for the result, through any outage of the node or the keepers."""
        until = float("inf") if timeout is None else time.monotonic() + timeout
        patience = None if self._has_reached_node else self._endpoint.worker_patience
        retry = Retry(f"the wait for ticket {self.id}", patience)
        pause, remark = 0.0, "it goes on"
        while True:
            try:
                answer = yield from self._poll(until, pause)
            except RolecastError as error:
                if error.type == "closed":
                    # The node has served the wait until it began to stop.
                    retry.worked()
                pause = min(self._pause_after(error, retry), max(0.0, until - time.monotonic()))
                remark = f"its state is unknown: {error}"
            else:
                if answer.status != 202:
                    return _result_of(answer)
                retry.worked()
                pause, remark = 0.0, "it goes on"
            if time.monotonic() >= until:
                detail = f"the job of ticket {self.id} has not ended within {timeout} s; {remark}"
                raise MayHaveArrived(detail, type="timeout")

    def _poll(self, until: float, pause: float) -> Steps[Answer]:
        """Wait for the job's end once, or only look at the job if too many calls wait."""
        left = max(0.0, until - time.monotonic() - pause)
        call = self._lookup(min(POLL_S, left), pause)
        call.timeout = max(min(POLL_S, left), min(self._endpoint.timeout, left + _LAST_LOOK_S))
        if not left:
            return (yield call)
        waiting = replace(call, kind="result", queue_within=min(_LOOK_EVERY_S, left))
        waiting.shares_with = f"tickets of {self.id.rpartition('@')[0]}"
        try:
            return (yield waiting)
        except NotSent as error:
            if error.type != "busy" or error.status is not None:
                raise
        return (yield replace(call, query={"wait": 0.0}, pause=0.0))

    def _pause_after(self, error: RolecastError, retry: Retry) -> float:
        """Say when to ask again; raise the error if it is the job's outcome, or if it will last."""
        if _is_outcome(error):
            raise _as_outcome(error) from None
        try:
            return retry.pause_for_node(error)
        except Unreachable:
            raise _as_unknown(error) from None
        except RolecastError:
            raise _of_question(error) from None

    def _state(self) -> Steps[JobState]:
        phase = (yield from self._progress()).phase
        return _STATES.get(phase, "waiting")

    def _progress(self) -> Steps[JobStatus]:
        path, timeout = f"{self._path}/status", self._endpoint.timeout
        try:
            answer = yield Call("GET", path, timeout=timeout, is_repeatable=True)
        except RolecastError as error:
            raise _of_question(_as_outcome(error)) from None
        return status_of(self._endpoint.parse(answer))

    def _status(self) -> Steps[JobStatus]:
        status = yield from self._progress()
        if status.phase not in ("done", "failed") or status.attempt:
            return status
        # Only its outcome has the details of a job that has ended.
        try:
            result = _result_of((yield self._lookup(0.0, 0.0)))
        except JobFailed as error:
            return replace(status, attempt=error.attempts, last_error=error.reason)
        except RolecastError:
            return status
        return replace(status, attempt=result.attempts, node=result.node)

    def _cancel(self) -> Steps[bool]:
        call = Call("DELETE", self._path, timeout=self._endpoint.timeout, is_repeatable=True)
        try:
            answer = yield call
        except RolecastError as error:
            if error.type == "gone":
                return False
            raise _of_question(error) from None
        return answer.headers.get("rolecast-cancelled") != "false"

    def _lookup(self, wait: float, pause: float) -> Call:
        timeout = self._endpoint.timeout
        return Call("GET", self._path, {"wait": wait}, timeout=timeout, patience=0, pause=pause)


def send(call: Call, order: str | None, ack: bool, options: SendOptions) -> Call:
    """Add the options of a message to a call from `role_call`."""
    if not (order or ack or options):
        return call
    check_types(order=order, ack=ack)
    query = {**call.query, "order": order, "ack": ack or None}
    query |= query_of("send", options, SendOptions)
    has_id = options.get("id") is not None
    return replace(call, query=query, kind="request" if ack else "short", is_repeatable=has_id)


def publish(call: Call, ack: bool, place: Place) -> Call:
    """Do the same for a message that needs no receiver."""
    return send(addressed(_dropping(call, ack), "publish", place, Place), None, ack, {})


@lru_cache(maxsize=1024)
def shared_publish(call: Call, *place: tuple[str, Any]) -> Call:
    """Do what `publish` does without `ack`, and give one checked call for equal arguments."""
    call = addressed(_dropping(call, False), "publish_nowait", dict(place), Place)
    call.encode()
    return call


def published(role: str, sent: Sent) -> Sent:
    """Check what became of a message that needs no receiver."""
    if not sent.holders and role.endswith("*"):
        warn_of_published_pattern(role)
    return sent


def sent_of(said: dict[str, Any]) -> Sent:
    """Read what the node says of a message."""
    if len(said) == 2 and "holders" in said:
        return with_fields(Sent, said)
    return Sent(
        id=said.get("id"),
        holders=said.get("holders", 0 if "position" in said else 1),
        node=said.get("node"),
        position=said.get("position"),
        roles={role["role"]: role["holders"] for role in said.get("roles", ())},
        acknowledged=said.get("acknowledged"),
        lost=tuple(said.get("lost", ())),
        skipped=tuple(said.get("skipped", ())),
        is_duplicate=said.get("duplicate", False),
        outcome=said.get("outcome"),
        reason=said.get("reason"),
        has_evicted_id=said.get("evicted_id", False),
        replaced=said.get("replaced", 0),
    )


def query_of(function: str, given: Mapping[str, object], known: type) -> Query:
    """Check keyword arguments that are parameters of the same name. False is left out."""
    check_keywords(function, given, known)
    query: dict[str, Any] = {name: value for name, value in given.items() if value is not False}
    if "delay" in query:
        query["delay"] = delay_of(query["delay"])
    return query


def addressed(call: Call, function: str, given: Mapping[str, object], known: type) -> Call:
    """Add to a call from `role_call` which holders it is for."""
    return replace(call, query=call.query | query_of(function, given, known)) if given else call


def request_all(endpoint: Endpoint, call: Call, body: Body) -> Steps[list[Reply | NoReply]]:
    """Ask every holder with a call from `role_call`."""
    said = endpoint.parse((yield replace(call, body=body, fields={"accept": "application/json"})))
    return [
        NoReply(answer["node"], answer["problem"], answer.get("may_have_arrived", True))
        if "problem" in answer
        else Reply(payload_of(answer), answer["node"], Headers(answer.get("headers")))
        for answer in said["answers"]
    ]


def reply_of(answer: Answer) -> Reply:
    """Read the answer to a request to one holder."""
    fields = answer.headers
    node = fields.get("rolecast-node", "")
    return with_fields(
        Reply, {"payload": answer.body, "node": node, "headers": from_fields(fields)}
    )


@lru_cache(maxsize=1024)
def role_call(role: str, resource: str, to: str | None, timeout: float, is_default: bool) -> Call:
    """Describe a call to the `messages` or `requests` of a role. It is shared: do not change it."""
    check_types(to=to)
    path = f"/v1/roles/{segment(role)}/{resource}"
    warn_of_foreign_wildcard(role)
    query: Query = {"to": to, "timeout": float(timeout)}
    kind: CallKind = "request" if resource == "requests" else "short"
    return Call(
        "POST",
        path,
        query,
        timeout=timeout,
        has_default_timeout=is_default,
        patience=timeout,
        kind=kind,
        is_ordered=kind == "short",
    )


def reply(endpoint: Endpoint, via: Connection | None, request: int, body: Body) -> Steps[bool]:
    """Answer a request; say whether the node took the reply."""
    call = telling(f"/v1/requests/{request}/reply", body, endpoint.timeout, via)
    return tell(call, f"the reply to request {request}")


def telling(path: str, body: Body | None, timeout: float, via: Connection | None) -> Call:
    """Describe a call with a reply or a result."""
    return Call(
        "POST", path, body=body, timeout=timeout, is_repeatable=True, patience=timeout, via=via
    )


def is_discarded(error: RolecastError) -> bool:
    """Say whether a reply or a result has failed through no fault of the program."""
    return error.status in _GONE or error.is_temporary


def tell(call: Call, what: str, persists: Callable[[], bool] = lambda: False) -> Steps[bool]:
    """Bring the node a reply or a result; say whether it took it.

    A program that serves others goes on when one of them is gone, or the node has restarted:
    that is logged, and not raised. It waits for a busy or absent node while `persists` says so.
    """
    while True:
        try:
            yield call
        except RolecastError as error:
            if error.is_temporary and may_repeat(call, call.body, error) and persists():
                call.pause = _TELL_AGAIN_AFTER_S
                continue
            if is_discarded(error):
                logger.warning("%s was discarded: %s", what, error)
                return False
            raise
        return True


def fetch_payload(data: dict[str, Any], via: Connection | None) -> Steps[dict[str, Any]]:
    """Give the `payload` of an event that has `payload_at`, or the `problem`."""
    # The path before the number is that of the node's public URL, which need not be ours.
    number = str(data["payload_at"]).rpartition("/")[2]
    path = f"/v1/payloads/{number}"
    try:
        answer = yield Call("GET", path, timeout=_PAYLOAD_SILENT_S, patience=0, via=via)
    except RolecastError as error:
        why = "it was cut short" if error.type == "cut-off" else error.detail
        return {"problem": f"its payload could not be fetched: {why}"}
    if data.get("bytes") not in (None, len(answer.body)):
        return {"problem": f"only {len(answer.body)} bytes of its payload came"}
    return {"payload": answer.body}


def look_at(endpoint: Endpoint, what: str) -> Steps[dict[str, Any]]:
    """Get the JSON document at `/v1/{what}`."""
    call = Call("GET", f"/v1/{what}", is_repeatable=True)
    call.timeout = endpoint.timeout
    return endpoint.parse((yield call))


def list_of(endpoint: Endpoint, what: str) -> Steps[list[dict[str, Any]]]:
    """Get the list of members, roles, queues, electors or owners."""
    return list((yield from look_at(endpoint, what))[what])


def jobs_of(endpoint: Endpoint, queue: str, id: str | None) -> Steps[list[dict[str, Any]]]:
    """Get the jobs of a queue that are running, retrying or scheduled, or the one with an id."""
    check_types(id=id)
    call = Call("GET", f"/v1/queues/{segment(queue)}/jobs", {"id": id}, is_repeatable=True)
    call.timeout = endpoint.timeout
    return list(endpoint.parse((yield call))["jobs"])


def resize_electors(endpoint: Endpoint, seats: int) -> Steps[dict[str, Any]]:
    """Change the number of electors and keepers. It takes as long as a copy of the store."""
    check_types(seats=seats)
    return endpoint.parse((yield Call("POST", "/v1/electors/resize", {"seats": seats})))


def recover_electors(endpoint: Endpoint) -> Steps[list[int]]:
    """Found a group of electors, and give their seats."""
    answer = yield Call("POST", "/v1/electors/recover", timeout=_RECOVERED_WITHIN_S)
    return list(endpoint.parse(answer)["seats"])


def visitor_token(
    endpoint: Endpoint,
    subscribe: Iterable[str],
    valid_for: Seconds | None,
    send: Iterable[str],
    send_rate: float | str | None,
) -> Steps[VisitorToken]:
    """Have the node issue a token for a visitor."""
    check_types(valid_for=valid_for, send_rate=send_rate)
    rights: dict[str, object] = {"subscribe": _names(subscribe)}
    if names := _names(send):
        rights["send"] = names
    if send_rate is not None:
        rights["send_rate"] = send_rate if isinstance(send_rate, str) else f"{send_rate:g}/s"
    body = body_of(None, rights)
    call = Call("POST", "/v1/tokens", {"valid_for": valid_for}, body, is_repeatable=True)
    call.timeout = endpoint.timeout
    said = endpoint.parse((yield call))
    expires_at = datetime.fromtimestamp(said["expires_unix_ms"] / 1_000, timezone.utc)
    return VisitorToken(said["token"], expires_at)


def revoke(endpoint: Endpoint, credential_id: str) -> Steps[list[str]]:
    """Revoke a credential, and give the nodes that have not confirmed that."""
    check_types(credential_id=credential_id)
    if not (credential_id.isascii() and credential_id.isalnum()):
        raise ValueError("the id of a credential has 32 hexadecimal digits")
    answer = yield Call("POST", f"/v1/revocations/{credential_id}")
    return list(endpoint.parse(answer)["unconfirmed"])


@lru_cache(maxsize=1024)
def _dropping(call: Call, ack: bool) -> Call:
    # In a batch, a message would wait for the acknowledgements of all the others.
    return replace(call, query={**call.query, "if_nobody": "drop"}, is_batchable=not ack)


def _names(given: Iterable[str]) -> list[str]:
    return [given] if isinstance(given, str) else list(given)


def _is_outcome(error: RolecastError) -> bool:
    """Say whether the error of a lookup is how the job ended, and not trouble in asking."""
    if error.status is None or error.type in _NO_OUTCOME:
        return False
    return error.phase is not None or error.type in _OUTCOMES


def _as_unknown(error: RolecastError) -> RolecastError:
    """Make an error about a job that exists, which must not invite submitting the job again."""
    if error.may_have_arrived:
        return error
    unknown = MayHaveArrived(error.detail, type=error.type, status=error.status)
    unknown.phase = error.phase
    return unknown


def _as_outcome(error: RolecastError) -> RolecastError:
    # The job may have run before the keepers forgot it.
    return _as_unknown(error) if error.type == "gone" else error


def _of_question(error: RolecastError) -> RolecastError:
    """Make the error for a question about a job that the node could not answer."""
    return _as_unknown(error) if error.status is not None and error.status >= 500 else error


def _of_stored_job(error: RolecastError, ticket: BaseTicket) -> RolecastError:
    """Make the error of a `submit` whose job is stored, as the node does if it is asked to wait."""
    if error.type == "timeout":
        detail = f"the job is stored and has not ended in time; it has the ticket {ticket.id}"
        error = MayHaveArrived(detail, type="no-answer", status=504)
    error = _as_unknown(error)
    error.is_duplicate = ticket.is_duplicate
    return error


def _result_of(answer: Answer) -> Result:
    attempts = int(answer.headers.get("rolecast-attempts", "1"))
    is_duplicate = "rolecast-duplicate" in answer.headers
    return Result(answer.body, answer.headers.get("rolecast-node", ""), attempts, is_duplicate)


def status_of(said: Mapping[str, Any]) -> JobStatus:
    """Read what the node says of a job's progress."""
    due_in_ms = said.get("due_in_ms")
    return JobStatus(
        phase=said["phase"],
        attempt=said.get("attempt", 0),
        node=said.get("node"),
        due_in=None if due_in_ms is None else due_in_ms / 1_000,
        last_error=said.get("last_error"),
    )
