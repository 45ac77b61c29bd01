"""The life of a job as tickets, views and workers see it, with a real node that is the only keeper."""

import re
import time
from urllib.request import urlopen

from rolecast import Mesh

from .clients import RealCase, in_thread
from .harness import eventually

ODD = "Zürich/<b>%41+&"


class Lives(RealCase):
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

    def test_the_successor_of_a_cancelled_job_waits_until_its_worker_has_ended_it(self):
        options = {"keep": "1h", "group": "a", "wait": False}
        first, _ = (self.mesh.submit(self.name, text, **options) for text in ["first", "second"])
        job = next(self.jobs(alive=600))
        other = self.jobs()
        taking = in_thread(lambda: (next(other).text, time.monotonic()))
        first.cancel()
        eventually(lambda: job.is_lost)
        time.sleep(0.5)
        ended_at = time.monotonic()
        self.assertFalse(job.failed("it was cancelled"))
        text, taken_at = taking()
        self.assertEqual(text, "second")
        # The first job would free its group by itself when `alive` runs out.
        self.assertTrue(0 < taken_at - ended_at < 60)

    def test_a_scheduled_job_is_counted_apart_repeated_and_moved(self):
        options = {"keep": "1d", "id": ODD}
        first = self.mesh.submit(self.name, "later", delay="2h", wait=False, **options)
        second = self.mesh.submit(self.name, "again", wait=False, **options)
        self.assertEqual((first.is_duplicate, second.is_duplicate), (False, True))
        self.assertEqual((second.id, second.duplicate_of.phase), (first.id, "scheduled"))
        series = rf'rolecast_queue_kept_scheduled{{.*queue="{self.name}".*}} 1\n'
        eventually(lambda: re.search(series, self.metrics()))

        moved = self.mesh.submit(self.name, "now", reschedule=True, wait=False, **options)
        job = next(self.jobs())
        self.assertEqual((moved.is_duplicate, job.text), (False, "now"))
        job.done("called")
        result = self.mesh.submit(self.name, "once more", **options)
        self.assertEqual((result.text, result.is_duplicate), ("called", True))

    def metrics(self):
        with urlopen(f"{self.node.url}/metrics") as response:
            return response.read().decode()


class AioLives(Lives):
    is_aio = True
