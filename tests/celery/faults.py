# mypy: disable-error-code="import-not-found"
"""The tests that take minutes, or a mesh of their own."""

import os
import signal
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from operator import not_
from pathlib import Path
from threading import Event
from typing import Any
from unittest import TestCase

from celery import chord
from celery.app.task import Context
from celery.exceptions import ChordError
from celery.exceptions import TimeoutError as CeleryTimeoutError
from kombu.exceptions import OperationalError

from application import make_app
from deployment import Deployment, result_of
from features import raises
from harness import HOST, PATIENCE_S, Lab, eventually, run
from sizes import LARGE, MIB, await_no_chunks


def a_long_task_runs_once(lab: Lab, seconds: float) -> None:
    """It outlasts its heartbeats' timeout and its lease many times, beside a worker that is free."""
    it = Deployment(lab)
    it.start_worker("first", alive=5)
    it.start_worker("second", alive=5)
    sent_at = time.time()
    long = it.task("note_late", "long", "long").delay()
    due = it.task("note_late", "due", countdown=seconds).delay()
    assert due.get(timeout=seconds + PATIENCE_S) >= sent_at + seconds
    it.open_gate("long")
    result_of(long)
    it.await_empty()
    assert [run["name"] for run in it.runs("")] == ["long", "due"]


def nodes_restart(lab: Lab, how: signal.Signals, has_long_task: bool) -> None:
    """Tasks and chords flow while each of three nodes restarts, and a long task outlasts it all."""
    it = Deployment(lab, 3)
    it.start_worker("first")
    it.start_worker("second")
    long = it.task("note_late", "long", "long" if has_long_task else None).delay()
    it.await_runs("long", 1)
    sent: list[Any] = []
    is_over = Event()

    def keep_sending() -> None:
        while not is_over.is_set():
            header = [it.task("note_late", f"flow-{len(sent)}-{n}") for n in range(3)]
            assert len(result_of(chord(header, it.task("echo"), app=it.app)())) == 3
            sent.append(header)

    def await_progress() -> None:
        before = len(sent)
        eventually(lambda: len(sent) > before + 2 or sender.done(), "further chords")
        assert not sender.done(), sender.result()

    with ThreadPoolExecutor() as pool:
        sender = pool.submit(keep_sending)
        try:
            for node in it.nodes:
                await_progress()
                node.process.send_signal(how)
                await_progress()
                node.process.wait()
                await_progress()
                it.await_keeper(node.start())
        finally:
            is_over.set()
        sender.result()
    it.open_gate("long")
    result_of(long)
    it.await_empty()
    counts = Counter(run["name"] for run in it.runs(""))
    assert len(counts) == 3 * len(sent) + 1
    assert max(counts.values()) == 1, f"tasks have run twice: {counts.most_common(3)}"
    for worker in ("first", "second"):
        assert it.ask(worker, "ping") == {"ok": "pong"}


def the_only_node_is_killed(lab: Lab) -> None:
    it = Deployment(lab)
    stored = it.task("add", 1, 2).delay()
    it.nodes[0].stop(signal.SIGKILL)
    it.await_keeper(it.nodes[0].start())
    it.start_worker("first")
    assert result_of(stored) == 3
    running = it.task("note_late", "running", "running").delay()
    it.await_runs("running", 1)
    it.nodes[0].stop(signal.SIGKILL)
    it.open_gate("running")
    it.await_keeper(it.nodes[0].start())
    result_of(running)
    it.await_empty()
    assert len(it.runs("running")) == 1
    assert make_app(it.url).AsyncResult(stored.id).result == 3


def a_process_of_the_pool_dies(lab: Lab) -> None:
    it = Deployment(lab)
    it.start_worker("first")
    result = it.task("note_late", "orphan", "orphan").delay()
    os.kill(it.await_runs("orphan", 1)[0]["pid"], signal.SIGKILL)
    runs = it.await_runs("orphan", 2)
    it.open_gate("orphan")
    result_of(result)
    assert [run["redelivered"] for run in runs] == [False, True]


