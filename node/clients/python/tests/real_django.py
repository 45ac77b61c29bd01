"""Workers whose jobs use Django's database connections. These need the package Django."""

from .clients import RealCase
from .harness import PATIENCE_S

HEAD = """
import asyncio, sys, time, django, rolecast, rolecast.aio
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction
url, queue = sys.argv[1:]
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": queue}})
django.setup()
def query(job):
    with connection.cursor() as cursor:
        cursor.execute("select 1")
    if job.text == "restart":
        connection.connection.close()
    if job.text == "hang":
        print("hangs", flush=True)
        time.sleep(3600)
    return "queried"
async def query_async(job):
    return await sync_to_async(query)(job)
async def loop():
    async for job in rolecast.aio.Mesh(url).work(queue):
        await job.done(await query_async(job))
"""
WORKERS = [
    "rolecast.Mesh(url).work(queue, query)",
    "rolecast.Mesh(url).work(queue, query_async)",
    "for job in rolecast.Mesh(url).work(queue): job.done(query(job))",
    "asyncio.run(rolecast.aio.Mesh(url).work(queue, query))",
    "asyncio.run(rolecast.aio.Mesh(url).work(queue, query_async))",
    "asyncio.run(loop())",
]


class Connections(RealCase):
    def check(self, main, queue, *texts):
        worker = self.lab.python(HEAD + main, self.node.url, queue)
        self.addCleanup(worker.kill)
        for text in texts:
            result = self.mesh.submit(queue, text, attempts=1, timeout=PATIENCE_S)
            self.assertEqual(result.text, "queried")

    def test_a_job_does_not_get_the_broken_connection_of_an_earlier_one(self):
        for index, main in enumerate(WORKERS):
            with self.subTest(main):
                self.check(main, f"{self.name}-{index}", "restart", "next")

    def test_a_transaction_around_the_worker_stays_open(self):
        self.check(f"with transaction.atomic(): {WORKERS[0]}", self.name, "first", "next")

    def test_a_hung_query_does_not_hold_up_other_coroutines(self):
        main = "asyncio.run(rolecast.aio.Mesh(url).work(queue, query_async, at_once=2))"
        worker = self.lab.python(HEAD + main, self.node.url, self.name)
        self.addCleanup(worker.kill)
        self.mesh.submit(self.name, "hang", attempts=1, wait=False)
        worker.expect("hangs")
        for text in ["restart", "next", "next"]:
            result = self.mesh.submit(self.name, text, attempts=1, timeout=20)
            self.assertEqual(result.text, "queried")
