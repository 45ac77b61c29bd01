"""Queues: submitting jobs, and doing them."""

import asyncio
import inspect
import itertools
import threading
from contextlib import closing
from math import inf
from unittest import mock
from unittest.mock import ANY

from rolecast import Mesh, NotSent, aio, lease

from .case import NodeCase
from .clients import in_thread
from .harness import PATIENCE_S, eventually
from .mock_node import (
    CONNECT,
    BreakOff,
    Feed,
    Respond,
    Stream,
    event,
    job,
    page,
    problem,
)

SUBMIT = "POST /v1/queues/resize/jobs"
WORK = "POST /v1/queues/resize/work"


class Jobs(NodeCase):
    def ended(self, number, how):
        return [request.body for request in self.node.of(f"POST /v1/jobs/{number}/{how}")]

    def accept(self, *numbers):
        for number, how in itertools.product(numbers, ["done", "failed", "alive"]):
            self.node.on(f"POST /v1/jobs/{number}/{how}", Respond(204))

    def test_a_worker_that_waits_for_another_filter_warns_once(self):
        standby = event("working", feed=9, warning="another filter")
        self.node.on(WORK, Feed(standby, standby, job(1)))
        self.accept(1)
        jobs = self.mesh.work("resize", kept_as="a", where={"region": "eu"})
        with self.assertLogs("rolecast", "WARNING") as logs:
            next(jobs).done()
        jobs.close()
        (line,) = logs.output
        self.assertRegex(line, "another filter.*kept_as")

    def test_an_hourly_rate_is_not_rounded(self):
        self.node.on(WORK, Feed(job(1)))
        self.accept(1)
        with closing(self.mesh.work("resize", rate=5 / 3600)) as jobs:
            next(jobs).done()
        self.assertEqual(float(self.node.of(WORK)[0].query["rate"]), 5 / 3600)

    def test_jobs_are_done_one_after_the_other(self):
        self.node.on(WORK, Feed(job(1), job(2, b"\xff", attempt=2), job(3)))
        self.accept(1, 2, 3)
        jobs = self.mesh.work("resize", alive=60)
        first = next(jobs)
        self.assertEqual((first.payload, first.attempt), (b"photo", 1))
        self.assertTrue(first.done(b"small"))
        with self.assertRaises(ValueError):
            first.done(b"again")
        second = next(jobs)
        self.assertEqual((second.payload, second.attempt), (b"\xff", 2))
        second.failed("no photo")
        next(jobs)
        with self.assertLogs("rolecast", "WARNING"):
            jobs.close()
        self.assertEqual(self.ended(1, "done"), [b"small"])
        self.assertEqual(self.ended(2, "failed"), [b"no photo"])
        self.assertIn(b"neither a result nor a reason", self.ended(3, "failed")[0])
        self.assertEqual(
            self.node.of(WORK)[0].query,
            {"parts": "true", "alive": "60.000", "worker": ANY},
        )

    def take_one(self):
        self.accept(1)
        with closing(self.mesh.work("resize")) as jobs:
            next(jobs).done()
        return [request.query for request in self.node.of(WORK)]

    def test_only_a_worker_that_was_cut_off_comes_again_with_its_id(self):
        self.node.on(WORK, Feed(BreakOff(), feed=8), Feed(job(1)))
        with self.assertLogs("rolecast"):
            self.take_one()
        failed, repeated, other = self.take_one()
        self.assertEqual(failed, repeated)
        self.assertNotEqual(failed["worker"], other["worker"])
        self.assertEqual(self.node.wait_for("DELETE /v1/feeds/8").query, {"after": "0"})
        self.assertEqual(self.node.wait_for("DELETE /v1/feeds/9").query, {"after": "1"})

    def test_a_worker_outlasts_the_json_errors_of_a_proxy(self):
        refusal = page(500, b'{"type": "about:blank"}', "application/problem+json")
        self.node.on(CONNECT, None, *[refusal] * 4, None)
        self.node.on(WORK, Feed(BreakOff()), Feed(job(1)))
        with self.assertLogs("rolecast"):
            self.take_one()
        self.assertEqual(len(self.node.of(CONNECT)), 6)

    def test_a_job_that_waited_for_a_stalled_worker_beyond_its_lease_is_not_begun(self):
        def stalled():
            self.mesh._blocking.driver.session.current.heard_at -= 15
            yield job(1, b"stale")

        self.node.on(WORK, Feed(Stream(stalled())), Feed(job(2, b"fresh")))
        self.node.on("POST /v1/jobs/1/back", problem(404, "gone"))
        self.accept(2)
        with self.assertLogs("rolecast"), closing(self.mesh.work("resize", alive=12)) as jobs:
            self.assertEqual(next(jobs).text, "fresh")

    def check_kept_job_is_lost_after(self, seconds, **fields):
        self.node.on(WORK, Feed(job(1, position=1, lease_ms=60_000, **fields)))
        self.accept(1)
        with closing(self.mesh.work("resize", alive=600)) as jobs:
            kept = next(jobs)
            self.assertLessEqual(
                float(self.node.wait_for("POST /v1/jobs/1/alive").query["wait"]), 10
            )
            with mock.patch("rolecast.jobs.now", return_value=lease.now() + seconds / 2):
                self.assertFalse(kept.is_lost)
            later = mock.patch("rolecast.jobs.now", return_value=lease.now() + seconds * 2)
            with self.assertLogs("rolecast"), later:
                self.assertTrue(kept.is_lost)
            kept.done()

    def test_an_ordered_job_is_lost_after_its_lease(self):
        self.check_kept_job_is_lost_after(60, ordered=True)

    def test_a_kept_job_without_an_order_is_lost_only_after_alive(self):
        self.check_kept_job_is_lost_after(600, ordered=False)

    def test_a_function_that_returns_because_its_job_is_lost_has_not_done_it(self):
        self.node.on(WORK, Feed(job(1)))
        self.accept(1)

        def resize(lost):
            self.mesh.drain()
            with mock.patch("rolecast.jobs.now", return_value=lease.now() + 3600):
                self.assertTrue(lost.is_lost)

        with self.assertLogs("rolecast"):
            self.mesh.work("resize", resize)
        self.assertEqual(self.ended(1, "done"), [])
        (reason,) = self.ended(1, "failed")
        self.assertIn(b"lost", reason)

    def test_a_result_waits_for_its_node_also_while_the_worker_drains(self):
        for number, end in enumerate([lambda _: "x", lambda job: job.done("x")]):
            mesh = Mesh(self.node.url, patience=0)
            self.node.on(f"POST /v1/queues/{number}/work", Feed(job(number)))
            self.node.on(f"POST /v1/jobs/{number}/done", problem(503, "busy"))
            self.accept(number)
            mesh.work(str(number), lambda job, m=mesh, end=end: m.drain() or end(job), alive=600)
            self.assertEqual(self.ended(number, "done"), [b"x"] * 2)

    def test_a_function_does_them_and_its_exceptions_are_failures(self):
        self.node.on(WORK, Feed(job(1), job(2), job(3), job(4), problem(401, "unauthorized")))
        self.accept(1, 2, 3, 4)

        begun = []

        def resize(job):
            begun.append(job)
            if len(begun) == 2:
                raise RuntimeError("no caf\udce9.jpg")
            if len(begun) == 3:
                return 42
            if len(begun) == 4:
                job.done("by itself")
                return None
            return b"small"

        with self.assertLogs("rolecast", "WARNING"), self.assertRaises(NotSent) as caught:
            self.mesh.work("resize", resize)
        self.assertEqual(caught.exception.type, "unauthorized")
        self.assertEqual(self.ended(1, "done"), [b"small"])
        self.assertEqual(self.ended(2, "failed"), [b"RuntimeError: no caf\\udce9.jpg"])
        self.assertEqual(self.ended(3, "done"), [b"42"])
        self.assertEqual(self.ended(4, "done"), [b"by itself"])

    # The heartbeats come every 0.1 s, and yet no delay lets the job expire.
    @mock.patch("rolecast.jobs._HEARTBEATS", 6000)
    def test_a_slow_job_is_kept_alive_until_it_is_lost(self):
        self.node.on(WORK, Feed(job(1), job(2)))
        self.accept(2)
        self.node.on("POST /v1/jobs/1/alive", Respond(204))
        self.node.on("POST /v1/jobs/1/done", problem(404, "gone"))
        jobs = self.mesh.work("resize", alive=600)
        slow = next(jobs)
        self.node.wait_for("POST /v1/jobs/1/alive", 2)
        self.assertFalse(slow.is_lost)
        with self.assertLogs("rolecast", "WARNING") as logs:
            self.node.on("POST /v1/jobs/1/alive", problem(404, "gone"))
            eventually(lambda: logs.output)
            self.assertFalse(slow.done(b"too late"))
        self.assertTrue(slow.is_lost)
        next(jobs).done()
        jobs.close()
        self.mesh.close()
        eventually(lambda: self.node.peers[0].has_left, "nothing outlasts the worker")

    def test_only_the_result_of_a_kept_job_waits_for_longer_than_alive(self):
        self.node.on(WORK, Feed(job(1, position=1), job(2), job(3, position=2)))
        self.accept(1, 2, 3)
        mesh = Mesh(self.node.url, patience=0)
        self.addCleanup(mesh.close)
        taken = []
        with (
            closing(mesh.work("resize", alive=600)) as jobs,
            self.assertLogs("rolecast", "WARNING"),
        ):
            for number, current in zip((1, 2, 3), jobs, strict=False):
                self.node.on(f"POST /v1/jobs/{number}/reject", problem(503, "busy"), Respond(204))
                current._alive = 0
                if number == 3:
                    mesh.drain()
                taken.append(current.reject("no photo"))
        self.assertEqual(taken, [True, False, False])

    # No delay makes a job or a loop count as slow.
    @mock.patch("rolecast.feed._QUICK_WITHIN_S", inf)
    def check_runs_ahead(self, work):
        """Withhold the confirmations after the first, until the worker has sent nine results."""
        may_answer = threading.Event()
        self.addCleanup(may_answer.set)

        class Held(Respond):
            def send(self, call):
                may_answer.wait()
                super().send(call)

        self.node.on(WORK, Feed(*(job(number, position=number) for number in range(1, 10))))
        for number in range(2, 10):
            self.node.on(f"POST /v1/jobs/{number}/done", Held(204))
        self.accept(*range(1, 10))
        mesh = (aio.Mesh if inspect.iscoroutinefunction(work) else Mesh)(self.node.url)
        ended = []

        def run():
            asyncio.run(work(mesh)) if isinstance(mesh, aio.Mesh) else work(mesh)
            ended.append(may_answer.is_set())

        returned = in_thread(run)
        self.node.wait_for("POST /v1/jobs/9/done")
        mesh.drain()
        self.node.wait_for("DELETE /v1/feeds/9")
        may_answer.set()
        returned()
        self.assertEqual(ended, [True])
        self.assertEqual([self.ended(number, "done") for number in range(1, 10)], [[b"x"]] * 9)

    def test_a_function_runs_ahead_of_its_unconfirmed_results(self):
        self.check_runs_ahead(lambda mesh: mesh.work("resize", lambda _: "x"))

    def test_a_loop_runs_ahead_of_its_unconfirmed_results(self):
        def work(mesh):
            for current in mesh.work("resize"):
                self.assertTrue(current.done("x"))

        self.check_runs_ahead(work)

    def test_an_asyncio_function_runs_ahead_of_its_unconfirmed_results(self):
        async def work(mesh):
            await mesh.work("resize", lambda _: "x")

        self.check_runs_ahead(work)

    def test_an_asyncio_loop_runs_ahead_of_its_unconfirmed_results(self):
        async def work(mesh):
            async for current in mesh.work("resize"):
                self.assertTrue(await current.done("x"))

        self.check_runs_ahead(work)

    @mock.patch("rolecast.feed._QUICK_WITHIN_S", inf)
    @mock.patch("rolecast.working.STOPPED_WITHIN_S", 0)
    def test_a_loop_that_breaks_waits_for_its_unconfirmed_result(self):
        self.node.on(WORK, Feed(*(job(number, position=number) for number in (1, 2, 3))))
        self.node.on("POST /v1/jobs/2/done", *[problem(503, "busy")] * 3)
        self.node.on("POST /v1/jobs/3/back", Respond(204))
        self.accept(1, 2)
        with closing(self.mesh.work("resize", alive=600)) as jobs:
            next(jobs).done()
            next(jobs).done()
        self.assertEqual(len(self.ended(2, "done")), 4)

    def test_a_loop_learns_that_its_result_was_refused(self):
        self.node.on(WORK, Feed(job(1, position=1), job(2, position=2)))
        self.node.on("POST /v1/jobs/2/done", problem(404, "gone"))
        self.node.on("POST /v1/jobs/2/alive", Respond(204))
        self.accept(1)
        with self.assertLogs("rolecast"), closing(self.mesh.work("resize")) as jobs:
            self.assertEqual([next(jobs).done(), next(jobs).done()], [True, False])

    def test_a_prefetched_job_frees_its_slot_at_its_time_limit(self):
        self.node.on(WORK, Feed(job(1), job(2, b"next")))
        self.accept(1, 2)
        with (
            mock.patch("rolecast.feed._BEGUN_WITHIN_S", (PATIENCE_S, PATIENCE_S)),
            self.assertLogs("rolecast"),
            self.mesh.prefetch("resize", 1, time_limit=1) as worker,
        ):
            hung = worker.take(PATIENCE_S)
            self.assertEqual((worker.take(PATIENCE_S).text, hung.is_lost), ("next", True))

    def test_a_cancelled_asyncio_worker_tells_its_thread_before_the_node(self):
        running, lost_when_told = [], []
        has_begun, may_end = threading.Event(), threading.Event()
        self.addCleanup(may_end.set)

        class Told(Respond):
            def send(self, call):
                lost_when_told.append(running[0].is_lost)
                super().send(call)

        def resize(job):
            running.append(job)
            has_begun.set()
            may_end.wait()

        async def main():
            async with aio.Mesh(self.node.url) as mesh:
                worker = asyncio.create_task(mesh.work("resize", resize))
                await asyncio.to_thread(has_begun.wait, PATIENCE_S)
                worker.cancel()
                await asyncio.wait([worker])

        self.node.on(WORK, Feed(job(1)))
        for how in ("alive", "back"):
            self.node.on(f"POST /v1/jobs/1/{how}", Respond(204))
        self.node.on("POST /v1/jobs/1/failed", Told(204))
        with self.assertLogs("rolecast", "WARNING"):
            asyncio.run(main())
        self.assertEqual(lost_when_told, [True])
