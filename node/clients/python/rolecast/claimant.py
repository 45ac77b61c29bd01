"""A program's claim to a unique role, for both clients.

One thread reads the claim's stream and another renews the claim, so that neither a busy program nor a
silent stream delays a renewal. Only the answer to a renewal makes the program the owner; the stream
merely says when a renewal is worth sending.

A claim gives at most one lease. After a loss the claim is no longer renewed, and it is released only
when the program asks for the event after `lost`, or closes. Another claim then takes its place.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, TypeVar

from .caller import Caller
from .calls import Call, Steps
from .errors import NotSent, RolecastError, is_unknown_parameter
from .event_source import Arrival, Cursor, EventSource
from .events import MESSAGE_EVENTS
from .lease import Lease, now

logger = logging.getLogger("rolecast")

T = TypeVar("T")

# Two renewals in a row may fail without loss.
_RENEWALS_PER_LEASE = 4
_RENEW_EVERY_MIN_S = 0.02
# Timers stand still while the machine is suspended, so the lease's clock is read this often.
_LOOK_EVERY_S = 0.25
_RELEASE_WITHIN_S = 0.5
_VERDICT_WITHIN_S = 5.0
# A node that ends every claim at once is not asked more often.
_CLAIM_AGAIN_AFTER_S = 0.2
# What is kept for an owner that does not read, and how long it may take to begin. These are guesses.
_KEPT_EVENTS_MAX = 1024
_KEPT_BYTES_MAX = 16 << 20
_UNREAD_WARN_AFTER_S = 1.0


@dataclass
class _Claim:
    """One claim at the node."""

    number: int
    lease_s: float
    begun_id: str
    """The id of the last message that the program has taken, or else that of the greeting."""
    renew_at: float = 0.0
    lease: Lease | None = None
    is_over: bool = False
    is_released: bool = False


class _Queued(NamedTuple):
    """An event that the program has not taken."""

    id: str
    arrival: Arrival

    @property
    def is_message(self) -> bool:
        return self.arrival[0] in MESSAGE_EVENTS


class Claimant:
    """Claims a role until `close`, and gives the events that the program is allowed to see."""

    def __init__(
        self,
        caller: Caller,
        role: str,
        lease_s: float | None,
        waits: bool = False,
        where: list[str] | None = None,
    ) -> None:
        self.role = role
        self._where = where
        self.wakers: set[Callable[[], object]] = set()
        """Functions that are called, in any thread, whenever something has changed."""
        self.is_closed = False
        self._is_forked = False
        self._caller = caller
        self._lease_s = lease_s
        self._changed = threading.Condition()
        self._source = self._make_source(waits)
        self._claim: _Claim | None = None
        self._error: Exception | None = None
        # The lease of which the program was told `owner`, and not yet `lost`.
        self._announced: Lease | None = None
        self._queue: deque[_Queued] = deque()
        self._queued_bytes = 0
        self._dropped = 0
        # The stream is read on demand, so that the node sees how far the program really is.
        self._is_wanted = True
        # An owner from `own` has no reader until it asks for its messages.
        self._readers = 1
        self._warn_at: float | None = None
        self._has_warned = False
        # The last event that said why the program does not own the role.
        self._verdict: str | None = None
        _claimants.add(self)
        for name, target in (("rolecast-claim", self._read), ("rolecast-renew", self._renew)):
            threading.Thread(target=target, name=name, daemon=True).start()

    def until(self, attempt: Callable[[], T | None], timeout: float | None = None) -> T | None:
        """Block until `attempt` gives something, or for `timeout` seconds."""
        deadline = None if timeout is None else now() + timeout
        with self._changed:
            while (found := attempt()) is None and (pause := self.pause(deadline)) is not None:
                self._changed.wait(pause)
            return found

    def acquire(self, timeout: float | None) -> Lease:
        """Block until the program owns the role; any error withdraws the claim."""
        try:
            lease: Lease | bool | None = self.until(self.poll_lease, timeout)
            lease = lease or self.until(self.poll_verdict, verdict_within(timeout))
            if not isinstance(lease, Lease):
                raise self.too_late(timeout)
        except BaseException:
            self.close()
            raise
        return lease

    def pause(self, deadline: float | None) -> float | None:
        """Say how long a reader may wait before it looks again; None after its deadline."""
        at, lease = now(), self._announced
        if deadline is not None and at >= deadline:
            return None
        ends = [deadline, lease.valid_until if lease and lease.reason is None else None]
        return max(0.0, min([_LOOK_EVERY_S, *(end - at for end in ends if end is not None)]))

    def poll_claimed(self) -> bool | None:
        """Give True once the node has the claim, or this is closed; raise if the node refuses."""
        with self._changed:
            if self._claim is None and self._error is not None:
                raise self._error
            return self._claim is not None or self.is_closed or None

    def poll_event(self) -> Arrival | bool | None:
        """Give the next event, None if there is none yet, or False after `close`."""
        with self._changed:
            if self.is_closed:
                return False
            self._check_clock()
            if (lease := self._announced) is not None and lease.lost:
                self._announced = None
                return self._arrival("lost", fence=lease.fence, reason=lease.reason)
            if self._error is not None:
                raise self._error
            return self._take()

    def poll_lease(self) -> Lease | None:
        """Give the lease once the program owns the role. From then on nothing counts as read."""
        with self._changed:
            while self._announced is None and isinstance(self.poll_event(), tuple):
                pass
            if self._announced is not None:
                self._count_reader(-1)
            return self._announced

    def poll_verdict(self) -> Lease | bool | None:
        """Give the lease, False once the node has said that another program owns the role, or None."""
        with self._changed:
            return self.poll_lease() or (False if self._verdict == "taken" else None)

    def poll_owned(self, lease: Lease) -> Arrival | bool | None:
        """Give the next event under this lease, None if there is none yet, or False after it."""
        with self._changed:
            return False if lease.lost else self._take()

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Note that an owner reads its messages during this block, so that none is dropped."""
        self._count_reader(1)
        try:
            yield
        finally:
            self._count_reader(-1)

    def too_late(self, timeout: float | None) -> RolecastError:
        """Make the error for a program that did not become the owner in time."""
        why = "no majority of the electors answers; `rolecast doctor` says why"
        if self._verdict == "taken":
            why = "another program owns it"
        elif self._claim is None and not self._source.is_connected:
            why = f"no node with electors answers at {self._caller.endpoint.address}"
        detail = f"this program did not get the role {self.role} within {timeout} s: {why}"
        return NotSent(detail, type="timeout")

    def abandon(self) -> None:
        """End the lease without waiting for anything; `close` has to follow."""
        with self._changed:
            self.is_closed = True
            if self._claim is not None and not self._is_forked:
                self._end_claim("released")

    def close(self) -> None:
        """End the lease, and then release the role."""
        if self._is_forked:
            return
        with self._changed:
            self.is_closed = True
            # A claim whose number is still on its way would block the role until it expires.
            self._changed.wait_for(
                lambda: self._claim is not None or not self._source.is_connected, _RELEASE_WITHIN_S
            )
            self._end_claim("released")
        self._release(self._claim)

    def _count_reader(self, change: int) -> None:
        with self._changed:
            self._readers += change
            self._warn_at = None
            self._changed.notify_all()

    def _take(self) -> Arrival | None:
        """Give the next event from the queue; a message only behind `owner`."""
        if self._dropped:
            dropped, self._dropped = self._dropped, 0
            return "skipped", {"event": "skipped", "events": dropped}
        while self._queue and (self._announced or not self._queue[0].is_message):
            if self._claim is not None and self._queue[0].is_message:
                self._claim.begun_id = self._queue[0].id
            arrival = self._pop()
            # The stream may lag behind the renewal that made this program the owner.
            if not (self._announced and arrival[0] == "taken"):
                return arrival
        lease = self._claim and self._claim.lease
        if self._announced is None and lease and not lease.lost:
            self._announced = lease
            return self._arrival("owner", fence=lease.fence)
        if not self._is_wanted:
            self._is_wanted = True
            self._changed.notify_all()
        return None

    def _arrival(self, name: str, **data: Any) -> Arrival:
        return name, {"event": name, "role": self.role, "unix_ms": int(time.time() * 1000), **data}

    def _pop(self) -> Arrival:
        arrival = self._queue.popleft().arrival
        self._queued_bytes -= _size(arrival)
        return arrival

    def _check_clock(self) -> None:
        claim = self._claim
        if claim is not None and not claim.is_over and claim.lease and claim.lease.lost:
            self._end_claim("expired")

    def _end_claim(self, reason: str) -> None:
        if self._claim is not None:
            self._claim.is_over = True
            if self._claim.lease is not None:
                self._claim.lease.end(reason)
        kept = deque(queued for queued in self._queue if not queued.is_message)
        self._dropped += len(self._queue) - len(kept)
        self._queue, self._queued_bytes = kept, 0
        self._is_wanted = False
        self._source.close()
        self._notify()

    def _fail(self, error: Exception) -> None:
        with self._changed:
            if not self._readers:
                logger.warning("role %s is lost: %s", self.role, error)
            self._error = error
            self._end_claim("closed")

    def _notify(self) -> None:
        self._changed.notify_all()
        for wake in list(self.wakers):
            wake()

    def _has_ended(self) -> bool:
        return self.is_closed or self._error is not None

    def _release(self, claim: _Claim | None) -> None:
        """Release the role, and leave the messages that the program has not taken to its next owner."""
        if claim is None or claim.is_released:
            return
        try:
            self._caller.run(_release_steps(claim))
        except RolecastError as error:
            logger.debug("the claim to %s is left to expire: %s", self.role, error)
        claim.is_released = True

    def _make_source(self, waits: bool) -> EventSource:
        cursor = Cursor.of_role(
            self._caller.endpoint, self.role, True, self._lease_s, waits, self._where
        )
        return EventSource(self._caller, cursor)

    def _read(self) -> None:
        """Follow one claim after the other."""
        try:
            while True:
                try:
                    self._follow(self._source)
                finally:
                    self._source.disconnect()
                if not self._begin_next_claim():
                    return
        except Exception as error:
            self._fail(error)

    def _begin_next_claim(self) -> bool:
        with self._changed:
            if self._claim is None or self._claim.lease is None:
                self._changed.wait_for(self._has_ended, _CLAIM_AGAIN_AFTER_S)
            self._changed.wait_for(
                lambda: self._has_ended() or (self._is_wanted and self._announced is None)
            )
            if self._has_ended():
                return False
        self._release(self._claim)
        with self._changed:
            self._claim, self._source = None, self._make_source(waits=True)
            return not self._has_ended()

    def _follow(self, source: EventSource) -> None:
        while not source.is_closed:
            for event_id, arrival in source.read_with_ids():
                if arrival[0] == "holding":
                    self._on_holding(event_id, arrival[1])
                self._on_event(event_id, arrival if source.is_closed else source.complete(arrival))
            with self._changed:
                self._is_wanted = self._claim is None
                self._notify()
                self._changed.wait_for(
                    lambda: self._is_wanted or not self._readers or source.is_closed
                )

    def _on_holding(self, event_id: str, data: dict[str, Any]) -> None:
        if "claim" not in data:
            raise self._caller.endpoint.foreign("it renews no claims")
        claim = _Claim(data["claim"], data["lease_ms"] / 1000, begun_id=event_id)
        with self._changed:
            if self._claim is None and not self._source.is_closed:
                self._claim = claim
            if self._claim is not None and self._claim.number == claim.number:
                return
            # The node has forgotten the claim, and took the reconnect for another one.
            self._end_claim("gone")
        self._release(claim)

    def _on_event(self, event_id: str, arrival: Arrival) -> None:
        name, data = arrival
        with self._changed:
            if name == "no-quorum" and self._verdict != name:
                logger.warning("role %s waits for a majority of the electors", self.role)
            if name in ("taken", "no-quorum"):
                self._verdict = name
            if name in ("lost", "closed"):
                self._end_claim(data.get("reason", "lease") if name == "lost" else "closed")
            if name == "owner" and self._claim is not None:
                self._claim.renew_at = 0.0
            elif self._source.is_closed and name != "closed":
                self._dropped += name in MESSAGE_EVENTS
            else:
                self._queue.append(_Queued(event_id, arrival))
                self._queued_bytes += _size(arrival)
                if not self._readers:
                    self._trim()
                if name in MESSAGE_EVENTS and self._claim and self._claim.lease is None:
                    self._claim.renew_at = 0.0

    def _trim(self) -> None:
        while len(self._queue) > 1 and (
            len(self._queue) > _KEPT_EVENTS_MAX or self._queued_bytes > _KEPT_BYTES_MAX
        ):
            self._pop()
            self._dropped += 1

    def _warn_of_unread(self) -> None:
        if self._has_warned or self._readers:
            return
        if self._warn_at is None and any(queued.is_message for queued in self._queue):
            self._warn_at = now() + _UNREAD_WARN_AFTER_S
        if self._warn_at is not None and now() >= self._warn_at:
            self._has_warned = True
            logger.warning(
                "role %s: messages arrive, but this program does not read `owner.messages()`; "
                "requests time out, and only the last %d messages are kept",
                self.role,
                _KEPT_EVENTS_MAX,
            )

    def _renew(self) -> None:
        try:
            while claim := self._next_due():
                self._renew_once(claim)
        except Exception as error:
            self._fail(error)

    def _next_due(self) -> _Claim | None:
        """Wait until a claim has to be renewed; give None at the end."""
        with self._changed:
            while not self._has_ended():
                self._check_clock()
                self._warn_of_unread()
                claim = self._claim
                if claim is None or claim.is_over:
                    self._changed.wait()
                elif (left := claim.renew_at - now()) > 0:
                    self._changed.wait(min(left, _LOOK_EVERY_S))
                else:
                    claim.renew_at = now() + claim.lease_s / _RENEWALS_PER_LEASE
                    return claim
            return None

    def _renew_once(self, claim: _Claim) -> None:
        path = f"/v1/claims/{claim.number}/renew"
        sent = now()
        try:
            answer = self._caller.call(_quick("POST", path, claim.lease_s / _RENEWALS_PER_LEASE))
        except RolecastError as error:
            if not error.is_temporary and error.type != "gone":
                raise
            with self._changed:
                claim.renew_at = min(claim.renew_at, now() + claim.lease_s / 20)
                if error.type == "gone" and not claim.is_over:
                    self._end_claim("gone")
            return
        said = self._caller.endpoint.parse(answer)
        with self._changed:
            if not claim.is_over:
                self._on_renewed(claim, said["fence"], sent, said["valid_ms"] / 1000)

    def _on_renewed(self, claim: _Claim, fence: int | None, sent: float, valid_s: float) -> None:
        if claim.lease is not None and fence != claim.lease.fence:
            self._end_claim("lease")
        elif fence is not None:
            pause = max(valid_s / _RENEWALS_PER_LEASE, _RENEW_EVERY_MIN_S)
            claim.renew_at = min(claim.renew_at, sent + pause)
            if claim.lease is not None:
                claim.lease.extend(sent + valid_s)
            elif now() < sent + valid_s:
                claim.lease = Lease(fence, sent + valid_s)
                self._notify()

    def _disown(self) -> None:
        """Leave the claim to the parent of this forked process, whose threads are not here."""
        self._changed = threading.Condition()
        self.is_closed = self._is_forked = True
        if self._claim is not None and self._claim.lease is not None:
            self._claim.lease.end("released")


