"""Durations and dates, as `docs/reference/times.md` lists them."""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import date, datetime, time, timedelta, timezone
from math import inf
from typing import SupportsFloat, TypeAlias, overload

Seconds: TypeAlias = float | str | timedelta
"""A duration: a number of seconds, a `timedelta`, or a text such as `"1h30m"` or `"2 weeks"`."""

Moment: TypeAlias = Seconds | date
"""A duration from now, a `datetime`, or an ISO date. Without a zone, it is local time."""

BackOff: TypeAlias = tuple[Seconds, Seconds] | Seconds
"""The first pause and the longest one, also as in `"1s..10m"`, or one constant pause."""

_UNIT_S = {
    name: seconds
    for names, seconds in [
        ("w wk wks week weeks", 604_800.0),
        ("d day days", 86_400.0),
        ("h hr hrs hour hours", 3_600.0),
        ("m min mins minute minutes", 60.0),
        ("s sec secs second seconds", 1.0),
        ("ms msec msecs milli millis millisecond milliseconds", 1e-3),
        ("us µs usec usecs micro micros microsecond microseconds", 1e-6),
        ("ns nsec nsecs nano nanos nanosecond nanoseconds", 1e-9),
    ]
    for name in names.split()
}
_EXPECTED = 'seconds, a timedelta, or a text in units up to weeks such as "1h30m"'
_NUMBER = r"(?:\d+(?:\.\d*)?|\.\d+)"
_TERM = re.compile(rf"({_NUMBER})\s*([A-Za-zµ]+)(?:,\s)?\s*")
_CLOCK = re.compile(rf"(\d+):(\d+):({_NUMBER})$")
# A month, which would be an M before the T, has no fixed length.
_ISO_DURATION = re.compile(r"P([\dWD]*)(?:T([\d.HMS]+))?")
_LOCAL_DATE = re.compile(
    r"(19[7-9]\d|20\d\d|\d{4}(?=-))-?([0-3]\d)-?([0-3]\d)"
    r"(?:[T ](\d\d)(?::?(\d\d)(?::?(\d\d(?:\.\d+)?))?)?)?",
    re.IGNORECASE,
)


@overload
def seconds_of(duration: Seconds) -> float: ...
@overload
def seconds_of(duration: Seconds | None) -> float | None: ...
def seconds_of(duration: Seconds | None) -> float | None:
    """Convert a duration to seconds, and raise a `ValueError` or a `TypeError` if it is none."""
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, bool):
        raise TypeError(f"a duration is {_EXPECTED}, not {duration!r}")
    if duration is None or isinstance(duration, int | float):
        return duration
    is_text = isinstance(duration, str)
    if is_text and (seconds := _parse_duration(duration.strip())) is not None:
        return seconds
    # Such as a `Decimal`, or a number of NumPy.
    if not is_text and isinstance(duration, SupportsFloat):
        return float(duration)
    raise (ValueError if is_text else TypeError)(f"a duration is {_EXPECTED}, not {duration!r}")


def range_of(back_off: BackOff | None) -> str | None:
    """Write a back-off as a parameter."""
    if back_off is None:
        return None
    pauses: list[Seconds]
    if isinstance(back_off, str):
        pauses = [*back_off.split("..")]
    else:
        pauses = [*back_off] if isinstance(back_off, Iterable) else [back_off]
    if len(pauses) not in (1, 2):
        raise ValueError(f"a back-off is the first pause and the longest one, not {back_off!r}")
    return f"{seconds_of(pauses[0]):f}..{seconds_of(pauses[-1]):f}"


def delay_of(delay: Moment | None) -> Seconds | None:
    """Give a delay as the node reads it. One that has passed, as `due - now` may have, is zero."""
    if isinstance(delay, int | float | timedelta) and seconds_of(delay) < 0:
        return 0.0
    return moment_of(delay)


def moment_of(moment: Moment | None) -> Seconds | None:
    """Give a point in time as the node reads it, which does not know this machine's zone."""
    if isinstance(moment, str) and (local := _LOCAL_DATE.fullmatch(moment.strip())):
        year, month, day, hour, minute = (int(field or 0) for field in local.groups()[:5])
        moment = datetime(year, month, day, hour, minute) + timedelta(seconds=float(local[6] or 0))
    if isinstance(moment, date):
        exact = moment if isinstance(moment, datetime) else datetime.combine(moment, time())
        return exact.astimezone(timezone.utc).isoformat()
    # With a fraction, the node takes no number for a date.
    return float(moment) if isinstance(moment, int) else moment


def _parse_duration(text: str) -> float | None:
    if re.fullmatch(_NUMBER, text):
        return float(text)
    if iso := _ISO_DURATION.fullmatch(text):
        text = "".join(iso.groups("")).lower()
    text = _CLOCK.sub(r"\1h\2m\3s", text)
    if not text or _TERM.sub("", text):
        return None
    total_s, previous_unit_s = 0.0, inf
    for count, unit in _TERM.findall(text):
        # For systemd, M is a month.
        unit_s = inf if unit == "M" else _UNIT_S.get(unit.lower(), inf)
        if unit_s >= previous_unit_s:
            return None
        total_s += float(count) * unit_s
        previous_unit_s = unit_s
    return total_s
