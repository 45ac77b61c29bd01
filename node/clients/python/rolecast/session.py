"""The calls of one `Mesh` over all its connections: order, retries, timeouts and failover.

It does no I/O and takes no lock. Its driver calls it from one thread at a time, and the callbacks of
calls and timers run there too, so they must not block.
"""

from __future__ import annotations

import copy
import heapq
import itertools
import time
from collections.abc import Callable
from functools import partial
from math import inf
from typing import TypeVar

from .calls import Answer, Call, Endpoint, Steps, may_repeat, segment
from .coalescing import Coalescer, SharedAttempt
from .connection import Connection, Exchange, Outcome
from .errors import NotSent, RolecastError
from .send_queues import SendQueue, SendQueues

T = TypeVar("T")

SILENT_MAX_S = 20.0
"""A connection is broken after so much silence: the node sends a heartbeat every 4 s."""

# These are guesses.
_SWEEP_EVERY_MIN_S = 0.05
_DIAL_EVERY_MIN_S = 0.05
_MOVE_AGAIN_AFTER_S = 5.0
_CONNECTION_AWAITED_MIN_S = 1.0
# While a node that stops waits for this client: how often and for how long it looks for another one.
_SEARCH_EVERY_S = 0.1
_SEARCH_FOR_S = 2.0
# A node answers a switch within about 2 s, but the call may wait behind long payloads.
_SWITCHED_WITHIN_S = 20.0
# A node that is cut off refuses a send after 5 s, unless it has passed the send on and cannot know.
_REFUSED_WITHIN_S = 6.0


