"""The mesh, as seen through one of its nodes, with asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Coroutine, Iterable, Mapping
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Literal, overload

from .. import batches, operations
from ..batches import Batch, BatchOptions
from ..claimant import Claimant
from ..client import BaseMesh
from ..events import RoleParser, mesh_event
from ..headers import conditions_of
from ..jobs import ConsumerOptions, WorkerConfig, check_at_once
from ..kept import keepers, readmit, recover
from ..operations import (
    Addressing,
    BaseTicket,
    JobOptions,
    JobState,
    JobStatus,
    NoReply,
    Place,
    Reply,
    Result,
    SendOptions,
    Sent,
    Submission,
    VisitorToken,
)
from ..options import check_types
from ..outbox import buffered
from ..payload import NO_JSON, Payload, body_of, with_headers
from ..schedules import ScheduleInfo, list_schedules
from ..subscription import Slow, Subscription, check_slow
from ..times import Seconds, seconds_of
from .caller import Caller
from .kept import Kept
from .listening import ClaimSource, Events, EventSource, Message, Messages, Owning
from .schedules import Schedule
from .working import Handler, Job, Worker

if TYPE_CHECKING:
    from typing_extensions import Unpack


class Ticket(BaseTicket):
    """A kept job; `rolecast.Ticket` describes the methods."""

    def __init__(self, caller: Caller, id: str) -> None:
        super().__init__(caller.endpoint, id)
        self._caller = caller

    async def result(self, timeout: Seconds | None = None) -> Result:
        """Wait for the result. Neither a timeout nor a cancellation ends the job."""
        return await self._caller.run(self._result(seconds_of(timeout)))

    async def state(self) -> JobState:
        """Say whether the job is `waiting`, `running`, `done` or `failed`."""
        return await self._caller.run(self._state())

    async def status(self) -> JobStatus:
        """Say where the job is in its life, in more detail than `state`, with its last error."""
        return await self._caller.run(self._status())

    async def cancel(self) -> bool:
        """Cancel the job, or remove its result; say whether that came before the job was done."""
        return await self._caller.run(self._cancel())


class Mesh(BaseMesh):
    """The mesh, as seen through a node; `rolecast.Mesh` describes the arguments and the errors.

    The tasks of one event loop may share it.
    Cancelling a call withdraws the request or the job.
    """

    @cached_property
    def _caller(self) -> Caller:
        return Caller(self._blocking)

    async def __aenter__(self) -> Mesh:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def close(self) -> Awaitable[None]:
        """Send the replies, `flush`, close the listeners, and close the connection once it is unused.

        The mesh can be used again.
        """
        return asyncio.ensure_future(self._close())

    async def send(
        self,
        role: str,
        payload: Payload | None = None,
        to: str | None = None,
        timeout: Seconds | None = None,
        *,
        json: Any = NO_JSON,
        headers: Mapping[str, str] | None = None,
        order: Literal["total"] | None = None,
        ack: bool = False,
        **options: Unpack[SendOptions],
    ) -> Sent:
        """Send a message to every holder of a role, or `to` "one" or a certain node."""
        call = self._role_call(role, "messages", to, timeout)
        call = operations.send(call, order, ack, options)
        body = with_headers(body_of(payload, json), headers, options.get("group"))
        answer = await self._caller.call(call, body)
        return operations.sent_of(self._endpoint.parse(answer))

    async def publish(
        self,
        role: str,
        payload: Payload | None = None,
        timeout: Seconds | None = None,
        *,
        json: Any = NO_JSON,
        headers: Mapping[str, str] | None = None,
        ack: bool = False,
        **place: Unpack[Place],
    ) -> Sent:
        """Send a message to every holder and subscriber of a role, if there is any."""
        call = self._role_call(role, "messages", None, timeout)
        body = with_headers(body_of(payload, json), headers)
        answer = await self._caller.call(operations.publish(call, ack, place), body)
        return operations.published(role, operations.sent_of(self._endpoint.parse(answer)))

    async def publish_nowait(
        self,
        role: str,
        payload: bytes | bytearray | memoryview | str | None = None,
        timeout: Seconds | None = None,
        *,
        json: Any = NO_JSON,
        headers: Mapping[str, str] | None = None,
        **place: Unpack[Place],
    ) -> None:
        """Publish without waiting for the node; `flush` raises an error if that fails.

        Await it: it suspends only while the buffer is full. Cancelling it does not withdraw the message.
        """
        call = self._role_call(role, "messages", None, timeout)
        call = operations.shared_publish(call, *place.items())
        if not self._caller.buffer(buffered(call, payload, json, headers)):
            await self._caller.until_room()

    async def flush(self) -> None:
        """Wait for all earlier messages of `publish_nowait`; see `rolecast.Mesh.flush`."""
        await self._caller.flush_outbox()

    async def send_many(
        self,
        role: str,
        messages: Batch,
        timeout: Seconds | None = None,
        *,
        ack: bool = False,
        **options: Unpack[BatchOptions],
    ) -> list[Sent]:
        """Send many messages to every holder in one call; see `rolecast.Mesh.send_many`."""
        call = self._role_call(role, "messages", None, timeout)
        return await self._caller.run(
            batches.send_many(self._endpoint, call, messages, ack, options)
        )

    async def publish_many(
        self,
        role: str,
        messages: Batch,
        timeout: Seconds | None = None,
        *,
        ack: bool = False,
        **place: Unpack[Place],
    ) -> list[Sent]:
        """Do what `send_many` does, but drop the messages if the role has no receiver."""
        call = self._role_call(role, "messages", None, timeout)
        return await self._caller.run(
            batches.publish_many(self._endpoint, role, call, messages, ack, place)
        )

    async def request(
        self,
        role: str,
        payload: Payload | None = None,
        to: str | None = None,
        timeout: Seconds | None = None,
        *,
        json: Any = NO_JSON,
        headers: Mapping[str, str] | None = None,
        **addressing: Unpack[Addressing],
    ) -> Reply:
        """Ask one holder of a role, or the node `to`, and wait for its reply."""
        call = self._role_call(role, "requests", to, timeout)
        call = operations.addressed(call, "request", addressing, Addressing)
        answer = await self._caller.call(call, with_headers(body_of(payload, json), headers))
        return operations.reply_of(answer)

    async def request_all(
        self,
        role: str,
        payload: Payload | None = None,
        timeout: Seconds | None = None,
        *,
        json: Any = NO_JSON,
        headers: Mapping[str, str] | None = None,
        **place: Unpack[Place],
    ) -> list[Reply | NoReply]:
        """Ask every holder of a role, and give what each has answered in time."""
        call = self._role_call(role, "requests", "all", timeout)
        call = operations.addressed(call, "request_all", place, Place)
        body = with_headers(body_of(payload, json), headers)
        return await self._caller.run(operations.request_all(self._endpoint, call, body))

    def listen(
        self,
        role: str,
        unique: bool = False,
        lease: Seconds | None = None,
        *,
        where: Mapping[str, str] | None = None,
        release: bool = False,
        slow: Slow | None = None,
    ) -> Messages:
        """Give the messages to a role or pattern, for `async for`.

        The role is held from the first read on; after `async with` or `await`, it is held already.
        """
        source = self._source(role, unique, seconds_of(lease), conditions_of(where), release, slow)
        return self._track(Messages(self._caller, source, self._parser(source), role))

    def events(
        self,
        role: str,
        unique: bool = False,
        lease: Seconds | None = None,
        *,
        where: Mapping[str, str] | None = None,
        release: bool = False,
        slow: Slow | None = None,
    ) -> Events:
        """Give all that comes to a role: messages, gaps, changes of the owner and so on."""
        source = self._source(role, unique, seconds_of(lease), conditions_of(where), release, slow)
        return self._track(Events(self._caller, source, self._parser(source)))

    def own(
        self, role: str, *, lease: Seconds | None = None, timeout: Seconds | None = None
    ) -> Owning:
        """Wait until this program is the only owner of a role; `async with` releases it."""
        claim = partial(Claimant, self._blocking, role, seconds_of(lease), waits=True)
        return Owning(self._caller, claim, seconds_of(timeout))

    def watch(self) -> Events:
        """Give what happens in the mesh: who joins, leaves or is down."""
        source = EventSource(self._caller, Subscription.of_mesh(self._blocking))
        return self._track(Events(self._caller, source, mesh_event))

    @overload
    async def submit(
        self,
        queue: str,
        payload: Payload | None = None,
        *,
        wait: Literal[True] = True,
        **options: Unpack[JobOptions],
    ) -> Result: ...

    @overload
    async def submit(
        self,
        queue: str,
        payload: Payload | None = None,
        *,
        wait: Literal[False],
        **options: Unpack[JobOptions],
    ) -> Ticket: ...

    async def submit(
        self,
        queue: str,
        payload: Payload | None = None,
        *,
        wait: bool = True,
        **options: Unpack[JobOptions],
    ) -> Result | Ticket:
        """Have a job done, and wait for its result; with `wait=False`, store it and give a ticket."""
        check_types(wait=wait)
        job = Submission.of(queue, payload, options)
        if wait:
            return await self._caller.run(job.result(self._endpoint))
        return await self._caller.run(job.ticket(self._endpoint, self.ticket))

    def ticket(self, id: str) -> Ticket:
        """Give the ticket with this id, which works at every node. The node is not asked."""
        return Ticket(self._caller, id)

    @overload
    def work(
        self,
        queue: str,
        *,
        alive: Seconds = 30.0,
        time_limit: Seconds | None = None,
        rate: float | str | None = None,
        **consumer: Unpack[ConsumerOptions],
    ) -> AsyncGenerator[Job, None]: ...

    @overload
    def work(
        self,
        queue: str,
        function: Handler,
        *,
        at_once: int = 1,
        alive: Seconds = 30.0,
        time_limit: Seconds | None = None,
        rate: float | str | None = None,
        **consumer: Unpack[ConsumerOptions],
    ) -> Coroutine[Any, Any, None]: ...

    def work(
        self,
        queue: str,
        function: Handler | None = None,
        *,
        at_once: int = 1,
        alive: Seconds = 30.0,
        time_limit: Seconds | None = None,
        rate: float | str | None = None,
        **consumer: Unpack[ConsumerOptions],
    ) -> AsyncGenerator[Job, None] | Coroutine[Any, Any, None]:
        """Do the jobs of a queue, until SIGTERM or `drain`.

        With a function, await this: it does up to `at_once` jobs at a time. A plain function runs in
        a thread, and gets a `rolecast.Job`. Without a function, this gives the jobs to `async for`.
        When a time limit has expired, a coroutine is cancelled, and a thread is left behind.
        Cancelling it fails the jobs in hand, so that they are tried again.
        """
        check_at_once(at_once, function)
        config = WorkerConfig.of(queue, alive, time_limit, rate, consumer)
        worker = Worker(self._caller, config, self._workers, at_once)
        return worker.jobs() if function is None else worker.run(function)

    async def node(self) -> dict[str, Any]:
        """Describe the node itself: `node`, `addr`, `epoch`, `version`."""
        return await self._caller.run(operations.look_at(self._endpoint, "node"))

    async def members(self) -> list[dict[str, Any]]:
        """List who is in the mesh."""
        return await self._list("members")

    async def roles(self) -> list[dict[str, Any]]:
        """List the roles and their holders."""
        return await self._list("roles")

    async def queues(self) -> list[dict[str, Any]]:
        """List the queues."""
        return await self._list("queues")

    async def jobs(self, queue: str, *, id: str | None = None) -> list[dict[str, Any]]:
        """List a queue's running, retrying and scheduled jobs, or the kept job with this `id`."""
        return await self._caller.run(operations.jobs_of(self._endpoint, queue, id))

    async def electors(self) -> list[dict[str, Any]]:
        """List who decides about unique roles."""
        return await self._list("electors")

    async def findings(self) -> list[dict[str, Any]]:
        """List what is wrong in the mesh."""
        return await self._list("findings")

    async def owners(self) -> list[dict[str, Any]]:
        """List the unique roles that have an owner."""
        return await self._list("owners")

    async def revocations(self) -> list[dict[str, Any]]:
        """List the credentials that are revoked."""
        return await self._list("revocations")

    async def revoke(self, credential_id: str) -> list[str]:
        """Revoke a credential; see `rolecast.Mesh.revoke`."""
        return await self._caller.run(operations.revoke(self._endpoint, credential_id))

    async def visitor_token(
        self,
        subscribe: Iterable[str] = (),
        *,
        valid_for: Seconds | None = None,
        send: Iterable[str] = (),
        send_rate: float | str | None = None,
    ) -> VisitorToken:
        """Issue a token with which a browser may subscribe to these roles and patterns."""
        steps = operations.visitor_token(self._endpoint, subscribe, valid_for, send, send_rate)
        return await self._caller.run(steps)

    async def resize_electors(self, seats: int) -> dict[str, Any]:
        """Change the number of electors and keepers; see `rolecast.Mesh.resize_electors`."""
        return await self._caller.run(operations.resize_electors(self._endpoint, seats))

    async def recover_electors(self) -> list[int]:
        """Have the electors in reach found a new group; see `rolecast.Mesh.recover_electors`."""
        return await self._caller.run(operations.recover_electors(self._endpoint))

    def schedule(self, name: str) -> Schedule:
        """Give the schedule with this name, which its `set` creates. The node is not asked."""
        return Schedule(self._caller, name, self.ticket)

    async def schedules(self) -> list[ScheduleInfo]:
        """List the schedules of all queues to which this program may send, by name."""
        return await self._caller.run(list_schedules(self._endpoint))

    def kept(self, role: str) -> Kept:
        """Give what the keepers have stored for a role or a queue. The node is not asked."""
        return Kept(self._caller, role)

    async def kept_roles(self) -> list[dict[str, Any]]:
        """List the roles with kept messages or consumers, each as from `rolecast kept --json`."""
        return await self._list("kept")

    async def keepers(self) -> list[dict[str, Any]]:
        """List the nodes that store kept messages, with their state and their use of the disk."""
        return await self._caller.run(keepers(self._endpoint))

    async def readmit_keeper(self, seat: int) -> str:
        """Add the retired keeper of a seat again, and give its node. It needs a token."""
        return await self._caller.run(readmit(self._endpoint, seat))

    async def recover_kept(self, *, dry_run: bool = False) -> dict[str, Any]:
        """Make a stopped or restored store go on, and say what may be lost. It needs a token."""
        return await self._caller.run(recover(self._endpoint, dry_run))

    async def _list(self, what: str) -> list[dict[str, Any]]:
        return await self._caller.run(operations.list_of(self._endpoint, what))

    async def _close(self) -> None:
        await self._caller.flush()
        try:
            await self._caller.flush_outbox()
        finally:
            for closing in [stream.close() for stream in self._open_streams()]:
                await closing
            self._blocking.driver.close()

    def _source(
        self,
        role: str,
        unique: bool,
        lease: float | None,
        where: list[str],
        release: bool,
        slow: Slow | None,
    ) -> EventSource | ClaimSource:
        check_types(unique=unique, release=release)
        check_slow(slow)
        if unique:
            return ClaimSource(
                self._caller, partial(Claimant, self._blocking, role, lease, where=where, slow=slow)
            )
        return EventSource(
            self._caller,
            Subscription.of_role(
                self._blocking, role, lease=lease, where=where, release=release, slow=slow
            ),
        )

    def _parser(self, source: EventSource | ClaimSource) -> RoleParser:
        return RoleParser(Message, partial(self._caller.reply, source.backlog))
