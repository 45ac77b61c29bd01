"""The events of a role or of the mesh, over as many connections as it takes, for both clients.

It does no I/O. The program calls the public methods, and the private ones run in the session's turns.
Each attribute is written by only one of the two sides, or is a `deque`, unless it says otherwise.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Literal, NamedTuple, TypeAlias

from . import operations
from .caller import Caller, Watched
from .calls import Answer, Call, Query, segment
from .connection import Connection, Exchange, Outcome
from .errors import MayHaveArrived, RolecastError
from .events import MESSAGE_EVENTS
from .frames import Item
from .move import Arrival, Move
from .retry import Retry
from .session import SILENT_MAX_S
from .wildcards import warn_of_foreign_wildcard

Slow: TypeAlias = Literal["skip", "wait"]
"""What happens when a listener is too slow: the senders wait, or it misses messages."""

ENDED_WITHIN_S = 3.0
"""How long a program waits at most until the node knows that it has stopped reading."""

# These are the bytes that Linux buffers for a socket, and more slots than fit into them.
_WINDOW_BYTES = 4 << 20
_SLOTS = 1 << 20
_HAND_BACK_WITHIN_S = 1.0
# How long a listener collects confirmations that no sender awaits, or while it has a backlog.
# These are guesses.
_CONFIRMED_WITHIN_S = 0.02
_FREED_WITHIN_S = 0.5
_CONFIRM_AGAIN_AFTER_S = 0.5
_MOVE_AGAIN_AFTER_S = 0.25
_UNHURRIED = {"rolecast-unhurried": "true"}


class _Batch(NamedTuple):
    """Where a batch came from, and the credit that it returns when its last event is taken."""

    last: Item
    via: Connection | None
    size: int
    slots: int


class Subscription(Watched):
    """A stream of events, and how far the program has read it."""

    def __init__(self, caller: Caller, call: Call, patience: float | None) -> None:
        super().__init__()
        call.encode()
        self.ready: deque[Item] = deque()
        self.awaits_handling = False
        """Whether a message is confirmed only when the program asks for the next one."""
        self.is_closed = False
        self.via: Connection | None = None
        """The connection of the latest event."""
        self.on_activating: Callable[[], object] = lambda: None
        """What is called in a move, before the new node takes over."""
        self.on_moved: Callable[[Item, Connection | None], object] = lambda greeting, via: None
        """What is called when it has."""
        self._caller = caller
        self._driver = caller.driver
        self._call = call
        self._patience = patience
        self._is_awaited = call.query.get("slow") == "wait"
        self._hands_back = self._confirms_taken = False
        self._batches: deque[_Batch] = deque()
        self._is_hurried = self._is_planned = False
        """Set by the program after it writes `_handled_id`, and cleared before the session reads it."""

        # The program's side.
        self._is_started = self._is_ending = False
        self._taken: Item | None = None
        self._taken_id = self._handled_id = ""
        self._fetching: Item | None = None
        self._owed_bytes = self._owed_slots = 0

        # The session's side.
        self._stream: Exchange | None = None
        self._move: Move | None = None
        self._window_bytes = _WINDOW_BYTES
        """What is left of the window, which lasts over all streams."""
        self._greeting_id = self._last_id = self._confirmed_id = ""
        self._is_stopped = self._has_ended = False
        self._is_closed_unread = self._awaits_program = False
        self._error: Exception | None = None

    @classmethod
    def of_role(
        cls,
        caller: Caller,
        role: str,
        *,
        unique: bool = False,
        lease: float | None = None,
        waits: bool = False,
        where: list[str] | None = None,
        release: bool = False,
        slow: Slow | None = None,
    ) -> Subscription:
        """Read a role; with `waits`, also wait for ever for a node that was never reached."""
        is_visitor = caller.endpoint.is_visitor
        program = None if unique or release or is_visitor else caller.endpoint.given_program
        query: Query = {
            "unique": unique or None,
            "renew": unique or None,
            "lease": lease,
            "where": where,
            "release": release or None,
            "slow": slow or (None if is_visitor else "wait"),
            "program": program,
        }
        call = Call("GET", f"/v1/roles/{segment(role)}/messages", query, patience=0)
        warn_of_foreign_wildcard(role)
        subscription = cls(caller, call, None if waits else caller.endpoint.stream_patience)
        subscription._hands_back = not unique
        subscription.awaits_handling = subscription._is_awaited and program is not None
        # A claimant takes events ahead of its program, and so confirms them itself.
        subscription._confirms_taken = not (subscription.awaits_handling or unique or is_visitor)
        return subscription

    @classmethod
    def of_mesh(cls, caller: Caller) -> Subscription:
        """Read what happens in the mesh."""
        return cls(caller, Call("GET", "/v1/events", patience=0), caller.endpoint.stream_patience)

    @property
    def is_connected(self) -> bool:
        """Whether a node has its call, and may yet answer."""
        stream = self._stream
        return stream is not None and stream.connection is not None

    @property
    def has_unhandled(self) -> bool:
        """Whether `end` would confirm a message that the program may still be handling."""
        taken = self._taken
        if not self.awaits_handling or taken is None or self._taken_id == self._handled_id:
            return False
        # The node never repeats a request.
        return taken["event"] in MESSAGE_EVENTS and taken.get("kind") != "request"

    def poll_open(self) -> bool | None:
        """Subscribe, and give True once that is in effect or closed; raise if the node refuses."""
        if self.is_closed:
            return True
        if self._error is not None and not self.ready:
            raise self._error
        if not self._is_started or self._driver.is_forked:
            self._driver = self._caller.driver
            self._is_hurried = self._is_planned = False
            self._move = None
            self._retry = Retry(f"the stream of {self._call.path}", self._patience)
            self._driver.post(self._subscribe)
            self._is_started = True
        return self.via is not None or None

    def poll(self) -> Item | Literal[False] | None:
        """Give the next event, None if there is none yet, or False after `close`."""
        if self.is_closed:
            return False
        if not self.ready:
            self.poll_open()
            return None
        item, batch = self.ready[0], self._batches[0]
        if "payload_at" in item:
            if self._fetching is not item:
                self._fetching = item
                self._driver.post(partial(self._fetch, item, batch.via))
            return None
        if "request" in item:
            item["via"] = batch.via
        # No call comes between these two, and so no signal handler.
        del self.ready[0]
        if item is batch.last:
            del self._batches[0]
            self._return_credit(batch)
            if item["event"] == "closed":
                self._driver.post(self._on_closed_read)
        self._taken, self._fetching = item, None
        self._taken_id = item.get("id") or self._taken_id
        if self._confirms_taken and item["event"] in MESSAGE_EVENTS:
            self._note_handled(self._taken_id, item)
        return item

    def confirm(self) -> None:
        """Record that the program has handled the events that it has taken."""
        if self._handled_id != self._taken_id and self._taken and not self._is_ending:
            self._note_handled(self._taken_id, self._taken)

    def confirm_for_owner(self, message: Item) -> None:
        """Record that the program has taken this message of a claim."""
        # Without confirmations, a message may still go to the next owner.
        if self._is_awaited and (upto := message.get("id")):
            self._note_handled(upto, message)

    def close(self) -> None:
        """Give no more events; `end` has to follow."""
        self.is_closed = True
        self._notify()

    def end(self, is_interrupted: bool = False) -> None:
        """Release the role, or leave the events that were not taken to the program's next reader.

        If it `is_interrupted`, an unconfirmed message comes again too.
        """
        self.close()
        if self._is_started and not self._is_ending:
            self._is_ending = True
            after = self._handled_id if is_interrupted and self.has_unhandled else self._taken_id
            self._driver.post(partial(self._unsubscribe, after))

    def poll_ended(self) -> bool | None:
        """Give True once `end` has nothing left to tell the node."""
        return self._has_ended or not self._is_started or self._driver.is_forked or None

    def finish(self, is_interrupted: bool = False) -> None:
        """Do what `end` does, and block until the node knows."""
        self.end(is_interrupted)
        self.until(self.poll_ended, ENDED_WITHIN_S)

    def _return_credit(self, batch: _Batch) -> None:
        self._owed_bytes += batch.size
        self._owed_slots += batch.slots
        if self._owed_bytes >= _WINDOW_BYTES // 32:
            self._driver.post(partial(self._grant, self._owed_bytes, self._owed_slots))
            self._owed_bytes = self._owed_slots = 0
            if self._handled_id:
                self._hurry()

    def _note_handled(self, upto: str, item: Item) -> None:
        self._handled_id = upto
        # The sender of a request waits for the reply instead.
        if not self.ready and self._is_awaited and "request" not in item:
            self._hurry()
        elif not self._is_planned:
            self._is_planned = True
            within = _CONFIRMED_WITHIN_S if self._is_awaited else _FREED_WITHIN_S
            self._driver.post(partial(self._driver.session.call_later, within, self._on_due))

    def _hurry(self) -> None:
        if not self._is_hurried:
            self._is_hurried = True
            self._driver.post(self._confirm)

    def _confirmation(self, query: Query) -> Call:
        path = f"{self._call.path.removesuffix('messages')}ack"
        call = Call("POST", path, query, timeout=SILENT_MAX_S, patience=0, via=self.via)
        call.fields = _UNHURRIED
        return call

    def _grant(self, size: int, slots: int) -> None:
        self._window_bytes += size
        if self._stream is not None:
            self._driver.session.grant(self._stream, size, slots)

    def _subscribe(self) -> None:
        # A daemon takes a new subscription as the sign that the program has handled all events.
        self._awaits_program = self._is_closed_unread
        if self.is_closed or self._awaits_program:
            return
        call = replace(self._call, fields={"last-event-id": self._last_id} if self._last_id else {})
        stream = Exchange(call, None, self._on_end)
        stream.credit = (max(0, self._window_bytes), _SLOTS)
        self._follow(stream)
        self._driver.session.start(stream)

    def _follow(self, stream: Exchange) -> None:
        self._stream = stream
        stream.on_batch, stream.on_done = self._on_batch, self._on_end
        if self._call.path.endswith("/messages"):
            stream.on_switch = self._move_if_left

    def _move_if_left(self) -> None:
        stream, via = self._stream, self.via
        if self._move or self.is_closed or not (stream and stream.on_switch):
            return
        # A stream that has not been greeted moves after its first batch.
        if via and via.is_left and stream.connection is via and stream.has_batch:
            session = self._driver.session
            self._move = Move(session, stream, self._last_id, self.on_activating, self._on_moved)

    def _on_moved(self, arrival: Arrival | None) -> None:
        session, move, self._move = self._driver.session, self._move, None
        if arrival is not None:
            self._greeting_id = arrival.greeting[0]["id"]
            self._follow(arrival.stream)
            session.grant(arrival.stream, max(0, self._window_bytes), 0)
            self.on_moved(arrival.greeting[0], arrival.stream.connection)
            self._on_batch(arrival.stream, arrival.greeting, 0)
        elif self._stream is not None and not (move and move.is_cutting):
            session.call_later(_MOVE_AGAIN_AFTER_S, self._move_if_left)
        else:
            session.cancel(self._stream)
            self._on_end(None)

    def _on_closed_read(self) -> None:
        self._is_closed_unread = False
        if self._awaits_program:
            self._subscribe()

    def _on_batch(self, stream: Exchange, items: list[Item], size: int) -> None:
        if not items:
            self._driver.session.grant(stream, size, 0)
            return
        if not stream.has_batch and (greeting_id := _greeting_id_in(items)):
            is_resumed = self._greeting_id and _is_same_reader(greeting_id, self._greeting_id)
            self._greeting_id = self._greeting_id if is_resumed else greeting_id
        for item in reversed(items):
            if event_id := item.get("id"):
                self._last_id = event_id
                break
        self._is_closed_unread = items[-1]["event"] == "closed"
        self._retry.worked()
        self._window_bytes -= size
        self._batches.append(_Batch(items[-1], stream.connection, size, len(items)))
        self.ready.extend(items)
        via = self.via = stream.connection
        stream.has_batch = True
        self._notify()
        if via and via.is_left:
            self._move_if_left()

    def _on_end(self, outcome: Outcome | None) -> None:
        self._stream = None
        if self.is_closed:
            return
        if self._move is not None and outcome is not None:
            self._move.handle_old_end(outcome)
            return
        if not isinstance(outcome, RolecastError):
            outcome = MayHaveArrived("the node ended the stream", type="cut-off")
        try:
            self._driver.session.call_later(self._retry.pause_for_node(outcome), self._subscribe)
        except RolecastError as error:
            self._error = error
            self._notify()

    def _fetch(self, item: Item, via: Connection | None) -> None:
        def complete(found: Item) -> None:
            item.update(found)
            del item["payload_at"]
            self._notify()

        def on_fetched(outcome: Item | Exception) -> None:
            found = {"problem": str(outcome)} if isinstance(outcome, Exception) else outcome
            if "problem" in found and self._is_awaited:
                self._report_unread(item["id"], partial(complete, found))
            else:
                complete(found)

        self._driver.session.run(operations.fetch_payload(item, via), on_fetched)

    def _report_unread(self, event_id: str, then: Callable[[], object]) -> None:
        """Keep the next confirmation from acknowledging a payload that the program does not get."""
        session = self._driver.session

        def on_outcome(outcome: Outcome) -> None:
            if _is_final(outcome) or self.is_closed or self._error is not None:
                then()
            else:
                again = partial(self._report_unread, event_id, then)
                session.call_later(_CONFIRM_AGAIN_AFTER_S, again)

        session.call(self._confirmation({"unread": event_id}), on_outcome)

    def _on_due(self) -> None:
        self._is_planned = False
        self._confirm()

    def _confirm(self) -> None:
        self._is_hurried = False
        upto = self._handled_id
        if upto != self._confirmed_id and not self._is_stopped:
            self._confirmed_id = upto
            call = self._confirmation({"upto": upto})
            self._driver.session.call(call, partial(self._on_confirmed, upto))

    def _on_confirmed(self, upto: str, outcome: Outcome) -> None:
        # A later confirmation covers these events too.
        if not self._is_awaited or upto != self._confirmed_id:
            return
        if not _is_final(outcome):
            self._confirmed_id = ""
            self._driver.session.call_later(_CONFIRM_AGAIN_AFTER_S, self._confirm)
        elif isinstance(outcome, RolecastError) and outcome.status != 404:
            self._error = outcome
            self._notify()

    def _unsubscribe(self, after: str) -> None:
        self._is_stopped = True
        if self._move is not None:
            self._move.cancel()
            self._move = None
        # A program that has read nothing at this node hands back everything after the greeting.
        if not after or not _is_same_reader(after, self._last_id):
            after = self._greeting_id
        if self._hands_back and after:
            path, within = self._call.path, _HAND_BACK_WITHIN_S
            call = Call("DELETE", path, {"after": after}, timeout=within, patience=0, via=self.via)
            self._driver.session.call(call, self._on_unsubscribed)
        else:
            self._on_unsubscribed()

    def _on_unsubscribed(self, _: Outcome | None = None) -> None:
        self._driver.session.cancel(self._stream)
        self._stream, self._has_ended = None, True
        self._notify()


def check_slow(slow: Slow | None) -> None:
    """Check the argument `slow`."""
    if slow not in (None, "skip", "wait"):
        raise ValueError(f"slow is 'wait' or 'skip', and not {slow!r}")


def _is_final(outcome: Outcome) -> bool:
    """Say whether it is useless to repeat a confirmation."""
    if isinstance(outcome, RolecastError):
        return outcome.status in (400, 401, 403, 404)
    return isinstance(outcome, Answer)


def _greeting_id_in(items: list[Item]) -> str | None:
    return next((item.get("id") for item in items if item["event"] == "holding"), None)


def _is_same_reader(event_id: str, other_id: str) -> bool:
    return event_id.rpartition("-")[0] == other_id.rpartition("-")[0]