def a_worker_is_replaced(lab: Lab) -> None:
    """It finishes its running tasks, returns the others at once, and passes on what is revoked."""
    it = Deployment(lab)
    # Its tasks would otherwise come back only after this test's patience.
    old = it.start_worker("old", alive=10 * PATIENCE_S)
    results = [it.task("note_late", f"task-{n}", "gate").delay() for n in range(4)]
    eventually(lambda: len(it.ask("old", "reserved")) == 2, "two prefetched tasks")
    revoked = it.task("note", "revoked", countdown=3600).delay()
    it.app.control.revoke(revoked.id, ["old@test"], reply=True, timeout=PATIENCE_S)
    it.start_worker("new")
    assert it.ask("new", "revoked") == [revoked.id]
    old.send_signal(signal.SIGTERM)
    old.expect("Warm shutdown")
    it.open_gate("gate")
    assert old.wait() == 0
    for result in results:
        result_of(result)
    it.await_empty()
    assert sorted(run["name"] for run in it.runs("")) == [f"task-{n}" for n in range(4)]


def queues_take_turns(lab: Lab) -> None:
    """Each task outlasts the time after which a full worker stops asking the other queue."""
    it = Deployment(lab)
    for n in range(8):
        it.task("note_late", f"bulk-{n}", f"gate-{n}").delay()
    it.start_worker("first", "--concurrency", 1, "--prefetch-multiplier", 1)
    it.await_runs("bulk", 1)
    it.task("note_late", "other", queue="other").delay()
    for n in range(6):
        time.sleep(2)
        it.open_gate(f"gate-{n}")
        it.await_runs("", n + 2)
        if it.runs("other"):
            return
    raise AssertionError("the backlog of one queue has starved the other")


def slow_tasks_are_not_handed_back(lab: Lab) -> None:
    """Each task outlasts the time for which a task beyond the prefetch count would wait."""
    for pool in ("prefork", "solo"):
        with Lab(lab.rolecast) as own_lab:
            it = Deployment(own_lab)
            for n in range(6):
                for queue in ("celery", "other"):
                    it.task("note_late", f"{queue}-{n}", f"gate-{queue}-{n}", queue=queue).delay()
            it.start_worker("first", "--pool", pool, "--concurrency", 1, "--prefetch-multiplier", 2)
            for count in range(1, 6):
                name = it.await_runs("", count)[-1]["name"]
                time.sleep(4)
                it.open_gate(f"gate-{name}")
            runs = it.await_runs("", 6)
            for queue in ("celery", "other"):
                names = [run["name"] for run in it.runs(queue)]
                assert len(names) >= 2, f"{queue} starves: {runs}"
                assert names == [f"{queue}-{n}" for n in range(len(names))], runs
            assert not any(run["redelivered"] for run in runs), runs


def the_largest_payloads(lab: Lab) -> None:
    it = Deployment(lab)
    it.start_worker("first")
    text = os.urandom(8 * MIB).hex()
    assert result_of(it.task("echo", text).delay()) == text

    def join(count: int) -> Any:
        header = [it.task("repeat", "x", MIB) for _ in range(count)]
        return result_of(chord(header, it.task("lengths"), app=it.app)())

    assert join(16) == [MIB] * 16
    with raises(ChordError, "limit is 16 MiB"):
        join(17)


def large_tasks_drain_from_a_full_store(lab: Lab) -> None:
    it = Deployment(lab, store_max="16M")
    it.start_worker("first").stop()
    it.task("echo", LARGE, ignore_result=True).delay()
    for text in (LARGE, "x" * 100_000, "x" * 3_000, "x"):
        with suppress(OperationalError):
            while True:
                it.task("echo", text, ignore_result=True).delay()
    it.start_worker("second")
    it.await_empty()
    await_no_chunks(it)


