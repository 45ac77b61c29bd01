# mypy: disable-error-code="import-not-found"
"""Celery's features with one node and the worker `first`, which these tests share one at a time."""

import os
import sys
import time
from collections.abc import Callable
from importlib import import_module
from threading import Thread
from typing import Any
from unittest import TestCase
from unittest.mock import patch

from celery import chain, chord, group
from celery.exceptions import ChordError, TaskRevokedError
from celery.exceptions import TimeoutError as CeleryTimeoutError
from rolecast import Mesh

from application import make_app
from deployment import Deployment, result_of
from harness import PATIENCE_S, Json, eventually

raises = TestCase().assertRaisesRegex


def results(it: Deployment) -> None:
    result = it.task("add", 1, 2).delay()
    assert result_of(result) == 3
    assert make_app(it.url).AsyncResult(result.id).result == 3, "another client lacks the result"
    result.forget()
    assert make_app(it.url).AsyncResult(result.id).state == "PENDING"
    with raises(ValueError, "no luck"):
        result_of(it.task("fail", "no luck").delay())
    with raises(Exception, "not JSON serializable"):
        result_of(it.task("return_no_json").delay())
    assert result_of(it.task("echo", "ü\n" * 50_000).delay()) == "ü\n" * 50_000
    assert result_of(it.task("echo", "packed", compression="zlib").delay()) == "packed"


def waiting_callers_are_told(it: Deployment) -> None:
    result = it.task("report_progress", "progress").delay()
    with raises(CeleryTimeoutError, "timed out"):
        result.get(timeout=0.05)
    seen: list[str] = []

    def on_message(meta: Json) -> None:
        seen.append(meta["status"])

    def finish_unreadably() -> None:
        # From here on, only a publication can tell the caller.
        if seen:
            result.backend.get = lambda _: None
            it.open_gate("progress")

    try:
        value = result.get(PATIENCE_S, on_message=on_message, on_interval=finish_unreadably)
    finally:
        vars(result.backend).pop("get", None)
    assert (value, seen) == ("complete", ["PROGRESS", "SUCCESS"])


def a_sender_that_waits_again_reads_nothing(it: Deployment) -> None:
    add = it.task("add", 1, 2)
    assert result_of(add.delay()) == 3
    backend, reads = it.app.backend, list[bytes]()
    read = backend.get

    def counted(key: bytes) -> Any:
        reads.append(key)
        return read(key)

    with patch.object(backend, "get", counted):
        first, second = add.delay(), add.delay()
        assert [result.get(PATIENCE_S, interval=PATIENCE_S) for result in (second, first)] == [3, 3]
    assert reads == []

    # What was published about a task must not outlast its result.
    forgotten = it.task("echo", "former").delay()
    eventually(lambda: make_app(it.url).AsyncResult(forgotten.id).ready(), "the former result")
    assert result_of(add.delay()) == 3
    forgotten.forget()
    with raises(CeleryTimeoutError, "timed out"):
        forgotten.get(timeout=0.05)

    # A state that is not published is found before the timeout.
    unpublished = add.apply_async(countdown=3600)
    make_app(it.url).backend.mark_as_done(unpublished.id, 17)
    assert unpublished.get(timeout=0.05, interval=PATIENCE_S) == 17
    it.app.control.purge()


def countdowns_and_retries(it: Deployment) -> None:
    tomorrow = it.task("note", "tomorrow", countdown=24 * 3600).delay()
    # No worker has it, so there is no delivery that could time out.
    assert it.queue()["scheduled"] == 1
    sent_at = time.time()
    assert result_of(it.task("note", "soon", countdown=0.5).delay()) >= sent_at + 0.5
    assert result_of(it.task("flaky", 2).delay()) == 2
    with raises(TaskRevokedError, "expired"):
        result_of(it.task("note", "stale", countdown=0.2, expires=0.1).delay())
    assert (tomorrow.state, it.ask("first", "scheduled")) == ("PENDING", [])
    it.await_empty()
    assert it.app.control.purge() == 1


