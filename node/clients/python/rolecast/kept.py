"""The kept messages of a role, and the operations on them, for both clients."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from .caller import Caller
from .calls import Call, Endpoint, Query, Steps, segment
from .errors import RolecastError
from .headers import Headers, conditions_of
from .jobs import ConsumerSettings, query_of_settings
from .options import check_keywords, check_types
from .payload import Readable, payload_of
from .times import Moment, Seconds, moment_of

if TYPE_CHECKING:
    from typing_extensions import Unpack

# The keepers may first have to read their stores.
_RECOVERED_WITHIN_S = 120.0


@dataclass(frozen=True)
class KeptMessage(Readable):
    """A message as the keepers have stored it."""

    payload: bytes
    headers: Headers
    position: int
    """Its place among the kept messages of its role."""
    id: str
    """The id that its sender gave it, or else `ROLE@POSITION`."""
    key: str | None
    origin: str
    """The node that sent it."""
    age: float
    """How many seconds ago it was stored."""


@dataclass(frozen=True)
class DeadLetter(KeptMessage):
    """A message that a consumer has given up."""

    consumer: str
    attempts: int
    reason: str
    """Why its last attempt failed."""
    traceback: str | None = None
    """Where it failed, if the worker's function has raised an exception."""


class BaseKept:
    """What the keepers have stored for one role."""

    def __init__(self, endpoint: Endpoint, role: str) -> None:
        self.role = role
        self._endpoint = endpoint
        self._path = f"/v1/kept/{segment(role)}"

    def __repr__(self) -> str:
        return f"Kept({self.role!r})"

    def _status(self) -> Steps[dict[str, Any] | None]:
        call = self._call("GET", "/v1/kept", {"role": self.role})
        return next(iter(self._endpoint.parse((yield call))["kept"]), None)

    def _read(self, start: int) -> Steps[tuple[list[KeptMessage], int | None]]:
        check_types(start=start)
        said = yield from self._ask("GET", "messages", {"from": start})
        return [KeptMessage(*_fields(one)) for one in said["messages"]], said["next"]

    def _dead(self, start: int) -> Steps[tuple[list[DeadLetter], int | None]]:
        said = yield from self._ask("GET", "dead", {"from": start})
        letters = [
            DeadLetter(
                *_fields(one), one["consumer"], one["attempts"], one["reason"], one.get("traceback")
            )
            for one in said["dead"]
        ]
        return letters, said["next"]

    def _last(self, key: str) -> Steps[KeptMessage | None]:
        check_types(key=key)
        try:
            return KeptMessage(*_fields((yield from self._ask("GET", "last", {"key": key}))))
        except RolecastError as error:
            if error.type == "no-message":
                return None
            raise

    def _purge(
        self,
        older: Seconds | None,
        where: Mapping[str, str] | None,
        finished: bool,
        dead: bool,
        dry_run: bool,
    ) -> Steps[int]:
        check_types(older=older, finished=finished, dead=dead, dry_run=dry_run)
        query: Query = {"older": older, "finished": finished or None, "where": conditions_of(where)}
        query = {**query, "dead": dead or None, "dry_run": dry_run or None}
        return int((yield from self._ask("POST", "purge", query))["purged"])

    def _again(self, consumer: str | None, position: int | None) -> Steps[int]:
        check_types(consumer=consumer, position=position)
        query: Query = {"as": consumer, "position": position}
        return int((yield from self._ask("POST", "again", query))["again"])

    def _consumer(self, name: str, settings: ConsumerSettings) -> Steps[dict[str, Any]]:
        check_keywords("consumer", settings, ConsumerSettings)
        return self._ask("POST", f"consumers/{segment(name)}", query_of_settings(settings))

    def _control(self, consumer: str, action: str) -> Steps[None]:
        yield self._call("POST", f"{self._path}/consumers/{segment(consumer)}/{action}", {})

    def _retry(self, consumer: str) -> Steps[int]:
        said = yield from self._ask("POST", f"consumers/{segment(consumer)}/retry", {})
        return int(said["retried"])

    def _rewind(self, consumer: str, start: int | None, since: Moment | None) -> Steps[int]:
        if (start is None) == (since is None):
            raise TypeError("rewind() takes either start or since")
        check_types(start=start, since=since)
        query: Query = {"from": start, "since": moment_of(since)}
        said = yield from self._ask("POST", f"consumers/{segment(consumer)}/rewind", query)
        return int(said["rewound"])

    def _limit(self, bytes_max: int | str | None) -> Steps[None]:
        check_types(bytes_max=bytes_max)
        method = "DELETE" if bytes_max is None else "POST"
        yield self._call(method, f"{self._path}/limit", {"bytes_max": bytes_max})

    def _forget(self, consumer: str) -> Steps[bool]:
        try:
            yield self._call("DELETE", f"{self._path}/consumers/{segment(consumer)}", {})
        except RolecastError as error:
            if error.type == "no-consumer":
                return False
            raise
        return True

    def _ask(self, method: str, resource: str, query: Query) -> Steps[dict[str, Any]]:
        return self._endpoint.parse((yield self._call(method, f"{self._path}/{resource}", query)))

    def _call(self, method: str, path: str, query: Query) -> Call:
        timeout = self._endpoint.timeout
        return Call(method, path, query, timeout=timeout, is_repeatable=method == "GET")


