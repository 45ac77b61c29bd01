"""Warnings about wildcards that do not work as they do in NATS, MQTT or RabbitMQ."""

from __future__ import annotations

import logging
import re
from functools import lru_cache

logger = logging.getLogger("rolecast")

_FOREIGN = re.compile(r"(?<![^:/.])[>#+](?![^:/.])")


def warn_of_foreign_wildcard(role: str) -> None:
    """Log a warning, once, if a segment of the name is `>`, `#` or `+`."""
    if found := _FOREIGN.search(role):
        _warn(role[: found.start()], found.group())


@lru_cache(maxsize=1024)
def warn_of_published_pattern(pattern: str) -> None:
    """Log a warning, once, for a message to a pattern that has reached no receiver."""
    logger.warning(
        "a message to %r was dropped: a pattern reaches only roles that have a holder, and not "
        "the listeners of other patterns, such as visitors",
        pattern,
    )


@lru_cache(maxsize=1024)
def _warn(prefix: str, wildcard: str) -> None:
    instead = f"{prefix + '*'!r} matches every role with that prefix"
    logger.warning(
        "%r is an ordinary character in the role %r, and the only wildcard is a '*' at the end: %s",
        wildcard,
        prefix + wildcard,
        instead if prefix else "a pattern needs a prefix, as in 'orders:*'",
    )
