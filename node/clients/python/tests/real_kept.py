"""Kept messages and jobs, with a real node that is the only keeper."""

import unittest
from datetime import date, datetime, timedelta, timezone

from rolecast import Mesh, NotSent, RolecastError

from .clients import RealCase, in_thread
from .harness import Node, eventually
from .lab import ClientLab

ODD = " Zürich/<b>%41+& "


class KeptMessages(RealCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        mesh = Mesh(cls.node.url)
        eventually(lambda: any(keeper["state"] == "leads" for keeper in mesh.keepers()))
        mesh.close()

    def test_findings_report_a_queue_without_a_worker(self):
        self.mesh.submit(self.name, b"x", keep="1m", wait=False)
        eventually(lambda: "no-worker" in [finding["kind"] for finding in self.mesh.findings()])

    def test_a_job_is_ordered_by_its_group_or_by_a_setting_that_its_worker_has_not_passed(self):
        mesh = Mesh(self.node.url)
        self.addCleanup(mesh.close)

        def is_ordered(**options):
            mesh.submit(self.name, b"x", keep="1m", wait=False, **options)
            jobs = mesh.work(self.name)
            job = next(jobs)
            job.done()
            jobs.close()
            return job._is_ordered

        self.assertEqual([is_ordered(), is_ordered(group="a")], [False, True])
        self.mesh.kept(self.name).consumer("default", in_order=True)
        self.assertTrue(is_ordered())

    def test_a_delay_is_a_duration_or_a_date(self):
        later = datetime.now(timezone.utc) + timedelta(days=2)
        for delay in [later, later.isoformat(), later.astimezone().strftime("%F %T"), "1d 24h"]:
            options = {"keep": "1w", "delay": delay, "back_off": ("1s", timedelta(minutes=1))}
            ticket = self.mesh.submit(self.name, b"x", wait=False, **options)
            self.assertAlmostEqual(ticket.status().due_in, 2 * 86_400, delta=600)
        with self.assertRaises(RolecastError) as raised:
            ticket.result(timeout="50 msecs")
        self.assertEqual(raised.exception.type, "timeout")
        timeout = timedelta(minutes=1)
        for past in (date(2020, 1, 1), timedelta(seconds=-1)):
            sent = self.mesh.send(self.name, b"x", keep="2 hours", delay=past, timeout=timeout)
            self.assertFalse(sent.is_duplicate)

    def jobs(self, **options):
        jobs = self.mesh.work(self.name, **options)
        self.addCleanup(jobs.aclose if self.is_aio else jobs.close)
        return jobs

    def test_a_message_to_nobody_is_stored_once_and_taken_later(self):
        options = {"keep": timedelta(days=7), "id": ODD, "key": ODD, "headers": {"region": "eu"}}
        self.mesh.send(self.name, "other", keep="1h", headers={"region": "us"})
        first, second = (self.mesh.send(self.name, b"\xff", **options) for _ in range(2))
        self.assertEqual((first.is_duplicate, second.is_duplicate), (False, True))
        self.assertEqual(first.position, second.position)
        self.assertIn(self.name, [role["role"] for role in self.mesh.kept_roles()])

        job = next(self.jobs(kept_as="billing", where={"region": "e*"}, in_order=True))
        self.assertEqual(
            (job.payload, job.id, job.key, job.position), (b"\xff", ODD, ODD, first.position)
        )
        waiting = in_thread(self.mesh.send, self.name, b"\xff", ack=True, **options)
        job.done()
        self.assertEqual(waiting().outcome, "taken")

    def test_a_consumer_starts_at_a_position_and_is_rewound(self):
        kept = self.mesh.kept(self.name)
        sent = [self.mesh.send(self.name, text, keep=600, history=True) for text in "ab"]
        jobs = self.jobs(kept_as="billing", start=sent[1].position)
        job = next(jobs)
        self.assertEqual(job.text, "b")
        job.done()
        eventually(lambda: kept.status()["consumers"][0]["waiting"] == 0)
        self.assertEqual(kept.rewind("billing", since=datetime.now() - timedelta(hours=1)), 2)
        with self.assertLogs("rolecast", "WARNING") as logs:
            job = next(self.jobs(kept_as="billing", start="new", attempts=2))
        job.done()
        self.assertIn("rewind", logs.output[0])
        with self.assertRaisesRegex(NotSent, "no consumer"):
            kept.rewind("biling", start=1)
        with self.assertRaisesRegex(TypeError, "start or since"):
            kept.rewind("billing")

    def test_errors_name_options_as_this_client_does(self):
        mesh, name = self.mesh, self.name
        for call, expected in [
            (lambda: mesh.send(name, "x", keep=60, replace=True), "add `key`$"),
            (lambda: mesh.submit(name, "x", keep=60, replace=True), "add `message_key`$"),
            (lambda: mesh.send(name, "x", instance=1), "add service=True$"),
            (lambda: mesh.send(name, "x", sticky="a"), 'needs to="one"$'),
            (lambda: next(self.jobs(start=1)), '^start is .* kept_as=NAME, or kept_as="default"$'),
            (lambda: mesh.kept(name).consumer("a", start=1, since=60), "^start and since each"),
            (lambda: mesh.kept(name).consumer("a", start="as=true"), "^start=as=true: "),
        ]:
            with self.subTest(expected), self.assertRaisesRegex(NotSent, expected):
                call()

    def test_options_without_keep_are_refused(self):
        with self.assertRaisesRegex(NotSent, "keep="):
            self.mesh.send(self.name, "x", id="order-17")
        with self.assertRaisesRegex(TypeError, "kept"):
            self.mesh.send(self.name, "x", kept=60)


class AioKeptMessages(KeptMessages):
    is_aio = True


class TheOnlyNode(unittest.TestCase):
    def test_it_restarts_without_waiting_for_a_kept_job_which_then_ends(self):
        with ClientLab() as lab:
            node = Node(lab, "--elector", "1/1", "--store", "store").start()
            with Mesh(node.url, patience=60) as mesh:
                ticket = mesh.submit("report", "month", keep="1h", wait=False)
                jobs = mesh.work("report")
                job = next(jobs)
                self.assertEqual(node.stop(), 0)
                node.start()
                job.done("sent")
                result = ticket.result()
                self.assertEqual((result.text, result.attempts), ("sent", 1))
                jobs.close()
