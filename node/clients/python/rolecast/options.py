"""The types of options. A call carries its options as text, so the node cannot check those."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import date, timedelta
from typing import NamedTuple, SupportsFloat, SupportsIndex


class _Kind(NamedTuple):
    """What an option takes besides None."""

    described: str
    types: tuple[type, ...]


# The built-in types come first, because testing for a protocol, as NumPy's numbers need, is slow.
_DURATION = (int, float, str, timedelta, SupportsFloat)
_KINDS = {
    name: kind
    for names, kind in [
        (
            "id key message_key group part to order site host prefer_site sticky queue cron zone "
            "kept_as consumer credential_id program token",
            _Kind("a str", (str,)),
        ),
        (
            "ack pattern exact service replace history reschedule free_id wait unique release "
            "in_order skip_missed overlap finished dead dry_run shuffle drain_on_sigterm",
            _Kind("True or False", (bool,)),
        ),
        (
            "priority attempts parts instance position seats seat",
            _Kind("an int", (int, SupportsIndex)),
        ),
        ("start bytes_max", _Kind("an int or a str", (int, str, SupportsIndex))),
        ("rate send_rate", _Kind("a number or a str", (int, float, str, SupportsFloat))),
        (
            "timeout deadline keep keep_results lease every older valid_for",
            _Kind("seconds, a timedelta or a str", _DURATION),
        ),
        ("delay since", _Kind("seconds, a timedelta, a datetime or a str", (date, *_DURATION))),
        ("back_off", _Kind("a duration or a pair of durations", (tuple, list, *_DURATION))),
    ]
    for name in names.split()
}
# These have checks of their own.
_CHECKED_ELSEWHERE = frozenset({"payload", "json", "headers", "where"})


def check_keywords(function: str, given: Mapping[str, object], known: type) -> None:
    """Refuse a keyword argument that a `TypedDict` lacks, or that has the wrong type."""
    if unknown := given.keys() - known.__annotations__.keys():
        raise TypeError(f"{function}() got an unexpected keyword argument {min(unknown)!r}")
    check_types(**given)


def check_types(**given: object) -> None:
    """Raise a `TypeError` for an argument that has the wrong type. None means that it is left out."""
    for name, value in given.items():
        if value is None or name in _CHECKED_ELSEWHERE:
            continue
        described, types = _KINDS[name]
        # Python counts a bool as an int.
        if not (bool in types if isinstance(value, bool) else isinstance(value, types)):
            raise TypeError(f"{name} must be {described}, not {type(value).__name__}")
