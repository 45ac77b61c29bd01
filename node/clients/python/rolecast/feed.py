"""A worker's jobs: their stream, their heartbeats and their ends, for both clients.

It does no I/O. The program calls the public methods, and the private ones run in the session's turns,
so they go on while a job blocks its thread or its event loop.
"""

from __future__ import annotations

import logging
import os
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Generic, Literal, TypeVar

from . import batches
from .caller import Caller, Watched
from .calls import Answer, Call, Steps
from .connection import SHORT_BYTES_MAX, Connection, Exchange, Outcome
from .errors import MayHaveArrived, RolecastError
from .frames import Item
from .jobs import LEAVE_WITHIN_S, BaseJob, Returned, WorkerConfig
from .lease import now
from .operations import POLL_S
from .payload import Body
from .retry import Retry

logger = logging.getLogger("rolecast")

T = TypeVar("T")
JobT = TypeVar("JobT", bound=BaseJob)

STOPPED_WITHIN_S = 3 * LEAVE_WITHIN_S
"""How long a worker that was interrupted waits until its node knows."""

# The slots limit the jobs, so this only has to be enough for a busy queue.
_WINDOW_BYTES = 4 << 20
# A job that takes longer is watched, so that it learns at once when it is cancelled.
_WATCHED_AFTER_S = 0.05
# The least and the most time for which a job waits for a blocked program before it goes back.
_BEGUN_WITHIN_S = (0.1, 1.0)
_HEARTBEAT_AGAIN_AFTER_S = 0.2
_ENDS_PER_CALL_MAX = 1_000
# A loop runs ahead of its results while its jobs, and the gaps between them, are shorter. A guess.
_QUICK_WITHIN_S = 0.05
# So many results may await their confirmation without a slot, or `at_once` if that is more. It is a
# guess: enough for the short jobs of a slow fsync.
_UNCONFIRMED_MAX = 256
# A coroutine that hangs is cancelled, and has this long to end.
_CANCELLED_WITHIN_S = 0.2


