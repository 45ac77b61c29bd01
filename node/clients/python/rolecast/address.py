"""Where a node is."""

from __future__ import annotations

import copy
import ipaddress
import socket
import ssl
from typing import Any
from urllib.parse import quote, urlsplit

from .errors import NotSent, Unreachable, reason_of
from .greenlets import sockets
from .proxies import Proxy, proxy_for


class Address:
    """The address of a node: `http://127.0.0.1:7480`, `https://[2001:db8::1]:7480/mesh`."""

    place: tuple[Any, ...] = ()
    """After `resolve`: one of the results of `getaddrinfo`."""

    proxy: Proxy | None = None
    """The forward proxy through which it is reached, to which `place` then belongs."""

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

    @property
    def route(self) -> tuple[Any, ...]:
        """After `resolve`: where it leads. One proxy leads to many nodes."""
        return self.place if self.proxy is None else (self.place, self.authority)

    @property
    def is_loopback(self) -> bool:
        """Whether it is known to be on this machine, where a proxy cannot reach it."""
        host = self.place[4][0] if self.place and self.proxy is None else self.host
        try:
            ip = ipaddress.ip_address(host)
        except ValueError:
            return f".{host}".removesuffix(".").endswith(".localhost")
        ip = getattr(ip, "ipv4_mapped", None) or ip
        return ip.is_loopback or ip.is_unspecified

    def http_host(self, *, needs_port: bool = False) -> str:
        """Name it as `http.client` does: in ASCII, and without a zone or the scheme's own port."""
        if ":" in self.host:
            host = f"[{self.host.partition('%')[0]}]"
        else:
            host = self.host if self.host.isascii() else self.host.encode("idna").decode()
        has_usual_port = self.port == (443 if self.is_https else 80)
        return host if has_usual_port and not needs_port else f"{host}:{self.port}"

    def through_proxy(self) -> Address | None:
        """Give a copy that uses the environment's proxy, if there is one for it; see `proxy_for`."""
        address = copy.copy(self)
        address.proxy = proxy_for("https" if self.is_https else "http", self.authority)
        return address if address.proxy else None

    def resolve(self) -> list[Address]:
        """Give a copy for each IP address of its host, since each may be another node. It blocks."""
        resolved = []
        first_hop = self.proxy or self
        for place in sockets().getaddrinfo(first_hop.host, first_hop.port, 0, socket.SOCK_STREAM):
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
        if self.proxy is not None:
            detail = f"{self.proxy} does not lead to a node at {self} ({reason})"
            return Unreachable(f"{detail}, and nothing was sent", type="unreachable")
        return Unreachable(
            f"no node answers at {self} ({reason}), and nothing was sent; "
            f"start one with `rolecast node --http {self.authority}`, or with `rolecast dev`",
            type="unreachable",
        )