def the_released_adapter_works_beside_this_one(lab: Lab) -> None:
    """During a deploy, the workers and clients of 0.1.5 share queues and chords with these."""
    archive, root = lab.folder / "released.tar", Path(__file__).parents[2]
    run("git", "-C", root, "archive", "--output", archive, "c761a22f", "node/clients/python")
    lab.run("tar", "-xf", archive)
    released = lab.folder / "node/clients/python"
    it = Deployment(lab)
    it.start_worker("old", "--queues", "celery", client=released)
    it.start_worker("new", "--queues", "other")
    program = """if True:
        import celery, application
        application.app.set_default()
        queues = ["celery", "other"]
        for last in queues:
            header = [application.echo.s(n).set(queue=it) for n, it in enumerate(queues * 2)]
            print(celery.chord(header, application.echo.s().set(queue=last))().get())
    """
    for client in (released, root / "node/clients/python"):
        env = {"CELERY_URL": it.url, "PYTHONPATH": f"{client}:{Path(__file__).parent}"}
        assert lab.run(sys.executable, "-c", program, env=env).stdout == "[0, 1, 2, 3]\n" * 2

    assert result_of(it.task("echo", LARGE).delay()) == LARGE


def a_chord_outlasts_its_results(lab: Lab) -> None:
    it = Deployment(lab)
    backend = make_app(it.url, result_expires=1).backend
    backend.set_chord_size("slow", 2)
    for index in range(2):
        request = Context(id=f"part-{index}", group="slow", group_index=index)
        request.chord = it.task("echo")
        backend.mark_as_done(request.id, index, request)
        eventually(partial(backend.get, backend.get_key_for_task(request.id)), until=not_)
    assert it.queue().get("waiting") == 1, "the body has not been sent"


def results_outlast_an_outage(lab: Lab) -> None:
    """It is longer than the backend's patience, and each caller waits as long as it has asked to."""
    it = Deployment(lab)
    retrying = make_app(it.url, result_backend_always_retry=True)
    it.nodes[0].stop(signal.SIGKILL)
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(lambda: result_of(it.app.AsyncResult("task")))
        storing = pool.submit(lambda: retrying.backend.mark_as_done("task", 17))
        began = time.monotonic()
        try:
            with raises(CeleryTimeoutError, "no node answers"):
                it.app.AsyncResult("task").get(timeout=1)
            assert time.monotonic() - began < 25
            time.sleep(40)
        finally:
            it.await_keeper(it.nodes[0].start())
        storing.result()
        assert waiting.result() == 17


def a_chord_ends_after_a_long_outage(lab: Lab) -> None:
    """A worker's main process finds the chord's only task revoked while the node is down."""
    it = Deployment(lab)
    body = it.task("echo")
    result = body.freeze()
    it.app.backend.set_chord_size("group", 1)
    request = Context(id="part", group="group", group_index=0, chord=body)
    it.nodes[0].stop(signal.SIGKILL)
    with ThreadPoolExecutor() as pool:
        storing = pool.submit(lambda: it.app.backend.mark_as_revoked("part", request=request))
        try:
            time.sleep(40)
        finally:
            it.await_keeper(it.nodes[0].start())
        storing.result()
    assert it.app.AsyncResult("part").state == "REVOKED"
    with raises(ChordError, "part"):
        result_of(result)


def polling_goes_on_after_a_stall(lab: Lab) -> None:
    """The caller is not the task's sender, so the result is not published to it."""
    it = Deployment(lab)
    is_polling = Event()
    with ThreadPoolExecutor() as pool:
        result = it.app.AsyncResult("task")
        waiting = pool.submit(result.get, PATIENCE_S, on_interval=is_polling.set)
        assert is_polling.wait(PATIENCE_S)
        it.nodes[0].process.stall()
        time.sleep(8)
        it.nodes[0].process.resume()
        # The stalled read must not find the result.
        time.sleep(3)
        make_app(it.url).backend.mark_as_done("task", 17)
        assert waiting.result(30) == 17


def a_worker_drains_a_full_store(lab: Lab) -> None:
    it = Deployment(lab, store_max="4M")
    it.start_worker("first").stop()
    # The worker's main process records this one as revoked.
    it.task("echo", 1, expires=0.1, priority=9).delay()
    for size in (100_000, 3_000, 1):
        with suppress(OperationalError):
            while True:
                it.task("echo", "x" * size, ignore_result=True).delay()
    it.start_worker("second", "--concurrency", 1, "--prefetch-multiplier", 1)
    it.await_empty()


