"""Jobs and events for a program that has its own loop."""

import threading
import unittest

from rolecast import Holding, JobFailed, Mesh

from .harness import PATIENCE_S, Node, eventually
from .lab import ClientLab


class Prefetching(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        lab = ClientLab()
        cls.addClassCleanup(lab.close)
        cls.mesh = Mesh(
            Node(lab, "--elector", "1/1", "--store", "store").start().url, timeout=PATIENCE_S
        )
        cls.addClassCleanup(cls.mesh.close)

    def submit(self, *texts, **options):
        return [self.mesh.submit(self.id(), text, wait=False, **options) for text in texts]

    def test_it_holds_as_many_jobs_as_it_is_asked_to(self):
        is_ready = threading.Event()
        with self.mesh.prefetch(self.id(), 2, on_ready=is_ready.set) as jobs:
            self.assertIsNone(jobs.take())
            tickets = self.submit("a", "b", "c", "d")
            self.assertTrue(is_ready.wait(PATIENCE_S))
            held = [jobs.take(PATIENCE_S) for _ in range(2)]
            self.assertIsNone(jobs.take(0.2))
            jobs.resize(3)
            held.append(jobs.take(PATIENCE_S))
            jobs.resize(1)
            for job in held[1:]:
                jobs.done(job, job.text.upper())
            self.assertIsNone(jobs.take(0.2))
            jobs.done(held[0], held[0].text.upper())
            last = jobs.take(PATIENCE_S)
            jobs.done(last, last.text.upper())
        self.assertEqual([ticket.result(PATIENCE_S).text for ticket in tickets], list("ABCD"))

    def test_only_a_failure_costs_an_attempt(self):
        [ticket] = self.submit("job", attempts=2)
        with self.mesh.prefetch(self.id(), 1) as jobs:
            jobs.give_back(jobs.take(PATIENCE_S))
            self.assertEqual(jobs.take(PATIENCE_S).text, "job")
        with self.mesh.prefetch(self.id(), 1, alive=10 * PATIENCE_S) as jobs:
            jobs.failed(jobs.take(PATIENCE_S), "first")
            jobs.reject(jobs.take(PATIENCE_S), "second")
            with self.assertRaisesRegex(JobFailed, "second"):
                ticket.result(PATIENCE_S)

    def test_a_drained_one_keeps_its_jobs(self):
        first, second = self.submit("first", "second")
        jobs = self.mesh.prefetch(self.id(), 1)
        job = jobs.take(PATIENCE_S)
        jobs.drain()
        self.assertIsNone(jobs.take(None))
        self.assertFalse(jobs.has_ended)
        jobs.done(job, "done")
        eventually(lambda: jobs.has_ended)
        self.assertEqual(first.result(PATIENCE_S).text, "done")
        # It may reach the node's worker while that is leaving, and counts as running until it is back.
        eventually(lambda: second.state() == "waiting")
        self.assertEqual(second.status().attempt, 0)

    def test_taking_an_event_has_a_timeout(self):
        with self.mesh.events(self.id()) as events:
            self.assertIsInstance(events.take(PATIENCE_S), Holding)
            self.assertIsNone(events.take(0.01))
            self.mesh.send(self.id(), "hello")
            self.assertEqual(events.take(PATIENCE_S).text, "hello")
