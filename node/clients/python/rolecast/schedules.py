"""Schedules, which submit kept jobs at recurring times, and the operations on them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Literal, TypedDict

from .caller import Caller
from .calls import Answer, Call, Endpoint, Query, Steps, segment
from .errors import RolecastError
from .headers import Headers
from .operations import JobStatus, TicketT, status_of
from .options import check_keywords, check_types
from .payload import NO_JSON, Payload, Readable, body_of, payload_of, with_headers
from .times import BackOff, Seconds, range_of

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from .mesh import Ticket

logger = logging.getLogger("rolecast")


class ScheduleOptions(TypedDict, total=False):
    """The keyword arguments of `Schedule.set`."""

    cron: str | None
    zone: str | None
    every: Seconds | None
    skip_missed: bool
    overlap: bool
    json: Any
    headers: Mapping[str, str] | None
    priority: int | None
    attempts: int | None
    back_off: BackOff | None
    timeout: Seconds | None
    keep: Seconds | None
    group: str | None


@dataclass(frozen=True)
class ScheduleSkips:
    """How many of a schedule's times have given no job, by cause."""

    missed: int
    """The keepers were away, or their store was full."""
    overlapping: int
    """The previous job was still waiting or running."""
    paused: int
    """The schedule was paused. These are counted when it is resumed or changed."""
    refused: int
    """The queue was at a limit."""


@dataclass(frozen=True)
class ScheduledJob:
    """A job that a schedule has submitted."""

    time: datetime
    """The time for which it was scheduled."""
    ticket: str
    """The id for `Mesh.ticket`."""
    status: JobStatus | None
    """None if the store no longer knows it."""


@dataclass(frozen=True)
class ScheduleInfo(Readable):
    """A schedule, with the arguments of `Schedule.set`, and what it has done.

    Durations are in seconds, and times have the offset of its zone.
    """

    name: str
    queue: str
    payload: bytes
    cron: str | None
    zone: str
    every: float | None
    skip_missed: bool
    overlap: bool
    headers: Headers
    priority: int
    attempts: int | None
    back_off: tuple[float, float] | None
    timeout: float | None
    keep: float
    group: str | None
    is_paused: bool
    next: tuple[datetime, ...]
    """Its next three times, or in a list only one. There are none while it is paused."""
    runs: int
    """How many of its times have given a job."""
    skips: ScheduleSkips
    last: ScheduledJob | None
    """Its last job, which may come from `run_now`."""
    trouble: Literal["failing", "no-worker", "overrunning", "refused"] | None
    """What an operator should look into."""
    is_changed: bool
    """Whether this call has changed it. It is false if the client had to repeat a call that had."""


class BaseSchedule:
    """The operations on one schedule, for both clients."""

    def __init__(self, endpoint: Endpoint, name: str) -> None:
        if not isinstance(name, str) or not name:
            raise ValueError(f"a schedule has a name, and not {name!r}")
        self.name = name
        self._endpoint = endpoint
        self._path = f"/v1/schedules/{segment(name)}"

    def __repr__(self) -> str:
        return f"Schedule({self.name!r})"

    def _set(
        self, queue: str, payload: Payload | None, options: ScheduleOptions
    ) -> Steps[ScheduleInfo]:
        check_keywords("set", options, ScheduleOptions)
        check_types(queue=queue)
        body = body_of(payload, options.get("json", NO_JSON), b"")
        timeout = options.get("timeout")
        query: Query = {
            "queue": queue,
            "cron": options.get("cron"),
            "zone": options.get("zone"),
            "every": options.get("every"),
            "skip_missed": options.get("skip_missed") or None,
            "overlap": options.get("overlap") or None,
            "priority": options.get("priority"),
            "attempts": options.get("attempts"),
            "back_off": range_of(options.get("back_off")),
            # A number would shrink while the call waits, and so make another schedule.
            "timeout": timedelta(seconds=timeout) if isinstance(timeout, int | float) else timeout,
            "keep": options.get("keep"),
            "group": options.get("group"),
        }
        body = with_headers(body, options.get("headers"), options.get("group"))
        return self._describe(Call("POST", self._path, query, body, is_repeatable=True))

    def _info(self) -> Steps[ScheduleInfo | None]:
        try:
            return (yield from self._describe(Call("GET", self._path, is_repeatable=True)))
        except RolecastError as error:
            if error.type == "no-schedule":
                return None
            raise

    def _control(self, action: str) -> Steps[ScheduleInfo]:
        return self._describe(Call("POST", f"{self._path}/{action}", is_repeatable=True))

    def _run_now(self, make: Callable[[str], TicketT]) -> Steps[TicketT]:
        answer = yield from _ask(self._endpoint, Call("POST", f"{self._path}/run"))
        ticket = make(self._endpoint.parse(answer)["ticket"])
        ticket._has_reached_node = True
        return ticket

    def _remove(self) -> Steps[bool]:
        try:
            yield from _ask(self._endpoint, Call("DELETE", self._path))
        except RolecastError as error:
            if error.type == "no-schedule":
                return False
            raise
        return True

    def _describe(self, call: Call) -> Steps[ScheduleInfo]:
        said = self._endpoint.parse((yield from _ask(self._endpoint, call)))
        if "warning" in said and call.method == "POST":
            logger.warning("the schedule %s: %s", said["name"], said["warning"])
        return _info_of(said)


