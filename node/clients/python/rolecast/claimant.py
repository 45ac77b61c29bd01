"""A program's claim to a unique role, for both clients.

The session's turns read the claim's stream and renew the claim, so that a busy program does not
delay a renewal. Only the answer to a renewal makes the program the owner; the stream
merely says when a renewal is worth sending.

A claim gives at most one lease. After a loss the claim is no longer renewed, and it is released only
when the program asks for the event after `lost`, or closes. Another claim then takes its place.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import Any, Literal

from .caller import Caller, Watched
from .calls import Answer, Call, Query
from .connection import Connection, Outcome
from .errors import MayHaveArrived, NotSent, RolecastError
from .events import MESSAGE_EVENTS
from .frames import Item
from .greenlets import native_rlock
from .lease import Lease, now
from .subscription import ENDED_WITHIN_S, Slow, Subscription

logger = logging.getLogger("rolecast")

# Two renewals in a row may fail without loss.
_RENEWALS_PER_LEASE = 4
_RENEW_EVERY_MIN_S = 0.02
# Timers stand still while the machine is suspended, so the lease's clock is read this often.
_LOOK_EVERY_S = 0.25
_RELEASE_WITHIN_S = 0.5
_VERDICT_WITHIN_S = 5.0
_LOCK_WITHIN_S = 0.01
# A node that ends every claim at once is not asked more often.
_CLAIM_AGAIN_AFTER_S = 0.2
# How long an owner may take to begin reading. This is a guess.
_UNREAD_WARN_AFTER_S = 1.0


@dataclass
class _Claim:
    """One claim at the node."""

    number: int
    lease_s: float
    begun_id: str
    """The id of the last message that the program has taken, or else that of the greeting."""
    via: Connection | None
    renew_at: float = 0.0
    is_renewing: bool = False
    lease: Lease | None = None
    is_over: bool = False
    is_released: bool = False
    former_numbers: set[int] = field(default_factory=set)
    """Its numbers at the nodes from which it has moved."""


class Claimant(Watched):
    """Claims a role until `close`, and gives the events that the program is allowed to see."""

    def __init__(
        self,
        caller: Caller,
        role: str,
        lease_s: float | None,
        waits: bool = False,
        where: list[str] | None = None,
        slow: Slow | None = None,
    ) -> None:
        super().__init__()
        self.role = role
        self._where = where
        self._slow = slow
        self.is_closed = False
        self._driver = caller.driver
        self._caller = caller
        self._lease_s = lease_s
        # Reentrant, because finalizers and signal handlers run between any two statements.
        self._lock = native_rlock()
        # While a new node adopts the lock, the old one must not extend the lease.
        self._is_moving = False
        self._source = self._make_source(waits)
        self._claim: _Claim | None = None
        self._error: Exception | None = None
        # The lease of which the program was told `owner`, and not yet `lost`.
        self._announced: Lease | None = None
        self._queue: deque[Item] = deque()
        self._dropped = 0
        # The stream is read on demand, so that the node sees how far the program really is.
        self._is_wanted = True
        # An owner from `own` has no reader until it asks for its messages.
        self._readers = 1
        self._warn_at: float | None = None
        self._has_warned = False
        # The last event that said why the program does not own the role.
        self._verdict: str | None = None
        self._releases = 0
        self._is_released = False
        self._look_at = inf
        self._claim_again_at = 0.0
        self._closed_at = inf
        _claimants.add(self)
        self._driver.post(self._advance)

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

    def poll_claimed(self) -> bool | None:
        """Give True once the node has the claim, or this is closed; raise if the node refuses."""
        with self._lock:
            if self._claim is None and self._error is not None:
                raise self._error
            return self._claim is not None or self.is_closed or None

    def poll_event(self) -> Item | Literal[False] | None:
        """Give the next event, None if there is none yet, or False after `close`."""
        with self._lock:
            if self.is_closed:
                return False
            self._check_clock()
            if (lease := self._announced) is not None and lease.lost:
                self._announced = None
                return self._own_event("lost", fence=lease.fence, reason=lease.reason)
            if self._error is not None:
                raise self._error
            return self._take()

    def poll_lease(self) -> Lease | None:
        """Give the lease once the program owns the role. From then on nothing counts as read."""
        with self._lock:
            while self._announced is None and self.poll_event():
                pass
            if self._announced is not None:
                self._count_reader(-1)
            return self._announced

    def poll_verdict(self) -> Lease | bool | None:
        """Give the lease, False once the node has said that another program owns the role, or None."""
        with self._lock:
            return self.poll_lease() or (False if self._verdict == "taken" else None)

    def poll_owned(self, lease: Lease) -> Item | Literal[False] | None:
        """Give the next event under this lease, None if there is none yet, or False after it."""
        with self._lock:
            return False if lease.lost else self._take()

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Note that an owner reads its messages during this block, and so needs no warning."""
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
            why = f"no node with electors answers at {self._caller.endpoint.url}"
        detail = f"this program did not get the role {self.role} within {timeout} s: {why}"
        return NotSent(detail, type="timeout")

    def abandon(self) -> None:
        """End the lease; `release` has to follow."""
        with self._lock:
            self.is_closed = True
            if self._claim is not None and not self._driver.is_forked:
                self._end_claim("released")

    def release(self) -> None:
        """End the lease, and then release the role."""
        self.abandon()
        if not self.poll_released():
            self._closed_at = min(self._closed_at, now())
            self._driver.post(self._advance)

    def poll_released(self) -> bool | None:
        """Give True once `release` has nothing left to tell the node."""
        return self._is_released or self._driver.is_forked or None

    def close(self) -> None:
        """Do what `release` does, and block until the node knows."""
        self.release()
        self.until(self.poll_released, ENDED_WITHIN_S)

    def _count_reader(self, change: int) -> None:
        with self._lock:
            self._readers += change
            self._warn_at = None
            self._advance_soon()

    def _take(self) -> Item | None:
        """Give the next event from the queue; a message only behind `owner`."""
        if self._dropped:
            dropped, self._dropped = self._dropped, 0
            return {"event": "skipped", "events": dropped}
        while self._queue and (self._announced or not _is_message(self._queue[0])):
            if self._claim is not None and _is_message(self._queue[0]):
                # The ids of a claim's events begin with its number at their node.
                event_id = self._queue[0].get("id") or ""
                if event_id.partition("-")[0] not in map(str, self._claim.former_numbers):
                    self._claim.begun_id = event_id or self._claim.begun_id
                    self._source.confirm_for_owner(self._queue[0])
            item = self._queue.popleft()
            # The stream may lag behind the renewal that made this program the owner.
            if not (self._announced and item["event"] == "taken"):
                return item
        lease = self._claim and self._claim.lease
        if self._announced is None and lease and not lease.lost:
            self._announced = lease
            return self._own_event("owner", fence=lease.fence)
        if not self._is_wanted:
            self._is_wanted = True
            self._advance_soon()
        return None

    def _own_event(self, name: str, **data: Any) -> Item:
        return {"event": name, "role": self.role, "unix_ms": int(time.time() * 1000), **data}

    def _check_clock(self) -> None:
        claim = self._claim
        if claim is not None and not claim.is_over and claim.lease and claim.lease.lost:
            self._end_claim("expired")

    def _end_claim(self, reason: str) -> None:
        if self._claim is not None:
            self._claim.is_over = True
            if self._claim.lease is not None:
                self._claim.lease.end(reason)
        kept = deque(queued for queued in self._queue if not _is_message(queued))
        self._dropped += len(self._queue) - len(kept)
        self._queue = kept
        self._is_wanted = False
        if not self._source.is_closed:
            self._dropped += sum(map(_is_message, self._source.ready.copy()))
            self._source.wakers.clear()
            self._source.end()
            had_lease = self._claim is not None and self._claim.lease is not None
            self._claim_again_at = 0.0 if had_lease else now() + _CLAIM_AGAIN_AFTER_S
        self._notify()

    def _fail(self, error: Exception) -> None:
        if not self._readers:
            logger.warning("role %s is lost: %s", self.role, error)
        self._error = error
        self._end_claim("closed")

    def _has_ended(self) -> bool:
        return self.is_closed or self._error is not None

    def _release(self, claim: _Claim | None) -> None:
        """Release the role, and leave the messages that the program has not taken to its next owner."""
        if claim is None or claim.is_released:
            return
        claim.is_released = True
        self._releases += 1
        query: Query = {"after": claim.begun_id or None}
        path, within = f"/v1/claims/{claim.number}", _RELEASE_WITHIN_S
        call = Call("DELETE", path, query, timeout=within, patience=0, via=claim.via)
        self._driver.session.call(call, self._on_released)

    def _on_released(self, outcome: Outcome) -> None:
        if isinstance(outcome, Exception):
            logger.debug("the claim to %s is left to expire: %s", self.role, outcome)
        self._releases -= 1
        self._advance()

    def _make_source(self, waits: bool) -> Subscription:
        source = Subscription.of_role(
            self._caller,
            self.role,
            unique=True,
            lease=self._lease_s,
            waits=waits,
            where=self._where,
            slow=self._slow,
        )
        source.wakers.add(self._advance)
        source.on_activating = partial(setattr, self, "_is_moving", True)
        source.on_moved = partial(self._in_turn, self._on_moved, source)
        self._is_moving = False
        return source

    def _on_moved(self, source: Subscription, greeting: Item, via: Connection | None) -> None:
        """Renew the claim at its new node, and release it at the old one."""
        former = self._claim
        if former is None or source is not self._source:
            return
        moved = replace(former, number=greeting["claim"], begun_id=greeting["id"], via=via)
        moved.former_numbers = {former.number, *former.former_numbers}
        moved.renew_at, moved.is_renewing, moved.is_released = 0.0, False, False
        self._claim, self._is_moving, former.is_over, former.begun_id = moved, False, True, ""
        self._release(former)
        self._do_due()

    def _advance_soon(self) -> None:
        if not self._has_ended():
            self._driver.post(self._advance)

    def _advance(self) -> None:
        self._in_turn(self._do_due)

    def _in_turn(self, function: Callable[..., None], *arguments: object) -> None:
        """Call a function with the lock, now or later.

        A turn must not wait for the program, which a signal handler that makes a call may have
        interrupted while it holds the lock.
        """
        if not self._lock.acquire(timeout=_LOCK_WITHIN_S):
            again = partial(self._in_turn, function, *arguments)
            self._driver.session.call_later(_LOCK_WITHIN_S, again)
            return
        try:
            function(*arguments)
        finally:
            self._lock.release()

    def _do_due(self) -> None:
        self._check_clock()
        if self._source.is_closed and not self._has_ended():
            self._claim_again()
        try:
            self._read()
        except RolecastError as error:
            self._fail(error)
        if self._closed_at < inf:
            self._wind_up()
        elif not self._has_ended():
            self._warn_of_unread()
            if (claim := self._claim) is not None and not claim.is_over:
                self._keep(claim)

    def _look_again(self, at: float) -> None:
        at = min(at, now() + _LOOK_EVERY_S)
        if at < self._look_at:
            self._look_at = at
            self._driver.session.call_later(at - now(), partial(self._look, at))

    def _look(self, at: float) -> None:
        if at == self._look_at:
            self._look_at = inf
            self._advance()

    def _wind_up(self) -> None:
        # A claim whose number is still on its way would block the role until it expires.
        until = self._closed_at + _RELEASE_WITHIN_S
        if self._claim is None and self._source.is_connected and now() < until:
            self._look_again(until)
            return
        self._end_claim("released")
        self._release(self._claim)
        self._is_released = not self._releases
        self._notify()

    def _claim_again(self) -> None:
        if not self._is_wanted or self._announced is not None:
            return
        if now() < self._claim_again_at:
            self._look_again(self._claim_again_at)
            return
        self._release(self._claim)
        if not self._releases:
            self._claim, self._source = None, self._make_source(waits=True)

    def _read(self) -> None:
        has_news = False
        while (self._is_wanted or not self._readers) and (item := self._source.poll()):
            has_news = True
            if item["event"] == "holding":
                self._on_holding(item)
            self._on_event(item)
        if has_news:
            self._is_wanted = self._claim is None
            self._notify()

    def _on_holding(self, item: Item) -> None:
        if "claim" not in item:
            raise self._caller.endpoint.foreign("it renews no claims")
        claim = _Claim(item["claim"], item["lease_ms"] / 1000, item.get("id", ""), self._source.via)
        self._claim = self._claim or claim
        if self._claim.number == claim.number:
            self._claim.via = claim.via
        elif claim.number not in self._claim.former_numbers:
            # The node has forgotten the claim, and took the reconnect for another one.
            self._end_claim("gone")
            self._release(claim)

    def _on_event(self, item: Item) -> None:
        name = item["event"]
        if name == "no-quorum" and self._verdict != name:
            logger.warning("role %s waits for a majority of the electors", self.role)
        if name in ("taken", "no-quorum"):
            self._verdict = name
        if name in ("lost", "closed"):
            self._end_claim(item.get("reason", "lease") if name == "lost" else "closed")
        if name == "owner" and self._claim is not None:
            self._claim.renew_at = 0.0
        elif not self._source.is_closed or name == "closed":
            self._queue.append(item)
            if name in MESSAGE_EVENTS and self._claim and self._claim.lease is None:
                self._claim.renew_at = 0.0

    def _warn_of_unread(self) -> None:
        if self._has_warned or self._readers:
            return
        if self._warn_at is None and any(_is_message(queued) for queued in self._queue):
            self._warn_at = now() + _UNREAD_WARN_AFTER_S
        if self._warn_at is not None and now() >= self._warn_at:
            self._has_warned = True
            logger.warning(
                "role %s: messages arrive, but this program does not read `owner.messages()`; "
                "their senders wait, and requests time out",
                self.role,
            )

    def _keep(self, claim: _Claim) -> None:
        """Renew a claim if that is due."""
        if not (claim.is_renewing or self._is_moving) and (sent := now()) >= claim.renew_at:
            pause = claim.lease_s / _RENEWALS_PER_LEASE
            claim.is_renewing, claim.renew_at = True, sent + pause
            path = f"/v1/claims/{claim.number}/renew"
            call = Call("POST", path, timeout=pause, patience=0, is_urgent=True, via=claim.via)
            self._driver.session.call(call, partial(self._in_turn, self._on_renewal, claim, sent))
        expires_at = inf if claim.lease is None else claim.lease.valid_until
        is_waiting = claim.is_renewing or self._is_moving
        self._look_again(min(expires_at, inf if is_waiting else claim.renew_at))

    def _on_renewal(self, claim: _Claim, sent: float, outcome: Outcome) -> None:
        claim.is_renewing = False
        if claim.is_over or self._is_moving:
            return
        if isinstance(outcome, Answer):
            said = self._caller.endpoint.parse(outcome)
            if outcome.via is not None:
                outcome.via.rely_on(said["valid_ms"] / 1000)
            self._on_renewed(claim, said["fence"], sent, said["valid_ms"] / 1000)
        elif isinstance(outcome, RolecastError) and outcome.type == "gone":
            self._end_claim("gone")
        elif isinstance(outcome, RolecastError) and outcome.is_temporary:
            claim.renew_at = min(claim.renew_at, now() + claim.lease_s / 20)
        else:
            self._fail(outcome)
        self._do_due()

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
        self._lock = native_rlock()
        self.is_closed = True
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
        self._knows_loss = False
        weakref.finalize(self, claimant.close)

    def __repr__(self) -> str:
        return f"Ownership(role={self.role!r}, fence={self.fence}, lost={self._lease.lost})"

    @property
    def lost(self) -> bool:
        """Whether the program has to stop acting as the owner, by the clock at this moment.

        It is true before another program can own the role, and then stays true.
        A program that has seen it true gets no error at the end of its block.
        """
        if not self._lease.lost:
            return False
        self._knows_loss = True
        return True

    def _poll(self) -> Item | Literal[False] | None:
        item = self._claimant.poll_owned(self._lease)
        if item is False:
            self._knows_loss = True
        return item

    @contextlib.contextmanager
    def _releasing(self, raised: object = None) -> Iterator[None]:
        """Surround a release, and then raise an error if the program has not noticed a loss.

        `raised` is the exception that ends the program's block. Only a successful exit is replaced.
        """
        has_succeeded = raised is None or (isinstance(raised, SystemExit) and not raised.code)
        is_unnoticed = not self._knows_loss and self.lost and self._lease.reason != "released"
        yield
        if has_succeeded and is_unnoticed:
            raise MayHaveArrived(
                f"role {self.role} was lost ({self._lease.reason}) before the program released it, "
                "so another program may have owned it meanwhile; check `owner.lost` while you work",
                type="lock-lost",
            )


def verdict_within(timeout: float | None) -> float:
    """Say how much longer `own` waits for the electors' first answer, so that `timeout=0` tries once."""
    return max(0.0, _VERDICT_WITHIN_S - (timeout or 0.0))


def _is_message(item: Item) -> bool:
    return item["event"] in MESSAGE_EVENTS


def _after_fork() -> None:
    for claimant in _claimants:
        claimant._disown()


_claimants: weakref.WeakSet[Claimant] = weakref.WeakSet()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
