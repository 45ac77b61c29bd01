"""Calls behind a proxy that lets no connection through, each in a request of its own.

They use their ordinary HTTP resources: a lone POST of frames could not carry a body beyond its credit.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from http.client import HTTPException

from .address import Address
from .calls import Endpoint
from .channel import Channel
from .connection import Connection, Exchange, Outcome
from .dialing import CONNECT_WITHIN_S
from .errors import Unreachable, reason_of
from .greenlets import start_thread
from .payload import Body
from .transports import answer_of

# Each has a thread and a descriptor. This is a guess.
_OPEN_MAX = 128
# No heartbeat shows here that the node is alive. This is longer than the node's default timeout.
_SILENCE_MAX_S = 40.0


class Detached(Connection):
    """Stands in for a connection. `post` runs a function where the session runs."""

    def __init__(
        self,
        endpoint: Endpoint,
        address: Address,
        why: str,
        on_outcome: Callable[[Exchange, Outcome], None],
        post: Callable[[Callable[[], object]], None],
    ) -> None:
        super().__init__(address, on_outcome)
        self.no_streams = why
        self._endpoint = endpoint
        self._post = post
        self._running: dict[Exchange, list[Channel]] = {}

    def start(self, exchange: Exchange) -> None:
        """Make an attempt at a call."""
        self._backlog.append(exchange)
        self._advance()

    def cancel(self, exchange: Exchange) -> None:
        """Withdraw a call by closing its connection."""
        super().cancel(exchange)
        for channel in self._running.pop(exchange, ()):
            channel.shut_down()
        self._advance()

    def _advance(self) -> None:
        busy = {exchange.send_queue for exchange in self._running if exchange.is_ordered}
        for exchange in list(self._backlog):
            if len(self._running) >= _OPEN_MAX:
                return
            if exchange.is_ordered:
                if exchange.send_queue in busy:
                    continue
                busy.add(exchange.send_queue)
            self._backlog.remove(exchange)
            exchange.number = 1
            channels = self._running[exchange] = []
            start_thread(partial(self._run, exchange, channels), "rolecast-call")

    def _run(self, exchange: Exchange, channels: list[Channel]) -> None:
        body = exchange.body or Body(b"")
        outcome: Outcome
        try:
            channels.append(channel := Channel(self.address, self._endpoint.tls, CONNECT_WITHIN_S))
            if exchange not in self._running:
                return
            is_left_to_node = exchange.call.has_default_timeout and exchange.call.timeout is None
            channel.sock.settimeout(_SILENCE_MAX_S if is_left_to_node else None)
            # The node may have refused the call without reading all of it.
            with contextlib.suppress(ConnectionError):
                self._write(channel, exchange, body)
            answer = answer_of(channel.response())
            outcome = answer if answer.status < 300 else answer.error(exchange.call.path)
        except (OSError, HTTPException) as error:
            outcome = error if error is body.problem else self.cut_off(reason_of(error))
        except Exception as error:
            outcome = error
        self._post(partial(self._finish, exchange, outcome))

    def _write(self, channel: Channel, exchange: Exchange, body: Body) -> None:
        fields = {**self._endpoint.fields(), **exchange.call.fields, **(body.fields or {})}
        if is_chunked := body.length is None:
            fields["Transfer-Encoding"] = "chunked"
        else:
            fields["Content-Length"] = str(body.length)
        channel.request(exchange.head.decode().partition("\n")[0], fields)
        for block in body.blocks():
            channel.send(b"%x\r\n%b\r\n" % (len(block), bytes(block)) if is_chunked else block)
            self._note_progress(exchange)
        if is_chunked:
            channel.send(b"0\r\n\r\n")

    def _finish(self, exchange: Exchange, outcome: Outcome) -> None:
        if isinstance(outcome, Unreachable):
            self.is_open = False
        for channel in self._running.pop(exchange, ()):
            channel.shut_down()
        self._on_outcome(exchange, outcome)
        self._advance()
