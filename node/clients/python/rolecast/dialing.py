"""Finds the node and the transport for a connection. It blocks, in a thread that does nothing else.

A broken connection does not mean that its node has failed: proxies restart, and balancers close live
connections. Only that node knows the program's locks and its jobs that are not kept, so it comes first.

A failover has to be quick, so the attempts at the other addresses overlap, as in RFC 8305, section 5.
The first connection has no such deadline, and goes to the first address that works, even if it is slow.
"""

from __future__ import annotations

import contextlib
import json
import random
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from http.client import BadStatusLine, RemoteDisconnected
from math import inf

from . import frames, transports
from .address import Address
from .calls import Endpoint
from .connection import Connection, Exchange, Outcome
from .errors import NotSent, RolecastError, Unreachable, error_of, reason_of
from .greenlets import Flag, start_thread
from .releases import check_node_release
from .transports import Buffered, NoAffinity, NoUpgrade, PlainHttp, Transport, WebSocket

CONNECT_WITHIN_S = 10.0

NO_AFFINITY = (
    "a load balancer sends this program's requests to different nodes, so it can only send: to "
    "listen, work or own a role, the balancer needs affinity, or has to pass on WebSocket, for "
    "which this program needs the package `websockets`"
)
_BUFFERED = (
    "a proxy buffers the node's responses, so this program can only send: to listen, work or own a "
    "role, every proxy needs to pass them on at once (in nginx, `proxy_buffering off`), or has to "
    "pass on WebSocket, for which this program needs the package `websockets`"
)

# The "connection attempt delay" that RFC 8305 recommends.
_STAGGER_S = 0.25
# With several addresses, a silent one must not use up the leases. This and the others are guesses.
_NEXT_ADDRESS_AFTER_S = 3.0
# If one route has worked, the node is probably just away, and a silent proxy must not delay its return.
_OTHER_ROUTE_WITHIN_S = 1.0
# How long a program that relies on its former node waits for that, and delays all its calls.
_FORMER_WITHIN_S = 3.0
_FORMER_AGAIN_AFTER_S = 0.1
# For how long a balancer may lead to other nodes than the former one.
_STRANGERS_WITHIN_S = 1.0
# With these, a proxy says that it has no route: to any node, or only for WebSocket.
_NO_ROUTE = {404, 429, 500, 502, 503, 504}


@dataclass
class Greeted:
    """A node that has been reached."""

    connection: Connection
    transport: Transport | str
    """Or why it takes only single requests."""


class Dial:
    """One attempt to replace the `former` connection, if there was any."""

    def __init__(
        self,
        endpoint: Endpoint,
        former: Connection | None,
        on_outcome: Callable[[Exchange, Outcome], None],
    ) -> None:
        self._endpoint = endpoint
        self._former = former
        self._is_left = former is not None and (former.is_in_doubt or former.is_last_resort)
        self._on_outcome = on_outcome
        self._errors: list[RolecastError] = []
        self._unreached: list[Address] = []

    def run(self) -> Greeted | RolecastError:
        """Try each node by its usual route, and if none answers, by its other route."""
        routes, former = self._endpoint.routes, self._former
        addresses = self._in_order()
        had_proxy = former is not None and former.address.proxy is not None
        if greeted := self._try_each(routes.usual(addresses, had_proxy), inf):
            return greeted
        unreached = {str(address) for address in self._unreached if not address.is_loopback}
        addresses = [address for address in addresses if str(address) in unreached]
        within_max = _OTHER_ROUTE_WITHIN_S if former else inf
        if greeted := self._try_each(routes.other(addresses, had_proxy), within_max):
            return greeted
        # The choice decides whether calls are repeated.
        chosen = max(self._errors, key=lambda error: (_holds_for_mesh(error), error.is_temporary))
        details = [error.detail for error in self._errors] + routes.problems(addresses)
        detail = "; ".join(dict.fromkeys(details))
        return type(chosen)(detail, type=chosen.type, status=chosen.status)

    def _in_order(self) -> list[Address]:
        """Give the addresses of the nodes, beginning with the former one."""
        addresses, former = self._endpoint.addresses, self._former
        if self._endpoint.shuffle:
            # Processes that were forked, or that have seeded `random`, must not draw the same order.
            addresses = random.SystemRandom().sample(addresses, len(addresses))
        first = list(map(str, addresses)).index(str(former.address)) if former else 0
        return addresses[first:] + addresses[:first]

    def _try_each(self, addresses: list[Address], within_max: float) -> Greeted | None:
        """Try each IP address once. A node that stops or is not ready is the last resort."""
        attempts, former = _Attempts(), self._former
        for address, within in self._candidates(addresses):
            if former is None:
                attempts.run(partial(self._try, address, min(within, within_max)))
            elif former.address.route == address.route and not self._is_left:
                attempts.run(partial(self._find_again, former, address, within))
            else:
                attempts.start(partial(self._try, address, min(within, within_max)))
            if attempts.has_ready_node:
                break
        return attempts.await_best()

    def _candidates(self, addresses: list[Address]) -> Iterator[tuple[Address, float]]:
        """Give what to try, and for how long: first the former address, or last if that was left."""
        known = self._former.address.route if self._former else ()
        last_within = CONNECT_WITHIN_S if len(addresses) == 1 else _NEXT_ADDRESS_AFTER_S
        postponed = []
        for named in addresses:
            try:
                resolved = sorted(named.resolve(), key=lambda address: address.route != known)
            except (OSError, UnicodeError) as error:
                self._note_failure(named, named.unreachable(error))
                continue
            for address in resolved:
                if self._is_left and address.route == known:
                    postponed.append((address, last_within))
                else:
                    yield address, last_within if address is resolved[-1] else _NEXT_ADDRESS_AFTER_S
        yield from postponed

    def _find_again(self, former: Connection, address: Address, within: float) -> Greeted | None:
        """Look for the former node at its address, and settle for another one there."""
        until = min(former.relied_on_until, former.closed_at + _FORMER_WITHIN_S)
        while not (greeted := self._try(address, within)):
            if time.monotonic() >= until:
                return None
            Flag().wait(_FORMER_AGAIN_AFTER_S)
        until = time.monotonic() + _STRANGERS_WITHIN_S
        strangers: list[object] = []
        while former.node:
            if greeted.connection.node == former.node:
                greeted.connection.relied_on_until = former.relied_on_until
                break
            strangers.append(greeted.connection.node)
            is_over = time.monotonic() >= until or _rules_out_others(strangers)
            if is_over or isinstance(greeted.transport, str):
                break
            greeted = self._try(address, _STRANGERS_WITHIN_S) or greeted
        return greeted

    def _try(self, address: Address, within: float) -> Greeted | None:
        try:
            return self._greet(address, within)
        except Exception as error:
            has_reached = self._former is not None
            self._note_failure(address, _not_sent(address, error, has_reached))
            return None

    def _note_failure(self, address: Address, error: RolecastError) -> None:
        self._errors.append(error)
        if error.type == "unreachable":
            self._unreached.append(address)

    def _greet(self, address: Address, within: float) -> Greeted:
        had_no_route = False
        if transports.HAS_WEBSOCKETS:
            try:
                return self._await_hello(WebSocket(self._endpoint, address, within))
            except NoUpgrade as refusal:
                had_no_route = refusal.args[0] in _NO_ROUTE
        try:
            greeted = self._await_hello(plain := PlainHttp(self._endpoint, address, within))
            plain.check_affinity()
        except (NoAffinity, Buffered) as error:
            why = _BUFFERED if isinstance(error, Buffered) else NO_AFFINITY
            greeted = Greeted(Connection(address, self._on_outcome), why)
        # The route may have come back between the two attempts.
        if had_no_route:
            with contextlib.suppress(NoUpgrade):
                return self._await_hello(WebSocket(self._endpoint, address, within))
        return greeted

    def _await_hello(self, transport: Transport) -> Greeted:
        received = b""
        while True:
            received += transport.receive()
            for kind, _, content in frames.split(received)[0]:
                if kind == frames.CLOSE:
                    raise error_of(json.loads(content)["status"], "json", content)
                if kind == frames.HELLO:
                    address = transport.channel.address
                    check_node_release(address, json.loads(content)["version"])
                    connection = Connection(address, self._on_outcome)
                    connection.handle_bytes(received)
                    return Greeted(connection, transport)