class BaseOwnership:
    """A unique role that this program owns, until it is `lost`."""

    def __init__(self, claimant: Claimant, lease: Lease) -> None:
        self.role = claimant.role
        self.fence = lease.fence
        """A number larger than that of every owner before, to be checked by what the owner writes to."""
        self._claimant = claimant
        self._lease = lease
        weakref.finalize(self, claimant.close)

    def __repr__(self) -> str:
        return f"Ownership(role={self.role!r}, fence={self.fence}, lost={self.lost})"

    @property
    def lost(self) -> bool:
        """Whether the program has to stop acting as the owner, by the clock at this moment.

        It is true before another program can own the role, and then stays true.
        """
        return self._lease.lost

    def _poll(self) -> Arrival | bool | None:
        return self._claimant.poll_owned(self._lease)


def verdict_within(timeout: float | None) -> float:
    """Say how much longer `own` waits for the electors' first answer, so that `timeout=0` tries once."""
    return max(0.0, _VERDICT_WITHIN_S - (timeout or 0.0))


def _release_steps(claim: _Claim) -> Steps[None]:
    call = _quick("DELETE", f"/v1/claims/{claim.number}", _RELEASE_WITHIN_S)
    try:
        yield replace(call, query={"after": claim.begun_id or None})
    except RolecastError as error:
        # A node of release 0.1.3 takes nothing back.
        if not is_unknown_parameter(error, "after"):
            raise
        yield call


def _quick(method: str, path: str, within: float) -> Call:
    return Call(method, path, timeout=within, patience=0, connect_within=2 * within, kind=None)


def _size(arrival: Arrival) -> int:
    return len(arrival[1].get("payload") or arrival[1].get("payload_hex") or "")


def _after_fork() -> None:
    for claimant in _claimants:
        claimant._disown()


_claimants: weakref.WeakSet[Claimant] = weakref.WeakSet()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
