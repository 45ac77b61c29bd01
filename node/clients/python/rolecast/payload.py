"""Payloads: what is sent, and what comes."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator, Mapping
from typing import Any, BinaryIO, TypeAlias, cast

from .errors import MayHaveArrived, NotSent
from .headers import json_field, to_fields

Payload: TypeAlias = bytes | bytearray | memoryview | str | BinaryIO
"""What can be sent: bytes, text (as UTF-8), or a file that is open for reading in binary mode."""

NO_JSON: Any = object()
"""The default of `json=`, where None means `null`."""

STREAMED_ABOVE_BYTES = 64 * 1024
"""A node passes on longer bodies before it has all of them."""

_BLOCK_BYTES = 256 * 1024


class Body:
    """A payload on its way, which can be sent again unless it is a pipe."""

    fields: Mapping[str, str] | None = None
    """The HTTP fields that carry its headers, if it has any."""

    is_json = False
    """Whether the client has encoded it as JSON."""

    data: bytes | memoryview | None = None
    """Its bytes, unless it is a file."""

    length: int | None = None
    """How many bytes it has, or None if only its end will tell."""

    problem: OSError | None = None
    """Why its file could not be read."""

    _file: BinaryIO | None = None
    _start: int | None = None

    def __init__(self, payload: Payload) -> None:
        if isinstance(payload, bytes):
            self.data = payload
        elif isinstance(payload, str):
            self.data = payload.encode()
        elif isinstance(payload, (bytearray, memoryview)):
            view = memoryview(payload)
            is_long = view.c_contiguous and view.nbytes > _BLOCK_BYTES
            self.data = view.cast("B") if is_long else view.tobytes()
        elif isinstance(payload, io.TextIOBase) or not hasattr(payload, "read"):
            raise TypeError(
                "a payload is bytes, str or a file opened with 'rb', and not "
                f"{type(payload).__name__}; other values are sent with json=..."
            )
        else:
            self._file = payload
            if payload.seekable():
                self._start = payload.tell()
                self.length = _length_of(payload, self._start)
        if self.data is not None:
            self.length = len(self.data)

    @property
    def is_repeatable(self) -> bool:
        """Whether it can be sent again from its beginning."""
        return self._file is None or self._start is not None

    def blocks(self) -> Iterator[bytes | memoryview]:
        """Give it from its beginning, and never more or less than its `length`."""
        if self.data is not None:
            view = memoryview(self.data)
            yield from (view[at : at + _BLOCK_BYTES] for at in range(0, len(view), _BLOCK_BYTES))
            return
        try:
            yield from self._read()
        except OSError as error:
            # The connection's errors look the same.
            self.problem = error
            raise

    def _read(self) -> Iterator[bytes]:
        assert self._file is not None, "it is bytes otherwise"
        if self._start is not None:
            self._file.seek(self._start)
        if self.length is None:
            while (block := self._file.read(_BLOCK_BYTES)) != b"":
                if block is None:
                    raise BlockingIOError("a file that is sent has to be in blocking mode")
                yield block
            return
        sent = 0
        while sent < self.length:
            block = self._file.read(min(_BLOCK_BYTES, self.length - sent))
            if not block:
                kind = MayHaveArrived if sent > STREAMED_ABOVE_BYTES else NotSent
                raise kind(
                    f"the file shrank while it was sent: it ended after {sent} of {self.length} "
                    "bytes, and no receiver takes that part for the whole",
                    type="file-shrank",
                )
            sent += len(block)
            yield block


def body_of(payload: Payload | None, value: Any, default: bytes | None = None) -> Body:
    """Make a body of the arguments `payload` and `json`, of which exactly one is given."""
    if value is not NO_JSON:
        if payload is not None:
            raise TypeError("give a payload or json=..., not both")
        body = Body(json.dumps(value, separators=(",", ":"), allow_nan=False))
        body.is_json = True
        return body
    if payload is not None:
        return Body(payload)
    if default is None:
        raise TypeError("give a payload or json=...")
    return Body(default)


def body_of_result(result: object) -> Body:
    """Make a body of what a job's function returned: a payload as it is, and other values as JSON."""
    if result is None:
        return Body(b"")
    is_file = not isinstance(result, (dict, list)) and hasattr(result, "read")
    if is_file or isinstance(result, (bytes, bytearray, memoryview, str)):
        return Body(cast(Payload, result))
    return body_of(None, result)


def with_headers(body: Body, headers: Mapping[str, str] | None, group: str | None = None) -> Body:
    """Give a body the argument `headers`; `NotSent` says that no message can have these.

    JSON also gets its `content-type`, if there is room for that beside them and a kept message's `group`.
    """
    if not headers and not body.is_json:
        return body
    fields = to_fields(headers) if headers else {}
    if body.is_json:
        fields |= json_field(headers or {}, group)
    body.fields = fields
    return body


def _length_of(file: BinaryIO, start: int) -> int | None:
    """Measure the rest of a file. Those in /proc have content, but no end to seek to."""
    try:
        length = max(0, file.seek(0, io.SEEK_END) - start)
    except OSError:
        length = 0
    file.seek(start)
    if length == 0 and file.read(1):
        file.seek(start)
        return None
    return length


class Readable:
    """Something with a payload."""

    payload: bytes

    @property
    def text(self) -> str:
        """The payload as text; `UnicodeDecodeError` says that it is not UTF-8."""
        return self.payload.decode()

    def json(self) -> Any:
        """Parse the payload as JSON; `ValueError` says that it is something else."""
        return json.loads(self.payload)


def payload_of(data: Mapping[str, Any]) -> bytes:
    """Read the payload in a JSON object, where it is text or hexadecimal digits."""
    if "payload_hex" in data:
        return bytes.fromhex(data["payload_hex"])
    return str(data.get("payload", "")).encode()
