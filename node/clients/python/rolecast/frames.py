"""The frames, heads and batches of the client protocol, which `docs/reference/client-protocol.md` specifies."""

from __future__ import annotations

import json
import struct
from collections import deque
from collections.abc import Iterator, Mapping
from functools import lru_cache
from itertools import repeat
from typing import Any, TypeAlias, TypeVar

T = TypeVar("T")

Item: TypeAlias = dict[str, Any]
"""An event or a job of a batch, whose `payload` has the bytes."""

HELLO, CALL, RESPONSE, BATCH, CONTINUATION, CANCEL, CREDIT, PING, PONG, CLOSE = range(1, 11)
MORE = 128
HEADER = struct.Struct(">BII")
GRANT = struct.Struct(">II")
CONTENT_BYTES_MAX = 1 << 16
MESSAGE_BYTES_MAX = 1 << 20

decode_json = json.JSONDecoder().raw_decode
_new = object.__new__
_set_attribute = object.__setattr__


def frame(kind: int, number: int, content: bytes | memoryview = b"") -> bytes:
    """Encode a frame."""
    return HEADER.pack(kind, number, len(content)) + content


def split(data: bytes) -> tuple[list[tuple[int, int, bytes]], bytes]:
    """Give the kind, the id and the content of each whole frame, and the remaining bytes."""
    found, at, size = [], 0, len(data)
    while (begin := at + HEADER.size) <= size:
        kind, number, length = HEADER.unpack_from(data, at)
        if length > CONTENT_BYTES_MAX:
            raise ValueError("a frame is too long")
        if begin + length > size:
            break
        at = begin + length
        found.append((kind, number, data[begin:at]))
    return found, data[at:]


def messages_of(frames: list[bytes]) -> Iterator[bytes]:
    """Join frames into as few messages as a node accepts."""
    first = size = 0
    for index, encoded in enumerate(frames):
        size += len(encoded)
        if size > MESSAGE_BYTES_MAX:
            yield b"".join(frames[first:index])
            first, size = index, len(encoded)
    if size:
        yield b"".join(frames[first:])


def lines_of(fields: Mapping[str, str]) -> bytes:
    """Encode the fields of a head."""
    return "".join([f"{name}: {value}\n" for name, value in fields.items()]).encode()


@lru_cache(maxsize=64)
def parse_head(head: bytes) -> tuple[int, Mapping[str, str]]:
    """Give the status and the fields of a response, with a character for each byte."""
    status, *lines = head.decode("latin-1").split("\n")
    fields = (line.partition(":") for line in lines)
    # Python's other white space includes bytes with which a character of UTF-8 may end.
    return int(status), {name.lower(): value.strip(" \t") for name, _, value in fields}


def batch_of(listed: str, payloads: list[bytes]) -> bytes:
    """Encode a batch, given its items as a JSON list."""
    encoded = listed.encode()
    return b"".join([len(encoded).to_bytes(4, "big"), encoded, *payloads])


def with_fields(kind: type[T], fields: Item) -> T:
    """Make a frozen dataclass that takes over a dict. Its constructor takes several times as long."""
    made = _new(kind)
    _set_attribute(made, "__dict__", fields)
    return made


def each_with_fields(kind: type[T], items: list[Item]) -> list[T]:
    """Do the same for many, without a loop in Python."""
    made: list[T] = list(map(_new, repeat(kind, len(items))))
    deque(map(_set_attribute, made, repeat("__dict__"), items), maxlen=0)
    return made


def parse_batch(batch: bytes) -> list[Item]:
    """Give the items of a batch. One without `event` has what it lacks from the last with one."""
    at = 4 + int.from_bytes(batch[:4], "big")
    items: list[Item] = decode_json(batch[4:at].decode())[0]
    full: Item = {}
    for index, item in enumerate(items):
        if "event" in item:
            full = item
        else:
            item = items[index] = full | item
        if (length := item.get("payload")) is not None:
            item["payload"] = batch[at : (at := at + length)]
    if at != len(batch):
        raise ValueError("the payloads of a batch do not have their stated lengths")
    return items