class Schedule(BaseSchedule):
    """One schedule. Using it takes the right to send to its queue.

    If it does not exist, `pause`, `resume` and `run_now` raise `NotSent` with the type `no-schedule`.
    """

    def __init__(self, caller: Caller, name: str, ticket_of: Callable[[str], Ticket]) -> None:
        super().__init__(caller.endpoint, name)
        self._caller = caller
        self._ticket_of = ticket_of

    def set(
        self, queue: str, payload: Payload | None = None, **options: Unpack[ScheduleOptions]
    ) -> ScheduleInfo:
        """Create or replace it, so that the keepers submit a kept job at each of its times.

        Setting the same schedule again changes nothing, so every process can do that when it starts.
        One that is paused stays so. It needs either `cron` or `every`.

        - `cron`: an expression such as `"0 3 * * MON-FRI"` or `"@daily"`, in the time `zone`, which
          is a name such as `"Europe/Amsterdam"`, and UTC by default.
        - `every`: an interval of whole seconds. It is counted from 1970, so `"1h"` is on the hour.
        - `skip_missed=True`: skip a time that is a minute late or more. By default, the latest time
          that an outage has passed still runs.
        - `overlap=True`: submit a job even while the previous one is waiting or running.
        - `json`, `headers`, `priority`, `attempts`, `back_off`, `group`: as for `Mesh.submit`.
        - `timeout`: a job that is not done after this long becomes a dead letter. If its handler
          hangs, `Mesh.work` takes the next jobs in another thread.
        - `keep`: the time to live of each job and its result; seven days by default.
        """
        return self._caller.run(self._set(queue, payload, options))

    def info(self) -> ScheduleInfo | None:
        """Describe it, with its next three times and its last job; None if it does not exist."""
        return self._caller.run(self._info())

    def pause(self) -> ScheduleInfo:
        """Skip its times until it is resumed. Its jobs go on."""
        return self._caller.run(self._control("pause"))

    def resume(self) -> ScheduleInfo:
        """Let it go on with its next time."""
        return self._caller.run(self._control("resume"))

    def run_now(self) -> Ticket:
        """Submit one further job, also while it is paused.

        Without `overlap`, `NotSent` has the type `overlap` while its last job is unfinished.
        After `MayHaveArrived`, the job may exist: see `info().last`.
        """
        return self._caller.run(self._run_now(self._ticket_of))

    def remove(self) -> bool:
        """Remove it, and leave the jobs that it has submitted; say whether it existed."""
        return self._caller.run(self._remove())


def list_schedules(endpoint: Endpoint) -> Steps[list[ScheduleInfo]]:
    """List the schedules, page by page."""
    found: list[ScheduleInfo] = []
    after = None
    while True:
        call = Call("GET", "/v1/schedules", {"after": after}, is_repeatable=True)
        page = endpoint.parse((yield from _ask(endpoint, call)))
        found += map(_info_of, page["schedules"])
        if (after := page.get("next")) is None:
            return found


def _ask(endpoint: Endpoint, call: Call) -> Steps[Answer]:
    call.timeout = endpoint.timeout
    return (yield call)


def _info_of(said: dict[str, Any]) -> ScheduleInfo:
    back_off_ms, skips, last = said["back_off_ms"], said["skips"], said.get("last")
    return ScheduleInfo(
        name=said["name"],
        queue=said["queue"],
        payload=payload_of(said),
        cron=said["cron"],
        zone=said["zone"],
        every=_seconds_of(said["every_ms"]),
        skip_missed=said["skip_missed"],
        overlap=said["overlap"],
        headers=Headers(said["headers"]),
        priority=said["priority"],
        attempts=said["attempts"],
        back_off=(back_off_ms[0] / 1_000, back_off_ms[1] / 1_000) if back_off_ms else None,
        timeout=_seconds_of(said["timeout_ms"]),
        keep=said["keep_ms"] / 1_000,
        group=said["group"],
        is_paused=said["paused"],
        next=tuple(map(datetime.fromisoformat, said["next"])),
        runs=said["runs"],
        skips=ScheduleSkips(
            skips["missed"], skips["overlapping"], skips["paused"], skips["refused"]
        ),
        last=_job_of(last) if last else None,
        trouble=said["trouble"],
        is_changed=said.get("changed", False),
    )


def _job_of(said: dict[str, Any]) -> ScheduledJob:
    status = status_of(said) if "phase" in said else None
    return ScheduledJob(datetime.fromisoformat(said["time"]), said["ticket"], status)


def _seconds_of(ms: int | None) -> float | None:
    return None if ms is None else ms / 1_000