class Kept(BaseKept):
    """What the keepers have stored for one role. Reading it takes nothing from its consumers."""

    def __init__(self, caller: Caller, role: str) -> None:
        super().__init__(caller.endpoint, role)
        self._caller = caller

    def status(self) -> dict[str, Any] | None:
        """Describe it as `rolecast kept --json` does; None if it has no messages and no consumers."""
        return self._caller.run(self._status())

    def read(self, start: int = 0) -> Iterator[KeptMessage]:
        """Give the messages that are still stored, from the position `start` to the newest."""
        position: int | None = start
        while position is not None:
            messages, position = self._caller.run(self._read(position))
            yield from messages

    def last(self, key: str) -> KeptMessage | None:
        """Give the newest message with this key, if one is stored."""
        return self._caller.run(self._last(key))

    def purge(
        self,
        *,
        older: Seconds | None = None,
        where: Mapping[str, str] | None = None,
        finished: bool = False,
        dead: bool = False,
        dry_run: bool = False,
    ) -> int:
        """Remove all messages, or those of at least this age and with these headers; count them.

        With `finished=True`, only those that every consumer has finished are removed.
        With `dead=True`, only dead letters are removed. With `dry_run=True`, it only counts.
        """
        return self._caller.run(self._purge(older, where, finished, dead, dry_run))

    def dead(self) -> Iterator[DeadLetter]:
        """Give the dead letters of all consumers."""
        position: int | None = 0
        while position is not None:
            letters, position = self._caller.run(self._dead(position))
            yield from letters

    def again(self, *, consumer: str | None = None, position: int | None = None) -> int:
        """Send all dead letters again, or those of a consumer or at a position; count them."""
        return self._caller.run(self._again(consumer, position))

    def consumer(self, name: str, **settings: Unpack[ConsumerSettings]) -> dict[str, Any]:
        """Create a consumer, or change the given settings, which are those of `work`; describe it."""
        return self._caller.run(self._consumer(name, settings))

    def pause(self, consumer: str) -> None:
        """Let no further message of a consumer begin. Its running jobs go on."""
        self._caller.run(self._control(consumer, "pause"))

    def resume(self, consumer: str) -> None:
        """Let a paused consumer go on."""
        self._caller.run(self._control(consumer, "resume"))

    def retry(self, consumer: str) -> int:
        """End the back-off of a consumer's failed messages, and count them."""
        return self._caller.run(self._retry(consumer))

    def rewind(
        self, consumer: str, *, start: int | None = None, since: Moment | None = None
    ) -> int:
        """Deliver the stored messages to a consumer again, and count them.

        They begin at the position `start`, or at `since`, which is an age or a `datetime`.
        If there is no such consumer, `NotSent` has the type `no-consumer`.
        """
        return self._caller.run(self._rewind(consumer, start, since))

    def limit(self, bytes_max: int | str | None) -> None:
        """Refuse new messages while the role has this size, such as `"1G"`; None lifts the limit."""
        self._caller.run(self._limit(bytes_max))

    def forget(self, consumer: str) -> bool:
        """Remove a consumer, so that no message waits for it; say whether it existed."""
        return self._caller.run(self._forget(consumer))


def keepers(endpoint: Endpoint) -> Steps[list[dict[str, Any]]]:
    """List the keepers."""
    call = Call("GET", "/v1/kept/keepers", timeout=endpoint.timeout, is_repeatable=True)
    return list(endpoint.parse((yield call))["keepers"])


def readmit(endpoint: Endpoint, seat: int) -> Steps[str]:
    """Add the retired keeper of a seat again, and give its node."""
    check_types(seat=seat)
    call = Call("POST", f"/v1/keepers/{seat:d}/readmit", timeout=_RECOVERED_WITHIN_S)
    return str(endpoint.parse((yield call))["node"])


def recover(endpoint: Endpoint, dry_run: bool) -> Steps[dict[str, Any]]:
    """Make a stopped or restored store go on with what is left."""
    check_types(dry_run=dry_run)
    call = Call("POST", "/v1/kept/recover", {"dry_run": dry_run}, timeout=_RECOVERED_WITHIN_S)
    return endpoint.parse((yield call))


def _fields(said: dict[str, Any]) -> tuple[bytes, Headers, int, str, str | None, str, float]:
    return (
        payload_of(said),
        Headers(said["headers"]),
        said["position"],
        said["id"],
        said["key"],
        said["origin"],
        said["age_ms"] / 1000,
    )
