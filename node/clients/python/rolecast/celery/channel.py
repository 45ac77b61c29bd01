"""A channel of kombu: declaring queues, publishing, consuming and acknowledging.

A queue is a queue of kept jobs. An unacknowledged message is an attempt with a lease, which the
client's thread renews, so there is no visibility timeout. A task's ETA is the delay of its job.
Only a queue that belongs to one connection is a `Mailbox` instead.
"""

from __future__ import annotations

import itertools
import logging
import re
import time
import uuid
import warnings
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import datetime, timezone
from functools import partial
from typing import TYPE_CHECKING, Any

from kombu.exceptions import OperationalError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments

from .. import Job, Mesh, Prefetcher, RolecastError
from ..jobs import ConsumerOptions, WorkerConfig
from . import chunks, envelope
from .bindings import Binding
from .envelope import Envelope
from .mailbox import Mailbox
from .prefetch import UNLIMITED, SharedCount, acknowledge
from .urls import stored_key

if TYPE_CHECKING:
    from .transport import Transport

logger = logging.getLogger("rolecast")

# How long `basic_get` waits for a job that the keepers have counted. This is a guess.
_GET_WITHIN_S = 2.0
_EXPIRY_ARGUMENTS = {"x-expires", "x-message-ttl"}
# kombu passes the same properties when it repeats a publication, which so keeps its id.
_ID_PROPERTY = "rolecast_id"
_TRANSIENT = 1
# Before 5.7, Celery's queues for remote control and for events are not declared as exclusive.
_CELERYS_OWN = re.compile(r"\.pidbox$|^celeryev\.")
# An event queue with another `event_queue_prefix` still ends with a random id.
_ENDS_WITH_UUID = re.compile(r"\.[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$")


@dataclass
class _Consumer:
    tag: str
    queue: str
    source: Prefetcher | Mailbox
    no_ack: bool
    callback: Callable[[Any], object]


@dataclass
class _Delivery:
    """A message that has not been acknowledged. One from a mailbox has no job."""

    message: Envelope
    source: Prefetcher | Mailbox
    job: Job | None = None