def any_name_works(lab: Lab) -> None:
    it = Deployment(lab)
    queues = ["bulk mail", "bulk_mail", "all*", "ü" * 100, "ü" * 101]
    for queue in queues:
        it.task("note", queue, queue=queue).delay()
    assert sum(":queue:" in role for role in it.stored_roles()) == len(queues)
    it.start_worker("first", "--queues", ",".join(["celery", *queues]))
    it.await_runs("", len(queues))
    header = [it.task("echo", 1, task_id="i" * 300), it.task("echo", 2, task_id="a\nb")]
    assert result_of(chord(header, it.task("echo"), app=it.app)()) == [1, 2]


def a_fork_leaves_its_parent_alone(lab: Lab) -> None:
    program = """if True:
        import contextlib, os, application, celery.exceptions
        def wait():
            with contextlib.suppress(celery.exceptions.TimeoutError):
                application.app.AsyncResult("task").get(timeout=2)
        wait()
        child = os.fork()
        wait()
        if child:
            os.wait()
    """
    env = {"CELERY_URL": Deployment(lab).url, "PYTHONPATH": os.path.dirname(__file__)}
    assert lab.run(sys.executable, "-c", program, env=env).stderr == ""


def expiring_queues_get_a_warning(lab: Lab) -> None:
    app = make_app(Deployment(lab).url, result_backend="rpc://")
    with TestCase().assertWarnsRegex(UserWarning, "do not expire"), suppress(CeleryTimeoutError):
        app.send_task("application.echo", (1,)).get(timeout=0.1)


def other_pools(lab: Lab) -> None:
    it = Deployment(lab)
    for pool in ("threads", "solo", "gevent"):
        worker = it.start_worker(pool, "--pool", pool)
        header = [it.task("note_late", pool) for _ in range(20)]
        assert len(result_of(chord(header, it.task("echo"), app=it.app)())) == 20
        assert it.ask(pool, "ping") == {"ok": "pong"}
        assert worker.stop() == 0
        assert len(it.runs(pool)) == 20


def tokens_and_tls(lab: Lab) -> None:
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 1"
    names = ["-subj", "/CN=node", "-addext", f"subjectAltName=IP:{HOST}"]
    lab.run("openssl", *request.split(), *names, "-keyout", "node.key", "-out", "node.pem")
    it = Deployment(lab)
    token, port = "0123456789abcdef" * 2, lab.port()
    flags = ["--http", f"{HOST}:{port}", "--http-token-file", lab.write("token", token)]
    flags += ["--http-cert", "node.pem", "--http-key", "node.key"]
    lab.start(lab.rolecast, "node", "--json", *flags, *it.nodes[0].joining).event("joined")
    trusting = f"?ssl_ca_certs={lab.folder}/node.pem"
    it.url = f"rolecasts://:{token}@{HOST}:{lab.port()}/shop{trusting};rolecasts://{HOST}:{port}"
    worker = it.start_worker("first")
    assert result_of(make_app(it.url).signature("application.add", (1, 2)).delay()) == 3
    assert token not in worker.output()
    assert "shop:queue:celery" in it.stored_roles()
    for url, error in {
        f"rolecasts://:wrong@{HOST}:{port}/{trusting}": "here: rolecast://:TOKEN@HOST",
        f"rolecasts://:{token}@{HOST}:{port}": "not trusted",
        f"rolecasts://{token}@{HOST}:{port}": ":TOKEN@HOST",
        f"rolecasts://{HOST}:{port}?ssl_cert_reqs=none": "remove the TLS option cert_reqs",
    }.items():
        with raises(Exception, error):
            make_app(url).connection_for_write().ensure_connection(max_retries=0)


def other_brokers_import_no_client(lab: Lab) -> None:
    program = "import sys, celery; celery.Celery(broker='memory://').send_task('add');"
    modules = lab.run(sys.executable, "-c", f"{program} print(*sys.modules)").stdout.split()
    assert [name for name in modules if "rolecast" in name] == ["rolecast_kombu"]
