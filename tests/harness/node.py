"""A node of the command under test."""

import http.client
import json
import signal
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from .lab import HOST, Lab
from .process import Process
from .waiting import PATIENCE_S, eventually


@dataclass(frozen=True)
class Response:
    """The answer to an HTTP request."""

    status: int
    text: str

    def json(self) -> Any:
        """Decode the body."""
        return json.loads(self.text)


class Node:
    """`rolecast node` with HTTP on loopback. It keeps its id and its ports when it restarts.

    It gets the `flags`, and joins the node `seed`. The words `before` wrap its command, as in
    `["prlimit", "--nofile=200"]`. With a `token`, it requires that token and `call` presents it.
    """

    process: Process
    id: str

    def __init__(
        self,
        lab: Lab,
        *flags: object,
        name: str = "node",
        seed: "Node | None" = None,
        token: str | None = None,
        before: Sequence[str] = (),
    ) -> None:
        self.name = name
        self.port = lab.port()
        self.url = f"http://{HOST}:{self.port}"
        self.address = f"{HOST}:{lab.port()}"
        secret = ["--secret-file", str(lab.secret())]
        self.joining = [*secret, "--listen", f"{HOST}:0", "--seed", self.address]
        """The flags with which another command joins this node."""
        self._lab = lab
        self._token = token
        self._command = [*before, lab.rolecast, "node", "--json", *flags, *secret]
        self._command += ["--listen", self.address, "--http", f"{HOST}:{self.port}"]
        self._command += ["--state-dir", f"state-{self.port}"]
        if seed is not None:
            self._command += ["--seed", seed.address]
        if token is not None:
            self._command += ["--http-token-file", lab.write(f"token-{self.port}", token)]

    def start(self) -> "Node":
        """Start the process, and wait until it serves HTTP."""
        self.process = self._lab.start(*self._command, name=self.name)
        self.id = self.process.event("started")["node"]
        self._await_success("/healthz")
        return self

    def await_ready(self) -> None:
        """Wait until the node reports that it is ready."""
        self._await_success("/readyz")

    def stop(self, number: int = signal.SIGTERM) -> int:
        """End the process with a signal, and return its exit code."""
        return self.process.stop(number)

    def call(
        self, request: str, body: str = "", headers: Mapping[str, str] | None = None
    ) -> Response:
        """Make a request such as `GET /v1/node` once, without any client under test."""
        method, path = request.split()
        fields = {name: value.encode() for name, value in (headers or {}).items()}
        if self._token is not None:
            fields["Authorization"] = f"Bearer {self._token}".encode()
        with closing(http.client.HTTPConnection(HOST, self.port, PATIENCE_S)) as connection:
            connection.request(method, path, body.encode(), fields)
            response = connection.getresponse()
            return Response(response.status, response.read().decode(errors="replace"))

    def _await_success(self, path: str) -> None:
        def succeeds() -> bool:
            if self.process.code is not None:
                raise self.process.failure(f"exited with code {self.process.code}")
            return self.call(f"GET {path}").status == 200

        eventually(succeeds, f"{path} of {self.name}", despite=ConnectionError)
