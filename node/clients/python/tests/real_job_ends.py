"""How jobs end and what their clients learn of that, under time limits, restarts and signals."""

import asyncio
import datetime
import io
import signal
import sys
import threading
import time
from contextlib import closing
from urllib.request import urlopen

import rolecast.aio
from rolecast import JobFailed, MayHaveArrived, Mesh, RolecastError

from .clients import ALIVE_S, RealCase, in_thread, on_loop
from .harness import PATIENCE_S, Node, eventually


class JobCase(RealCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        with Mesh(cls.node.url) as mesh:
            eventually(lambda: any(keeper["state"] == "leads" for keeper in mesh.keepers()))

    def work(self, function, **options):
        """Run a worker until the test ends, in a thread and on a loop of its own."""
        mesh = (rolecast.aio.Mesh if self.is_aio else Mesh)(self.node.url)

        async def work():
            async with mesh:
                await mesh.work(self.name, function, **options)

        if self.is_aio:
            returned = in_thread(asyncio.run, work())
        else:
            returned = in_thread(mesh.work, self.name, function, **options)
        self.addCleanup(returned)
        self.addCleanup(mesh.drain)

    def submit(self, payload, **options):
        return self.mesh.submit(self.name, payload, timeout=PATIENCE_S, **options)


class Unreadable(io.BytesIO):
    def read(self, size=-1):
        raise OSError("the disk has failed")


class Ends(JobCase):
    def test_a_job_that_returns_is_never_run_again(self):
        encodable = [True, 17, 0, 1.5, (1, "a")]
        loop = []
        loop.append(loop)
        others = [{"at": datetime.date.max}, float("nan"), {1}, "\udce9", loop, Unreadable(b"x")]
        values, runs = encodable + others, []
        self.work(lambda job: runs.append(job.json()) or values[job.json()])
        texts = [self.submit(str(index)).text for index in range(len(encodable))]
        self.assertEqual(texts, ["true", "17", "0", "1.5", '[1,"a"]'])
        for index in range(len(encodable), len(values)):
            with self.assertLogs("rolecast"), self.assertRaisesRegex(JobFailed, "cannot be sent"):
                self.submit(str(index))
        self.assertEqual(runs, list(range(len(values))))

    def test_a_result_that_nobody_reads_makes_no_dead_letter(self):
        self.work(lambda _: object(), kept_as="billing")
        with self.assertLogs("rolecast"):
            sent = self.mesh.send(self.name, "x", keep=60, ack=True)
        self.assertEqual(sent.outcome, "taken")

    def test_a_kept_result_that_cannot_be_sent_is_reported_as_dropped(self):
        values, runs = [{"due": datetime.date.max}, Unreadable(b"x"), bytes(17 << 20)], []
        self.work(lambda job: runs.append(job.json()) or values[job.json()])
        for index in range(len(values)):
            with self.assertLogs("rolecast"), self.assertRaises(RolecastError) as caught:
                self.submit(str(index), keep=60)
            self.assertEqual(caught.exception.type, "result-dropped")
        self.assertEqual(runs, [0, 1, 2])

    def test_plain_functions_run_at_once_and_those_that_hang_free_their_slots(self):
        together, may_end = threading.Barrier(3), threading.Event()
        self.addCleanup(may_end.set)

        def meet(job):
            together.wait(PATIENCE_S)
            return job.text or may_end.wait()

        self.work(meet, at_once=3, time_limit=ALIVE_S)
        with self.assertLogs("rolecast"):
            tickets = [self.submit(text, attempts=1, wait=False) for text in ["", "", "", *"abc"]]
            self.assertEqual([ticket.result(PATIENCE_S).text for ticket in tickets[3:]], [*"abc"])

    def test_a_generator_does_not_acknowledge_what_it_has_not_processed(self):
        self.work(lambda job: (step for step in job.text), kept_as="billing", attempts=1)
        with self.assertLogs("rolecast"):
            sent = self.mesh.send(self.name, "x", keep=60, ack=True)
        self.assertEqual(sent.outcome, "dead")

    def test_a_coroutine_is_cancelled_at_its_time_limit_and_frees_its_slot(self):
        was_lost = []

        async def hang(job):
            try:
                return job.text or await asyncio.sleep(PATIENCE_S)
            except asyncio.CancelledError:
                was_lost.append(job.is_lost)
                raise

        self.work(hang, time_limit=3)
        with self.assertLogs("rolecast"):
            with self.assertRaisesRegex(JobFailed, "time limit"):
                self.submit("", attempts=1)
            self.assertEqual((self.submit("next").text, was_lost), ("next", [True]))

    def test_a_cancellation_inside_a_job_fails_only_that_job(self):
        async def cancel(job):
            if job.text == "itself":
                asyncio.current_task().cancel()
            elif job.text == "raises":
                raise asyncio.CancelledError
            await asyncio.sleep(0)
            return "done"

        self.work(cancel)
        for how in ["itself", "raises"]:
            with self.assertLogs("rolecast"), self.assertRaisesRegex(JobFailed, "CancelledError"):
                self.submit(how, attempts=1)
        self.assertEqual(self.submit("next").text, "done")

    def test_a_kept_job_that_takes_too_long_names_its_ticket(self):
        with self.assertRaisesRegex(MayHaveArrived, f"{self.name}@1") as caught:
            self.mesh.submit(self.name, "x", keep=60, timeout=5)
        self.assertEqual((caught.exception.type, caught.exception.status), ("no-answer", 504))


class Threads(JobCase):
    def test_the_callers_thread_takes_over_again_when_its_hung_job_returns(self):
        may_end, threads = threading.Event(), []
        self.addCleanup(may_end.set)

        def note(job):
            threads.append(threading.current_thread())
            return job.text or may_end.wait()

        self.work(note, time_limit=3)
        with self.assertLogs("rolecast"):
            self.submit("", attempts=1, wait=False)
            # A kept job may start after a later one that is awaited.
            eventually(lambda: threads)
            self.submit("beside")
            may_end.set()
            eventually(lambda: not threads[1].is_alive())
        self.submit("after")
        self.assertIs(threads[-1], threads[0])

    def test_an_exit_in_one_of_several_threads_ends_the_worker(self):
        returned = in_thread(self.mesh.work, self.name, lambda _: sys.exit(3), at_once=2)
        with self.assertLogs("rolecast"), self.assertRaises(JobFailed):
            self.submit("x", attempts=1)
        self.assertRaises(SystemExit, returned)


class AioEnds(Ends):
    is_aio = True

    def test_jobs_that_block_the_loop_do_not_use_up_each_others_time(self):
        runs = []

        async def block(job):
            runs.append(job.text)
            time.sleep(2)

        results = [in_thread(self.submit, text, attempts=1) for text in "ab"]
        tickets = [self.submit(text, attempts=1, wait=False) for text in "cd"]
        self.work(block, at_once=4, time_limit=7)
        self.assertEqual([result().attempts for result in results], [1] * 2)
        # A kept job that has gone back unbegun comes again with a higher attempt number.
        self.assertEqual([ticket.result(PATIENCE_S).text for ticket in tickets], [""] * 2)
        self.assertEqual(sorted(runs), list("abcd"))

    def test_a_job_that_blocks_the_loop_stops_the_heartbeats_of_no_job(self):
        runs = []

        async def block(job):
            runs.append(job.text)
            if len(runs) == 1:
                # This job arrives at a worker whose loop is blocked.
                late.append(in_thread(Mesh(self.node.url).submit, self.name, "late"))
                time.sleep(ALIVE_S + 1)

        late = []
        self.work(block, at_once=2, alive=ALIVE_S)
        self.assertEqual((self.submit("first").attempts, late[0]().attempts), (1, 1))
        self.assertEqual(runs, ["first", "late"])

    def test_a_cancelled_worker_delivers_a_finished_job_and_leaves_no_thread(self):
        async def main():
            async def finish(_):
                worker.cancel()
                return "done"

            async with rolecast.aio.Mesh(self.node.url) as mesh:
                worker = asyncio.create_task(mesh.work(self.name, finish, at_once=2))
                result = await mesh.submit(self.name, "x", attempts=1)
                await asyncio.wait([worker])
                return result.text, worker.cancelled()

        before = set(threading.enumerate())
        self.assertEqual(on_loop(main), ("done", True))
        eventually(lambda: set(threading.enumerate()) <= before)


class Restart(JobCase):
    def test_the_waits_of_both_clients_for_kept_jobs_survive_it(self):
        node = Node(self.lab, seed=self.node).start()
        self.addCleanup(lambda: node.process.kill())
        waits = []
        for self.is_aio in (False, True):
            # The node shows only the last call of each connection.
            mesh, other = (self.connect(node.url, patience=0) for _ in range(2))
            eventually(mesh.keepers)
            ticket = mesh.submit(self.name, "a", keep=60, wait=False)
            waits += [in_thread(ticket.result), in_thread(other.submit, self.name, "b", keep=60)]

        def all_wait():
            with urlopen(f"{node.url}/v1/clients") as clients:
                return clients.read().count(b"/v1/tickets/") == len(waits)

        eventually(all_wait)
        with self.assertLogs("rolecast"):
            node.stop()
            with self.assertRaises(MayHaveArrived) as caught:
                ticket.result(0.1)
        self.assertEqual(caught.exception.type, "timeout")
        node.start()
        self.work(lambda job: job.text.upper())
        self.assertEqual([result().text for result in waits], ["A", "B"] * 2)


# The clock stands still unless a test moves it, so that "a moment" does not depend on speed.
STOPPING = """
import asyncio, os, signal, sys, time, types, rolecast, rolecast.aio, rolecast.draining
url, queue, client = sys.argv[1:]
rolecast.draining.time = types.SimpleNamespace(monotonic=lambda: 1.0, sleep=time.sleep)
def stop_twice(job):
    signal.raise_signal(signal.SIGTERM)
    time.sleep(0.05)
    signal.raise_signal(signal.SIGTERM)
    return "finished"
async def stop_twice_async(job):
    return stop_twice(job)
if client == "aio":
    asyncio.run(rolecast.aio.Mesh(url).work(queue, stop_twice_async))
else:
    rolecast.Mesh(url).work(queue, stop_twice)
"""
IDLE = """
import asyncio, os, signal, sys, threading, time, rolecast, rolecast.aio, rolecast.draining
url, queue, client = sys.argv[1:]
rolecast.draining._ECHO_WITHIN_S = 4  # A busy machine may be slow to send the second signal.
def stop_twice():
    rolecast.Mesh(url).submit(queue, "x")
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(0.1)
    os.kill(os.getpid(), signal.SIGTERM)
stopping = threading.Thread(target=stop_twice)
stopping.start()
if client == "aio":
    asyncio.run(rolecast.aio.Mesh(url).work(queue, repr))
else:
    rolecast.Mesh(url).work(queue, repr)
stopping.join()
"""


class Signals(RealCase):
    def program(self, source):
        return self.lab.python(source, self.node.url, self.name, "aio" if self.is_aio else "")

    def test_two_signals_within_a_moment_are_one_stop(self):
        worker = self.program(STOPPING)
        ticket = self.mesh.submit(self.name, "x", wait=False)
        self.assertEqual(worker.wait(), 0)
        self.assertEqual(ticket.result(PATIENCE_S).text, "finished")

    def test_the_second_does_not_kill_a_program_whose_worker_was_idle(self):
        self.assertEqual(self.program(IDLE).wait(), 0)


class AioSignals(Signals):
    is_aio = True


UVLOOP = """
import asyncio, sys, uvloop, rolecast.aio
async def main(url, queue):
    async def shout(job):
        return job.text.upper()
    async with rolecast.aio.Mesh(url) as mesh:
        worker = asyncio.create_task(mesh.work(queue, shout, at_once=2))
        print((await mesh.submit(queue, "hi")).text)
        try:
            await mesh.submit(queue, bytes(17 << 20))
        except rolecast.RolecastError:
            print("refused")
        await asyncio.to_thread(input)
        mesh.drain()
        await worker
uvloop.run(main(*sys.argv[1:]))
"""
GEVENT = f"""
from gevent import monkey; monkey.patch_all()
import gevent, sys, rolecast
url, queue, where = sys.argv[1:]
def shout(job):
    print("begun", job.text)
    if job.text == "blocks":
        monkey.get_original("time", "sleep")({ALIVE_S + 1})
    with gevent.Timeout(0.01 if job.text == "times out" else None):
        gevent.sleep(600 if job.text in ("hangs", "times out") else 0)
    return job.text.upper()
mesh = rolecast.Mesh(url)
if where == "main":
    mesh.work(queue, shout, alive={ALIVE_S})
else:
    gevent.joinall([gevent.spawn(mesh.work, queue, shout, alive={ALIVE_S}) for _ in "ab"], raise_error=True)
"""


class OtherLoops(RealCase):
    """These need the packages uvloop and gevent."""

    def test_a_worker_drains_under_uvloop(self):
        worker = self.lab.python(UVLOOP, self.node.url, self.name)
        worker.expect("HI")
        worker.expect("refused")
        worker.tell()
        self.assertEqual((worker.wait(), worker.output().splitlines()), (0, ["HI", "refused"]))

    def test_workers_in_greenlets_survive_blocking_calls_and_timeouts_and_drain(self):
        worker = self.lab.python(GEVENT, self.node.url, self.name, "greenlets")
        with self.assertRaisesRegex(JobFailed, "Timeout"):
            self.mesh.submit(self.name, "times out", attempts=1, timeout=PATIENCE_S)
        ticket = self.mesh.submit(self.name, "blocks", wait=False)
        worker.expect("begun blocks")
        worker.send_signal(signal.SIGTERM)
        self.assertEqual((ticket.result(PATIENCE_S).attempts, worker.wait()), (1, 0))

    def test_a_later_signal_requeues_the_job_under_gevent(self):
        for where in ["main", "greenlets"]:
            worker = self.lab.python(GEVENT, self.node.url, self.name + where, where)
            result = in_thread(self.mesh.submit, self.name + where, "hangs", attempts=1)
            worker.expect("begun")
            eventually(lambda worker=worker: worker.send_signal(signal.SIGTERM) or worker.code)
            self.assertEqual(worker.wait(), 143)
            with closing(self.mesh.work(self.name + where)) as jobs:
                in_thread(next, jobs)().done()
            self.assertEqual(result().attempts, 1)
