"""The mesh, as seen through one of its nodes."""

from __future__ import annotations

import json
import os
import ssl
from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, overload

from .calls import Answer, Call, Caller, segment
from .listening import Events, Messages, events_of_mesh, events_of_role
from .payload import Body, Payload, Readable
from .working import Job, do_jobs, jobs_of

# The node waits 30 s for dead electors to be declared failed, and 30 s for the new group.
_RECOVERED_WITHIN = 65.0


@dataclass(frozen=True)
class Sent:
    """What became of a message."""

    id: str | None
    """The message's id, if it has one."""
    holders: int
    """To how many holders it went."""
    node: str | None = None
    """Who took it, if it was for one."""


@dataclass(frozen=True)
class Reply(Readable):
    """The reply to a request."""

    payload: bytes
    node: str
    """Who replied."""


@dataclass(frozen=True)
class Result(Readable):
    """The result of a job."""

    payload: bytes
    node: str
    """Who did it."""
    attempts: int
    """How many attempts it took."""


class Mesh:
    """The mesh, as seen through a node that was started with `rolecast node --http 127.0.0.1:7480`.

    It opens connections when they are needed, so that making one never fails but for a wrong address.
    Threads may share it; what `listen`, `events`, `watch` and `work` give belongs to one thread each.

    - `url`: by default `ROLECAST_URL`, which a daemon sets for its programs, or `http://127.0.0.1:7480`.
    - `token`: the first line of the node's `--http-token-file`; for the default URL, `ROLECAST_TOKEN`.
    - `timeout`: how many seconds a message or a request may take, unless it has a time of its own.
    - `patience`: for how many seconds something is tried again if nothing has arrived, because the
      node does not answer, is busy, or knows no holder; 0 tries once.
    - `tls`: whom to trust with https, if not the authorities that the system knows.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        token: str | None = None,
        timeout: float = 30.0,
        patience: float = 2.0,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        own_url = os.environ.get("ROLECAST_URL") or "http://127.0.0.1:7480"
        url = own_url if url is None else url
        if token is None and url == own_url:
            token = os.environ.get("ROLECAST_TOKEN") or None
        self._caller = Caller(url, token, patience, tls)
        self._caller.is_supervised = url == own_url and "ROLECAST_RUN" in os.environ
        self._timeout = timeout

    def __repr__(self) -> str:
        return f"Mesh({str(self._caller.address)!r})"

    def __enter__(self) -> Mesh:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close idle connections. The mesh can be used again, and streams go on."""
        self._caller.connections.close()

    def send(
        self, role: str, payload: Payload, to: str | None = None, timeout: float | None = None
    ) -> Sent:
        """Send a message to every holder of a role, or `to` "one" of them or a certain node.

        `NotSent` says that nobody got it, and `MayHaveArrived` that nobody knows.
        """
        answer = self._post(f"/v1/roles/{segment(role)}/messages", payload, to, timeout)
        said = self._caller.parse(answer)
        return Sent(said.get("id"), said.get("holders", 1), said.get("node"))

    def request(
        self, role: str, payload: Payload, to: str | None = None, timeout: float | None = None
    ) -> Reply:
        """Ask one holder of a role, or the node `to`, and wait for its reply.

        `NotSent` says that nobody was asked, and `MayHaveArrived` that somebody may have acted on
        it, but has not replied.
        """
        answer = self._post(f"/v1/roles/{segment(role)}/requests", payload, to, timeout)
        return Reply(answer.body, answer.headers.get("Rolecast-Node", ""))

    def listen(self, role: str, unique: bool = False, lease: float | None = None) -> Messages:
        """Hold a role, and give the messages to it; requests among them wait for `reply`.

        The node holds the role when this returns; with `unique`, it does so when its turn comes, and
        messages come only while it is the only owner.
        `lease` is for how many seconds the node owns it without word from the electors: 1 to 60, and 2
        by default. More than 2 needs a state directory on every elector.
        What is missing between messages is logged as a warning; `events` gives it as objects.
        The stream goes on by itself when the node was away; only if it cannot be opened at first,
        or the node refuses it, there is an error.
        """
        return Messages(self.events(role, unique, lease), role)

    def events(self, role: str, unique: bool = False, lease: float | None = None) -> Events:
        """Hold a role, and give all that comes: messages, gaps, changes of the owner and so on."""
        return events_of_role(self._caller, role, unique, lease, self._timeout)

    def watch(self) -> Events:
        """Give what happens in the mesh: who joins, leaves or is down."""
        return events_of_mesh(self._caller)

    def submit(
        self,
        queue: str,
        payload: Payload,
        *,
        priority: int | None = None,
        attempts: int | None = None,
        back_off: tuple[float, float] | None = None,
        deadline: float | None = None,
        timeout: float | None = None,
    ) -> Result:
        """Have a job done, and wait for its result, however long that takes.

        - `priority`: 0 to 255; the largest comes first.
        - `attempts`: how often it is tried if it fails or its worker dies; 3 if nothing else is said.
        - `back_off`: the first and the longest pause between attempts, in seconds; they double.
        - `deadline`: after how many seconds it is too late to begin with it.
        - `timeout`: after how many seconds it has to be done.

        `NotSent` says that no worker began with it. `MayHaveArrived` says that one may have; with the
        type `failed` its `detail` tells why the worker could not do it.
        """
        limits = [limit for limit in (deadline, timeout) if limit is not None]
        call = Call(
            "POST",
            f"/v1/queues/{segment(queue)}/jobs",
            {
                "priority": priority,
                "attempts": attempts,
                "back_off": None if back_off is None else "{:f}..{:f}".format(*back_off),
                "deadline": deadline,
                "timeout": timeout,
            },
            body=Body(payload),
            timeout=timeout,
            patience=min([self._caller.patience, *limits]),
        )
        answer = self._caller.call(call)
        headers = answer.headers
        attempts_taken = int(headers.get("Rolecast-Attempts", "1"))
        return Result(answer.body, headers.get("Rolecast-Node", ""), attempts_taken)

    @overload
    def work(
        self,
        queue: str,
        *,
        alive: float = 30.0,
        time_limit: float | None = None,
        rate: float | str | None = None,
    ) -> Generator[Job, None, None]: ...

    @overload
    def work(
        self,
        queue: str,
        function: Callable[[Job], Payload | None],
        *,
        alive: float = 30.0,
        time_limit: float | None = None,
        rate: float | str | None = None,
    ) -> None: ...

    def work(
        self,
        queue: str,
        function: Callable[[Job], Payload | None] | None = None,
        *,
        alive: float = 30.0,
        time_limit: float | None = None,
        rate: float | str | None = None,
    ) -> Generator[Job, None, None] | None:
        """Do the jobs of a queue, one after the other.

        With a function, it is called with each job until the program ends; what it returns is the
        result, and an exception is the reason why the job has failed.
        Without one, this gives the jobs, and each has to be ended with `done` or `failed` before the
        next: one that is not has failed.

        While a job is in hand, a thread tells the node so, and if nothing is heard for `alive`
        seconds, another worker gets the job. To do several at once, call this in several threads.

        - `time_limit`: after how many seconds a job has failed; `job.is_lost` then becomes true.
        - `rate`: how many jobs all workers together begin at most, a second or as in `"30/m"`.
        """
        jobs = jobs_of(self._caller, queue, alive, time_limit, rate)
        if function is None:
            return jobs
        do_jobs(jobs, function)
        return None

    def node(self) -> dict[str, Any]:
        """Describe the node itself: `node`, `addr`, `epoch`, `version`."""
        said: dict[str, Any] = self._caller.json("/v1/node", self._timeout)
        return said

    def members(self) -> list[dict[str, Any]]:
        """List who is in the mesh, each as from `rolecast members --json`."""
        return self._list("members")

    def roles(self) -> list[dict[str, Any]]:
        """List the roles: each is a `role` with the ids of its `holders`."""
        return self._list("roles")

    def queues(self) -> list[dict[str, Any]]:
        """List the queues, each as from `rolecast queues --json`."""
        return self._list("queues")

    def electors(self) -> list[dict[str, Any]]:
        """List who decides about unique roles, each as from `rolecast electors --json`."""
        return self._list("electors")

    def owners(self) -> list[dict[str, Any]]:
        """List the unique roles that have an owner, each as from `rolecast owners --json`."""
        return self._list("owners")

    def recover_electors(self) -> list[int]:
        """Have the electors in reach found a new group, and give their seats. It needs a token.

        Call it only if the majority is gone for good: if it is merely cut off, a role can have two owners.
        """
        answer = self._caller.call(Call("POST", "/v1/electors/recover", timeout=_RECOVERED_WITHIN))
        seats: list[int] = json.loads(answer.body)["seats"]
        return seats

    def _list(self, what: str) -> list[dict[str, Any]]:
        said: list[dict[str, Any]] = self._caller.json(f"/v1/{what}", self._timeout)[what]
        return said

    def _post(self, path: str, payload: Payload, to: str | None, timeout: float | None) -> Answer:
        timeout = self._timeout if timeout is None else timeout
        query: dict[str, str | int | float | bool | None] = {"to": to, "timeout": float(timeout)}
        patience = min(self._caller.patience, timeout)
        call = Call("POST", path, query, Body(payload), timeout=timeout, patience=patience)
        return self._caller.call(call)
