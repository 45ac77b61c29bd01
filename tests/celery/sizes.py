# mypy: disable-error-code="import-not-found"
"""Arguments, results and chords that exceed one kept message. They share the worker `first`."""

import json
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from celery import chord
from celery.app.task import Context
from celery.exceptions import BackendError, BackendStoreError, ChordError
from kombu import Connection
from kombu.exceptions import OperationalError
from rolecast import Mesh

from application import make_app
from deployment import Deployment, result_of
from features import raises
from harness import PATIENCE_S, eventually

MIB = 1 << 20
# Its chunks differ, so that their order matters.
LARGE = "".join(f"{n:07}," for n in range(MIB // 8 + 1000))


def large_arguments_and_results(it: Deployment) -> None:
    result = it.task("echo", LARGE).delay()
    assert result_of(result) == LARGE
    assert make_app(it.url).AsyncResult(result.id).result == LARGE
    assert chunks(it, "results") == 2
    result.forget()
    await_no_chunks(it)


def large_chords(it: Deployment) -> None:
    many = [it.task("repeat", "x", 300_000) for _ in range(4)]
    assert result_of(chord(many, it.task("lengths"), app=it.app)()) == [300_000] * 4
    result = chord([it.task("echo", LARGE), it.task("echo", "x")], it.task("lengths"), app=it.app)()
    assert result_of(result) == [len(LARGE), 1]
    result.parent.forget()
    await_no_chunks(it)


def beyond_the_limit(it: Deployment) -> None:
    with raises(OperationalError, "limit is 16 MiB"):
        it.task("echo", "x" * 17 * MIB).delay()
    with raises(BackendStoreError, "limit is 16 MiB"):
        result_of(it.task("repeat", "x", 17 * MIB).delay())
    await_no_chunks(it)


def unused_chunks_are_removed(it: Deployment) -> None:
    it.task("echo", LARGE, countdown=3600).delay()
    assert chunks(it, "queue:celery") == 2
    assert it.app.control.purge() == 1
    backend = it.app.backend
    for _ in range(2):
        backend.store_result("progressing", {"text": LARGE}, "PROGRESS")
        assert chunks(it, "results") == 2
    backend.mark_as_done("progressing", 1)

    # The chunks are stored, and then the queue refuses their reference.
    it.task("echo", 1, queue="limited").delay()
    mesh_of(it).kept("celery:queue:limited").limit(1)
    with raises(OperationalError, "limit"):
        it.task("echo", LARGE, queue="limited").apply_async(retry=False)
    await_no_chunks(it)


def a_missing_chunk_is_an_error(it: Deployment) -> None:
    mesh = mesh_of(it)
    it.app.backend.mark_as_done("incomplete", LARGE)
    mesh.kept("celery:chunks:results").purge()
    with raises(BackendError, "chunk 1 of 2 is missing"):
        result_of(it.app.AsyncResult("incomplete"))

    queue = mesh.kept("celery:queue:other")
    queue.pause("default")
    result = it.task("echo", LARGE, queue="other").delay()
    mesh.kept("celery:chunks:queue:other").purge()
    queue.resume("default")
    with raises(OperationalError, "chunk 1 of 2 is missing"):
        result_of(result)
    assert "is missing" in eventually(lambda: next(queue.dead(), None)).reason
    queue.purge()

    body = it.task("echo")
    joined = body.freeze()
    it.app.backend.set_chord_size("incomplete", 2)
    for index, value in enumerate((LARGE, "x")):
        mesh.kept("celery:chunks:chord:incomplete").purge()
        request = Context(id=f"part-{index}", group="incomplete", group_index=index, chord=body)
        with patch("rolecast.celery.backend.logger"):
            it.app.backend.on_chord_part_return(request, "SUCCESS", value)
    with raises(ChordError, "chunk 1 of 2 is missing"):
        result_of(joined)


def a_requeued_message_keeps_its_chunks(it: Deployment) -> None:
    with Connection(it.url) as connection, connection.SimpleQueue("requeued") as queue:
        queue.put(LARGE)
        queue.get(timeout=PATIENCE_S).requeue()
        message = queue.get(timeout=PATIENCE_S)
        assert message.payload == LARGE
        message.ack()
    await_no_chunks(it)


def what_fits_keeps_its_format(it: Deployment) -> None:
    """These are stored formats: a task is a line of JSON before its body, and a result is as it is."""
    mesh, backend = mesh_of(it), it.app.backend
    it.task("echo", "x" * (MIB - 2000), queue="unserved").delay()
    [job] = mesh.kept("celery:queue:unserved").read()
    head, body = map(json.loads, job.payload.split(b"\n"))
    assert (head["headers"]["task"], len(body[0][0])) == ("application.echo", MIB - 2000)
    backend.set(b"fitting", b"x" * MIB)
    assert mesh.kept(backend._shard(b"fitting")).last("fitting").payload == b"x" * MIB
    await_no_chunks(it)


def mesh_of(it: Deployment) -> Any:
    return Mesh(it.nodes[0].url, timeout=PATIENCE_S)


def chunks(it: Deployment, kind: str) -> int:
    return int((mesh_of(it).kept(f"celery:chunks:{kind}").status() or {}).get("keys", 0))


def await_no_chunks(it: Deployment) -> None:
    eventually(it.stored_roles, "the clean-up", until=lambda roles: ":chunks:" not in str(roles))


TESTS: list[Callable[[Deployment], None]] = [
    large_arguments_and_results,
    large_chords,
    beyond_the_limit,
    unused_chunks_are_removed,
    a_missing_chunk_is_an_error,
    a_requeued_message_keeps_its_chunks,
    what_fits_keeps_its_format,
]
