"""The mesh and the namespace that a URL names: `rolecast://:TOKEN@HOST:PORT/NAMESPACE`."""

from __future__ import annotations

import hashlib
import os
import re
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from kombu.utils.url import parse_url

from .. import Mesh

FOR_EVER_S = 10 * 365 * 24 * 3600
"""The time to live of what should not expire."""

PATIENCE_S = 4.0
"""Celery's default of `broker_connection_timeout`."""

_ROLE_BYTES_MAX = 108
_KEY_BYTES_MAX = 256
_NOT_IN_KEYS = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_NOT_IN_ROLES = re.compile(rf"{_NOT_IN_KEYS.pattern}|[\s*]")
_DEFAULT_PORT = 7480
_SCHEMES = {"rolecast": "http", "rolecasts": "https"}
_PARTS = {"transport", "hostname", "port", "userid", "password", "virtual_host", "ssl"}


@dataclass(frozen=True)
class Location:
    """Where an application has its queues or its results."""

    addresses: tuple[str, ...]
    """Without any, the client uses `ROLECAST_URL` and `ROLECAST_TOKEN`."""
    token: str | None
    ca_file: str | None
    namespace: str

    @classmethod
    def of_urls(cls, urls: Sequence[str], tls: object = None) -> Location:
        """Read the URLs of several nodes of one mesh."""
        return cls.of_parts([parse_url(url) for url in urls], tls)

    @classmethod
    def of_parts(cls, nodes: Sequence[Mapping[str, Any]], tls: object = None) -> Location:
        """Read what kombu makes of such URLs. `tls` is the value of `broker_use_ssl`."""
        first = nodes[0]
        tls = first.get("ssl") or tls
        if not first["hostname"] and (tls or first["transport"] != "rolecast"):
            raise ValueError("with TLS, name the node as in rolecasts://HOST:PORT")
        return cls(
            addresses=tuple(_address_of(node, bool(tls)) for node in nodes if node["hostname"]),
            token=first["password"] or None,
            ca_file=_ca_file_of(tls) if isinstance(tls, Mapping) else None,
            namespace=(first["virtual_host"] or "").strip("/") or "celery",
        )

    def role(self, kind: str, name: object) -> str:
        """Name the role for a queue, an exchange and so on."""
        return _fitted(f"{self.namespace}:{kind}:{name}", _NOT_IN_ROLES, _ROLE_BYTES_MAX)

    def mesh(self, patience: float, shuffle: bool) -> Mesh:
        """Give a client, which all threads share."""
        # The variables change between the tests of a program.
        environment = os.environ.get("ROLECAST_URL"), os.environ.get("ROLECAST_TOKEN")
        return _mesh(self.addresses, self.token, self.ca_file, patience, shuffle, environment)


def stored_key(key: str) -> str:
    """Give the key under which the store takes a value."""
    return _fitted(key, _NOT_IN_KEYS, _KEY_BYTES_MAX)


def _fitted(name: str, forbidden: re.Pattern[str], bytes_max: int) -> str:
    """Give a name as it is, or else the beginning of its valid form and a hash."""
    valid = forbidden.sub("_", name)
    if name == valid and len(name.encode()) <= bytes_max:
        return name
    suffix = f"~{hashlib.sha256(name.encode()).hexdigest()[:16]}"
    return valid.encode()[: bytes_max - len(suffix)].decode(errors="ignore") + suffix


@cache
def _mesh(
    addresses: tuple[str, ...],
    token: str | None,
    ca_file: str | None,
    patience: float,
    shuffle: bool,
    _environment: tuple[str | None, str | None],
) -> Mesh:
    tls = ssl.create_default_context(cafile=ca_file) if ca_file else None
    return Mesh(addresses or None, shuffle=shuffle, token=token, tls=tls, patience=patience)


def _address_of(node: Mapping[str, Any], has_tls: bool) -> str:
    if node["transport"] not in _SCHEMES:
        raise ValueError("begin the URL of each node with rolecast:// or rolecasts://")
    if node["userid"]:
        raise ValueError("a node has no users: write the token as in rolecast://:TOKEN@HOST")
    if unknown := node.keys() - _PARTS:
        raise ValueError(f"remove {min(unknown)} from the URL, which takes only ssl_ca_certs")
    scheme = "https" if has_tls else _SCHEMES[node["transport"]]
    host = f"[{node['hostname']}]" if ":" in node["hostname"] else node["hostname"]
    return f"{scheme}://{host}:{node['port'] or _DEFAULT_PORT}"


def _ca_file_of(tls: Mapping[str, Any]) -> str | None:
    options = {name.removeprefix("ssl_"): value for name, value in tls.items()}
    ca_file: str | None = options.pop("ca_certs", None)
    if options.get("cert_reqs") == ssl.CERT_REQUIRED:
        del options["cert_reqs"]
    if options:
        raise ValueError(
            f"remove the TLS option {min(options)}: the node's certificate is always verified, "
            "and ca_certs names the file of its authority"
        )
    return ca_file
