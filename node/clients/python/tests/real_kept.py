"""Kept messages and jobs, with a real node that is the only keeper."""

from datetime import datetime, timedelta

from rolecast import JobFailed, Mesh, NotSent

from .clients import RealCase, in_thread
from .processes import eventually

ODD = " Zürich/<b>%41+& "


class KeptMessages(RealCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        mesh = Mesh(cls.node.url)
        eventually(lambda: any(keeper["state"] == "leads" for keeper in mesh.keepers()))
        mesh.close()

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

    def test_a_dead_letter_is_read_and_sent_again(self):
        kept, jobs = self.mesh.kept(self.name), self.jobs(kept_as="billing", attempts=1)
        sending = in_thread(self.mesh.send, self.name, "17 shoes", keep=60, ack=True)
        next(jobs).failed(ODD)
        self.assertEqual((sending().outcome, sending().reason), ("dead", ODD))
        (letter,) = kept.dead()
        self.assertEqual(
            (letter.text, letter.consumer, letter.reason), ("17 shoes", "billing", ODD)
        )
        self.assertEqual(kept.again(consumer="billing", position=letter.position), 1)
        next(jobs).done()
        self.assertEqual((kept.forget("billing"), kept.forget("billing")), (True, False))

    def test_history_is_read_in_pages_and_purged(self):
        kept = self.mesh.kept(self.name)
        self.assertIsNone(kept.status())
        for number in range(105):
            self.mesh.send(self.name, json=number, keep=600, key=f"k{number % 2}", history=True)
        self.assertEqual([message.json() for message in kept.read()], list(range(105)))
        self.assertEqual((kept.last("k1").json(), kept.last("k2")), (103, None))
        self.assertEqual(kept.status()["waiting"], 105)
        self.assertEqual((kept.purge(older="1h"), kept.purge()), (0, 105))

    def test_a_kept_job_has_a_ticket_and_any_worker_does_it(self):
        tickets = [self.mesh.submit(self.name, "x", keep="1h", wait=False) for _ in range(2)]
        self.assertEqual(tickets[0].state(), "waiting")
        jobs = self.jobs()
        next(jobs).done("small")
        next(jobs).reject("no photo")
        self.assertEqual(self.mesh.ticket(tickets[0].id).result().text, "small")
        with self.assertRaises(JobFailed) as failure:
            tickets[1].result()
        self.assertEqual((failure.exception.reason, tickets[1].state()), ("no photo", "failed"))

    def test_a_key_is_replaced_and_a_role_is_limited(self):
        kept = self.mesh.kept(self.name)
        for price in ("80", "75"):
            sent = self.mesh.send(self.name, price, keep=600, key="shoes", replace=True)
        self.assertFalse(sent.has_evicted_id)
        self.assertEqual([message.text for message in kept.read()], ["75"])
        self.mesh.submit(self.name, "70", keep=600, message_key="shoes", replace=True, wait=False)
        self.assertEqual([message.text for message in kept.read()], ["70"])

        kept.limit(1)
        self.assertEqual((kept.status()["bytes_max"], kept.status()["expired"]), (1, 0))
        with self.assertRaises(NotSent) as refusal:
            self.mesh.send(self.name, "x", keep=600)
        self.assertEqual(refusal.exception.type, "role-full")
        kept.limit(None)
        self.mesh.send(self.name, "x", keep=600)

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

    def test_options_without_keep_are_refused(self):
        with self.assertRaisesRegex(NotSent, "keep="):
            self.mesh.send(self.name, "x", id="order-17")
        with self.assertRaisesRegex(TypeError, "kept"):
            self.mesh.send(self.name, "x", kept=60)


class AioKeptMessages(KeptMessages):
    is_aio = True
