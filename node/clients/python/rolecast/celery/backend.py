"""Celery's result backend.

A task's state is a kept message with a key, which each later state replaces. The worker also
publishes it to the task's sender, which so need not wait for its next poll. A chord has a role of its own, in
which each finished task stores its result, and the task that has stored the last one starts the body.
A value that exceeds one kept message is stored in chunks.
"""

from __future__ import annotations

import contextlib
import logging
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from contextvars import ContextVar
from functools import partial
from math import inf
from typing import Any, TypeVar

from celery import states
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.exceptions import BackendError, BackendStoreError, ChordError
from celery.exceptions import TimeoutError as CeleryTimeoutError
from celery.result import GroupResult, allow_join_result
from celery.utils.time import get_exponential_backoff_interval
from kombu.utils.encoding import str_to_bytes
from kombu.utils.url import maybe_sanitize_url

from .. import Events, Message, RolecastError
from . import chunks
from .chunks import MissingChunk, Reference, TooLarge
from .subscriptions import Subscriptions
from .urls import FOR_EVER_S, PATIENCE_S, Location, stored_key

logger = logging.getLogger("rolecast")

Meta = dict[str, Any]
T = TypeVar("T")

# A role has at most 100,000 keys. Changing this number would hide the stored results.
_SHARDS = 64
# Longer than an election among the keepers, or the restart of a single one.
_OUTAGE_MAX_S = 30.0
_TRY_AGAIN_AFTER_S = 0.2
# Unlike Redis, the store cannot extend the life of a chord's parts whenever another one arrives.
_CHORD_KEPT_MIN_S = 7 * 24 * 3600
# A longer state is not published, because the sender may never ask for it.
_PUBLISHED_BYTES_MAX = 4096
_POLL_EVERY_S = 0.5
# How much of its time a caller that waits for a large group spends on polling.
_POLLING_SHARE = 0.1
# A read that takes longer has met an outage, which is no reason to poll less often.
_READ_MAX_S = 0.002
_ADDED_PREFIX = "added:"
_PART_PREFIX = "part:"

_is_recording = ContextVar("is_recording", default=False)
"""Whether a worker is recording a task's state, which no later delivery would record instead."""


