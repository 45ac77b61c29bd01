"""The headers of messages and jobs, and how they travel as HTTP fields."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from urllib.parse import parse_qsl, urlencode

from .errors import NotSent

_HEADERS_MAX = 32
_BYTES_MAX = 8 * 1024

_CONTENT_TYPE = "content-type"
_JSON = "application/json"
# The node stores the group of a kept message as a header, which counts towards the limits.
_GROUP = "rolecast-group"
_LONGEST_GROUP = (_GROUP, "x" * 256)

_PREFIX = "rolecast-header-"
# Form-encoded headers, for what a field of its own would not carry exactly.
_ENCODED = "rolecast-headers"
_TRACE_CONTEXT = ("traceparent", "tracestate")
_TOKEN = re.compile(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+")
_NOT_TEXT = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


class Headers(Mapping[str, str]):
    """The headers that came with a payload. Names are case-insensitive, and listed in lower case."""

    __slots__ = ("_values",)

    def __init__(self, values: Mapping[str, str] | None = None) -> None:
        self._values = {name.lower(): value for name, value in (values or {}).items()}

    def __getitem__(self, name: str) -> str:
        return self._values[name.lower() if isinstance(name, str) else name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __hash__(self) -> int:
        return hash(frozenset(self._values.items()))

    def __repr__(self) -> str:
        return f"Headers({self._values!r})"


NO_HEADERS = Headers()


def to_fields(headers: Mapping[str, str]) -> dict[str, str]:
    """Check headers, and give the fields of a request for them."""
    _check_mapping("headers", headers)
    if len(headers) > _HEADERS_MAX:
        raise _refused(f"a message has at most {_HEADERS_MAX} headers, and not {len(headers)}")
    encoded: dict[str, str] = {}
    size = 0
    for given, value in headers.items():
        _check(given, value)
        name, data = given.lower(), value.encode()
        if name in encoded:
            raise _refused(f"the header {name} is given twice, and can have only one value")
        encoded[name] = value
        size += len(name) + len(data)
    if size > _BYTES_MAX:
        raise _refused(f"headers have at most {_BYTES_MAX} bytes together, and these have {size}")
    return {_ENCODED: urlencode(encoded)}


def check_headers(headers: Mapping[str, str]) -> None:
    """Check the name and the value of each header."""
    for name, value in headers.items():
        _check(name, value)


def json_field(headers: Mapping[str, str], group: str | None) -> dict[str, str]:
    """Give the field that marks JSON, unless these valid headers name a type or leave no room."""
    if any(name.lower() == _CONTENT_TYPE for name in headers):
        return {}
    together = [*headers.items(), (_CONTENT_TYPE, _JSON)]
    if group is not None:
        together.append((_GROUP, group))
    return {_PREFIX + _CONTENT_TYPE: _JSON} if _fit(together) else {}


def add_headers(headers: Mapping[str, str] | None, optional: Mapping[str, str]) -> dict[str, str]:
    """Give `headers` with those of `optional` that cannot make a send fail, for a tracer or the like.

    It leaves out one that is invalid, is set already, or has no room. It raises if `headers` is invalid.
    """
    if headers:
        to_fields(headers)
    together = {name.lower(): value for name, value in (headers or {}).items()}
    for given, value in optional.items():
        name = given.lower()
        if name in together or not _TOKEN.fullmatch(name) or _NOT_TEXT.search(value):
            continue
        if _fit([*together.items(), (name, value), (_CONTENT_TYPE, _JSON), _LONGEST_GROUP]):
            together[name] = value
    return together


def from_fields(fields: Mapping[str, str]) -> Headers:
    """Read the headers in the fields of a response, whose names are in lower case."""
    # Most have none, which this tells without a loop.
    names = "".join(fields)
    if "rolecast-header" not in names and "trace" not in names:
        return NO_HEADERS
    values = {
        name.removeprefix(_PREFIX): value.encode("latin-1").decode(errors="replace")
        for name, value in fields.items()
        if name.startswith(_PREFIX) or name in _TRACE_CONTEXT
    }
    values.update(parse_qsl(fields.get(_ENCODED, ""), keep_blank_values=True))
    return Headers(values)


def conditions_of(where: Mapping[str, str] | None) -> list[str]:
    """Check a filter, and give the values of the parameter `where`."""
    if where is None:
        return []
    _check_mapping("where", where)
    check_headers(where)
    return [f"{name}={value}" for name, value in where.items()]


def _fit(headers: list[tuple[str, str]]) -> bool:
    size = sum(len(name) + len(value.encode()) for name, value in headers)
    return len(headers) <= _HEADERS_MAX and size <= _BYTES_MAX


def _check_mapping(argument: str, given: object) -> None:
    if not hasattr(given, "items"):
        raise TypeError(
            f'{argument} must be a dict such as {{"region": "eu"}}, not {type(given).__name__}'
        )


def _check(name: object, value: object) -> None:
    if not isinstance(name, str) or not _TOKEN.fullmatch(name):
        raise _refused(
            f"{name!r:.70} is not a header name: use ASCII letters, digits and marks like '-' or '_'"
        )
    if not isinstance(value, str):
        raise _refused(f"the value of the header {name} must be a str, not {type(value).__name__}")
    if found := _NOT_TEXT.search(value):
        raise _refused(f"the value of the header {name} cannot contain the character {found[0]!r}")


def _refused(why: str) -> NotSent:
    return NotSent(f"not sent: {why}", type="malformed")
