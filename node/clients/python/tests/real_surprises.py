"""What must neither happen in silence nor pass from one job to the next."""

import contextvars
import signal

from rolecast import JobFailed, MayHaveArrived

from .clients import RealCase
from .harness import PATIENCE_S, eventually
from .real_job_ends import JobCase

TENANT = contextvars.ContextVar("tenant", default="none")


class Jobs(JobCase):
    def test_a_context_variable_does_not_reach_the_next_job(self):
        def swap(job):
            former = TENANT.get()
            TENANT.set(job.text)
            return former

        self.work(swap)
        self.assertEqual([self.submit(text).text for text in "ab"], ["none"] * 2)

    def test_a_reason_names_the_cause(self):
        def fail(_):
            raise RuntimeError("no invoice") from OSError("no space")

        self.work(fail)
        with self.assertLogs("rolecast"), self.assertRaisesRegex(JobFailed, "invoice.*no space"):
            self.submit("x", attempts=1)

    def test_a_finished_job_whose_result_cannot_be_encoded_is_no_dead_letter(self):
        self.work(lambda _: object())
        with self.assertLogs("rolecast"), self.assertRaisesRegex(MayHaveArrived, "not kept"):
            self.submit("x", keep=60)
        self.assertEqual(list(self.mesh.kept(self.name).dead()), [])

    def test_a_publish_to_a_pattern_that_reaches_no_listener_is_warned_of(self):
        with self.mesh.listen(f"{self.name}:17:*"), self.assertLogs("rolecast", "WARNING"):
            self.assertEqual(self.mesh.publish(f"{self.name}:*", "x", pattern=True).holders, 0)
        with self.assertLogs("rolecast", "WARNING"):
            self.mesh.publish_many(f"{self.name}:1*", ["x"], pattern=True)

    def test_a_program_reads_later_what_it_has_sent_to_itself(self):
        with self.mesh.listen(self.name) as messages:
            for number in range(300):
                self.mesh.send(self.name, str(number).zfill(4000))
            self.assertEqual([int(next(messages).text) for _ in range(300)], list(range(300)))

    def test_closing_the_mesh_closes_its_listeners(self):
        mesh = self.connect(self.node.url)
        messages = mesh.listen(self.name)
        self.assertEqual(self.mesh.publish(self.name, "x").holders, 1)
        next(messages)
        mesh.close()
        eventually(lambda: self.mesh.publish(self.name, "x").holders == 0)
        self.assertEqual(list(messages), [])


class AioJobs(Jobs):
    is_aio = True


HEAD = """
import ctypes, os, signal, sys, threading, time, rolecast
url, name = sys.argv[1:]
def stall(seconds):
    # No other thread runs during this call, or right after it.
    sys.setswitchinterval(1)
    ctypes.PyDLL(None).sleep(seconds)
"""


class Programs(RealCase):
    def program(self, source):
        program = self.lab.python(HEAD + source, self.node.url, self.name)
        self.addCleanup(program.kill)
        return program

    def test_a_stalled_job_is_lost_before_any_thread_has_run(self):
        worker = self.program("""
for job in rolecast.Mesh(url).work(name, alive=2):
    stall(3)
    print("is_lost", job.is_lost)""")
        self.mesh.submit(self.name, "x", wait=False)
        self.assertEqual(worker.expect("is_lost"), "is_lost True")

    def test_a_role_that_was_lost_unnoticed_fails_the_program(self):
        programs = [
            "with rolecast.Mesh(url).own(name): stall(3)",
            "import rolecast.aio\nwith rolecast.aio.Mesh(url).own(name + '-2'): stall(3)",
            """
import asyncio, rolecast.aio
async def main():
    async with rolecast.aio.Mesh(url).own(name + "-3"):
        stall(3)
asyncio.run(main())""",
        ]
        for owner in [self.program(source) for source in programs]:
            self.assertEqual(owner.wait(), 1)
            self.assertIn("was lost", owner.tail())

    def test_a_blocked_loop_keeps_its_role(self):
        owner = self.program("""
import asyncio, rolecast.aio
async def main():
    async with rolecast.aio.Mesh(url) as mesh, mesh.own(name, lease=6) as owner:
        await mesh.node()
        time.sleep(7)
        print("is_lost", owner.lost)
asyncio.run(main())""")
        self.assertEqual(owner.expect("is_lost"), "is_lost False")

    def test_a_program_can_keep_sigterm_to_itself(self):
        worker = self.program("""
signal.signal(signal.SIGTERM, lambda *_: None)
rolecast.Mesh(url, drain_on_sigterm=False).work(name, lambda _: signal.raise_signal(signal.SIGTERM))""")
        for _ in range(2):
            self.mesh.submit(self.name, "x", timeout=PATIENCE_S)
        self.assertIsNone(worker.code)

    def test_process_1_ends_after_the_drain(self):
        worker = self.program("""
os.getpid, os.kill = lambda: 1, lambda *_: None
threading.Thread(target=rolecast.Mesh(url).work, args=(name, repr)).start()
threading.Event().wait()""")
        self.mesh.submit(self.name, "x")
        worker.send_signal(signal.SIGTERM)
        self.assertEqual(worker.wait(), 143)

    def test_a_copy_of_the_client_without_workers_lets_another_one_drain(self):
        worker = self.program("""
first = rolecast.Mesh(url).work(name)
next(first).done()
for module in [module for module in sys.modules if module.startswith("rolecast")]:
    del sys.modules[module]
for job in __import__("rolecast").Mesh(url).work(name + "-2"):
    first.close()
    signal.raise_signal(signal.SIGTERM)
    job.done()""")
        for queue in (self.name, f"{self.name}-2"):
            self.mesh.submit(queue, "x", wait=False)
        self.assertEqual(worker.wait(), 0)

    def test_a_forked_child_and_its_parent_both_use_the_mesh(self):
        program = self.program("""
mesh = rolecast.Mesh(url)
messages = mesh.listen(name)
if os.fork() == 0:
    sys.exit(print("reply", mesh.request(name, "?").text))
next(messages).reply("!")
os.wait()""")
        self.assertEqual((program.expect("reply"), program.wait()), ("reply !", 0))