class Backend(KeyValueStoreBackend):
    """The backend for `rolecast://` and `rolecasts://`."""

    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, *arguments: Any, url: str | None = None, **options: Any) -> None:
        super().__init__(*arguments, url=url or "rolecast://", **options)
        self._location = Location.of_urls(self.url.split(";"))
        shuffle = self.app.conf.broker_failover_strategy == "shuffle"
        self._mesh = self._location.mesh(PATIENCE_S, shuffle)
        self._subscriptions = Subscriptions(self._mesh)
        self._chunked_key: bytes | None = None
        """The key of the latest value that this backend has stored in chunks."""

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: Any = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url})

    def as_uri(self, include_password: bool = False) -> str:
        """Give the URL, by default without the token."""
        urls: list[str] = self.url.split(";")
        return ";".join(urls if include_password else map(maybe_sanitize_url, urls))

    def get(self, key: bytes) -> bytes | None:
        """Read a value. A task waits for the end of an outage, and a web process does not."""
        return self._load(key, _OUTAGE_MAX_S if self.app.current_worker_task else 0)

    def mget(self, keys: Iterable[bytes]) -> list[bytes | None]:
        """Read several values."""
        return [self.get(key) for key in keys]

    def set(self, key: bytes, value: str | bytes) -> None:
        """Store a value until `result_expires`."""
        self._replace(key, str_to_bytes(value), self._stored(key, _OUTAGE_MAX_S))

    def delete(self, key: bytes) -> None:
        """Replace a value by an empty one that expires at once."""
        self._subscriptions.followed.pop(key.decode(), None)
        self._replace(key, b"", self._stored(key, _OUTAGE_MAX_S))

    def on_task_call(self, producer: Any, task_id: str) -> None:
        """Listen for the states of a task that is about to be sent."""
        self._subscriptions.follow(self._sender_role(), self.get_key_for_task(task_id).decode())

    def store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: str | None = None,
        request: Any = None,
        **options: Any,
    ) -> Any:
        """Store a task's state."""
        with self._recording(request, state):
            return super().store_result(task_id, result, state, traceback, request, **options)
        return result

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        """Say whether `result_backend_always_retry` applies."""
        return _is_temporary(exc)

    def wait_for_pending(
        self,
        result: Any,
        timeout: float | None = None,
        callback: Any = None,
        propagate: bool = True,
        **options: Any,
    ) -> Any:
        """Wait for one task, and give its result or raise its exception."""
        self._ensure_not_eager()
        for _, meta in self.get_many([result.id], timeout, **options):
            result._maybe_set_cache(meta)
            # Celery's callback raises the error of a parent, such as the failed part of a chord.
            if meta["status"] in states.PROPAGATE_STATES and options.get("on_interval"):
                options["on_interval"]()
        return result.maybe_throw(propagate=propagate, callback=callback)

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = None,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
        READY_STATES: Collection[str] = states.READY_STATES,  # noqa: N803
        **_: Any,
    ) -> Iterator[tuple[str, Meta]]:
        """Give each task with its final state as soon as it has one."""
        pending = {self.get_key_for_task(task_id).decode(): task_id for task_id in task_ids}
        until = inf if timeout is None else time.monotonic() + timeout
        seen: dict[str, bytes] = {}
        if max_iterations == 1:
            values = self._read(pending)
        else:
            values = self._watch(pending, until, interval or _POLL_EVERY_S, on_interval)
        for key, value in values:
            if seen.get(key) == value:
                continue
            seen[key], meta = value, self.decode_result(value)
            if on_message is not None:
                on_message(meta)
            if meta["status"] in READY_STATES:
                del seen[key]
                yield pending.pop(key), meta

    def apply_chord(self, header_result_args: Any, body: Any, **_: Any) -> None:
        """Store the shape of a header with nested groups, which the list of results has to keep."""
        results = header_result_args[1]
        # A header that is a generator must not be run through.
        if type(results) in (list, tuple) and any(isinstance(it, GroupResult) for it in results):
            header = self.app.GroupResult(*header_result_args)
            key, value = self.get_key_for_group(header.id), {"result": header.as_tuple()}
            self._store_for_chord(self._shard(key), key.decode(), self.encode(value))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Store the number of a header's tasks. Celery calls this before it sends the last one."""
        # Celery also does so for groups that never get a part, which must not cost a role each.
        key = self.get_key_for_chord(group_id)
        self._store_for_chord(self._shard(key), key.decode(), str(chord_size))

    def add_to_chord(self, group_id: str, result: Any) -> None:
        """Count one more task of a header."""
        self._store_for_chord(self._chord_role(group_id), f"{_ADDED_PREFIX}{result.id}", b"")

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        """Store the end of a header's task, and after the last one start the body or fail it.

        A task that is delivered again replaces its part, so it counts once.
        """
        if request.group and request.id:
            with self._recording(request, state):
                self._end_part(request, state, result)

    @contextlib.contextmanager
    def _recording(self, request: Any, state: str) -> Iterator[None]:
        """Let a worker wait for the end of any outage, or the task's callers would wait for ever.

        If a full store refuses a task's revocation or failure, the main process only logs that.
        The worker would exit instead, and again after its restart, and never drain the store.
        """
        token = _is_recording.set(bool(request) and not getattr(request, "is_eager", False))
        try:
            yield
        except (BackendError, RolecastError) as error:
            if not request or self.app.current_worker_task or state not in states.EXCEPTION_STATES:
                raise
            logger.error("a task's state %s is not recorded: %s", state, error)
        finally:
            _is_recording.reset(token)

    def _end_part(self, request: Any, state: str, result: Any) -> None:
        role, key = self._chord_role(request.group), f"{_PART_PREFIX}{request.id}"
        part = [request.group_index, request.id, state, self.encode_result(result, state)]
        chunk_role = self._location.role("chunks", f"chord:{request.group}")
        self._store_for_chord(role, key, self.encode(part), chunk_role)
        check = partial(self._parts_if_last, request.group, key)
        parts = self._with_retries(partial(_despite_outage, check, _OUTAGE_MAX_S))
        if parts is None:
            return
        body = maybe_signature(request.chord, app=self.app)
        try:
            body.delay(self._join(request.group, parts))
        except Exception as error:
            logger.exception("the chord %s has failed", request.group)
            failure = error if isinstance(error, ChordError) else ChordError(repr(error))
            self.chord_error_from_stack(body, failure)
        # An error would fail this task, and with it the chord whose body has started.
        try:
            self._replace(self.get_key_for_chord(request.group), b"", None)
            _despite_outage(self._mesh.kept(role).purge, _OUTAGE_MAX_S)
            if any(map(Reference.parse, parts)):
                _despite_outage(self._mesh.kept(chunk_role).purge, _OUTAGE_MAX_S)
        except (BackendError, RolecastError) as error:
            logger.warning("the parts of the chord %s stay stored: %s", request.group, error)

    def _store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: str | None = None,
        request: Any = None,
        **_: Any,
    ) -> Any:
        """Store a state and publish it. Only another success replaces a success."""
        key = self.get_key_for_task(task_id)
        meta = self._get_result_meta(result, state, traceback, request)
        value = str_to_bytes(self.encode({**meta, "task_id": task_id}))
        former = None
        # The usual success saves a read, because it replaces no chunks.
        may_replace_chunks = (
            key == self._chunked_key
            or len(value) > chunks.CHUNK_BYTES
            or getattr(request, "retries", 0)
        )
        if state != states.SUCCESS or may_replace_chunks:
            former = self._stored(key, _OUTAGE_MAX_S)
        if state != states.SUCCESS and former and self._is_success(former):
            return result
        self._replace(key, value, former)
        if sender := getattr(request, "reply_to", None):
            role = self._location.role("sender", sender)
            published = value if len(value) <= _PUBLISHED_BYTES_MAX else b""
            try:
                self._mesh.publish(role, published, headers={"key": key.decode()})
            except RolecastError as error:
                logger.warning("the sender of %s will see its state later: %s", task_id, error)
        return result

    def _watch(
        self,
        keys: Collection[str],
        until: float,
        interval: float,
        on_interval: Callable[[], object] | None,
    ) -> Iterator[tuple[str, bytes]]:
        """Give the values of keys, and their later ones, until the caller has removed all keys.

        An outage does not end the wait, and only the caller's timeout does.
        """
        while keys:
            try:
                yield from self._watch_until_outage(keys, until, interval, on_interval)
            except (BackendError, RolecastError) as error:
                if not _is_temporary(error):
                    raise
                if time.monotonic() >= until:
                    raise CeleryTimeoutError(f"The operation timed out: {error}") from error
                time.sleep(_TRY_AGAIN_AFTER_S)

    def _watch_until_outage(
        self,
        keys: Collection[str],
        until: float,
        interval: float,
        on_interval: Callable[[], object] | None,
    ) -> Iterator[tuple[str, bytes]]:
        role = self._sender_role()
        if not self._subscriptions.has(role):
            yield from self._read(keys)
        if not keys:
            return
        with self._subscriptions.borrow(role) as published:
            poll_at, interval_at = until, time.monotonic() + interval
            for key in list(keys):
                task = self._subscriptions.followed.pop(key, None)
                if task is None or task.state == b"":
                    poll_at = 0.0
                    continue
                # Sending a task stands for the first poll. Not every state is published.
                poll_at = min(poll_at, task.sent_at + interval)
                if task.state:
                    yield key, task.state
            while keys:
                now = time.monotonic()
                if now >= poll_at:
                    yield from self._read(keys)
                    ended = time.monotonic()
                    reading_s = min(ended - now, _READ_MAX_S * len(keys))
                    period = max(interval, reading_s / _POLLING_SHARE)
                    # Even slow reads leave time to notice the timeout.
                    poll_at = max(now + period, ended + interval / 2)
                elif now >= until:
                    raise CeleryTimeoutError("The operation timed out.")
                elif now >= interval_at:
                    interval_at = now + interval
                    if on_interval is not None:
                        on_interval()
                else:
                    yield from self._receive(
                        published, keys, min(until, poll_at, interval_at) - now
                    )

    def _receive(
        self, published: Events, keys: Collection[str], timeout: float
    ) -> Iterator[tuple[str, bytes]]:
        message = published.take(timeout)
        self._subscriptions.note(message)
        if isinstance(message, Message) and (key := message.headers.get("key", "")) in keys:
            yield from [(key, message.payload)] if message.payload else self._read([key])

    def _read(self, keys: Collection[str]) -> Iterator[tuple[str, bytes]]:
        for key in list(keys):
            if value := self.get(key.encode()):
                yield key, value

    def _parts_if_last(self, group_id: str, key: str) -> list[bytes] | None:
        """Give a chord's parts if they are complete, and the one with this key was stored last."""
        kept = self._mesh.kept(self._chord_role(group_id))
        size = self._load(self.get_key_for_chord(group_id), 0)
        # Counting first spares all but the last few tasks from reading all parts.
        if size is None or (kept.status() or {}).get("keys", 0) < int(size):
            return None
        messages = list(kept.read())
        parts = [it for it in messages if (it.key or "").startswith(_PART_PREFIX)]
        added = sum((it.key or "").startswith(_ADDED_PREFIX) for it in messages)
        if len(parts) < int(size) + added or parts[-1].key != stored_key(key):
            return None
        return [part.payload for part in parts]

    def _join(self, group_id: str, stored: list[bytes]) -> Any:
        """Give the argument of a chord's body, or raise `ChordError`."""
        try:
            values = [self._with_retries(partial(self._whole, it, _OUTAGE_MAX_S)) for it in stored]
        except MissingChunk as error:
            raise ChordError(f"the result of a dependency cannot be read: {error}") from error
        parts = [self.decode(value) for value in values]
        parts.sort(key=lambda part: inf if part[0] is None else part[0])
        for _, task_id, state, result in parts:
            if state in states.PROPAGATE_STATES:
                cause = self.exception_to_python(result)
                raise ChordError(f"Dependency {task_id} raised {cause!r}") from cause
        if (header := self.restore_group(group_id, cache=False)) is None:
            return [part[3] for part in parts]
        with allow_join_result():
            return header.join_native(timeout=self.app.conf.result_chord_join_timeout)

    def _is_success(self, stored: bytes) -> bool:
        try:
            return bool(self.decode(self._whole(stored, _OUTAGE_MAX_S))["status"] == states.SUCCESS)
        except MissingChunk:
            return False

    def _replace(self, key: bytes, value: bytes, former: bytes | None) -> None:
        """Store a value, or delete it if it is empty. Then remove the chunks of the former one."""
        self._store(self._shard(key), key.decode(), value, self.expires if value else 1)
        if len(value) > chunks.CHUNK_BYTES:
            self._chunked_key = key
        if former and (reference := Reference.parse(former)):
            reference.remove(self._mesh)

    def _store(
        self, role: str, key: str, value: bytes, keep_s: float | None, chunk_role: str | None = None
    ) -> None:
        """Replace a key's value, which is safe to repeat after an unknown outcome."""
        keep_s = keep_s or FOR_EVER_S
        reference = None
        try:
            if len(value) > chunks.CHUNK_BYTES:
                chunk_role = chunk_role or self._location.role("chunks", "results")
                store = partial(chunks.store, self._mesh, chunk_role, value, keep_s)
                reference = _despite_outage(store, _OUTAGE_MAX_S)
                value = reference.encode()
            send = partial(
                self._mesh.send, role, value, keep=keep_s, key=stored_key(key), replace=True
            )
            _despite_outage(send, _OUTAGE_MAX_S)
        except (RolecastError, TooLarge) as error:
            if reference is not None:
                self._remove_if_unused(reference, role, key)
            raise BackendStoreError(f"{key} cannot be stored: {error}") from error

    def _remove_if_unused(self, reference: Reference, role: str, key: str) -> None:
        """Clean up after a failed store, of which an earlier try may have succeeded."""
        with contextlib.suppress(RolecastError):
            kept = self._mesh.kept(role).last(stored_key(key))
            if kept is None or kept.payload != reference.encode():
                reference.remove(self._mesh)

    def _store_for_chord(
        self, role: str, key: str, value: str | bytes, chunk_role: str | None = None
    ) -> None:
        # Celery has this setting since 5.7.
        expires = getattr(self, "chord_expires", self.expires)
        keep_s = expires and max(expires, _CHORD_KEPT_MIN_S)
        self._with_retries(partial(self._store, role, key, str_to_bytes(value), keep_s, chunk_role))

    def _with_retries(self, call: Callable[[], T]) -> T:
        """Follow `result_backend_always_retry`, for which Celery has a method only since 5.7."""
        retries = 0
        while True:
            try:
                return call()
            except (BackendError, RolecastError) as error:
                if not (self.always_retry and _is_temporary(error)) or retries >= self.max_retries:
                    raise
                logger.warning("the result backend tries again: %s", error)
            retries += 1
            first_ms, most_ms = (
                self.base_sleep_between_retries_ms,
                self.max_sleep_between_retries_ms,
            )
            time.sleep(get_exponential_backoff_interval(first_ms, retries, most_ms, True) / 1000)

    def _load(self, key: bytes, outage_s: float) -> bytes | None:
        stored = self._stored(key, outage_s)
        while stored is not None:
            try:
                return self._whole(stored, outage_s)
            except MissingChunk as error:
                # The value may have been replaced or deleted while its chunks were read.
                former, stored = stored, self._stored(key, outage_s)
                if stored == former:
                    raise BackendError(f"{key.decode()} cannot be read: {error}") from error
        return None

    def _stored(self, key: bytes, outage_s: float) -> bytes | None:
        """Read a value, or the reference to its chunks."""
        last = partial(self._mesh.kept(self._shard(key)).last, stored_key(key.decode()))
        try:
            kept = _despite_outage(last, outage_s)
        except RolecastError as error:
            raise BackendError(f"{key.decode()} cannot be read: {error}") from error
        return kept.payload if kept and kept.payload else None

    def _whole(self, stored: bytes, outage_s: float) -> bytes:
        """Give a stored value, with its chunks put together, or raise `MissingChunk`."""
        if (reference := Reference.parse(stored)) is None:
            return stored
        try:
            return _despite_outage(partial(reference.load, self._mesh), outage_s)
        except RolecastError as error:
            raise BackendError(f"the chunks of a result cannot be read: {error}") from error

    def _sender_role(self) -> str:
        return self._location.role("sender", self.app.thread_oid)

    def _shard(self, key: bytes) -> str:
        return self._location.role("results", zlib.crc32(key) % _SHARDS)

    def _chord_role(self, group_id: str) -> str:
        return self._location.role("chord", group_id)


def _despite_outage(call: Callable[[], T], outage_s: float) -> T:
    """Repeat a call after temporary errors, for this long unless a worker is recording a state."""
    until = inf if _is_recording.get() else time.monotonic() + outage_s
    while True:
        try:
            return call()
        except (BackendError, RolecastError) as error:
            if not _is_temporary(error) or time.monotonic() >= until:
                raise
        time.sleep(_TRY_AGAIN_AFTER_S)


def _is_temporary(error: BaseException) -> bool:
    cause = error.__cause__ if isinstance(error, BackendError) else error
    return isinstance(cause, RolecastError) and cause.is_temporary
