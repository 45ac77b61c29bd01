"""Continues a stream at another node when its node stops, without a loss or a repeat. It does no I/O.

1. A *standby* subscribes at the new node, while the old stream goes on.
2. The old node *cuts* its stream, and responds with a bookmark that says how far the stream reaches.
3. When the old stream has ended, the bookmark *activates* the standby.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from .calls import Answer, Call
from .connection import Connection, Exchange, Outcome
from .frames import Item
from .payload import Body
from .session import Session

# A node answers each step within 3 s, but the adoption of a lock may take a whole lease.
_STEP_WITHIN_S = 60.0
_RELEASE_WITHIN_S = 0.5


@dataclass
class Arrival:
    """A standby that has been activated."""

    stream: Exchange
    """It has no credit of bytes."""
    greeting: list[Item]


class Move:
    """One attempt. It ends with one call of `on_end`, unless it is cancelled."""

    def __init__(
        self,
        session: Session,
        old: Exchange,
        last_id: str,
        on_activating: Callable[[], object],
        on_end: Callable[[Arrival | None], object],
    ) -> None:
        self.is_cutting = False
        """Whether the old stream may have been cut."""
        self._session = session
        self._via = old.connection
        self._last_id = last_id
        self._on_activating = on_activating
        self._on_end = on_end
        self._greeting: list[Item] = []
        self._bookmark: bytes | None = None
        self._has_old_ended = self._may_have_missed = False
        self._step: Exchange | None = None
        call = replace(old.call, fields={"rolecast-standby": "true"})
        standby = self._standby = Exchange(call, None, self._fail)
        _, slots = old.credit or (0, 0)
        standby.on_batch, standby.credit = self._on_greeting, (1, slots)
        session.start(standby)

    def handle_old_end(self, outcome: Outcome) -> None:
        """Take the outcome of the old stream."""
        self._has_old_ended, self._may_have_missed = True, not isinstance(outcome, Answer)
        if self.is_cutting:
            self._activate_if_due()
        else:
            self._fail(outcome)

    def cancel(self) -> None:
        """End it, because the program has closed the stream, and has given up its lease if it had one."""
        if self._greeting and (claim := self._greeting[0].get("claim")):
            call = Call("DELETE", f"/v1/claims/{claim}", patience=0, via=self._standby.connection)
            call.timeout = _RELEASE_WITHIN_S
            self._session.call(call, lambda _: None)
        self._withdraw()

    def _on_greeting(self, standby: Exchange, items: list[Item], _: int) -> None:
        if self._greeting or not items:
            return
        self._greeting = items
        if standby.connection is None or not standby.connection.moves:
            self._fail(None)
            return
        self.is_cutting = True
        self._call(self._via, {"from": self._last_id}, None, self._on_cut)

    def _on_cut(self, answer: Answer) -> None:
        self._bookmark = answer.body
        self._activate_if_due()

    def _activate_if_due(self) -> None:
        if self._bookmark is not None and self._has_old_ended:
            self._on_activating()
            step = {"to": self._greeting[0]["id"]}
            self._call(self._standby.connection, step, Body(self._bookmark), self._on_activated)

    def _on_activated(self, _: Answer) -> None:
        if self._may_have_missed:
            self._greeting.append({"event": "skipped", "events": None})
        self._on_end(Arrival(self._standby, self._greeting))

    def _call(
        self,
        via: Connection | None,
        step: dict[str, str],
        body: Body | None,
        on_answer: Callable[[Answer], None],
    ) -> None:
        def on_outcome(outcome: Outcome) -> None:
            if isinstance(outcome, Answer):
                on_answer(outcome)
            else:
                self._fail(outcome)

        path = f"{self._standby.call.path.removesuffix('messages')}move"
        call = Call("POST", path, {**step}, body, timeout=_STEP_WITHIN_S, patience=0, via=via)
        self._step = self._session.call(call, on_outcome)

    def _fail(self, _: Outcome | None) -> None:
        self._withdraw()
        self._on_end(None)

    def _withdraw(self) -> None:
        self._session.cancel(self._step)
        self._session.cancel(self._standby)
