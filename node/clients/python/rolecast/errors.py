"""What goes wrong, told apart by whether anything may have arrived."""

from __future__ import annotations

import contextlib
import json
from typing import TYPE_CHECKING, ClassVar

from .spelling import respelled

if TYPE_CHECKING:
    from .batches import Outgoing
    from .operations import Sent

TOKEN_HINT = "; here: Mesh(..., token=...)"
"""How the error about a missing token ends."""

_TYPE_PREFIX = "urn:rolecast:"


class RolecastError(Exception):
    """Why something did not work.

    It is always a `NotSent` or a `MayHaveArrived`, and its text says what to do.
    """

    may_have_arrived: ClassVar[bool] = False
    """Whether some program may have had the message, and acted on it."""

    detail: str
    """What happened, as a sentence."""

    type: str
    """A stable name for programs, such as `no-holder`, `too-large` or `unreachable`."""

    status: int | None
    """The status of the node's answer, or None if there was none."""

    phase: str | None = None
    """If it is the end of a job with a ticket: `failed`, `cancelled`, `expired` or `done`."""

    is_duplicate: bool = False
    """If it is the end of a kept job: whether that is an earlier job with the same `id`."""

    outcomes: list[Sent | RolecastError] | None = None
    """If messages of a batch have failed: a result or an error for each message, in their order.

    None says that the call has failed as a whole, so this error applies to every message.
    From `flush` or `close`, it lists only the errors, for the first 4 MiB of failed messages.
    """

    role: str | None = None
    """Among the `outcomes` of a flush: the role of the message that has failed."""

    message: Outgoing | None = None
    """Among the `outcomes` of a flush: that message, as `publish_many` takes it."""

    def __init__(self, detail: str, *, type: str = "unknown", status: int | None = None) -> None:
        super().__init__(detail)
        self.detail = detail
        self.type = type
        self.status = status

    @property
    def is_temporary(self) -> bool:
        """Whether the same may work soon, because the node or a holder was only away or busy."""
        if self.status is None:
            return self.type in _TEMPORARY_TYPES
        # A job that a worker could not do has the status of a broken gateway, and some limits last.
        return self.status in _TEMPORARY_STATUSES and self.type not in _LASTING_TYPES


class NotSent(RolecastError):
    """Nothing reached a program, and trying again is safe."""


class Unreachable(NotSent):
    """No connection to the node could be opened, so that nothing was sent."""


class MayHaveArrived(RolecastError):
    """A program may have had the message, or nobody knows: trying again may do something twice."""

    may_have_arrived: ClassVar[bool] = True


class JobFailed(MayHaveArrived):
    """A job has failed for good: its worker rejected it, or it has used up its attempts."""

    reason: str = ""
    """Why the last attempt failed, in the worker's own words."""

    attempts: int = 0
    """How many attempts were made."""

    node: str = ""
    """The node of the worker that made the last attempt; empty for a kept job."""


_TEMPORARY_TYPES = {"unreachable", "cut-off", "busy"}
_TEMPORARY_STATUSES = {429, 502, 503, 504}
_LASTING_TYPES = frozenset({"failed", "too-many-roles", "needs-upgrade"})


def error_of(status: int, content_type: str, body: bytes, path: str = "") -> RolecastError:
    """Make an error of an answer, which is `application/problem+json` if a node gave it."""
    problem: object = None
    if "json" in content_type:
        with contextlib.suppress(ValueError):
            problem = json.loads(body)
    # A proxy may send JSON too.
    if not (isinstance(problem, dict) and str(problem.get("type")).startswith(_TYPE_PREFIX)):
        if status == 413:
            detail = "a proxy refuses a body of this length; in nginx, raise `client_max_body_size`"
            return NotSent(detail, type="too-large", status=status)
        text = body[:200].decode("utf-8", "replace").strip()
        detail = f"the answer has status {status}, and is not a node's: {text}"
        kind = MayHaveArrived if status >= 500 else NotSent
        return kind(detail, type="foreign", status=status)
    detail = str(problem.get("detail") or problem.get("title") or f"status {status}")
    if status == 401:
        detail += TOKEN_HINT
    kind = MayHaveArrived if problem.get("may_have_arrived", status >= 500) else NotSent
    name = problem["type"].removeprefix(_TYPE_PREFIX)
    if name == "malformed":
        detail = respelled(detail, path)
    error = (JobFailed if name == "failed" else kind)(detail, type=name, status=status)
    error.phase = problem.get("phase")
    error.is_duplicate = problem.get("duplicate", False)
    if isinstance(error, JobFailed):
        error.reason = str(problem.get("reason", detail))
        error.attempts = problem.get("attempts") or 0
        error.node = problem.get("node") or ""
    return error


def reason_of(error: BaseException) -> str:
    """Describe an error of the system or of a connection in a few words."""
    return getattr(error, "strerror", None) or str(error) or type(error).__name__
