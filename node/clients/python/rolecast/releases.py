"""The release of this client, and the releases of the node that it works with."""

from __future__ import annotations

import re

from .address import Address
from .errors import NotSent, RolecastError

RELEASE = "0.2.0"
_NODE_RELEASE_MIN = "0.2.0"


def check_node_release(address: Address, release: str) -> None:
    """Refuse a node whose hello names a release that is too old for this client."""
    if _numbers_of(release) < _numbers_of(_NODE_RELEASE_MIN):
        detail = (
            f"the node at {address} runs release {release}, but this client of release {RELEASE} "
            f"needs {_NODE_RELEASE_MIN} or later: upgrade the nodes before their clients"
        )
        raise NotSent(detail, type="needs-upgrade")


def refusal_of(address: Address, error: RolecastError) -> RolecastError:
    """Explain the answer of a node that has no route for connections, and so sends no hello."""
    if error.type != "not-found":
        return error
    detail = (
        f"the node at {address} runs a release before 0.1.4, but this client of release {RELEASE} "
        f"needs {_NODE_RELEASE_MIN} or later: upgrade the nodes before their clients, "
        f"or check the address ({error.detail})"
    )
    return NotSent(detail, type="needs-upgrade")


def _numbers_of(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", release)[:3]]
