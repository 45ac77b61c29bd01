"""The kept messages of a role, with asyncio."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from typing import TYPE_CHECKING, Any

from ..jobs import ConsumerSettings
from ..kept import BaseKept, DeadLetter, KeptMessage
from ..times import Moment, Seconds
from .caller import Caller

if TYPE_CHECKING:
    from typing_extensions import Unpack


class Kept(BaseKept):
    """What the keepers have stored for one role; `rolecast.Kept` describes the methods."""

    def __init__(self, caller: Caller, role: str) -> None:
        super().__init__(caller.endpoint, role)
        self._caller = caller

    async def status(self) -> dict[str, Any] | None:
        """Describe it as `rolecast kept --json` does; None if it has no messages and no consumers."""
        return await self._caller.run(self._status())

    async def read(self, start: int = 0) -> AsyncGenerator[KeptMessage, None]:
        """Give the messages that are still stored, for `async for`."""
        position: int | None = start
        while position is not None:
            messages, position = await self._caller.run(self._read(position))
            for message in messages:
                yield message

    async def last(self, key: str) -> KeptMessage | None:
        """Give the newest message with this key, if one is stored."""
        return await self._caller.run(self._last(key))

    async def purge(
        self,
        *,
        older: Seconds | None = None,
        where: Mapping[str, str] | None = None,
        finished: bool = False,
        dead: bool = False,
        dry_run: bool = False,
    ) -> int:
        """Remove all messages, or those of at least this age and with these headers; count them.

        With `finished=True`, only those that every consumer has finished are removed.
        With `dead=True`, only dead letters are removed. With `dry_run=True`, it only counts.
        """
        return await self._caller.run(self._purge(older, where, finished, dead, dry_run))

    async def dead(self) -> AsyncGenerator[DeadLetter, None]:
        """Give the dead letters of all consumers, for `async for`."""
        position: int | None = 0
        while position is not None:
            letters, position = await self._caller.run(self._dead(position))
            for letter in letters:
                yield letter

    async def again(self, *, consumer: str | None = None, position: int | None = None) -> int:
        """Send all dead letters again, or those of a consumer or at a position; count them."""
        return await self._caller.run(self._again(consumer, position))

    async def consumer(self, name: str, **settings: Unpack[ConsumerSettings]) -> dict[str, Any]:
        """Create a consumer, or change the given settings, which are those of `work`; describe it."""
        return await self._caller.run(self._consumer(name, settings))

    async def pause(self, consumer: str) -> None:
        """Let no further message of a consumer begin. Its running jobs go on."""
        await self._caller.run(self._control(consumer, "pause"))

    async def resume(self, consumer: str) -> None:
        """Let a paused consumer go on."""
        await self._caller.run(self._control(consumer, "resume"))

    async def retry(self, consumer: str) -> int:
        """End the back-off of a consumer's failed messages, and count them."""
        return await self._caller.run(self._retry(consumer))

    async def rewind(
        self, consumer: str, *, start: int | None = None, since: Moment | None = None
    ) -> int:
        """Deliver the stored messages from a position or a time to a consumer again; count them."""
        return await self._caller.run(self._rewind(consumer, start, since))

    async def limit(self, bytes_max: int | str | None) -> None:
        """Refuse new messages while the role has this size, such as `"1G"`; None lifts the limit."""
        await self._caller.run(self._limit(bytes_max))

    async def forget(self, consumer: str) -> bool:
        """Remove a consumer, so that no message waits for it; say whether it existed."""
        return await self._caller.run(self._forget(consumer))