def prefetching_and_priorities(it: Deployment) -> None:
    """The worker has two processes and a multiplier of 2, so it holds four unacknowledged tasks."""
    held = [it.task("note_late", "held", "prefetch").delay() for _ in range(4)]
    eventually(lambda: len(it.ask("first", "reserved")) == 2, "two prefetched tasks")
    priorities = (0, 0, 0, 0, 0, 0, 9, 5)
    later = [it.task("note_late", f"later-{n}", priority=n).delay() for n in priorities]
    other = it.task("note_late", "other", queue="other").delay()
    assert (it.queue()["running"], it.queue()["waiting"]) == (4, len(later))
    # The limit is for all queues together, so another worker could have this task.
    eventually(lambda: it.queue("other")["running"] == 0, "the return of the fifth task")
    assert len(it.ask("first", "reserved")) == 2
    it.open_gate("prefetch")
    for result in (*held, *later, other):
        result_of(result)
    log = it.workers["first"].output()
    received = sorted(later, key=lambda result: log.index(f"[{result.id}] received"))
    # The tasks that a worker prefetches together arrive in any order.
    assert set(later[-2:]) <= set(received[:4]), "the tasks with a priority have not come first"


def revoking(it: Deployment) -> None:
    running = [it.task("note", "revoked-running", "never").delay() for _ in range(2)]
    it.await_runs("revoked", 2)
    waiting = it.task("note", "revoked-waiting").delay()
    assert {task["id"] for task in it.ask("first", "active")} == {task.id for task in running}
    for result in (waiting, *running):
        it.app.control.revoke(result.id, ["first@test"], True, reply=True, timeout=PATIENCE_S)
    for result in (waiting, *running):
        with raises(TaskRevokedError, ""):
            result_of(result)
    it.await_empty()
    assert not it.runs("revoked-waiting")


def chains_and_groups(it: Deployment) -> None:
    assert result_of(chain(it.task("add", 1, 1), it.task("add", 2), it.task("add", 3))()) == 7
    result = group([it.task("add", n, n) for n in range(10)], app=it.app)()
    assert result_of(result) == list(range(0, 20, 2))
    result.save()
    assert result_of(it.app.GroupResult.restore(result.id, app=it.app)) == result_of(result)
    with raises(ValueError, "broken link"):
        result_of(chain(it.task("fail", "broken link"), it.task("echo"))())


def chords(it: Deployment) -> None:
    def join(*header: Any) -> Any:
        return chord(header, it.task("echo"), app=it.app)()

    assert result_of(join(*(it.task("add", n, 1) for n in range(20)))) == list(range(1, 21))
    assert sorted(result_of(join(it.task("extend_chord"), it.task("echo", 2)))) == [1, 2, 20]
    inner = chord([it.task("echo", 1), it.task("echo", 2)], it.task("echo"), app=it.app)
    fanned = it.task("echo", 3) | group([it.task("add", 1), it.task("add", 2)], app=it.app)
    assert result_of(join(inner, it.task("echo", 0))) == [[1, 2], 0]
    assert result_of(join(fanned, it.task("echo", 0))) == [[4, 5], 0]
    failed = join(it.task("echo", 1), it.task("fail", "part"))
    with raises(ChordError, "Dependency .* raised ValueError"):
        # Otherwise Celery raises the error of the part itself, if that has ended by now.
        failed.get(timeout=PATIENCE_S, follow_parents=False)
    for _ in range(3):
        with raises(ValueError, "part"):
            join(it.task("fail", "part")).get(timeout=PATIENCE_S)

    repeated = join(it.task("count_twice"), it.task("note", "chord", "chord"))
    it.await_runs("chord", 1)
    it.await_empty()
    assert repeated.state == "PENDING", "a task has counted twice"
    it.open_gate("chord")
    assert len(result_of(repeated)) == 2
    eventually(it.stored_roles, "the clean-up", until=lambda roles: ":chord:" not in str(roles))


def routing(it: Deployment) -> None:
    # This client has never declared the queue `feeds`: the worker has.
    topic = {"exchange": "news", "exchange_type": "topic"}
    it.task("note", "routed-nowhere", routing_key="video.cut", **topic).delay()
    result_of(it.task("note", "routed-feed", routing_key="feed.sports.import", **topic).delay())
    it.await_empty("feeds")
    assert [run["name"] for run in it.runs("routed")] == ["routed-feed"]


def shuffled_nodes(it: Deployment) -> None:
    for strategy in (None, "shuffle"):
        app = make_app(it.url, broker_failover_strategy=strategy)
        with app.connection_for_write() as connection:
            meshes = [connection.transport.mesh, app.backend._mesh]
        assert [mesh._endpoint.shuffle for mesh in meshes] == [strategy == "shuffle"] * 2


