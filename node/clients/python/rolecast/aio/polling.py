"""Taking jobs, sending their heartbeats and ending them, for a worker with asyncio.

A job may block the program's event loop, so all of that happens on another loop, in a thread.
Jobs cross between the loops, and travel to and from the node, in batches.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from .. import batches
from .. import caller as blocking_caller
from ..calls import Answer, Call, Steps
from ..errors import RolecastError
from ..headers import Headers
from ..jobs import LEAVE_WITHIN_S, WATCHED_AFTER_S, BaseJob, BaseWorker, WorkerConfig
from .caller import Caller, Withdrawal
from .threads import LoopThread, call_soon

MakeJob: TypeAlias = Callable[[str, Answer], BaseJob]

# The most jobs that a node hands out at once.
_BATCH_MAX = 1_000
# After a longer payload, the next job is taken alone: as bytes, it is much cheaper than in JSON.
_SHORT_BYTES_MAX = 64 * 1024
# Each job that learns of its cancellation at once has a connection; the others do at a heartbeat.
_WATCHED_MAX = 64
# The least and the most time for which a job waits for a blocked loop before it goes back.
_BEGUN_WITHIN_S = (0.1, 1.0)
# A busy queue answers a poll within this time. A proxy drops the answer to a withdrawn one.
_ANSWERED_WITHIN_S = 0.25
_ENDED = Answer(204, {}, b"")


class End(NamedTuple):
    """A job that the program has let go of, and the steps that tell the node."""

    job: BaseJob
    steps: Steps[None]


class Poller(BaseWorker):
    """Keeps up to `at_once` jobs in hand. Its private methods run on its own loop."""

    def __init__(
        self, blocking: blocking_caller.Caller, config: WorkerConfig, at_once: int
    ) -> None:
        super().__init__(blocking, config)
        self._caller = Caller(blocking.endpoint)
        self.thread = LoopThread("rolecast-poller", self._caller.abort)
        self._at_once = at_once
        self._held: set[BaseJob] = set()
        self._watched: set[BaseJob] = set()
        # Both loops use these, with operations that are atomic.
        self._unbegun: dict[BaseJob, bool] = {}
        self._ends: deque[End] = deque()
        self._are_ends_announced = False
        self._is_home_blocked = False
        least, most = _BEGUN_WITHIN_S
        self._begun_within_s = max(least, min(most, (config.time_limit or float("inf")) / 10))
        self._has_batches = self._are_payloads_short = True
        self._withdrawal = Withdrawal()
        self._has_room = asyncio.Event()
        self._woken: asyncio.Future[None] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._error: Exception | None = None

    def start(
        self, make: MakeJob, on_jobs: Callable[[list[BaseJob]], None]
    ) -> asyncio.Future[None]:
        """Begin to poll, and call `on_jobs` on the caller's loop. `thread` has to be running."""
        home = asyncio.get_running_loop()
        return asyncio.wrap_future(self.thread.start(self._serve(make, on_jobs, home)))

    def begin(self, job: BaseJob) -> bool:
        """Say whether the program may begin a job, which then no longer goes back by itself."""
        return self._unbegun.pop(job, False) and not self.is_draining and not job.is_lost

    def end(self, job: BaseJob, steps: Steps[None]) -> None:
        """End a job, without a further turn of the program's loop, which another job may block."""
        self._ends.append(End(job, steps))
        if not self._are_ends_announced:
            self._are_ends_announced = True
            call_soon(self.thread.loop, self._collect_ends)

    def drain(self) -> None:
        """Take no more jobs. Any thread and any signal handler may call this."""
        super().drain()
        if self._woken is not None:
            call_soon(self._woken.get_loop(), self._woken.cancel)

    def _has_begun(self, job: BaseJob) -> bool:
        return not self._unbegun.pop(job, False)

    def _jobs_in_hand(self) -> list[BaseJob]:
        return list(self._held)

    async def _serve(
        self,
        make: MakeJob,
        on_jobs: Callable[[list[BaseJob]], None],
        home: asyncio.AbstractEventLoop,
    ) -> None:
        loop = asyncio.get_running_loop()
        self._woken = woken = loop.create_future()
        watched_after_s = min(WATCHED_AFTER_S, self.config.heartbeat_s)
        while self._held or not self.is_draining:
            if self.is_draining or self._is_home_blocked or len(self._held) >= self._at_once:
                await self._has_room.wait()
                self._has_room.clear()
                continue
            try:
                jobs = await self._take_jobs(make, woken)
            except Exception as error:
                self._fail(error)
                continue
            self._held.update(jobs)
            if self.is_draining:
                self._spawn(self._end_all([End(job, job._leave("back")) for job in jobs]))
            elif jobs:
                self._unbegun.update(dict.fromkeys(jobs, True))
                loop.call_later(self._begun_within_s, self._take_back, time.monotonic(), home)
                loop.call_later(watched_after_s, self._watch, jobs, home)
                call_soon(home, partial(on_jobs, jobs))
        if self._error is not None:
            raise self._error

    def _take_back(self, taken_by: float, home: asyncio.AbstractEventLoop) -> None:
        """Give back the jobs that a blocked loop has not begun, and take none until it runs."""
        late = [job for job in list(self._unbegun) if job._taken_at <= taken_by]
        if ends := [End(job, job._leave("back")) for job in late if self._unbegun.pop(job, False)]:
            self._is_home_blocked = True
            call_soon(home, partial(call_soon, self.thread.loop, self._resume))
            self._spawn(self._end_all(ends))

    def _resume(self) -> None:
        self._is_home_blocked = False
        self._has_room.set()

    def _collect_ends(self) -> None:
        self._are_ends_announced = False
        self._spawn(self._end_all([self._ends.popleft() for _ in range(len(self._ends))]))

    def _fail(self, error: Exception) -> None:
        """Stop after an error that lasts, which is raised once the jobs in hand have ended."""
        self._error = self._error or error
        self.drain()

    async def _take_jobs(self, make: MakeJob, woken: asyncio.Future[None]) -> list[BaseJob]:
        """Poll once. After `drain`, a job that was already on its way still arrives."""
        count = min(self._at_once - len(self._held), _BATCH_MAX)
        is_batch = count > 1 and self._has_batches and self._are_payloads_short
        call = batches.take_many(self._poll_call(), count) if is_batch else self._poll_call()
        poll = asyncio.create_task(self._caller.call(call, withdrawal=self._withdrawal))
        answered_by = time.monotonic() + _ANSWERED_WITHIN_S
        either: list[asyncio.Future[Any]] = [poll, woken]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if not poll.done():
            await asyncio.wait([poll], timeout=max(0.0, answered_by - time.monotonic()))
        if not poll.done():
            self._withdrawal.request()
            await asyncio.wait([poll], timeout=LEAVE_WITHIN_S)
            if poll.cancel():
                return []
        try:
            if self._has_job(answer := poll.result(), is_batch):
                return self._jobs_in(answer, make, is_batch)
        except RolecastError as error:
            if is_batch and error.status in batches.NO_BATCHES:
                self._has_batches = False
            else:
                await asyncio.wait([woken], timeout=self._pause_after(error))
        return []

    def _jobs_in(self, answer: Answer, make: MakeJob, is_batch: bool) -> list[BaseJob]:
        queue = self.config.queue
        if is_batch:
            jobs = []
            for said in self.blocking.endpoint.parse(answer)["jobs"]:
                jobs.append(job := make(queue, batches.answer_of(said)))
                if said["headers"]:
                    job.headers = Headers(said["headers"])
        else:
            jobs = [make(queue, answer)]
        self._are_payloads_short = len(answer.body) <= _SHORT_BYTES_MAX * len(jobs)
        for job in jobs:
            job._is_draining = self._is_drained
        return jobs

    def _is_drained(self) -> bool:
        return self.is_draining

    def _watch(self, jobs: list[BaseJob], home: asyncio.AbstractEventLoop) -> None:
        for job in self._held.intersection(jobs):
            self._spawn(self._send_heartbeats(job, home))

    async def _send_heartbeats(self, job: BaseJob, home: asyncio.AbstractEventLoop) -> None:
        while job in self._held and not home.is_closed():
            if len(self._watched) < _WATCHED_MAX:
                self._watched.add(job)
            await asyncio.sleep(await self._caller.run(self._heartbeat(job, job in self._watched)))

    async def _end_all(self, ends: list[End]) -> None:
        """Send the short ends in one call. One that fails there is sent alone, with its retries."""
        short: list[tuple[End, Call]] = []
        for end in ends:
            call = next(end.steps, None)
            if call is None:
                self._release(end.job)
            elif len(ends) > 1 and self._has_batches and batches.is_short_end(call):
                short.append((end, call))
            else:
                self._spawn(self._end_alone(end, call))
        for first in range(0, len(short), _BATCH_MAX):
            await self._end_together(short[first : first + _BATCH_MAX])

    async def _end_together(self, ends: list[tuple[End, Call]]) -> None:
        calls = [call for _, call in ends]
        try:
            have_ended = await self._caller.run(batches.end_many(self._caller.endpoint, calls))
        except RolecastError:
            have_ended = [False] * len(ends)
        for (end, call), has_ended in zip(ends, have_ended, strict=True):
            try:
                self._spawn(self._end_alone(end, end.steps.send(_ENDED) if has_ended else call))
            except StopIteration:
                self._release(end.job)

    async def _end_alone(self, end: End, call: Call) -> None:
        try:
            await self._caller.run(_resumed(end.steps, call))
        except Exception as error:
            self._fail(error)
        finally:
            self._release(end.job)

    def _release(self, job: BaseJob) -> None:
        self._held.discard(job)
        self._watched.discard(job)
        self._unbegun.pop(job, None)
        self._has_room.set()

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _resumed(steps: Steps[None], call: Call) -> Steps[None]:
    """Go on with steps that have already asked for this call."""
    try:
        while True:
            try:
                answer = yield call
            except BaseException as error:
                call = steps.throw(error)
            else:
                call = steps.send(answer)
    except StopIteration:
        return
