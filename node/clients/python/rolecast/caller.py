"""Makes calls on blocking connections."""

from __future__ import annotations

import os
import threading
import time
from http.client import (
    BadStatusLine,
    HTTPConnection,
    HTTPException,
    HTTPResponse,
    RemoteDisconnected,
)
from typing import TypeVar

from . import operations
from .calls import Answer, Call, Endpoint, Steps, may_repeat
from .connection import Connections, Interrupt
from .errors import RolecastError
from .payload import Body
from .pool import Permit, Quota, quotas

T = TypeVar("T")


class Caller:
    """Calls one node. Threads may share it."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.connections = Connections(endpoint.address, endpoint.tls)
        self._reset_quotas()

    def run(self, steps: Steps[T], interrupt: Interrupt | None = None) -> T:
        """Make the calls of an operation, and give its result."""
        try:
            call = next(steps)
            while True:
                try:
                    if call.pause:
                        time.sleep(call.pause)
                    answer = self.call(call, interrupt=interrupt)
                except BaseException as error:
                    call = steps.throw(error)
                else:
                    call = steps.send(answer)
        except StopIteration as end:
            result: T = end.value
            return result

    def call(
        self, call: Call, body: Body | None = None, interrupt: Interrupt | None = None
    ) -> Answer:
        """Send a request and wait for the answer; errors say whether anything may have arrived.

        It is sent again for a short while if nothing has arrived, and the node may be back soon.
        """
        body, began = body or call.body, time.monotonic()
        if call.kind is None:
            return self._call_with_retries(call, body, interrupt, began)
        if self._process != os.getpid():
            self._reset_quotas()
        lock, quota, permit = self._lock, self._quotas[call.kind], Permit(call.destination)
        try:
            if self._wait_for(quota, permit, call):
                call = call.after_waiting(time.monotonic() - began)
            return self._call_with_retries(call, body, interrupt, began)
        finally:
            with lock:
                quota.release(permit)

    def reply(self, request: int, body: Body) -> bool:
        """Answer a request; say whether the node took the reply."""
        return self.run(operations.reply(self.endpoint, request, body))

    def broken(self, error: BaseException) -> RolecastError:
        """Make the error for an answer that could not be read."""
        if isinstance(error, BadStatusLine) and not isinstance(error, RemoteDisconnected):
            return self.endpoint.foreign("it does not speak HTTP")
        return self.endpoint.unanswered(error)

    def _reset_quotas(self) -> None:
        """Start with all connections free. The calls of a parent do not go on in its forked child."""
        # Reentrant, because finalizers and signal handlers run between any two statements.
        self._lock = threading.RLock()
        self._quotas = quotas()
        self._process = os.getpid()

    def _wait_for(self, quota: Quota, permit: Permit, call: Call) -> bool:
        """Block until a permit is granted; say whether the call had to wait."""
        with self._lock:
            quota.request(permit)
            if permit.is_granted:
                return False
            granted = threading.Event()
            permit.wake = granted.set
        if not granted.wait(call.queued_max):
            raise self.endpoint.crowded(call)
        return True

    def _call_with_retries(
        self, call: Call, body: Body | None, interrupt: Interrupt | None, began: float
    ) -> Answer:
        retry = self.endpoint.retry(call, began)
        while True:
            try:
                return self._call_once(call, body, interrupt)
            except RolecastError as error:
                if not may_repeat(call, body, error):
                    raise
                pause = retry.pause_after(error)
            time.sleep(pause)

    def _call_once(self, call: Call, body: Body | None, interrupt: Interrupt | None) -> Answer:
        connection = self.connections.take(call.connect_within)
        stays_open = False
        try:
            connection.sock.settimeout(call.silence_max)
            cut_off = self._send(connection, call, body)
            if interrupt is not None:
                interrupt.watch(connection.sock)
            try:
                with connection.getresponse() as response:
                    answer = answer_of(response, response.read())
            except (OSError, HTTPException) as error:
                raise cut_off or self.broken(error) from error
            stays_open = cut_off is None and not response.will_close
        finally:
            if (interrupt is None or interrupt.unwatch()) and stays_open:
                self.connections.give_back(connection)
            else:
                # Also after Ctrl-C: the answer to this call must not be taken for that to the next.
                connection.close()
        if answer.status >= 300:
            raise answer.error()
        return answer

    def _send(
        self, connection: HTTPConnection, call: Call, body: Body | None
    ) -> RolecastError | None:
        """Send a request; an error is what it comes to unless the node has answered early."""
        headers = self.endpoint.headers(call.accept)
        content = None
        if body is not None:
            content = body.blocks() if body.data is None else body.data
            if body.fields:
                headers.update(body.fields)
            if body.length is not None:
                headers["Content-Length"] = str(body.length)
        elif call.method == "POST":
            headers["Content-Length"] = "0"
        try:
            connection.request(call.method, self.endpoint.target(call), content, headers)
        except OSError as error:
            if body is not None and body.problem is error:
                raise
            cut_off = self.endpoint.unfinished(body, error)
            if isinstance(error, TimeoutError):
                raise cut_off from error
            return cut_off
        return None


def answer_of(response: HTTPResponse, body: bytes) -> Answer:
    """Make an answer of a response and its body."""
    return Answer(response.status, {k.lower(): v for k, v in response.headers.items()}, body)