class Channel(virtual.Channel):
    """kombu's base class keeps the declarations of a connection, and matches routing keys."""

    connection: Transport

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._mesh = connection.mesh
        self._role = connection.location.role
        self._shared = SharedCount(self._mesh, connection.wake)
        self._turns: deque[_Consumer] = deque()
        """The consumers, of which the first is asked first."""
        self._prefetchers: list[Prefetcher] = []
        """Also those of cancelled consumers, until their jobs have ended."""
        self._unacked: dict[int, _Delivery] = {}
        self._tags = itertools.count(1)

    def prepare_queue_arguments(self, arguments: Any, **options: Any) -> Any:
        """Keep options such as `expires`, which the base class drops."""
        return to_rabbitmq_queue_arguments(arguments, **options)

    def queue_bind(
        self, queue: str, exchange: str = "", routing_key: str = "", arguments: Any = None, **_: Any
    ) -> None:
        """Bind a queue. With its first binding, it turns out to be a mailbox or not."""
        transport, binding = self.connection, self._binding(queue, exchange, routing_key)
        if self._is_private(queue, binding.type):
            mailbox = transport.mailboxes.setdefault(queue, Mailbox(queue, transport.wake))
            role = self._role("exchange", binding.exchange)
            mailbox.subscribe(
                self._mesh, role, partial(transport.is_bound, queue, binding.exchange)
            )
        elif not self.state.has_binding(queue, binding.exchange, routing_key):
            transport.bindings.add(binding)
        self.state.binding_declare(queue, binding.exchange, routing_key, arguments)

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", **_: Any) -> None:
        """Remove a binding."""
        binding = self._binding(queue, exchange, routing_key)
        if queue not in self.connection.mailboxes:
            self.connection.bindings.remove(binding)
        self.state.binding_delete(queue, binding.exchange, routing_key)

    def queue_delete(self, queue: str, if_empty: bool = False, **_: Any) -> None:
        """Remove a queue's messages, and the bindings that this connection has declared for it."""
        if if_empty and self._size(queue):
            return
        for exchange, routing_key, _arguments in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, exchange, routing_key)
        self.state.queue_bindings_delete(queue)
        self.connection.declared_queues.pop(queue, None)
        if (mailbox := self.connection.mailboxes.pop(queue, None)) is not None:
            mailbox.close()
        else:
            self._purge(queue)

    def basic_publish(self, message: Envelope, exchange: str, routing_key: str, **_: Any) -> None:
        """Return when the message is on disk in each stored queue that it is for."""
        job_id = message["properties"].setdefault(_ID_PROPERTY, _new_id(message))
        properties = dict(message["properties"])
        del properties[_ID_PROPERTY]
        properties["delivery_info"] = {"exchange": exchange, "routing_key": routing_key}
        message = {**message, "properties": properties}
        payload = envelope.encode(message)
        try:
            chunks.check_size(payload)
        except chunks.TooLarge as error:
            # Unlike an error of the connection, this one is not retried.
            raise OperationalError(f"the message cannot be sent: {error}") from error
        if exchange:
            for queue in self._route(message, payload, exchange, routing_key or ""):
                self._submit(queue, message, payload, job_id)
        else:
            self._submit(routing_key, message, payload, job_id)

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        """Limit the unacknowledged messages of all queues of this channel together."""
        self._shared.resize(prefetch_count)
        for consumer in self._turns:
            if consumer.no_ack and isinstance(consumer.source, Prefetcher):
                consumer.source.resize(prefetch_count or UNLIMITED)
        self.connection.wake()

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[[Any], object],
        consumer_tag: str,
        **_: Any,
    ) -> None:
        """Start a consumer, whose callback runs in `drain_events` or in the event loop."""
        source: Prefetcher | Mailbox | None = self.connection.mailboxes.get(queue)
        if source is None:
            self._warn_of_expiry(queue)
            # The count limits only unacknowledged messages.
            source = self._prefetch(queue, (self._shared.count or UNLIMITED) if no_ack else None)
        self._turns.append(_Consumer(consumer_tag, queue, source, no_ack, callback))
        self.connection.wake()

    def basic_cancel(self, consumer_tag: str) -> None:
        """Stop a consumer. Its unacknowledged messages stay with the channel."""
        for consumer in [consumer for consumer in self._turns if consumer.tag == consumer_tag]:
            self._turns.remove(consumer)
            if isinstance(consumer.source, Prefetcher):
                consumer.source.drain()
            elif self.connection.declared_queues.get(consumer.queue, {}).get("auto_delete"):
                self.queue_delete(consumer.queue)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        """Give one message, or None. For a stored queue, this is far slower than consuming."""
        if (mailbox := self.connection.mailboxes.get(queue)) is not None:
            return self._take(mailbox, no_ack)
        if not self._size(queue):
            return None
        prefetcher = self._prefetch(queue, 1)
        try:
            return self._take(prefetcher, no_ack, _GET_WITHIN_S)
        finally:
            prefetcher.drain()

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        """Acknowledge without waiting for the node."""
        tags = [tag for tag in self._unacked if tag <= delivery_tag] if multiple else [delivery_tag]
        for tag in tags:
            delivery = self._settle(tag)
            if delivery and delivery.job and isinstance(delivery.source, Prefetcher):
                acknowledge(delivery.source, delivery.job)

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        """Put a message back, or make it a dead letter."""
        if (delivery := self._settle(delivery_tag)) is None:
            return
        if isinstance(delivery.source, Mailbox):
            if requeue:
                delivery.source.put(delivery.message)
        elif delivery.job and requeue:
            delivery.source.give_back(delivery.job)
        elif delivery.job:
            delivery.source.reject(delivery.job, "its consumer has rejected it")

    def basic_recover(self, requeue: bool = False) -> None:
        """Put all unacknowledged messages back."""
        for tag in list(self._unacked):
            self.basic_reject(tag, requeue=True)

    def deliver_one(self) -> bool:
        """Pass a message that has arrived to its consumer, and say whether there was one."""
        self._shared.start()
        has_room = not self._is_full()
        for _ in range(len(self._turns)):
            consumer, message = self._turns[0], None
            if consumer.no_ack or has_room:
                message = self._take(consumer.source, consumer.no_ack)
            self._turns.rotate(-1)
            if message is not None:
                consumer.callback(message)
                return True
        return False

    def close(self) -> None:
        """Give the unacknowledged messages back, and wait briefly until the node has all acks."""
        self._turns.clear()
        self._unacked.clear()
        for prefetcher in self._prefetchers:
            prefetcher.drain()
        while self._prefetchers:
            self._prefetchers.pop().close()
        super().close()

    def _new_queue(self, queue: str, **declared: Any) -> None:
        self.connection.declared_queues.setdefault(queue, declared)

    def _size(self, queue: str) -> int:
        """Count the unfinished messages, including those that are delayed or with a consumer."""
        if (mailbox := self.connection.mailboxes.get(queue)) is not None:
            return len(mailbox)
        if self._is_private(queue):
            return 0
        status = self._mesh.kept(self._role("queue", queue)).status()
        return int(status["waiting"]) if status else 0

    def _purge(self, queue: str) -> int:
        if (mailbox := self.connection.mailboxes.get(queue)) is not None:
            return mailbox.purge()
        began = time.monotonic()
        kept = self._mesh.kept(self._role("queue", queue))
        # The tasks that have run are still stored, and must not count.
        kept.purge(finished=True)
        count = kept.purge()
        try:
            # The chunks of messages that have been sent meanwhile stay.
            self._mesh.kept(self._chunk_role(queue)).purge(older=time.monotonic() - began)
        except RolecastError as error:
            logger.warning("the chunks of %s, if any, stay until they expire: %s", queue, error)
        return count

    def _is_private(self, queue: str, exchange_type: str | None = None) -> bool:
        """Say whether only this connection reads a queue, if it is bound to such an exchange."""
        declared = self.connection.declared_queues.get(queue, {})
        if declared.get("exclusive"):
            return True
        if not declared.get("auto_delete"):
            return False
        is_for_events = exchange_type == "topic" and _ENDS_WITH_UUID.search(queue)
        is_celerys = not declared.get("durable") and (is_for_events or _CELERYS_OWN.search(queue))
        return exchange_type == "fanout" or bool(is_celerys)

    def _chunk_role(self, queue: str) -> str:
        return self._role("chunks", f"queue:{queue}")

    def _warn_of_expiry(self, queue: str) -> None:
        arguments = self.connection.declared_queues.get(queue, {}).get("arguments") or {}
        if _EXPIRY_ARGUMENTS & arguments.keys():
            warnings.warn(
                "Rolecast's stored queues do not expire, so unread messages fill the store: use "
                "rolecast:// instead of rpc://, and do not make Celery's own queues durable",
                stacklevel=1,
            )

    def _binding(self, queue: str, exchange: str, routing_key: str) -> Binding:
        exchange = exchange or "amq.direct"
        return Binding(exchange, self.typeof(exchange).type, routing_key or "", queue)

    def _route(self, message: Envelope, payload: bytes, exchange: str, key: str) -> set[str]:
        """Send a message to the mailboxes of an exchange, and give the stored queues for it."""
        transport = self.connection
        sent = self._mesh.publish(self._role("exchange", exchange), payload)
        is_durable = self.state.exchanges.get(exchange, {}).get("durable", True)
        is_transient = not is_durable or message["properties"].get("delivery_mode") == _TRANSIENT
        # A reply that has found no mailbox is for a queue that may be brand new.
        is_unanswered = not sent.holders and self.typeof(exchange).type == "direct"
        if is_transient and not is_unanswered:
            bindings = transport.bindings.recent(exchange)
        else:
            bindings = transport.bindings.current(exchange)
        return {it.queue for it in bindings if transport.matches(it.type, it.routing_key, key)}

    def _submit(self, queue: str, message: Envelope, payload: bytes, job_id: str) -> None:
        if (mailbox := self.connection.mailboxes.get(queue)) is not None:
            mailbox.put(envelope.decode(payload))
            return
        options, delay_s = self.connection.options, _delay_s(message)
        keep_s = envelope.expiration_s(message) or options.keep
        reference = None
        if len(payload) > chunks.CHUNK_BYTES:
            role = self._chunk_role(queue)
            reference = chunks.store(self._mesh, role, payload, delay_s + keep_s)
            payload = replace(reference, task_id=envelope.task_id_of(message)).encode()
        try:
            self._mesh.submit(
                self._role("queue", queue),
                payload,
                wait=False,
                id=job_id,
                keep=keep_s,
                delay=delay_s or None,
                priority=envelope.priority_of(message) or None,
                attempts=options.attempts,
            )
        except RolecastError as error:
            if reference is not None and not error.may_have_arrived:
                reference.remove(self._mesh)
            raise

    def _prefetch(self, queue: str, at_once: int | None) -> Prefetcher:
        """Start a prefetcher with a size of its own, or else with a share of the count."""
        role, alive = self._role("queue", queue), self.connection.options.alive
        consumer: ConsumerOptions = {"kept_as": "default", "keep_results": 0}
        prefetcher: Prefetcher
        if at_once is None:
            prefetcher = self._shared.prefetch(WorkerConfig(role, alive, None, None, consumer))
        else:
            wake = self.connection.wake
            prefetcher = self._mesh.prefetch(role, at_once, on_ready=wake, alive=alive, **consumer)
        self._prefetchers = [former for former in self._prefetchers if not former.has_ended]
        self._prefetchers.append(prefetcher)
        return prefetcher

    def _take(self, source: Prefetcher | Mailbox, no_ack: bool, timeout: float = 0) -> Any:
        delivery = _next_delivery(self._mesh, source, timeout)
        if delivery is None:
            return None
        tag = delivery.message["properties"]["delivery_tag"] = next(self._tags)
        self._unacked[tag] = delivery
        if no_ack:
            self.basic_ack(tag)
        return self.Message(delivery.message, channel=self)

    def _is_full(self) -> bool:
        return 0 < self._shared.count <= len(self._unacked)

    def _settle(self, tag: int) -> _Delivery | None:
        """Forget a delivery, and make use of the room that it leaves."""
        was_full = self._is_full()
        delivery = self._unacked.pop(tag, None)
        if was_full:
            self.connection.wake()
        return delivery


