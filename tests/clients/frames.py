"""Takes the frames of the client protocol out of a WebSocket, and puts them back one by one."""

import asyncio
import struct
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import NamedTuple

CALL, RESPONSE, BATCH = 2, 3, 4

_HEADER = struct.Struct(">BII")
_BINARY, _FIRST_CONTROL = 2, 8
_TOP_BIT = 0x80


class Frame(NamedTuple):
    """A frame, or with kind 0 a control message of WebSocket."""

    kind: int
    id: int
    message: bytes
    """A WebSocket message of its own, in which its text is readable."""


async def read(source: asyncio.StreamReader) -> AsyncIterator[Frame]:
    """Give the frames of one direction, until it ends."""
    data = b""
    with suppress(asyncio.IncompleteReadError):
        while True:
            first, second = await source.readexactly(2)
            opcode, is_masked = first & 0x0F, second >= _TOP_BIT
            payload = await _payload(source, second & ~_TOP_BIT, is_masked)
            if opcode >= _FIRST_CONTROL:
                yield Frame(0, 0, _message(opcode, payload, is_masked))
                continue
            data += payload
            if first < _TOP_BIT:
                continue
            at = 0
            while at < len(data):
                kind, id, length = _HEADER.unpack_from(data, at)
                end = at + _HEADER.size + length
                yield Frame(kind & ~_TOP_BIT, id, _message(_BINARY, data[at:end], is_masked))
                at = end
            data = b""


def response(id: int, content: bytes) -> bytes:
    """Write a response as a node would."""
    return _message(_BINARY, _HEADER.pack(RESPONSE, id, len(content)) + content, is_masked=False)


async def _payload(source: asyncio.StreamReader, length: int, is_masked: bool) -> bytes:
    if length >= 126:
        length = int.from_bytes(await source.readexactly(2 if length == 126 else 8))
    if not is_masked:
        return await source.readexactly(length)
    mask = (await source.readexactly(4) * (length // 4 + 1))[:length]
    masked = await source.readexactly(length)
    return (int.from_bytes(masked) ^ int.from_bytes(mask)).to_bytes(length)


def _message(opcode: int, payload: bytes, is_masked: bool) -> bytes:
    """A mask of zeros leaves the payload as it is."""
    length, extended = len(payload), b""
    if length >= 1 << 16:
        length, extended = 127, length.to_bytes(8)
    elif length >= 126:
        length, extended = 126, length.to_bytes(2)
    start = bytes([_TOP_BIT | opcode, length | (_TOP_BIT if is_masked else 0)])
    return start + extended + bytes(4 if is_masked else 0) + payload
