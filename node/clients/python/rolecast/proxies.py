"""The forward proxies that the environment names, read as `urllib` reads them."""

from __future__ import annotations

import base64
import os
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from urllib.parse import unquote, urlsplit


@dataclass(frozen=True)
class Proxy:
    """An HTTP proxy, through which a program leaves its network."""

    variable: str
    """The variable that names it."""
    host: str
    port: int
    fields: dict[str, str] = field(repr=False)
    """What a request tells the proxy, and never the node."""

    def __str__(self) -> str:
        return f"the proxy in {self.variable}"


def proxy_for(scheme: str, authority: str) -> Proxy | None:
    """Find the proxy for a node, unless `no_proxy` exempts it. `ValueError` says it is unusable."""
    if not any(name.lower().endswith("_proxy") for name in os.environ):
        return None
    # Most programs have no proxy, and are spared the time for this import.
    from urllib import request

    # Unlike these, `getproxies` asks the system on macOS, which can crash a forked process.
    proxies = request.getproxies_environment()
    if scheme not in proxies or request.proxy_bypass_environment(authority, proxies):  # type: ignore[attr-defined]
        return None
    if any(_is_in_network(authority, entry.strip()) for entry in proxies.get("no", "").split(",")):
        return None
    variable = f"{scheme}_proxy"
    try:
        return _parse(variable, proxies[scheme])
    except ValueError:
        # Neither the value nor the parser's error is shown, because they may contain a password.
        raise ValueError(f"{variable} is no address such as http://proxy:3128") from None


def _is_in_network(authority: str, network: str) -> bool:
    """`urllib` compares only texts, while curl and Requests also take addresses and networks."""
    try:
        return ip_address(urlsplit(f"//{authority}").hostname or "") in ip_network(network, False)
    except ValueError:
        return False


def _parse(variable: str, url: str) -> Proxy:
    # A password may contain characters that would otherwise end the host.
    scheme, _, rest = url.partition("://") if "://" in url else ("http", "", url)
    credentials, _, location = rest.rpartition("@")
    parts = urlsplit(f"//{location}")
    if scheme.lower() != "http" or not parts.hostname:
        raise ValueError
    fields = {}
    user, _, password = credentials.partition(":")
    if user and password:
        encoded = base64.b64encode(f"{unquote(user)}:{unquote(password)}".encode()).decode()
        fields["Proxy-Authorization"] = f"Basic {encoded}"
    return Proxy(variable, parts.hostname, parts.port or 80, fields)
