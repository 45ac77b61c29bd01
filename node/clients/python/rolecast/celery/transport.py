"""The kombu transport: one connection's settings, and waiting for its messages.

The client reconnects and fails over by itself, so a worker's connection outlasts its node, and the
worker keeps its running tasks.
"""

from __future__ import annotations

import contextlib
import re
import socket
import sys
import time
import warnings
from dataclasses import dataclass, fields
from importlib.metadata import version
from typing import Any

from kombu.transport import virtual
from kombu.transport.virtual.exchange import TopicExchange

from .. import RolecastError
from ..errors import TOKEN_HINT
from .bindings import Bindings
from .channel import Channel
from .mailbox import Mailbox
from .urls import PATIENCE_S, Location

# After so many messages, the event loop gets to its timers and its pool. This is a guess.
_DELIVERIES_PER_TURN = 64
_TOPICS = TopicExchange(None)
_KOMBU_OPTIONS = {
    "max_retries",
    "interval_start",
    "interval_step",
    "interval_max",
    "connect_retries_timeout",
    "errback",
    "callback",
    # Every publication is confirmed.
    "confirm_publish",
}


@dataclass(frozen=True)
class Options:
    """The `broker_transport_options`."""

    keep: float = 30 * 24 * 3600
    """How many seconds a task waits for a worker, from when it is due."""
    attempts: int = 10
    """After how many deaths of its workers a task becomes a dead letter."""
    alive: float = 30.0
    """How many seconds after a worker's death its unacknowledged tasks are delivered again."""

    @classmethod
    def of(cls, given: dict[str, Any]) -> Options:
        """Read them, and warn of those of other brokers."""
        names = [field.name for field in fields(cls)]
        for name in sorted(given.keys() - _KOMBU_OPTIONS - set(names)):
            warnings.warn(
                f"remove the transport option {name}, which has no effect: "
                f"Rolecast's are {', '.join(names)}",
                stacklevel=1,
            )
        own = {name: given[name] for name in names if name in given}
        for name, value in own.items():
            if isinstance(value, bool) or not isinstance(value, int | float):
                kind = type(value).__name__
                raise TypeError(f"the transport option {name} must be a number, not {kind}")
        return cls(**own)


class Transport(virtual.Transport):
    """The transport for `rolecast://`."""

    Channel = Channel
    scheme = "rolecast"
    driver_type = driver_name = "rolecast"
    connection_errors = (*virtual.Transport.connection_errors, RolecastError)
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"})
    )

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.options = Options.of(client.transport_options)
        self.location = self._locate(client)
        shuffle = client.failover_strategy is client.failover_strategies["shuffle"]
        # Celery removes the timeout under gevent.
        self.mesh = self.location.mesh(client.connect_timeout or PATIENCE_S, shuffle)
        self.bindings = Bindings(self.mesh, self.location)
        self.declared_queues: dict[str, dict[str, Any]] = {}
        self.mailboxes: dict[str, Mailbox] = {}
        self._bell: tuple[socket.socket, socket.socket] | None = None
        """It is readable when a message may have arrived."""
        self._is_rung = False
        self._hub: Any = None
        # A starting worker learns the revoked tasks from the others only with a listed transport.
        if mingle := sys.modules.get("celery.worker.consumer.mingle"):
            mingle.Mingle.compatible_transports.add(self.driver_type)

    @property
    def default_connection_params(self) -> dict[str, Any]:
        """None: without a host, the client takes its address from the environment."""
        return {}

    def driver_version(self) -> str:
        """Give the version of this package."""
        return version("rolecast")

    def establish_connection(self) -> Transport:
        """Check that a node answers and accepts the token."""
        try:
            self.mesh.node()
        except RolecastError as error:
            error.detail = error.detail.replace(TOKEN_HINT, "; here: rolecast://:TOKEN@HOST")
            error.args = (error.detail,)
            raise
        self._bell = socket.socketpair()
        self._bell[1].setblocking(False)
        self._is_rung = False
        return self

    def close_connection(self, connection: Transport) -> None:
        """Close the channels and the mailboxes."""
        super().close_connection(connection)
        while self.mailboxes:
            self.mailboxes.popitem()[1].close()
        bell, self._bell = self._bell, None
        if bell is not None:
            if self._hub is not None and bell[0].fileno() in self._hub.readers:
                self._hub.remove(bell[0])
            for end in bell:
                end.close()

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        """Have the event loop deliver the messages."""
        assert self._bell is not None, "kombu connects before it registers"
        self._hub = loop
        loop.add_reader(self._bell[0], self._on_readable)

    def drain_events(self, connection: Transport, timeout: float | None = None) -> None:
        """Deliver one message, or raise `TimeoutError` after `timeout` seconds."""
        until = None if timeout is None else time.monotonic() + timeout
        while not self._deliver_one():
            if not self._await_bell(None if until is None else max(0, until - time.monotonic())):
                raise TimeoutError("no message has arrived")
        if self._hub is not None:
            # The event loop has to look at the other messages for which the bell has rung.
            self.wake()

    def wake(self) -> None:
        """Have the consumers look for messages. Any thread may call this."""
        if not self._is_rung and (bell := self._bell):
            self._is_rung = True
            with contextlib.suppress(OSError):
                bell[1].send(b"!")

    def is_bound(self, queue: str, exchange: str, routing_key: str) -> bool:
        """Say whether this connection has declared a binding that leads a message into a queue."""
        kind = self.state.exchanges.get(exchange, {}).get("type", "direct")
        return any(
            bound.exchange == exchange and self.matches(kind, bound.routing_key or "", routing_key)
            for bound in tuple(self.state.queue_index.get(queue, ()))
        )

    @staticmethod
    def matches(exchange_type: str, binding_key: str, routing_key: str) -> bool:
        """Say whether a binding takes a message."""
        if exchange_type == "topic":
            return re.match(_TOPICS.key_to_pattern(binding_key), routing_key) is not None
        return exchange_type == "fanout" or binding_key == routing_key

    def _locate(self, client: Any) -> Location:
        if client.alt:
            return Location.of_urls(client.alt, client.ssl)
        names = ("hostname", "port", "userid", "password", "virtual_host")
        parts = {name: getattr(client, name) for name in names}
        return Location.of_parts([{**parts, "transport": self.scheme}], client.ssl)

    def _deliver_one(self) -> bool:
        for index, channel in enumerate(list(self.channels)):
            if channel.deliver_one():
                # The channels take turns, so that a busy queue does not hold up remote control.
                self.channels[:] = self.channels[index + 1 :] + self.channels[: index + 1]
                return True
        return False

    def _await_bell(self, timeout: float | None) -> bool:
        if self._bell is None:
            raise ConnectionError("the connection is closed")
        self._bell[0].settimeout(timeout)
        try:
            self._bell[0].recv(256)
        except (TimeoutError, BlockingIOError):
            return False
        self._is_rung = False
        return True

    def _on_readable(self) -> None:
        self._await_bell(0)
        for _ in range(_DELIVERIES_PER_TURN):
            if not self._deliver_one():
                return
        self.wake()


class TlsTransport(Transport):
    """The transport for `rolecasts://`."""

    scheme = "rolecasts"
