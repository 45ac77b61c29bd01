"""Sends the publishes of one turn as one call for each role. It does no I/O.

Only an attempt is shared. Each publish keeps its own place in its send queue, its timeout, its
retries and its outcome.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable

from . import batches
from .calls import Answer, Endpoint
from .connection import Connection, Exchange, Outcome
from .errors import NotSent, RolecastError
from .payload import Body

# A batch has the timeout of its oldest publish, by which the others lose at most this much.
_AGES_DIFFER_MAX_S = 0.1
# A node that is short of memory refuses batches, and still takes single messages. This is a guess.
_ALONE_AFTER_REFUSAL_S = 5.0


class SharedAttempt(Exchange):
    """One call for several publishes. The connection knows it, and the session knows the publishes."""

    def __init__(self, publishes: list[Exchange], items: list[str]) -> None:
        first = publishes[0]
        super().__init__(first.call, None, lambda _: None)
        self.head = batches.head_for_batch(first.head)
        self.connection, self.send_queue = first.connection, first.send_queue
        self.items = dict(zip(publishes, items, strict=True))
        """The publishes in the body, each with its item of the batch's list."""
        self.waiting_count = len(publishes)
        self.encode()

    def encode(self) -> None:
        """Derive the body from `items`."""
        payloads = [_payload_of(publish) for publish in self.items]
        self.body = Body(batches.join(self.items.values(), payloads))


class Coalescer:
    """Stands between a session and its connections, and holds publishes until the end of the turn."""

    def __init__(
        self,
        endpoint: Endpoint,
        on_outcome: Callable[[Exchange, Outcome], None],
        on_unsent: Callable[[Exchange, RolecastError], None],
    ) -> None:
        self.held: dict[Exchange, None] = {}
        self._endpoint = endpoint
        self._on_outcome = on_outcome
        self._on_unsent = on_unsent
        self._attempts: dict[Exchange, SharedAttempt] = {}
        self._alone_until = 0.0

    def start(self, connection: Connection, exchange: Exchange) -> None:
        """Make an attempt at a call, behind the earlier ones."""
        if (
            exchange.call.is_batchable
            and exchange.error is None
            and exchange.body is not None
            and batches.is_short(exchange.body)
            and not (connection.no_streams or self._endpoint.is_visitor)
        ):
            self.held[exchange] = None
            return
        if self.held:
            self.flush()
        connection.start(exchange)

    def flush(self) -> None:
        """Pass the held publishes to their connections."""
        while self.held:
            held, self.held = self.held, {}
            if len(held) == 1 or time.monotonic() < self._alone_until:
                for publish in held:
                    self._start(publish)
            else:
                for run in _runs_of(held):
                    self._start_run(run)

    def is_written(self, exchange: Exchange) -> bool:
        """Say whether the current attempt at a call has a frame."""
        return bool(self._attempts.get(exchange, exchange).number)

    def cancel(self, connection: Connection, exchange: Exchange) -> None:
        """Withdraw a call. A batch that has a frame goes on while any of its publishes does."""
        if exchange in self.held:
            del self.held[exchange]
        elif (attempt := self._attempts.pop(exchange, None)) is None:
            connection.cancel(exchange)
        else:
            attempt.waiting_count -= 1
            if not attempt.waiting_count:
                connection.cancel(attempt)
            elif not attempt.number:
                del attempt.items[exchange]
                attempt.encode()

    def handle_outcome(self, attempt: SharedAttempt, outcome: Outcome) -> None:
        """Give each publish of a batch its own outcome."""
        publishes = list(attempt.items)
        for publish in publishes:
            self._attempts.pop(publish, None)
        if isinstance(outcome, Answer):
            try:
                results = batches.results_of(self._endpoint, outcome, len(publishes))
            except RolecastError as error:
                outcome = error
            else:
                self._on_results(outcome, publishes, results)
                return
        if isinstance(outcome, NotSent) and outcome.status and outcome.type != "closed":
            self._alone_until = time.monotonic() + _ALONE_AFTER_REFUSAL_S
            for publish in publishes:
                self._on_unsent(publish, copy.copy(outcome))
        else:
            for publish in publishes:
                self._on_outcome(publish, copy.copy(outcome))

    def _on_results(
        self, answer: Answer, publishes: list[Exchange], results: list[batches.Said]
    ) -> None:
        outcomes: list[tuple[Exchange, Outcome]] = []
        has_failed = False
        for publish, said in zip(publishes, results, strict=True):
            if "status" not in said:
                outcomes.append((publish, Answer(200, answer.headers, b"", answer.via, said)))
                continue
            error = batches.failure_of(said)
            if has_failed and not error.may_have_arrived:
                # The node has not tried it. It queues again before any outcome admits a later call.
                self._on_unsent(publish, error)
            else:
                outcomes.insert(0, (publish, error))
            has_failed = True
        for publish, outcome in outcomes:
            self._on_outcome(publish, outcome)

    def _start_run(self, run: list[Exchange]) -> None:
        if len(run) == 1:
            self._start(run[0])
            return
        payloads = list(map(_payload_of, run))
        fields = [publish.body.fields if publish.body else None for publish in run]
        items = batches.items_of(payloads, fields)
        for part in batches.parts_of(items, payloads):
            attempt = SharedAttempt(run[part], items[part])
            self._attempts.update(dict.fromkeys(attempt.items, attempt))
            self._start(attempt)

    def _start(self, exchange: Exchange) -> None:
        connection = exchange.connection
        assert connection is not None, "the session has chosen one"
        if connection.is_open:
            connection.start(exchange)
        else:
            self._on_outcome(exchange, connection.cut_off("the connection has ended", False))


def _runs_of(publishes: dict[Exchange, None]) -> list[list[Exchange]]:
    """Group the publishes that can share a call, without changing the order within a role."""
    runs: list[list[Exchange]] = []
    latest: dict[str, list[Exchange]] = {}
    for publish in publishes:
        run = latest.get(publish.call.path)
        if (
            run is None
            or run[0].call.head != publish.call.head
            or run[0].connection is not publish.connection
            or abs(publish.began - run[0].began) > _AGES_DIFFER_MAX_S
        ):
            runs.append(run := [])
            latest[publish.call.path] = run
        run.append(publish)
    return runs


def _payload_of(publish: Exchange) -> bytes:
    data = publish.body.data if publish.body else None
    assert data is not None, "a file is not short"
    return bytes(data)