class _Attempts:
    """Attempts to reach a node, in the order of preference."""

    def __init__(self) -> None:
        self._count = 0
        self._outcomes: dict[int, Greeted | None] = {}
        self._ended = Flag()

    @property
    def has_ready_node(self) -> bool:
        """Whether an attempt has reached a node that is no last resort."""
        return any(not greeted.connection.is_last_resort for greeted in self._reached())

    def run(self, attempt: Callable[[], Greeted | None]) -> None:
        """Make an attempt, and wait for its end."""
        self._count += 1
        self._record(self._count, attempt)

    def start(self, attempt: Callable[[], Greeted | None]) -> None:
        """Begin an attempt, and wait until the next one is due."""
        self._count += 1
        record = partial(self._record, self._count, attempt)
        try:
            start_thread(record, "rolecast-dial")
        except RuntimeError:
            record()
        until = time.monotonic() + _STAGGER_S
        while self._count not in self._outcomes and not self.has_ready_node:
            if (left := until - time.monotonic()) <= 0:
                return
            self._ended.wait(left)

    def await_best(self) -> Greeted | None:
        """Wait for a ready node. If no attempt reaches one, give the first last resort."""
        while len(self._outcomes) < self._count and not self.has_ready_node:
            self._ended.wait()
        reached = self._reached()
        # An attempt that is still running must not keep the unused connections open.
        self._outcomes = {}
        return min(reached, key=lambda greeted: greeted.connection.is_last_resort, default=None)

    def _record(self, number: int, attempt: Callable[[], Greeted | None]) -> None:
        greeted = attempt()
        self._outcomes[number] = greeted
        self._ended.set()

    def _reached(self) -> list[Greeted]:
        outcomes = map(self._outcomes.get, range(1, self._count + 1))
        return [greeted for greeted in outcomes if greeted]


def _holds_for_mesh(error: RolecastError) -> bool:
    """Whether the other nodes would fail alike, because they have the same token and protocol."""
    return error.status == 401 or error.type == "needs-upgrade"


def _rules_out_others(reached: list[object]) -> bool:
    """Whether a balancer that picks at random would have led to one more node in 99 % of all cases."""
    count = len(set(reached))
    return (count / (count + 1)) ** len(reached) < 0.01


def _not_sent(address: Address, error: Exception, has_reached: bool) -> RolecastError:
    """Make the error of a dial. If a node was reached before, whatever else answers will pass."""
    if isinstance(error, BadStatusLine) and not isinstance(error, RemoteDisconnected):
        detail = f"what answers at {address} is no Rolecast node: it does not speak HTTP"
        error = NotSent(detail, type="foreign")
    if not isinstance(error, RolecastError):
        return address.unreachable(error)
    # A forward proxy answers by itself while the node is away.
    if address.proxy is not None and error.type == "foreign":
        return address.unreachable(error)
    if has_reached and error.type in ("foreign", "certificate"):
        return Unreachable(f"no node answers at {address}: {reason_of(error)}", type="unreachable")
    kind = Unreachable if isinstance(error, Unreachable) else NotSent
    return kind(error.detail, type=error.type, status=error.status)
