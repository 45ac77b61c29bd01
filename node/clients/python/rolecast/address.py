"""Where a node is."""

from __future__ import annotations

import copy
import socket
import ssl
from typing import Any
from urllib.parse import quote, urlsplit

from .errors import NotSent, Unreachable, reason_of
from .greenlets import sockets


class Address:
    """The address of a node: `http://127.0.0.1:7480`, `https://[2001:db8::1]:7480/mesh`."""

    place: tuple[Any, ...] = ()
    """After `resolve`: one of the results of `getaddrinfo`."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url if "://" in url else f"http://{url}")
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError(f"{url!r} is no address such as http://127.0.0.1:7480")
        if parts.username is not None or parts.query or parts.fragment:
            raise ValueError(f"{url!r} has more than a host, a port and a path; use token=...")
        self.is_https = parts.scheme == "https"
        self.host = parts.hostname
        self.port = parts.port or (443 if self.is_https else 80)
        self.path = quote(parts.path.rstrip("/"), safe="/%:@!$&'()*+,;=")

    def __str__(self) -> str:
        return f"{'https' if self.is_https else 'http'}://{self.authority}{self.path}"

    @property
    def authority(self) -> str:
        """The host and the port."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def resolve(self) -> list[Address]:
        """Give a copy for each IP address of its host, since each may be another node. It blocks."""
        resolved = []
        for place in sockets().getaddrinfo(self.host, self.port, 0, socket.SOCK_STREAM):
            resolved.append(address := copy.copy(self))
            address.place = place
        return resolved

    def unreachable(self, error: BaseException) -> NotSent:
        """Explain why no connection could be opened, and what to do about it."""
        if isinstance(error, ssl.SSLCertVerificationError):
            return NotSent(
                f"the certificate of {self} is not trusted ({error.verify_message}); if it is its "
                "own, name it: Mesh(..., tls=ssl.create_default_context(cafile=...))",
                type="certificate",
            )
        reason = reason_of(error)
        if isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLEOFError):
            detail = f"{self} does not speak HTTPS ({reason}); try http://"
            is_plain = getattr(error, "reason", None) == "WRONG_VERSION_NUMBER"
            return Unreachable(detail, type="foreign" if is_plain else "unreachable")
        return Unreachable(
            f"no node answers at {self} ({reason}), and nothing was sent; "
            f"start one with `rolecast node --http {self.authority}`, or with `rolecast dev`",
            type="unreachable",
        )
