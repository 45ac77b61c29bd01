"""Takes the frames of the client protocol out of their transport, and puts them back one by one."""

import asyncio
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import NamedTuple

CALL, RESPONSE, BATCH, PONG = 2, 3, 4, 9

_HEADER = struct.Struct(">BII")
_BINARY, _FIRST_CONTROL = 2, 8
_TOP_BIT = 0x80


class Frame(NamedTuple):
    """A frame, or with kind 0 any other bytes."""

    kind: int
    id: int
    message: bytes
    """Its bytes in the transport, in which its text is readable."""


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
            for frame in split(data):
                yield frame._replace(message=_message(_BINARY, frame.message, is_masked))
            data = b""


async def read_chunked(source: asyncio.StreamReader) -> AsyncIterator[Frame]:
    """Give the frames in the body of a GET, each in a chunk of its own."""
    data = b""
    with suppress(asyncio.IncompleteReadError):
        while length := int(await source.readuntil(b"\r\n"), 16):
            data += (await source.readexactly(length + 2))[:-2]
            for frame in split(data):
                data = data[len(frame.message) :]
                yield frame._replace(message=_chunk(frame.message))
        yield Frame(0, 0, b"0\r\n" + await source.readexactly(2))


def split(data: bytes) -> Iterator[Frame]:
    """Give the whole frames with which these bytes begin."""
    at = 0
    while at + _HEADER.size <= len(data):
        kind, id, length = _HEADER.unpack_from(data, at)
        if (end := at + _HEADER.size + length) > len(data):
            return
        yield Frame(kind & ~_TOP_BIT, id, data[at:end])
        at = end


def response(id: int, content: bytes, is_upgraded: bool) -> bytes:
    """Write a response as a node would."""
    frame = _HEADER.pack(RESPONSE, id, len(content)) + content
    return _message(_BINARY, frame, is_masked=False) if is_upgraded else _chunk(frame)


def filler(length: int) -> bytes:
    """Write a frame of this length, which a node ignores."""
    return _HEADER.pack(PONG, 0, length - _HEADER.size).ljust(length)


def _chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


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