class Session:
    """Gives each call exactly one outcome, unless it is cancelled."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.exchanges: set[Exchange] = set()
        self.current: Connection | None = None
        """Where calls go that belong to no other connection."""
        self._endpoint = endpoint
        self._send_queues = SendQueues(self._on_turn)
        self._coalescer = Coalescer(endpoint, self.handle_outcome, self._on_unsent)
        self._unconnected: dict[Exchange, None] = {}
        """The calls that wait for a connection, or for the end of a doubt about the current one."""
        self._dial_after = self._move_after = 0.0
        self._search_until = inf
        self._timers: list[tuple[float, int, Callable[[], object]]] = []
        self._timer_numbers = itertools.count()
        self._sweep_at = inf

    def start(self, exchange: Exchange) -> None:
        """Begin a call."""
        self.exchanges.add(exchange)
        if exchange.call.kind is None or self._send_queues.enter(exchange):
            self._send(exchange)
        else:
            self._limit(exchange, exchange.began + exchange.call.queued_max)

    def call(self, call: Call, on_done: Callable[[Outcome], object]) -> Exchange:
        """Begin a call that has its own body."""
        self.start(exchange := Exchange(call, call.body, on_done))
        return exchange

    def run(
        self,
        steps: Steps[T],
        on_done: Callable[[T | Exception], object],
        outcome: Outcome | None = None,
    ) -> None:
        """Make the calls of an operation, after passing it the `outcome` of its last one."""
        try:
            if isinstance(outcome, Exception):
                call = steps.throw(outcome)
            else:
                call = next(steps) if outcome is None else steps.send(outcome)
        except StopIteration as end:
            on_done(end.value)
        except Exception as error:
            on_done(error)
        else:
            resume = partial(self.run, steps, on_done)
            if call.pause:
                self.call_later(call.pause, partial(self.call, call, resume))
            else:
                self.call(call, resume)

    def cancel(self, exchange: Exchange | None) -> None:
        """Withdraw a call, unless it has ended."""
        if exchange is not None and exchange in self.exchanges:
            if exchange.connection is not None:
                self._coalescer.cancel(exchange.connection, exchange)
            self._unconnected.pop(exchange, None)
            self._remove(exchange)

    def grant(self, exchange: Exchange, size: int, slots: int) -> None:
        """Add to the credit of a stream, unless it has ended."""
        if exchange.connection is not None and exchange in self.exchanges:
            exchange.connection.grant(exchange, size, slots)
        elif exchange.credit:
            exchange.credit = (exchange.credit[0] + size, exchange.credit[1] + slots)

    def call_later(self, seconds: float, function: Callable[[], object]) -> None:
        """Set a timer."""
        timer = (time.monotonic() + seconds, next(self._timer_numbers), function)
        heapq.heappush(self._timers, timer)

    def flush(self) -> None:
        """Give the connections the publishes of this turn, before their output is written."""
        if self._coalescer.held:
            self._coalescer.flush()

    def poll_deadline(self) -> float:
        """Say when `handle_time` or `poll_dial` is due."""
        return min(
            self._timers[0][0] if self._timers else inf,
            self._sweep_at if self.exchanges else inf,
            self._dial_at(),
        )

    def poll_dial(self) -> bool:
        """Say whether to connect. `handle_connected` or `handle_unreachable` then has to follow."""
        is_due = self._dial_at() <= time.monotonic()
        if is_due:
            self._dial_after = inf
            current = self.current
            if current and _awaits_move(current) and time.monotonic() >= self._search_until:
                self._leave(current, can_move=False)
        return is_due

    def handle_time(self) -> None:
        """Run the timers that are due, and end the calls whose time is over."""
        now = time.monotonic()
        while self._timers and self._timers[0][0] <= now:
            heapq.heappop(self._timers)[2]()
        if now >= self._sweep_at:
            # The latest come first, so that none is sent in the place of an earlier one.
            overdue = [exchange for exchange in self.exchanges if exchange.deadline <= now]
            for exchange in sorted(overdue, key=lambda exchange: -exchange.place):
                self._on_overdue(exchange)
            earliest = min((exchange.deadline for exchange in self.exchanges), default=inf)
            self._sweep_at = max(earliest, now + _SWEEP_EVERY_MIN_S)

    def handle_connected(self, connection: Connection) -> bool:
        """Take a connection, and say whether it is of use. An earlier one keeps its calls."""
        waiting = self._end_dial()
        former = self.current
        is_better = not (former and former.is_open and not former.no_streams) or (
            former.is_last_resort and not connection.is_last_resort
        )
        if is_better:
            self.current, connection.on_confirmed = connection, self._send_unconnected
        if is_better and not connection.is_last_resort:
            self._move_after = 0.0
        if is_better:
            self._search_until = inf
        if is_better and former and _awaits_move(former):
            self._leave(former, can_move=connection.moves and not connection.is_last_resort)
        for exchange in waiting:
            if exchange.credit and is_better and connection.no_streams:
                self._fail(exchange, NotSent(connection.no_streams, type="no-affinity"))
            else:
                self._send(exchange)
        return is_better

    def retire(self, former: Connection, reason: str) -> None:
        """Leave a node that is cut off. The sends that stay there hold back the later ones."""
        deadline = time.monotonic() + _REFUSED_WITHIN_S
        for exchange in self.exchanges:
            if exchange.connection is former and exchange.send_queue is not None:
                self._limit(exchange, min(exchange.deadline, deadline))
                exchange.send_queue.is_draining = True
        former.retire(reason)

    def handle_unreachable(self, error: RolecastError) -> None:
        """Take the reason why no address has given a connection."""
        for exchange in self._end_dial():
            self.handle_outcome(exchange, copy.copy(error))

    def handle_outcome(self, exchange: Exchange, outcome: Outcome) -> None:
        """Take the outcome of one attempt."""
        if exchange not in self.exchanges:
            if isinstance(exchange, SharedAttempt):
                self._coalescer.handle_outcome(exchange, outcome)
            return
        if isinstance(outcome, Answer):
            if (send_queue := exchange.send_queue) and exchange.place > send_queue.last_success:
                send_queue.last_success = exchange.place
            if exchange.check is not None:
                outcome = exchange.check(exchange, outcome)
        if isinstance(outcome, RolecastError):
            try:
                self._repeat(exchange, outcome)
                return
            except RolecastError:
                outcome = (exchange.error or outcome).with_traceback(None)
        self._remove(exchange)
        exchange.on_done(outcome)

    def _leave(self, former: Connection, can_move: bool) -> None:
        """Tell a node that stops whether this client moves, and begin to."""
        if not can_move:
            former.moves = False
            self.call(_move_call("DELETE", former), lambda _: None)
            return
        # Messages from two nodes have no common order, so the later sends wait for the earlier ones.
        self._send_queues.hold(former, None)
        self.call(_move_call("POST", former), partial(self._on_switched, former))
        former.is_left = True
        for exchange in list(self.exchanges):
            if exchange.connection is former and exchange.on_switch:
                exchange.on_switch()

    def _on_switched(self, former: Connection, outcome: Outcome) -> None:
        """Go on with the sends, except to the names for which the former node still has some."""
        pending = []
        if isinstance(outcome, Answer) and former.is_open:
            pending = self._endpoint.parse(outcome)["pending"]
        self._send_queues.hold(former, set(map(segment, pending)))
        if pending:
            self.call(_move_call("POST", former), partial(self._on_switched, former))

    def _repeat(self, exchange: Exchange, error: RolecastError) -> None:
        """Plan the next attempt, or raise the error."""
        call, send_queue, earlier = exchange.call, exchange.send_queue, exchange.error
        if error.type == "closed" and self.current and exchange.connection is self.current:
            self.current.is_stopping, self._move_after = True, 0.0
        # A send that may have arrived once must never be reported as not sent.
        if not (send_queue and earlier and earlier.may_have_arrived) or error.may_have_arrived:
            exchange.error = error
        if not may_repeat(call, exchange.body, error):
            raise error
        fails_over = self._is_failing_over(exchange)
        if fails_over or exchange.retry is None:
            exchange.retry = self._endpoint.retry(call, exchange.began, error, fails_over)
        self._attempt_after(exchange, exchange.retry.pause_after(error))

    def _is_failing_over(self, exchange: Exchange) -> bool:
        """Say whether the node of an attempt is cut off, and the client has left it or is about to."""
        connection, current = exchange.connection, self.current
        if connection is None or connection.is_ready:
            return False
        has_left = not connection.is_open and current is not None and current.is_ready
        return has_left or (exchange.was_node_ready and len(self._endpoint.addresses) > 1)

    def _on_unsent(self, exchange: Exchange, error: RolecastError) -> None:
        """Send a publish alone at once, because the error of its batch need not be its own."""
        if exchange in self.exchanges:
            exchange.error = error
            self._attempt_after(exchange, 0.0)

    def _attempt_after(self, exchange: Exchange, pause: float) -> None:
        call, send_queue = exchange.call, exchange.send_queue
        exchange.connection, exchange.number = None, 0
        self._limit(exchange, max(exchange.began + call.queued_max, time.monotonic() + pause))
        if send_queue is None:
            self.call_later(pause, partial(self._send, exchange))
            return
        if not send_queue.is_paused:
            self.call_later(pause, partial(self._send_queues.resume, send_queue))
            self._hold_back_unconnected(send_queue)
        self._send_queues.pause(send_queue, exchange)

    def _hold_back_unconnected(self, send_queue: SendQueue) -> None:
        """Keep the calls that wait for a connection from overtaking a call that is repeated."""
        for exchange in [other for other in self._unconnected if other.send_queue is send_queue]:
            del self._unconnected[exchange]
            self._limit(exchange, exchange.began + exchange.call.queued_max)
            self._send_queues.pause(send_queue, exchange)

    def _on_turn(self, exchange: Exchange) -> None:
        send_queue, waited_s = exchange.send_queue, time.monotonic() - exchange.began
        is_overtaken = (
            exchange.is_ordered and send_queue and send_queue.last_success > exchange.place
        )
        if is_overtaken or waited_s >= exchange.call.queued_max:
            # The send queues are in the middle of a change.
            self.call_later(0, partial(self._on_overdue, exchange))
            return
        exchange.head = exchange.call.after_waiting(waited_s).encode()
        self._send(exchange)

    def _send(self, exchange: Exchange) -> None:
        if exchange not in self.exchanges:
            return
        connection, within = exchange.via, exchange.call.silence_max
        if connection is None or not connection.is_open:
            connection = self.current
        if (
            connection
            and connection.is_open
            and not (connection.is_in_doubt and connection is self.current)
            and not (connection.no_streams and exchange.credit)
        ):
            exchange.connection, exchange.was_node_ready = connection, connection.is_ready
            self._coalescer.start(connection, exchange)
        else:
            self._unconnected[exchange] = None
            within = max(within, _CONNECTION_AWAITED_MIN_S)
        self._limit(exchange, time.monotonic() + within)

    def _send_unconnected(self) -> None:
        waiting, self._unconnected = self._unconnected, {}
        for exchange in waiting:
            self._send(exchange)

    def _limit(self, exchange: Exchange, deadline: float) -> None:
        exchange.deadline = deadline
        if deadline < self._sweep_at:
            self._sweep_at = deadline

    def _on_overdue(self, exchange: Exchange) -> None:
        connection, error = exchange.connection, exchange.error
        if connection is not None and connection.waits_for_file(exchange):
            self._limit(exchange, time.monotonic() + exchange.call.silence_max)
            return
        if connection is not None and self._coalescer.is_written(exchange):
            error = connection.cut_off("timed out")
        elif error is None and exchange in self._unconnected:
            error = self._endpoint.addresses[0].unreachable(TimeoutError("timed out"))
        self._fail(exchange, error or self._endpoint.crowded(exchange.call))

    def _fail(self, exchange: Exchange, error: RolecastError) -> None:
        if exchange in self.exchanges:
            self.cancel(exchange)
            exchange.on_done(error)

    def _remove(self, exchange: Exchange) -> None:
        self.exchanges.remove(exchange)
        if exchange.send_queue is not None:
            self._send_queues.leave(exchange.send_queue, exchange)

    def _dial_at(self) -> float:
        current = self.current
        if current and current.is_open and current.is_in_doubt:
            return max(self._dial_after, self._move_after, current.replace_at)
        if self._unconnected:
            return self._dial_after
        if current and current.is_open and current.is_last_resort:
            return max(self._dial_after, self._move_after)
        return inf

    def _end_dial(self) -> dict[Exchange, None]:
        now = time.monotonic()
        self._dial_after, self._move_after = now + _DIAL_EVERY_MIN_S, now + _MOVE_AGAIN_AFTER_S
        if self.current and _awaits_move(self.current):
            self._search_until = min(self._search_until, now + _SEARCH_FOR_S)
            self._move_after = now + _SEARCH_EVERY_S
        waiting, self._unconnected = self._unconnected, {}
        return waiting


def _move_call(method: str, via: Connection) -> Call:
    return Call(method, "/v1/move", timeout=_SWITCHED_WITHIN_S, patience=0, is_last=True, via=via)


def _awaits_move(connection: Connection) -> bool:
    return connection.is_open and connection.is_stopping and connection.moves
