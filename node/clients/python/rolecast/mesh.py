"""The mesh, as seen through one of its nodes."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal, overload

from . import batches, listening, operations
from .batches import Batch, BatchOptions
from .caller import Caller, can_wait, flush_outbox
from .client import BaseMesh
from .headers import conditions_of
from .jobs import ConsumerOptions, WorkerConfig, check_at_once
from .kept import Kept, keepers, readmit, recover
from .listening import Events, Messages, Ownership
from .operations import (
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
from .options import check_types
from .outbox import buffered
from .payload import NO_JSON, Payload, body_of, with_headers
from .prefetching import Prefetcher
from .schedules import Schedule, ScheduleInfo, list_schedules
from .subscription import Slow
from .times import Seconds, seconds_of
from .working import Handler, Job, Worker

if TYPE_CHECKING:
    from typing_extensions import Unpack


class Ticket(BaseTicket):
    """A kept job, whose result can be fetched later, also by another program."""

    def __init__(self, caller: Caller, id: str) -> None:
        super().__init__(caller.endpoint, id)
        self._caller = caller

    def result(self, timeout: Seconds | None = None) -> Result:
        """Wait for the result, and raise what `submit` would have raised.

        After `timeout` seconds the error has the type `timeout`, and the job goes on.
        It waits for a node that restarts, and for keepers that do not answer.
        The type `gone` says that the job was cancelled, or that the keepers have forgotten it.
        """
        return self._caller.run(self._result(seconds_of(timeout)))

    def state(self) -> JobState:
        """Say whether the job is `waiting`, `running`, `done` or `failed`.

        A job that was cancelled or has expired counts as `failed`; `status` tells them apart.
        """
        return self._caller.run(self._state())

    def status(self) -> JobStatus:
        """Say where the job is in its life, in more detail than `state`, with its last error."""
        return self._caller.run(self._status())

    def cancel(self) -> bool:
        """Cancel the job, or remove its result; say whether that came before the job was done."""
        return self._caller.run(self._cancel())


class Mesh(BaseMesh):
    """The mesh, as seen through a node that was started with `rolecast node --http 127.0.0.1:7480`.

    It opens its connection when that is needed, so that making one never fails but for a wrong address.
    Every duration is a number of seconds, a `timedelta`, or a text such as `"1h30m"`.
    Threads may share it; what `listen`, `events`, `watch` and `work` give belongs to one thread each.

    - `url`: by default `ROLECAST_URL`, which a daemon sets for its programs, or `http://127.0.0.1:7480`.
      With several addresses, in a list or with commas, it moves on when its node stops or dies.
    - `shuffle`: try the addresses in a random order, so that clients with the same list spread over
      the nodes.
    - `token`: the token in the node's `--http-token-file`; for the default URL, `ROLECAST_TOKEN`.
    - `timeout`: how many seconds a message or a request may take, unless it has a time of its own.
      By default that is 30, and a long payload may take as long as its transfer advances.
    - `patience`: for how many seconds something is tried again if nothing has arrived, because the
      node does not answer, is busy, or knows no holder; 2 by default, and 0 tries once. Without it, a
      worker waits for ever for a node that it has never reached.
    - `tls`: whom to trust with https, if not the authorities that the system knows.
    - `proxy`: whether to connect through the proxy in `https_proxy` or `http_proxy`, unless `no_proxy`
      exempts the node. By default it does so when a direct connection to another machine fails.
    - `program`: a name that all processes of this program share, with which its listeners hand over.
      A listener's role is then held for 30 s after its end, and the next listener with that name gets
      the messages that were not handled.
    - `drain_on_sigterm`: with False, workers leave SIGTERM to the program, which can call `drain`.
    """

    def __enter__(self) -> Mesh:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Do what `flush` does, close the listeners, and close the connection once nothing uses it.

        The mesh can be used again.
        """
        try:
            if can_wait():
                self.flush()
        finally:
            for stream in self._open_streams():
                stream.close()
            self._blocking.driver.close()

    def send(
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
        """Send a message to every holder of a role, or `to` "one" or a certain node.

        - `headers`: up to 32 names with text as values, and 8 KiB together.
        - `order="total"`: every holder gets the messages of all senders in the same order.
        - `ack=True`: wait until every holder has acknowledged the message, or has lost it.
        - `pattern=True`: `role` may end with `*`, and then stands for every role with that prefix.
        - `site`, `host`: only the holders there. `service=True`: `role` names a service, and
          `instance` one of its instances.
        - `prefer_site`, `sticky`: with `to="one"`, a holder in this site if there is any, or always
          the same one for this key.
        - `keep`: store it on disk for at most this long, until every consumer has finished with it;
          `ack=True` then waits for that. These need it:
        - `id`: a message with the same id is stored once, so the client repeats a call that fails.
        - `key`: `kept(role).last(key)` gives the newest message with it.
        - `group`: each consumer gets the messages of a group one at a time, and in order.
        - `replace=True`: remove the earlier messages with the same `key`, as in a key-value store.
        - `delay`: how long after it is stored it is first delivered, or a `datetime` until which it waits.
        - `history=True`: it stays for all of `keep`, even if the store needs its room.

        `NotSent` says that nobody got it, and `MayHaveArrived` that nobody knows.
        """
        call = self._role_call(role, "messages", to, timeout)
        call = operations.send(call, order, ack, options)
        body = with_headers(body_of(payload, json), headers, options.get("group"))
        answer = self._blocking.call(call, body)
        return operations.sent_of(self._endpoint.parse(answer))

    def publish(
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
        """Send a message to every holder and subscriber of a role, if there is any.

        Unlike `send`, it returns at once if there is none: the message is dropped, and `holders` is 0.
        """
        call = self._role_call(role, "messages", None, timeout)
        body = with_headers(body_of(payload, json), headers)
        answer = self._blocking.call(operations.publish(call, ack, place), body)
        return operations.published(role, operations.sent_of(self._endpoint.parse(answer)))

    def publish_nowait(
        self,
        role: str,
        payload: bytes | bytearray | memoryview | str | None = None,
        timeout: Seconds | None = None,
        *,
        json: Any = NO_JSON,
        headers: Mapping[str, str] | None = None,
        **place: Unpack[Place],
    ) -> None:
        """Do what `publish` does, without waiting for the node: the message leaves in the background.

        It blocks only while more than 4 MiB of such messages are unfinished.
        The message keeps its order among the other sends to its role.
        If it fails, the client logs a warning, and the next `flush` or `close` raises an error.
        """
        call = self._role_call(role, "messages", None, timeout)
        call = operations.shared_publish(call, *place.items())
        self._blocking.publish_nowait(buffered(call, payload, json, headers))

    def flush(self) -> None:
        """Wait until the node has answered all earlier messages of `publish_nowait`.

        If any has failed since the last flush, the error says how many. It is a `NotSent` if none of
        those has reached a receiver, and otherwise a `MayHaveArrived`. The other messages were sent.
        Its `outcomes` has an error for each failed message, with its `role` and the `message` itself.
        """
        flush_outbox(self._blocking.driver)

    def send_many(
        self,
        role: str,
        messages: Batch,
        timeout: Seconds | None = None,
        *,
        ack: bool = False,
        **options: Unpack[BatchOptions],
    ) -> list[Sent]:
        """Send up to 10,000 messages to every holder in one call, in order.

        A message is a payload, or a dict with `payload` or `json`, and any of `headers`, `id`, `key`
        and `group`. The options are those of `send`.
        If any message fails, this raises an error whose `outcomes` has a `Sent` or an error for each.
        It is a `NotSent` only if no message has arrived. Without `keep`, nothing is sent after a
        message that has failed.
        """
        call = self._role_call(role, "messages", None, timeout)
        return self._blocking.run(batches.send_many(self._endpoint, call, messages, ack, options))

    def publish_many(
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
        return self._blocking.run(
            batches.publish_many(self._endpoint, role, call, messages, ack, place)
        )

    def request(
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
        """Ask one holder of a role, or the node `to`, and wait for its reply.

        `NotSent` says that nobody was asked, and `MayHaveArrived` that somebody may have acted on
        it, but has not replied. The holder is addressed as for `send`.
        """
        call = self._role_call(role, "requests", to, timeout)
        call = operations.addressed(call, "request", addressing, Addressing)
        answer = self._blocking.call(call, with_headers(body_of(payload, json), headers))
        return operations.reply_of(answer)

    def request_all(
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
        return self._blocking.run(operations.request_all(self._endpoint, call, body))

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
        """Hold a role, and give the messages to it; requests among them wait for `reply`.

        A pattern such as `orders:*` gives the multicasts to every matching role, and no requests.
        `where={"region": "eu*"}` leaves out the multicasts without these headers; a value that ends
        with `*` is a prefix.

        When this returns, the node holds the role and the other nodes know that, unless it took them
        more than a second. `close` releases the role, unless the mesh has a `program`. After a broken
        connection the node holds the role for 30 s, so that the listener can resume; with `release=True`
        it does neither.

        Senders wait for a slow listener. A message is acknowledged when the program takes it or, with
        `program`, when it asks for the next one. With `slow="skip"` no sender waits, the listener
        acknowledges nothing, and it misses messages once it lags by 16 MiB.

        With `unique`, the node holds the role when this program's turn comes, and messages come only
        while the program has a valid lease.
        `lease` is for how many seconds the program owns it without a renewal: 1 to 60, and 2 by
        default. More than 2 needs an elector with a state directory.
        What is missing between messages is logged as a warning; `events` gives it as objects.
        It waits for a node that is away; there is an error only if the node refuses it, or cannot be
        reached at the start within `patience`.
        """
        return Messages(
            self.events(role, unique, lease, where=where, release=release, slow=slow), role
        )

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
        """Hold a role, and give all that comes: messages, gaps, changes of the owner and so on."""
        events = listening.events_of_role(
            self._blocking, role, unique, seconds_of(lease), conditions_of(where), release, slow
        )
        return self._track(events)

    def own(
        self, role: str, *, lease: Seconds | None = None, timeout: Seconds | None = None
    ) -> Ownership:
        """Wait until this program is the only owner of a role; a `with` block releases it.

        A thread renews the `lease`, which is as for `listen`.
        After `timeout` seconds without the role, `NotSent` has the type `timeout`.
        If the role is lost and the program has not noticed that, the block ends with a
        `MayHaveArrived` of the type `lock-lost`.
        """
        return listening.own(self._blocking, role, seconds_of(lease), seconds_of(timeout))

    def watch(self) -> Events:
        """Give what happens in the mesh: who joins, leaves or is down."""
        return self._track(listening.events_of_mesh(self._blocking))

    @overload
    def submit(
        self,
        queue: str,
        payload: Payload | None = None,
        *,
        wait: Literal[True] = True,
        **options: Unpack[JobOptions],
    ) -> Result: ...

    @overload
    def submit(
        self,
        queue: str,
        payload: Payload | None = None,
        *,
        wait: Literal[False],
        **options: Unpack[JobOptions],
    ) -> Ticket: ...

    def submit(
        self,
        queue: str,
        payload: Payload | None = None,
        *,
        wait: bool = True,
        **options: Unpack[JobOptions],
    ) -> Result | Ticket:
        """Submit a job and wait for its result; with `wait=False`, store it and return a ticket.

        A job with `wait=False` or `keep` is a kept job, which waits on disk. It needs a mesh with
        keepers, and cannot have a `deadline` or a `key`.

        - `json`: a value to send instead of a payload.
        - `headers`: as for `send`; the worker finds them in `job.headers`.
        - `priority`: 0 to 255; the largest comes first.
        - `attempts`: how often the job is tried if it fails or its worker dies. The default is 3,
          and for a kept job that of its consumer, which is 30 unless you change it.
        - `back_off`: the first and the longest pause before a retry. The pause doubles
          after each failed attempt. Without `back_off`, it grows fourfold from 0.1 s to a minute; a
          kept job uses its consumer's back-off, which by default doubles from 1 s to 10 min.
        - `deadline`: give up if no worker has started the job within this many seconds.
        - `timeout`: give up if the job is not done within this many seconds.
        - `key`, `parts`, `part`: the payload is one of so many parts of the job with this key, and
          has this name. It is posted again if the job starts over, unless it is a pipe.
        - `keep`: the time to live of a kept job and its result; seven days with `wait=False`.
        - `id`, `group`, `delay`: for a kept job, as for `send`.
        - `reschedule=True`: replace the job with the same `id`, unless it is running, done or dead.
        - `free_id=True`: the `id` is free as soon as the job has ended, instead of after 24 hours.
        - `message_key`, `replace`: for a kept job, as `key` and `replace` for `send`.

        `NotSent` says that no worker began with it, and `MayHaveArrived` that one may have.
        `JobFailed` tells why the workers could not do it.
        """
        check_types(wait=wait)
        job = Submission.of(queue, payload, options)
        if wait:
            return self._blocking.run(job.result(self._endpoint))
        return self._blocking.run(job.ticket(self._endpoint, self.ticket))

    def ticket(self, id: str) -> Ticket:
        """Give the ticket with this id, which works at every node. The node is not asked."""
        return Ticket(self._blocking, id)

    @overload
    def work(
        self,
        queue: str,
        *,
        alive: Seconds = 30.0,
        time_limit: Seconds | None = None,
        rate: float | str | None = None,
        **consumer: Unpack[ConsumerOptions],
    ) -> Generator[Job, None, None]: ...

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
    ) -> None: ...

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
    ) -> Generator[Job, None, None] | None:
        """Do the jobs of a queue, until SIGTERM or `drain`.

        With a function, which may be `async def`, it is called with each job; what it returns is the
        result, and an exception is the reason why the job has failed. A value that is no payload is
        sent as JSON; if that is impossible, the job ends without another attempt.
        Without one, this gives the jobs, and each has to be ended with `done` or `failed` before the
        next: one that is not has failed.

        While a job is in hand, a thread tells the node so, and if nothing is heard for `alive`
        seconds, another worker gets the job.

        - `at_once`: how many jobs the function does at a time. With more than 1, each slot has a
          thread, and for an `async def` function an event loop, of its own.
        - `time_limit`: after how many seconds a job has failed; `job.is_lost` then becomes true.
          An `async def` function is cancelled, and the worker goes on without a plain one.
        - `rate`: how many jobs all workers together begin at most, a second or as in `"30/m"`.
        - `kept_as`: do the kept messages of the role `queue`, as the consumer with this name.
          `where`, `attempts`, `back_off`, `in_order`, `lease` and `keep_results` are its settings.
          While a live worker of the consumer has another `where`, this one warns and gets no jobs.
        - `start`, `since`: where a consumer starts that does not exist yet. `start` is a position, or
          `"new"` to skip the stored messages; `since` is an age, or a `datetime`.
        """
        check_at_once(at_once, function)
        worker = Worker(
            self._blocking, WorkerConfig.of(queue, alive, time_limit, rate, consumer), self._workers
        )
        if function is None:
            return worker.jobs()
        worker.run(function, at_once)
        return None

    def prefetch(
        self,
        queue: str,
        at_once: int,
        *,
        on_ready: Callable[[], object] | None = None,
        alive: Seconds = 30.0,
        time_limit: Seconds | None = None,
        rate: float | str | None = None,
        **consumer: Unpack[ConsumerOptions],
    ) -> Prefetcher:
        """Start a worker that holds up to `at_once` jobs, for a program with its own loop or pool.

        `on_ready` is called in the client's thread when `take` may have a job, and must not block.
        The other arguments are those of `work`. Neither SIGTERM nor `drain` stops this worker.
        """
        config = WorkerConfig.of(queue, alive, time_limit, rate, consumer)
        return Prefetcher(self._blocking, config, at_once, on_ready)

    def node(self) -> dict[str, Any]:
        """Describe the node itself: `node`, `addr`, `epoch`, `version`."""
        return self._blocking.run(operations.look_at(self._endpoint, "node"))

    def members(self) -> list[dict[str, Any]]:
        """List who is in the mesh, each as from `rolecast members --json`."""
        return self._list("members")

    def roles(self) -> list[dict[str, Any]]:
        """List the roles: each is a `role` with the ids of its `holders`."""
        return self._list("roles")

    def queues(self) -> list[dict[str, Any]]:
        """List the queues, each as from `rolecast queues --json`."""
        return self._list("queues")

    def jobs(self, queue: str, *, id: str | None = None) -> list[dict[str, Any]]:
        """List a queue's running, retrying and scheduled jobs, as from `rolecast jobs --json`.

        With `id`, the list has only the kept job with that id or ticket, in any phase, or is empty.
        """
        return self._blocking.run(operations.jobs_of(self._endpoint, queue, id))

    def electors(self) -> list[dict[str, Any]]:
        """List who decides about unique roles, each as from `rolecast electors --json`."""
        return self._list("electors")

    def findings(self) -> list[dict[str, Any]]:
        """List what is wrong in the mesh, each as from `rolecast doctor --json`."""
        return self._list("findings")

    def owners(self) -> list[dict[str, Any]]:
        """List the unique roles that have an owner, each as from `rolecast owners --json`."""
        return self._list("owners")

    def revocations(self) -> list[dict[str, Any]]:
        """List the credentials that are revoked."""
        return self._list("revocations")

    def revoke(self, credential_id: str) -> list[str]:
        """Revoke a credential, and give the nodes that have not confirmed that in time. It needs a token."""
        return self._blocking.run(operations.revoke(self._endpoint, credential_id))

    def visitor_token(
        self,
        subscribe: Iterable[str] = (),
        *,
        valid_for: Seconds | None = None,
        send: Iterable[str] = (),
        send_rate: float | str | None = None,
    ) -> VisitorToken:
        """Issue a token with which a browser may subscribe to these roles and patterns, at any node.

        It may also `send` to those names, at most at `send_rate`, such as `"10/s"`.
        It allows nothing else, and is valid for ten minutes unless `valid_for` says otherwise.
        """
        return self._blocking.run(
            operations.visitor_token(self._endpoint, subscribe, valid_for, send, send_rate)
        )

    def resize_electors(self, seats: int) -> dict[str, Any]:
        """Change the number of electors and keepers while the mesh keeps working. It needs a token.

        It returns when new keepers have copied the store, and can be repeated after an interruption.
        """
        return self._blocking.run(operations.resize_electors(self._endpoint, seats))

    def recover_electors(self) -> list[int]:
        """Have the electors in reach found a new group, and give their seats. It needs a token.

        Call it only if the majority is gone for good: if it is merely cut off, a role can have two owners.
        """
        return self._blocking.run(operations.recover_electors(self._endpoint))

    def schedule(self, name: str) -> Schedule:
        """Give the schedule with this name, which its `set` creates. The node is not asked."""
        return Schedule(self._blocking, name, self.ticket)

    def schedules(self) -> list[ScheduleInfo]:
        """List the schedules of all queues to which this program may send, by name."""
        return self._blocking.run(list_schedules(self._endpoint))

    def kept(self, role: str) -> Kept:
        """Give what the keepers have stored for a role or a queue. The node is not asked."""
        return Kept(self._blocking, role)

    def kept_roles(self) -> list[dict[str, Any]]:
        """List the roles with kept messages or consumers, each as from `rolecast kept --json`."""
        return self._list("kept")

    def keepers(self) -> list[dict[str, Any]]:
        """List the nodes that store kept messages, with their state and their use of the disk."""
        return self._blocking.run(keepers(self._endpoint))

    def readmit_keeper(self, seat: int) -> str:
        """Add the retired keeper of a seat again, and give its node. It needs a token."""
        return self._blocking.run(readmit(self._endpoint, seat))

    def recover_kept(self, *, dry_run: bool = False) -> dict[str, Any]:
        """Make a stopped or restored store go on, and say what may be lost. It needs a token."""
        return self._blocking.run(recover(self._endpoint, dry_run))

    def _list(self, what: str) -> list[dict[str, Any]]:
        return self._blocking.run(operations.list_of(self._endpoint, what))
