"""Payloads that are too large for one kept message.

Such a payload is stored as several kept messages with keys, and a short reference takes its place.
The chunks are stored before their reference and removed after it, so a crash in between leaves only
unused chunks, which expire.
"""

from __future__ import annotations

import json
import logging
import uuid
from dataclasses import asdict, dataclass, replace

from .. import Mesh, RolecastError
from ..calls import Call, Query, Steps, segment
from ..headers import conditions_of

logger = logging.getLogger("rolecast")

CHUNK_BYTES = 1 << 20
"""The limit of a kept message. A payload of up to this size is stored as it is."""

_PAYLOAD_MIB_MAX = 16
# Room for what Celery adds to the arguments or the result, such as ids and headers.
_METADATA_BYTES = 64 << 10
# No envelope and no serialized result begins like this.
_MARKER = b"\0rolecast-chunks\0"
# The reference is stored later than its chunks, and must expire first. This is a guess.
_OUTLIVES_REFERENCE_S = 300.0
_REMOVED_WITHIN_S = 30.0


class TooLarge(ValueError):
    """A payload exceeds the limit, and nothing has been stored."""


class MissingChunk(LookupError):
    """A payload cannot be put together, and never will be."""


@dataclass(frozen=True)
class Reference:
    """Where the chunks of one payload are."""

    role: str
    id: str
    positions: list[int]
    task_id: str | None = None
    """The task that fails if a chunk is missing."""

    @classmethod
    def parse(cls, stored: bytes) -> Reference | None:
        """Give None for an ordinary payload, and raise `ValueError` for a malformed reference."""
        if not stored.startswith(_MARKER):
            return None
        try:
            said = json.loads(stored.removeprefix(_MARKER))
            positions = [int(position) for position in said["positions"]]
            return cls(str(said["role"]), str(said["id"]), positions, said.get("task_id"))
        except (KeyError, TypeError) as error:
            raise ValueError(f"its reference to chunks is malformed: {error!r}") from error

    def encode(self) -> bytes:
        """Make what is stored instead of the payload."""
        return _MARKER + json.dumps(asdict(self)).encode()

    def load(self, mesh: Mesh) -> bytes:
        """Read the payload, or raise `MissingChunk`."""
        kept, chunks = mesh.kept(self.role), []
        for index in range(len(self.positions)):
            if (chunk := kept.last(f"{self.id}:{index}")) is None:
                raise MissingChunk(
                    f"its chunk {index + 1} of {len(self.positions)} is missing from {self.role}, "
                    "because it has expired or was purged"
                )
            chunks.append(chunk.payload)
        return b"".join(chunks)

    def remove(self, mesh: Mesh) -> None:
        """Remove the chunks. After an error, which is only logged, they stay until they expire."""
        mesh._blocking.run(self.removal())

    def removal(self) -> Steps[None]:
        """Give the calls of `remove`. A purge works even in a full store, unlike a replacement."""
        path = f"/v1/kept/{segment(self.role)}/purge"
        try:
            for position in self.positions:
                # In a restored store, the position alone could name a chunk of another payload.
                query: Query = {"position": position, "where": conditions_of({"of": self.id})}
                yield Call("POST", path, query, timeout=_REMOVED_WITHIN_S, is_repeatable=True)
        except RolecastError as error:
            logger.warning("unused chunks stay in %s until they expire: %s", self.role, error)


def check_size(payload: bytes) -> None:
    """Raise `TooLarge` if a payload exceeds the limit."""
    if len(payload) > (_PAYLOAD_MIB_MAX << 20) + _METADATA_BYTES:
        raise TooLarge(
            f"it has {len(payload):,} bytes, and Rolecast's limit is {_PAYLOAD_MIB_MAX} MiB: "
            "store the data elsewhere, and pass its address"
        )


def store(mesh: Mesh, role: str, payload: bytes, keep_s: float) -> Reference:
    """Store a payload in chunks, for a reference that will be kept for `keep_s` seconds."""
    check_size(payload)
    reference = Reference(role, uuid.uuid4().hex, [])
    try:
        for index, start in enumerate(range(0, len(payload), CHUNK_BYTES)):
            key = f"{reference.id}:{index}"
            sent = mesh.send(
                role,
                payload[start : start + CHUNK_BYTES],
                headers={"of": reference.id},
                keep=keep_s + _OUTLIVES_REFERENCE_S,
                id=key,
                key=key,
            )
            assert sent.position is not None, "a kept message has a position"
            reference = replace(reference, positions=[*reference.positions, sent.position])
    except RolecastError:
        reference.remove(mesh)
        raise
    return reference
