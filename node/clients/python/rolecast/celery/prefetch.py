"""One prefetch count for all queues of a channel.

Each queue has a stream, on which the node sends one job for each slot that it was granted. Only
closing the stream takes a slot back. So the room that the count leaves is granted to the queues in
turn, and a job normally arrives only when there is room for it.

An empty queue needs a slot too, or its next job would go unnoticed. That slot reserves room only
briefly, so that it does not hold up a queue with a backlog. A job may therefore arrive when the
channel is full. It gets the next room, and goes back to its queue if none comes soon. A channel that
stays full closes the streams that have slots, which keeps this rare.

Everything here runs in the session's turns, except the public methods of `SharedCount` and
`SharingPrefetcher`.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf

from .. import Job, Mesh, Prefetcher
from ..caller import Caller
from ..calls import Steps
from ..connection import Exchange
from ..feed import Feed
from ..frames import Item
from ..jobs import WorkerConfig
from ..payload import Body
from .chunks import CHUNK_BYTES, Reference

logger = logging.getLogger("rolecast")

UNLIMITED = 1_000
"""What a count of 0 stands for, in each queue. The workers of a node hold at most 4,096 of its jobs."""

# All these times are guesses.
# A queue that has used no slot for this long counts as empty.
_EMPTY_AFTER_S = 0.25
# A channel that is full for this long takes its slots back.
_STALLED_AFTER_S = 0.5
# How long a job beyond the count waits for room.
_SURPLUS_WAITS_S = 3.0
# A slot reserves its room for a share of the time that the channel has lately waited for room. With
# short tasks, a job beyond the count is harmless, and a long reservation would slow the other queues.
_RESERVED_SHARE = 0.5
_RESERVED_SHARE_IF_EMPTY = 0.1
_RESERVED_MAX_S = 1.0
_WAIT_REMEMBERED_S = 2.0


class SharedCount:
    """The prefetch count of a channel, and the queues that share it."""

    def __init__(self, mesh: Mesh, on_ready: Callable[[], object]) -> None:
        self.count = 0
        """The limit, or 0 for none."""
        self._caller = mesh._blocking
        self._on_ready = on_ready
        self._feeds: list[_QueueFeed] = []
        """In the order of their turns. Those of cancelled consumers stay until their jobs end."""
        self._full_since: float | None = None
        self._waited_s = 0.0
        """The longest recent time for which the channel was full."""
        self._waited_until = 0.0
        self._review_at = inf
        self._is_balancing = False
        self._added: list[_QueueFeed] = []
        """The queues that `start` has yet to start. Only the program uses this."""

    def resize(self, count: int) -> None:
        """Change the count."""
        self.count = count
        if self._feeds:
            self._caller.driver.post(self._balance)

    def prefetch(self, config: WorkerConfig) -> SharingPrefetcher:
        """Add a queue, whose jobs come after the next `start`."""
        feed = _QueueFeed(self._caller, config, self._balance)
        feed.wakers.add(self._on_ready)
        self._added.append(feed)
        return SharingPrefetcher(feed, self)

    def start(self) -> None:
        """Start the added queues together, so that the first one does not get all the room."""
        if self._added:
            added, self._added = self._added, []
            self._caller.driver.post(partial(self._start, added))

    def _start(self, added: list[_QueueFeed]) -> None:
        # Nothing is known about the length of their tasks yet.
        self._note_wait(_RESERVED_MAX_S / _RESERVED_SHARE, time.monotonic())
        self._feeds[:0] = added
        self._balance()
        # A queue without a slot opens its stream too, which creates its consumer.
        for feed in added:
            feed._advance()

    def _balance(self) -> None:
        """Admit the jobs for which there is room, and grant the remaining room as slots."""
        if self._is_balancing:
            return
        self._is_balancing = True
        try:
            self._feeds = [feed for feed in self._feeds if not feed.poll_ended()]
            feeds = [feed for feed in self._feeds if not feed.is_draining]
            if count := self.count:
                self._balance_within(count, feeds, time.monotonic())
            else:
                for feed in feeds:
                    feed.slots = max(feed.slots, UNLIMITED - feed.count_held(UNLIMITED))
            for feed in feeds:
                feed.grant_slots()
        finally:
            self._is_balancing = False

    def _balance_within(self, count: int, feeds: list[_QueueFeed], now: float) -> None:
        room = count - sum(feed.count_held(count) for feed in self._feeds)
        self._admit(feeds, room + sum(len(feed._unbegun) for feed in self._feeds))
        for feed in feeds:
            feed.review(now)
        if room <= 0:
            self._on_full(feeds, now)
            return
        if self._full_since is not None:
            self._note_wait(now - self._full_since, now)
            self._full_since = None
        if now >= self._waited_until:
            self._waited_s = 0.0
        self._share(feeds, room, now)
        if any(not feed.slots for feed in feeds):
            self._reclaim(feeds, room, now)
        for feed in feeds:
            if feed.slots and not feed.is_empty:
                self._review_by(feed.empty_at, now)
            if feed.slots and feed.reserved_until > now:
                self._review_by(feed.reserved_until, now)

    def _admit(self, feeds: list[_QueueFeed], room: int) -> None:
        """Pass the arrived jobs to the program, the oldest first."""
        is_ready = False
        while room > 0 and (waiting := [feed for feed in feeds if feed._arrived]):
            if min(waiting, key=lambda feed: feed.arrived_at).admit():
                room -= 1
                is_ready = True
        if is_ready:
            self._on_ready()

    def _on_full(self, feeds: list[_QueueFeed], now: float) -> None:
        if self._full_since is None:
            self._full_since = now
        stalled_at = self._full_since + _STALLED_AFTER_S
        for feed in feeds:
            if feed.slots and now >= stalled_at:
                feed.withdraw()
            elif feed.slots:
                self._review_by(stalled_at, now)

    def _share(self, feeds: list[_QueueFeed], room: int, now: float) -> None:
        """Grant one slot to each empty queue, and the rest of the room to the others in turn."""
        for feed in feeds:
            if feed.is_empty and not feed.slots:
                feed.add_slot(now, self._waited_s * _RESERVED_SHARE_IF_EMPTY)
        busy = [feed for feed in self._feeds if not (feed.is_empty or feed.is_draining)]
        room -= sum(feed.count_reserved(now) for feed in feeds)
        while busy and room > 0:
            feed = min(busy, key=lambda feed: feed.slots)
            room -= feed.slots - feed.count_reserved(now)
            if room <= 0:
                return
            feed.add_slot(now, self._waited_s * _RESERVED_SHARE)
            room -= 1 if feed.count_reserved(now) else 0
            for order in (busy, self._feeds):
                order.remove(feed)
                order.append(feed)

    def _reclaim(self, feeds: list[_QueueFeed], room: int, now: float) -> None:
        """Leave each empty queue only one slot, because another queue has none."""
        if hoarding := [feed for feed in feeds if feed.is_empty and feed.slots > 1]:
            for feed in hoarding:
                feed.withdraw()
            self._share(feeds, room, now)

    def _note_wait(self, seconds: float, now: float) -> None:
        if seconds >= self._waited_s or now >= self._waited_until:
            self._waited_s = seconds
            self._waited_until = now + _WAIT_REMEMBERED_S

    def _review_by(self, at: float, now: float) -> None:
        if at < self._review_at:
            self._review_at = at
            self._caller.driver.session.call_later(at - now, partial(self._review, at))

    def _review(self, at: float) -> None:
        if at == self._review_at:
            self._review_at = inf
            self._balance()


class SharingPrefetcher(Prefetcher):
    """A prefetcher whose size is its share of a count."""

    _feed: _QueueFeed

    def __init__(self, feed: _QueueFeed, shared: SharedCount) -> None:
        self._feed = feed
        self._shared = shared

    def _poll(self) -> Job | bool | None:
        feed = self._feed
        while job := feed.pop_admitted():
            if not job.is_lost:
                return job
            feed.end(job, job._leave("back"))
        # Without a count, the jobs that a blocked program does not take go back to their queue.
        if not self._shared.count or feed.poll_ended():
            return super()._poll()
        feed.log_warnings()
        return None


def acknowledge(prefetcher: Prefetcher, job: Job) -> None:
    """End a job, and remove its chunks once it cannot be delivered again."""

    def end_and_remove(reference: Reference) -> Steps[None]:
        if (yield from job._end("done", Body(b""))):
            yield from reference.removal()

    if reference := Reference.parse(job.payload):
        prefetcher._feed.end(job, end_and_remove(reference))
    else:
        prefetcher.done(job)


class _QueueFeed(Feed[Job]):
    """The jobs of one queue. It grants only the slots that the shared count gives it."""

    def __init__(self, caller: Caller, config: WorkerConfig, balance: Callable[[], None]) -> None:
        super().__init__(caller, config, partial(Job, caller))
        self.slots = 0
        """The unused slots, including those that wait for the stream to open."""
        self.reserved_until = 0.0
        self.empty_at = inf
        self.is_empty = False
        self._balance = balance
        self._admitted: deque[Job] = deque()
        """The jobs within the count that the program has not taken yet. They get heartbeats."""
        self._has_returned_job = False
        self._begun_within_s = min(_SURPLUS_WAITS_S, config.heartbeat_s)

    @property
    def arrived_at(self) -> float:
        """When the oldest job arrived that is not admitted yet."""
        return self._arrived[0]._taken_at

    def count_held(self, count: int) -> int:
        """Count the jobs in hand, except up to `count` whose acks are on their way."""
        return len(self._held) - min(len(self._finished), count)

    def count_reserved(self, now: float) -> int:
        """Count the slots that take room from the other queues."""
        return self.slots if self.slots > 1 or now < self.reserved_until else 0

    def admit(self) -> bool:
        """Pass the oldest job on, and say whether it was still here."""
        job = self._arrived.popleft()
        if not self.begin(job):
            return False
        self._admitted.append(job)
        return True

    def pop_admitted(self) -> Job | None:
        """Give the next admitted job. Any thread may call this."""
        try:
            return self._admitted.popleft()
        except IndexError:
            return None

    def log_warnings(self) -> None:
        """Log what the node has warned of. The program calls this."""
        while self._warnings:
            logger.warning("%s", self._warnings.popleft())

    def review(self, now: float) -> None:
        """Notice that the queue is empty, or that a job has gone back for want of room."""
        if self._is_program_blocked:
            self._is_program_blocked = False
            self._has_returned_job = True
            self.is_empty = False
            self.slots = self._slots = 0
        if self.slots and now >= self.empty_at:
            self.is_empty = True

    def add_slot(self, now: float, reserved_s: float) -> None:
        """Give it one more slot, which `grant_slots` sends."""
        if not self.slots:
            # A queue that is known to have a job must not lose its turn to a faster queue again.
            reserved_s = inf if self._has_returned_job else reserved_s
            self._has_returned_job = False
            self.reserved_until = now + min(reserved_s, _RESERVED_MAX_S)
            self.empty_at = max(self.reserved_until, now + _EMPTY_AFTER_S)
        self.slots += 1

    def grant_slots(self) -> None:
        """Tell the node of further slots, after opening the stream if necessary."""
        if self.slots > self._slots:
            super()._advance()

    def withdraw(self) -> None:
        """Take back all slots. The stream opens again at once, without any."""
        self.slots = self._slots = 0
        self._session.cancel(self._stream)
        self._stream = None
        super()._advance()

    def _advance(self) -> None:
        while self.is_draining and (job := self.pop_admitted()):
            self._end(job, job._leave("back"))
        super()._advance()
        self._balance()

    def _grant(self, stream: Exchange) -> None:
        free = max(0, self.slots - self._slots)
        if self._feed is not None and (free or self._owed_bytes >= CHUNK_BYTES):
            self._session.grant(stream, self._owed_bytes, free)
            self._slots += free
            self._owed_bytes = 0

    def _on_batch(self, stream: Exchange, items: list[Item], size: int) -> None:
        if jobs := sum(item["event"] == "job" for item in items):
            self.slots = max(0, self.slots - jobs)
            self.is_empty = False
            self.empty_at = max(self.reserved_until, time.monotonic() + _EMPTY_AFTER_S)
        super()._on_batch(stream, items, size)