def transport_options_are_numbers(it: Deployment) -> None:
    app = make_app(it.url, broker_transport_options={"attempts": "3"})
    with raises(TypeError, "the transport option attempts must be a number, not str"):
        app.connection_for_write().connect()


def dead_letters(it: Deployment) -> None:
    node = it.nodes[0]
    it.task("refuse").delay()
    node.call("POST /v1/queues/celery:queue:celery/jobs?keep=1h&wait=0", "not a task")
    eventually(lambda: it.queue().get("dead") == 2, "two dead letters")
    assert result_of(it.task("add", 1, 1).delay()) == 2


def events(it: Deployment) -> None:
    succeeded: list[str] = []
    it.app.control.enable_events(["first@test"], reply=True, timeout=PATIENCE_S)
    with it.app.connection_for_read() as connection:
        handlers = {"task-succeeded": lambda event: succeeded.append(event["uuid"])}
        receiver = it.app.events.Receiver(connection, handlers)
        reader = Thread(target=receiver.run, daemon=True)
        reader.start()
        eventually(lambda: result_of(it.task("echo", 1).delay()) and succeeded, "an event")
        receiver.should_stop = True
        reader.join()
    stored = [role for role in it.stored_roles() if "pidbox" in role or "celeryev" in role]
    assert not stored, "events or replies are stored"


def old_versions_are_refused(it: Deployment) -> None:
    metadata = it.lab.folder / "old" / "celery-5.4.0.dist-info" / "METADATA"
    metadata.parent.mkdir(parents=True)
    metadata.write_text("Name: celery\nVersion: 5.4.0\n")
    program = f"""if True:
        import celery
        app = celery.Celery(broker={it.url!r}, backend={it.url!r})
        for start in (lambda: app.backend, lambda: app.connection().connect()):
            try:
                start()
            except RuntimeError as error:
                print(error)
    """
    said = it.lab.run(sys.executable, "-c", program, env={"PYTHONPATH": "old"}).stdout
    assert said.count('5.4.0 is installed: run pip install --upgrade "celery>=5.5') == 2, said


def a_worker_dies(it: Deployment) -> None:
    """It has begun a task of each kind, and has prefetched a third."""
    it.app.control.cancel_consumer("celery", ["first@test"], reply=True, timeout=PATIENCE_S)
    doomed = it.start_worker("doomed", "--without-mingle", alive=5)
    it.task("note", "everyone", exchange="everyone", exchange_type="fanout").delay()
    assert {run["worker"] for run in it.await_runs("everyone", 2)} == {"first@test", "doomed@test"}

    it.task("note", "killed-early", "killed").delay()
    late = it.task("note_late", "killed-late", "killed").delay()
    it.await_runs("killed", 2)
    prefetched = it.task("note", "killed-prefetched").delay()
    eventually(lambda: it.ask("doomed", "reserved") and it.queue()["running"] == 2, "the ack")
    doomed.kill()
    it.open_gate("killed")
    it.app.control.add_consumer("celery", destination=["first@test"])
    result_of(late)
    result_of(prefetched)
    it.await_empty()
    again = [(run["name"], run["redelivered"]) for run in it.runs("killed")[2:]]
    assert sorted(again) == [("killed-late", True), ("killed-prefetched", True)], again


def listed_by_task_id(it: Deployment) -> None:
    result = it.task("add", 1, 2).apply_async(countdown=600, queue="unserved")
    with Mesh(it.nodes[0].url) as mesh:
        (job,) = mesh.jobs("celery:queue:unserved")
        assert job["name"].startswith(f"{result.id}:"), job
        mesh.ticket(job["ticket"]).cancel()


def a_url_without_a_host_follows_the_environment(it: Deployment) -> None:
    for url in ("http://127.0.0.1:1", "http://127.0.0.1:2"):
        with patch.dict(os.environ, ROLECAST_URL=url):
            location = import_module("rolecast.celery.urls").Location.of_urls(["rolecast://"])
            assert url in repr(location.mesh(1, False))


TESTS: list[Callable[[Deployment], None]] = [
    results,
    waiting_callers_are_told,
    a_sender_that_waits_again_reads_nothing,
    countdowns_and_retries,
    prefetching_and_priorities,
    revoking,
    chains_and_groups,
    chords,
    routing,
    shuffled_nodes,
    transport_options_are_numbers,
    events,
    old_versions_are_refused,
    a_worker_dies,
    dead_letters,
    listed_by_task_id,
    a_url_without_a_host_follows_the_environment,
]
