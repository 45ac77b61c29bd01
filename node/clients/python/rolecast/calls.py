"""Calls to a node: a request, its answer, and what is done when there is none."""

from __future__ import annotations

import json
import logging
import ssl
import time
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException, HTTPMessage
from typing import Any
from urllib.parse import quote, urlencode

from .connection import Address, Connections
from .errors import MayHaveArrived, NotSent, RolecastError, error_of
from .payload import Body, Payload
from .retry import Retry

logger = logging.getLogger("rolecast")

# The node's own answer that the time is over comes first.
_GRACE_S = 10.0
# A node passes on longer bodies before it has all of them.
_PASSED_ON_WHOLE_BYTES = 64 * 1024
# What was to be answered or ended is not there any more.
_GONE = {404, 409}


@dataclass
class Call:
    """A request to a node."""

    method: str
    path: str
    query: dict[str, str | int | float | bool | None] = field(default_factory=dict)
    """What stands behind the `?`, but for None."""
    body: Body | None = None
    accept: str = "*/*"
    timeout: float | None = None
    """How many seconds the node may take; None is as long as it lives."""
    patience: float | None = None
    """For how many seconds it is tried again; None is as long as the caller says."""
    is_repeatable: bool = False
    """Whether it may arrive twice without harm."""


@dataclass
class Answer:
    """What a node answered."""

    status: int
    headers: HTTPMessage
    body: bytes


class Caller:
    """Calls one node. Threads may share it."""

    def __init__(
        self, url: str, token: str | None, patience: float, tls: ssl.SSLContext | None
    ) -> None:
        self.address = Address(url)
        self.connections = Connections(self.address, tls)
        self.patience = patience
        self.is_supervised = False
        """Whether a daemon has given this program the address, which is then known to be right."""
        self._headers = {"User-Agent": "rolecast-python"}
        if token is not None:
            self._headers["Authorization"] = f"Bearer {token.strip()}"

    def call(self, call: Call) -> Answer:
        """Send a request and wait for the answer; errors say whether anything may have arrived.

        It is sent again for a short while if nothing has arrived, and the node may be back soon.
        """
        patience = self.patience if call.patience is None else call.patience
        retry = Retry(f"{call.method} {call.path}", patience)
        while True:
            try:
                return self._call_once(call)
            except RolecastError as error:
                may_repeat = call.is_repeatable or not error.may_have_arrived
                if not may_repeat or (call.body and not call.body.is_repeatable):
                    raise
                pause = retry.pause_after(error)
            time.sleep(pause)

    def json(self, path: str, timeout: float) -> Any:
        """Get a JSON document."""
        call = Call("GET", path, accept="application/json", timeout=timeout, is_repeatable=True)
        return self.parse(self.call(call))

    def parse(self, answer: Answer) -> Any:
        """Read an answer that is JSON."""
        try:
            return json.loads(answer.body)
        except ValueError as error:
            detail = f"what answers at {self.address} is no Rolecast node: it does not send JSON"
            raise MayHaveArrived(detail, type="foreign", status=answer.status) from error

    def tell(self, path: str, payload: Payload, timeout: float | None, what: str) -> bool:
        """Bring the node a reply or a result; say whether it took it.

        A program that serves others goes on when one of them is gone, or the node has restarted:
        that is logged, and not raised.
        """
        body = Body(payload)
        patience = None if timeout is None else min(timeout, self.patience)
        call = Call("POST", path, body=body, timeout=timeout, is_repeatable=True, patience=patience)
        try:
            self.call(call)
        except RolecastError as error:
            if error.status in _GONE or error.is_temporary:
                logger.warning("%s is of no use any more: %s", what, error)
                return False
            raise
        return True

    def target(self, call: Call) -> str:
        """Give the path of a request as it is sent."""
        query = {name: _text(value) for name, value in call.query.items() if value is not None}
        return f"{self.address.path}{call.path}{'?' if query else ''}{urlencode(query)}"

    def headers(self, accept: str) -> dict[str, str]:
        """Give what every request has to say."""
        return {**self._headers, "Accept": accept}

    def _call_once(self, call: Call) -> Answer:
        connection = self.connections.take()
        try:
            answer, stays_open = self._exchange(connection, call)
        except BaseException:
            # Also after Ctrl-C: the answer to this call must not be taken for that to the next.
            connection.close()
            raise
        if stays_open:
            self.connections.give_back(connection)
        else:
            connection.close()
        if answer.status >= 300:
            content_type = answer.headers.get("Content-Type", "")
            raise error_of(answer.status, content_type, answer.body)
        return answer

    def _exchange(self, connection: HTTPConnection, call: Call) -> tuple[Answer, bool]:
        timeout = call.timeout
        connection.sock.settimeout(None if timeout is None else timeout + min(timeout, _GRACE_S))
        cut_off = self._send(connection, call)
        try:
            response = connection.getresponse()
            body = response.read()
        except (OSError, HTTPException) as error:
            if cut_off is not None:
                raise cut_off from error
            reason = str(error) or type(error).__name__
            raise MayHaveArrived(
                f"{self.address} broke off without an answer ({reason}); what was sent may have "
                "arrived",
                type="cut-off",
            ) from error
        answer = Answer(response.status, response.headers, body)
        return answer, cut_off is None and not response.will_close

    def _send(self, connection: HTTPConnection, call: Call) -> RolecastError | None:
        """Send a request; an error is what it comes to unless the node has answered early."""
        headers = self.headers(call.accept)
        content = None
        if call.body is not None:
            content = call.body.content()
            if call.body.length is not None:
                headers["Content-Length"] = str(call.body.length)
        elif call.method == "POST":
            headers["Content-Length"] = "0"
        try:
            connection.request(call.method, self.target(call), content, headers)
        except OSError as error:
            if call.body is not None and call.body.problem is error:
                raise
            length = 0 if call.body is None else call.body.length
            was_short = length is not None and length <= _PASSED_ON_WHOLE_BYTES
            kind = NotSent if was_short else MayHaveArrived
            reason = error.strerror or str(error)
            cut_off = kind(f"{self.address} broke off in the middle ({reason})", type="cut-off")
            if isinstance(error, TimeoutError):
                raise cut_off from error
            return cut_off
        return None


def segment(name: str) -> str:
    """Escape a name, of a role or a queue, as one part of a path."""
    if not isinstance(name, str) or not name:
        raise ValueError(f"a role or queue has a name, and not {name!r}")
    return quote(name, safe="")


def _text(value: str | int | float | bool | None) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        # Never with an exponent.
        return f"{value:.3f}"
    return str(value)
