"""What the blocking `Mesh` and the asyncio `Mesh` have in common."""

from __future__ import annotations

import ssl
import weakref
from collections.abc import Sequence
from typing import Any, TypeVar

from .caller import Caller
from .calls import Call, Endpoint
from .jobs import Workers
from .operations import role_call
from .options import check_types
from .times import Seconds, seconds_of

S = TypeVar("S")


class BaseMesh:
    """The settings of a client, its workers, and its streams."""

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        shuffle: bool = False,
        token: str | None = None,
        timeout: Seconds | None = None,
        patience: Seconds | None = None,
        tls: ssl.SSLContext | None = None,
        proxy: bool | None = None,
        program: str | None = None,
        drain_on_sigterm: bool = True,
    ) -> None:
        check_types(
            shuffle=shuffle, token=token, program=program, drain_on_sigterm=drain_on_sigterm
        )
        self._endpoint = Endpoint(
            url, token, seconds_of(timeout), seconds_of(patience), tls, program, shuffle, proxy
        )
        self._blocking = Caller(self._endpoint)
        self._workers = Workers(drain_on_sigterm)
        self._streams: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def __repr__(self) -> str:
        return f"Mesh({self._endpoint.url!r})"

    def drain(self) -> None:
        """Have every `work` of this mesh finish its job and return, as SIGTERM does.

        It returns at once, and any thread or signal handler may call it.
        A `work` that is called afterwards takes no job.
        """
        self._workers.drain()

    def _track(self, stream: S) -> S:
        """Have `close` close a stream, unless the program has dropped it by then."""
        self._streams[id(stream)] = stream
        return stream

    def _open_streams(self) -> list[Any]:
        # Unlike an iteration, this lets other threads open streams meanwhile.
        return [stream for ref in self._streams.valuerefs() if (stream := ref()) is not None]

    def _role_call(self, role: str, resource: str, to: str | None, timeout: Seconds | None) -> Call:
        if timeout is not None:
            return role_call(role, resource, to, seconds_of(timeout), False)
        endpoint = self._endpoint
        return role_call(role, resource, to, endpoint.timeout, endpoint.has_default_timeout)