class Feed(Watched, Generic[JobT]):
    """Keeps up to `at_once` jobs in hand, until it is drained."""

    def __init__(
        self,
        caller: Caller,
        config: WorkerConfig,
        make: Callable[[str, Item], JobT],
        at_once: int = 1,
    ) -> None:
        super().__init__()
        config.call("", None).encode()
        self.driver = caller.driver
        self.post: Callable[[Callable[[], object]], None] = self.driver.post
        """How the thread that runs the jobs reaches the session."""
        self.is_abandoned: Callable[[], bool] = lambda: False
        """Says whether the jobs can never end, because their event loop is closed."""
        self.on_hang: Callable[[BaseJob], None] | None = None
        """Is called in the session's turn when a job hangs, and its slot has been freed.

        Without it, such a job keeps its slot, because the program could not begin another one.
        """
        self.is_draining = False
        self._caller = caller
        self._session = self.driver.session
        self._config = config
        self._make = make
        self._at_once = at_once
        self._id = os.urandom(8).hex()
        self._retry = Retry(f"the worker of {config.queue}", caller.endpoint.worker_patience)
        least, most = _BEGUN_WITHIN_S
        share = min((config.time_limit or inf) / 10, config.heartbeat_s)
        self._begun_within_s = max(least, min(most, share))

        # Both sides use these, with operations that are atomic.
        self._arrived: deque[JobT] = deque()
        self._unbegun: dict[BaseJob, bool] = {}
        self._results: deque[tuple[BaseJob, Body]] = deque()
        self._warnings: deque[str] = deque()
        self._are_results_posted = False
        self._is_program_blocked = False

        # The program's side.
        self._done_at = -inf
        self._is_loop_quick = self._awaits_results = False

        self._held: dict[BaseJob, Exchange | None] = {}
        """The jobs in hand, each with its latest heartbeat."""
        self._finished: set[BaseJob] = set()
        """Those of them whose short results are on their way, which need no slot."""
        self._stream: Exchange | None = None
        self._via: Connection | None = None
        self._feed: int | None = None
        self._received = self._slots = self._owed_bytes = 0
        self._working: Item = {}
        # It tells a node that has restarted that this worker has applied its settings.
        self._era: str | None = None
        self._is_deleting = self._is_pausing = self._is_reviewing = self._has_ended = False
        self._is_checking_hangs = False
        self._error: Exception | None = None

    def start(self) -> None:
        """Begin to take jobs."""
        self.driver.post(self._advance)

    def poll(self) -> JobT | Literal[False] | None:
        """Give the next job, None if there is none yet, or False when it is drained and done.

        It raises an error that lasts, once the jobs in hand have ended.
        """
        job = _pop(self._arrived)
        while warning := _pop(self._warnings):
            logger.warning("%s", warning)
        self.resume()
        if job is not None or not self._has_ended:
            return job
        if self._error is not None:
            raise self._error
        return False

    @property
    def due_polls(self) -> float:
        """How many threads have a reason to call `poll`."""
        if self._has_ended:
            return inf
        return len(self._arrived) or int(bool(self._warnings) or self._is_program_blocked)

    def resume(self) -> bool:
        """Ask for jobs again after some have gone back unbegun, and say whether any have."""
        if not self._is_program_blocked:
            return False
        self._is_program_blocked = False
        self.post(self._advance)
        return True

    def poll_ended(self) -> bool | None:
        """Give True when it is drained, and has nothing left to tell the node."""
        return self._has_ended or self.driver.is_forked or None

    def poll_confirmed(self) -> bool | None:
        """Give True when no short result is on its way."""
        is_waiting = any(job._is_finished for job in list(self._held))
        return not is_waiting or self.driver.is_forked or None

    def begin(self, job: BaseJob) -> bool:
        """Say whether the program may begin a job, and so has to `end` it. Otherwise it goes back."""
        return not self.is_draining and not job.is_lost and self._unbegun.pop(job, False)

    def end(self, job: BaseJob, steps: Steps[None]) -> None:
        """Tell the node of a job's end, and then free its slot."""
        job._has_returned = True
        self.post(partial(self._end, job, steps))

    def finish(self, job: BaseJob, result: Returned) -> None:
        """End a job with what its function returned. Short results travel together."""
        body = job._encode(result)
        if not isinstance(body, Body):
            self.end(job, body)
        elif not self.finish_if_short(job, body):
            self.end(job, job._send_result(body))

    def finish_if_short(self, job: BaseJob, result: Body) -> bool:
        """Send a result and free its job's slot at once, if the result is short; say whether it is."""
        if job.has_ended or not batches.is_short(result):
            return False
        job._has_returned = job._is_finished = True
        self._results.append((job, result))
        if not self._are_results_posted:
            self._are_results_posted = True
            self.post(self._send_results)
        return True

    def finish_ahead(self, job: BaseJob, result: Body) -> bool:
        """Do what `finish_if_short` does for `job.done`, if a loop is running through short kept jobs.

        Any other program may not come back for the next job, which has to stay in its queue.
        """
        self._done_at = time.monotonic()
        self._awaits_results |= self._is_loop_quick
        return (
            self._is_loop_quick
            and job.position is not None
            and job._via is self._via
            # A longer result may wait for the connection's window, while its slot does not.
            and (result.length or 0) <= SHORT_BYTES_MAX
            and self._done_at - job._taken_at < _QUICK_WITHIN_S
            and not (job._has_returned or self.driver.is_forked)
            and self.finish_if_short(job, result)
        )

    def poll_taken(self, job: BaseJob) -> bool | None:
        """After `finish_ahead`, say whether the node has the result, once that is known.

        The slot follows the result on the connection, so the next job shows that it has arrived.
        """
        if job not in self._held:
            return job._is_taken
        return (job.has_ended and bool(self._arrived) and job._via is self._via) or None

    def move_on(self, job: BaseJob) -> None:
        """Record that a loop has let go of a job, which fails unless it has ended."""
        self._is_loop_quick = time.monotonic() - self._done_at < _QUICK_WITHIN_S
        if not job._has_returned:
            self.end(job, job._abandon())

    def resize(self, at_once: int) -> None:
        """Change how many jobs it keeps in hand. The slots that it has granted stay valid."""
        self._at_once = at_once
        self.post(self._advance)

    def drain(self) -> None:
        """Take no more jobs. Any thread and any signal handler may call this."""
        if not self.is_draining:
            self.is_draining = True
            self.driver.post(self._advance)

    def give_back(self) -> None:
        """Give the running jobs back to their queue, which counts as no attempt. It blocks."""
        self.drain()
        self.driver.post(self._give_back_running)
        self.until(self.poll_ended, STOPPED_WITHIN_S)

    def _advance(self) -> None:
        """Bring the stream and its slots in line with what the program wants."""
        is_wanted = not (self.is_draining or self._is_program_blocked)
        if not is_wanted:
            self._session.cancel(self._stream)
            self._stream = None
        if self._stream is not None:
            self._grant(self._stream)
        elif not self._is_deleting and (self.is_draining or not self._is_pausing):
            if self._feed is not None:
                self._delete_feed()
            elif is_wanted:
                self._open()
        if self.is_draining:
            self._take_back(list(self._unbegun))
            if not self._held and self._feed is None:
                self._has_ended = True
                self._notify()

    def _open(self) -> None:
        self._received = self._slots = self._owed_bytes = 0
        stream = self._stream = Exchange(self._config.call(self._id, self._era), None, self._on_end)
        stream.on_batch, stream.credit = self._on_batch, (_WINDOW_BYTES, 0)
        self._session.start(stream)

    def _grant(self, stream: Exchange) -> None:
        busy = len(self._held) - min(len(self._finished), max(self._at_once, _UNCONFIRMED_MAX))
        free = max(0, self._at_once - busy - self._slots)
        if self._feed is not None and (free > 0 or self._owed_bytes >= _WINDOW_BYTES // 2):
            self._session.grant(stream, self._owed_bytes, free)
            self._slots += free
            self._owed_bytes = 0

    def _delete_feed(self) -> None:
        """Have the node requeue the jobs that never arrived here."""
        self._is_deleting = True
        call = Call("DELETE", f"/v1/feeds/{self._feed}", {"after": self._received}, via=self._via)
        call.timeout, call.patience = LEAVE_WITHIN_S, 0
        self._session.call(call, self._on_deleted)

    def _on_deleted(self, outcome: Outcome) -> None:
        self._is_deleting = False
        if isinstance(outcome, RolecastError) and outcome.is_temporary and not self.is_draining:
            self._on_end(outcome)
        else:
            self._feed = None
            self._advance()

    def _on_end(self, outcome: Outcome) -> None:
        self._stream = None
        if not isinstance(outcome, RolecastError):
            outcome = MayHaveArrived("the node ended the stream", type="cut-off")
        if outcome.type == "closed":
            # All its jobs have arrived before this answer, and the node may be gone in a moment.
            self._feed = None
        try:
            if not self.is_draining:
                self._session.call_later(self._retry.pause_for_node(outcome), self._end_pause)
                self._is_pausing = True
        except RolecastError as error:
            self._fail(error)
        self._advance()

    def _end_pause(self) -> None:
        self._is_pausing = False
        self._advance()

    def _fail(self, error: Exception) -> None:
        self._error = self._error or error
        self.is_draining = True

    def _on_batch(self, stream: Exchange, items: list[Item], size: int) -> None:
        via = self._via = stream.connection
        sent = now() - (via.delay_max() if via else 0.0)
        self._owed_bytes += size
        for item in items:
            if item["event"] == "job":
                job = self._make(self._config.queue, item)
                job._attach(self, self._config, via, sent)
                self._received += 1
                self._slots -= 1
                self._held[job], self._unbegun[job] = None, True
                self._arrived.append(job)
            elif item["event"] == "working":
                self._on_working(item)
        self._review_later()
        self._advance()
        self._notify()

    def _on_working(self, item: Item) -> None:
        queue, name = self._config.queue, self._config.consumer.get("kept_as")
        former, self._working = self._working, item
        self._feed, self._era = item["feed"], item.get("era") or self._era
        self._retry.worked()
        # Later streams find the consumer that the first one has created.
        if item.get("start_ignored") and not former:
            self._warnings.append(
                f"start= and since= have no effect, because the consumer {name} of {queue} exists "
                f"and goes on where it was; mesh.kept({queue!r}).rewind({name!r}, start=...) "
                "moves it back"
            )
        if (warning := item.get("warning")) and not former.get("warning"):
            self._warnings.append(f"the worker of {queue} waits: {warning}; here: kept_as=...")
        if (notice := item.get("notice")) and notice != former.get("notice"):
            self._warnings.append(notice)

    def _review_later(self) -> None:
        if not self._is_reviewing and None in self._held.values():
            self._is_reviewing = True
            self._session.call_later(min(_WATCHED_AFTER_S, self._config.heartbeat_s), self._review)

    def _review(self) -> None:
        """Watch the jobs that take long, and give back those that a blocked program has not begun."""
        self._is_reviewing = False
        at, late = time.monotonic(), []
        for job, heartbeat in list(self._held.items()):
            age_s = at - job._taken_at
            if job in self._unbegun:
                if age_s >= self._begun_within_s:
                    late.append(job)
            elif heartbeat is None and age_s >= _WATCHED_AFTER_S / 2:
                job._start_limits()
                self._send_heartbeat(job)
        if late:
            self._is_program_blocked = True
            self._advance()
            self._take_back(late)
            self._notify()
        if self.is_abandoned():
            self.drain()
        else:
            self._check_hangs_later()
            self._review_later()

    def _take_back(self, jobs: list[BaseJob]) -> None:
        for job in jobs:
            if self._unbegun.pop(job, False):
                # After a heartbeat, the node would take the job for begun.
                job._needs_heartbeats = False
                self._end(job, job._leave("back"))

    def _give_back_running(self) -> None:
        self._send_results()
        for job in list(self._held):
            if not job.has_ended or not job._needs_heartbeats:
                self._end(job, job._leave("back?begun=true"))

    def _send_heartbeat(self, job: BaseJob, waits: bool = True) -> None:
        if job not in self._held or not job._needs_heartbeats or self.is_abandoned():
            return
        # The lease counts from the start of the last answered wait, so two waits make one period.
        period = min(self._config.heartbeat_s, job._lease_s / 3)
        wait = min(period / 2, POLL_S, max(0.0, job._valid_until - now()) / 3)
        call = Call("POST", f"{job._path}/alive", {"wait": wait if waits else None}, via=job._via)
        call.timeout, call.patience, call.is_urgent = wait + period, 0, True
        self._held[job] = self._session.call(
            call, partial(self._on_heartbeat, job, now(), wait * waits)
        )

    def _on_heartbeat(self, job: BaseJob, sent: float, wait: float, outcome: Outcome) -> None:
        job._check_clock()
        if isinstance(outcome, Answer):
            job._extend(sent, min(now(), sent + wait), outcome.via)
            # A node that answers early is not asked without a pause.
            pause = min(sent + wait - now(), _HEARTBEAT_AGAIN_AFTER_S)
            self._session.call_later(pause, partial(self._send_heartbeat, job))
        elif isinstance(outcome, RolecastError) and outcome.status in (401, 403, 404, 409):
            job._give_up(outcome.detail)
            self._check_hangs_later()
        else:
            pause = min(self._config.heartbeat_s, _HEARTBEAT_AGAIN_AFTER_S)
            self._session.call_later(pause, partial(self._send_heartbeat, job, waits=False))

    def _check_hangs_later(self) -> None:
        """Set one timer for all jobs. Timers cannot be cancelled, so it is a short one."""
        if self.on_hang is None or self._is_checking_hangs or self.is_abandoned():
            return
        due_at = min((job._hangs_at for job in self._held), default=inf)
        if due_at < inf:
            self._is_checking_hangs = True
            seconds = min(due_at - time.monotonic(), _CANCELLED_WITHIN_S)
            self._session.call_later(seconds, self._check_hangs)

    def _check_hangs(self) -> None:
        self._is_checking_hangs = False
        at = time.monotonic()
        for job in [job for job in self._held if job._hangs_at <= at]:
            job._hangs_at = at + _CANCELLED_WITHIN_S
            # It waits for its node, and not for its function.
            is_ending = job.has_ended and job._needs_heartbeats
            if job._has_returned or not job._is_running or is_ending:
                continue
            interrupt, job._interrupt = job._interrupt, None
            if interrupt is None and job._is_overdue:
                self._leave_behind(job)
                continue
            job._is_overdue = True
            job._lose("its time limit was exceeded")
            if interrupt is not None:
                interrupt()
        self._check_hangs_later()

    def _leave_behind(self, job: BaseJob) -> None:
        """Free the slot of a job whose function is still running."""
        assert self.on_hang is not None, "nothing is checked without it"
        logger.warning("a job of %s hangs, so the worker goes on without it", job.queue)
        if job._schedule_timeout < inf:
            # Otherwise the keepers would hold the schedule's next job back for a whole lease.
            self._session.run(job._give_reason("failed", "its function hangs"), lambda _: None)
        job._is_left = True
        self._let_go(job)
        self.on_hang(job)
        self._advance()

    def _send_results(self) -> None:
        self._are_results_posted = False
        results = self._results
        while results:
            ends = [results.popleft()]
            via = ends[0][0]._via
            while results and results[0][0]._via is via and len(ends) < _ENDS_PER_CALL_MAX:
                ends.append(results.popleft())
            self._finished.update(job for job, _ in ends if job in self._held)
            if len(ends) == 1:
                self._on_results(ends, [False])
                continue
            for job, _ in ends:
                job.has_ended = True
            numbered = [(job._number, body) for job, body in ends]
            steps = batches.finish_many(self._caller.endpoint, via, numbered)
            self._session.run(steps, partial(self._on_results, ends))
        self._advance()

    def _on_results(self, ends: list[tuple[BaseJob, Body]], taken: list[bool] | Exception) -> None:
        """Send each result alone that the node has not taken, which has the retries and the errors."""
        for index, (job, body) in enumerate(ends):
            if isinstance(taken, list) and taken[index]:
                job._is_taken = True
                self._let_go(job)
            else:
                job.has_ended = False
                self._end(job, job._send_result(body))
        self._advance()

    def _end(self, job: BaseJob, steps: Steps[None]) -> None:
        self._session.run(steps, partial(self._on_ended, job))

    def _on_ended(self, job: BaseJob, error: Exception | None) -> None:
        if error is not None:
            self._fail(error)
        self._let_go(job)
        self._advance()

    def _let_go(self, job: BaseJob) -> None:
        self._session.cancel(self._held.pop(job, None))
        if job in self._finished:
            self._finished.remove(job)
            if self._awaits_results or self.is_draining:
                self._notify()


def _pop(items: deque[T]) -> T | None:
    """Take the first item, for which several threads may compete."""
    try:
        return items.popleft() if items else None
    except IndexError:
        return None
