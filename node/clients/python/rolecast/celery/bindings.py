"""The bindings of stored queues, which the keepers hold so that every publisher knows them."""

from __future__ import annotations

import hashlib
import logging
import time
from dataclasses import asdict, dataclass
from math import inf

from .. import Mesh, RolecastError
from .urls import FOR_EVER_S, Location

logger = logging.getLogger("rolecast")

# How long a transient message can miss a queue that another process has just bound.
_CACHED_S = 5.0


@dataclass(frozen=True)
class Binding:
    """It leads the messages of an exchange with matching routing keys into a queue."""

    exchange: str
    type: str
    routing_key: str
    queue: str

    @property
    def key(self) -> str:
        """Its key among the bindings of its exchange, which is short whatever the names."""
        return hashlib.sha256(repr((self.routing_key, self.queue)).encode()).hexdigest()


class Bindings:
    """Each exchange has a role with a kept message for each binding."""

    def __init__(self, mesh: Mesh, location: Location) -> None:
        self._mesh = mesh
        self._location = location
        self._cached: dict[str, tuple[float, list[Binding]]] = {}

    def add(self, binding: Binding) -> None:
        """Store a binding, unless it is stored: a worker has to start when the store is full."""
        role, key = self._role(binding.exchange), binding.key
        stored = self._mesh.kept(role).last(key)
        if stored is None or stored.json() != asdict(binding):
            self._mesh.send(
                role,
                json=asdict(binding),
                headers={"binding": key},
                keep=FOR_EVER_S,
                key=key,
                replace=True,
            )
        self._cached.pop(binding.exchange, None)

    def remove(self, binding: Binding) -> None:
        """Remove a binding, if it is stored."""
        self._mesh.kept(self._role(binding.exchange)).purge(where={"binding": binding.key})
        self._cached.pop(binding.exchange, None)

    def current(self, exchange: str) -> list[Binding]:
        """Read the bindings of an exchange."""
        return [Binding(**kept.json()) for kept in self._mesh.kept(self._role(exchange)).read()]

    def recent(self, exchange: str) -> list[Binding]:
        """Give those of a few seconds ago, so that events and remote control need no keepers."""
        read_at, bindings = self._cached.get(exchange, (-inf, []))
        if time.monotonic() > read_at + _CACHED_S:
            try:
                bindings = self.current(exchange)
            except RolecastError as error:
                logger.warning("the bindings of %s may be out of date: %s", exchange, error)
            self._cached[exchange] = (time.monotonic(), bindings)
        return bindings

    def _role(self, exchange: str) -> str:
        return self._location.role("bindings", exchange)