def _next_delivery(mesh: Mesh, source: Prefetcher | Mailbox, timeout: float) -> _Delivery | None:
    if isinstance(source, Mailbox):
        message = source.take()
        return None if message is None else _Delivery(message, source)
    while job := source.take(timeout):
        try:
            reference = chunks.Reference.parse(job.payload)
            message = envelope.decode(reference.load(mesh) if reference else job.payload)
        except ValueError as error:
            logger.warning("a job of %s is not kombu's, and is a dead letter: %s", job.queue, error)
            source.reject(job, f"it is no message of kombu: {error}")
        except chunks.MissingChunk as error:
            logger.error("a job of %s is incomplete, and is a dead letter: %s", job.queue, error)
            source.reject(job, str(error))
            if reference and reference.task_id:
                _fail_task(reference.task_id, f"the task's message cannot be read: {error}")
        except RolecastError as error:
            logger.warning("the chunks of a job of %s cannot be read: %s", job.queue, error)
            if error.is_temporary:
                source.give_back(job)
            else:
                source.failed(job, f"its chunks cannot be read: {error}")
        else:
            message["properties"]["delivery_info"]["redelivered"] = job.attempt > 1
            return _Delivery(message, source, job)
    return None


def _fail_task(task_id: str, reason: str) -> None:
    """Record the failure of a task that Celery never sees, or its caller would wait for ever."""
    try:
        # A program may use kombu without Celery.
        from celery import current_app

        current_app.backend.mark_as_failure(task_id, OperationalError(reason))
    except Exception as error:
        logger.error("the failure of the task %s is not recorded: %s", task_id, error)


def _new_id(message: Envelope) -> str:
    """Begin with the task's id, by which people find it. A task may be sent again with that id."""
    task_id, unique = envelope.task_id_of(message), uuid.uuid4().hex
    return unique if task_id is None else stored_key(f"{task_id}:{unique}")


def _delay_s(message: Envelope) -> float:
    """Say how long a task is not due. An ETA without a time zone is left to the worker."""
    try:
        eta = datetime.fromisoformat(message["headers"]["eta"])
        return max(0.0, (eta - datetime.now(timezone.utc)).total_seconds())
    except (KeyError, TypeError, ValueError):
        return 0.0
