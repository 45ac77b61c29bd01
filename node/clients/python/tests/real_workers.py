"""Workers in processes of their own, under signals and restarts of their node."""

import signal
from urllib.request import urlopen

from rolecast.operations import POLL_S

from .clients import RealCase
from .harness import PATIENCE_S, Node, eventually

HEAD = """
import asyncio, os, signal, sys, threading, rolecast, rolecast.aio
url, queue = sys.argv[1:]
def shout(job):
    print("begun")
    if job.text == "slow":
        os.read(0, 1)
    return job.text.upper()
"""
BLOCKING = "def work(): rolecast.Mesh(url).work(queue, shout, alive=600)\n"
AIO = "def work(): asyncio.run(rolecast.aio.Mesh(url).work(queue, shout, alive=600))\n"
IN_THREADS = """
threads = [threading.Thread(target=work) for _ in range(2)]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
"""
RESTORED = "\nprint('default', signal.getsignal(signal.SIGTERM) == signal.SIG_DFL)"
NO_ECHO = "import rolecast.draining; rolecast.draining._ECHO_WITHIN_S = 0\n"
# It prints a numbered line for each signal, and calls the handler that it has replaced.
OWN_HANDLER = """
numbers = iter(range(9))
def handle():
    def handler(*arguments):
        if callable(former):
            former(*arguments)
        os.write(1, b"signal %d\\n" % next(numbers))
    former = signal.signal(signal.SIGTERM, handler)
"""


class Workers(RealCase):
    def worker(self, main="work()", url=None):
        source = HEAD + (AIO if self.is_aio else BLOCKING) + main
        worker = self.lab.python(source, url or self.node.url, self.name)
        self.addCleanup(worker.kill)
        return worker

    def slow_job(self, worker):
        ticket = self.mesh.submit(self.name, "slow", wait=False)
        worker.expect("begun")
        return ticket

    def test_sigterm_finishes_the_job_in_hand_and_takes_no_other(self):
        mine = "signal.signal(signal.SIGTERM, handler := lambda *_: os.write(1, b'mine\\n'))\n"
        worker = self.worker(f"{mine}work()\nprint(signal.getsignal(signal.SIGTERM) is handler)")
        ticket = self.slow_job(worker)
        waiting = self.mesh.submit(self.name, "next", wait=False)
        worker.send_signal(signal.SIGTERM)
        worker.expect("mine")
        worker.tell()
        self.assertEqual(ticket.result(PATIENCE_S).text, "SLOW")
        worker.expect("True")
        self.assertEqual((worker.wait(), waiting.state()), (0, "waiting"))

    def check_repeats_spare_the_job(self, main):
        worker = self.worker(NO_ECHO + OWN_HANDLER + main)
        ticket = self.slow_job(worker)
        for number in range(3):
            worker.send_signal(signal.SIGTERM)
            worker.expect(f"signal {number}")
        worker.tell()
        result = ticket.result(PATIENCE_S)
        self.assertEqual((result.text, result.attempts, worker.wait()), ("SLOW", 1, 0))

    def test_repeats_do_not_end_a_program_with_its_own_handler(self):
        self.check_repeats_spare_the_job("handle(); work()")

    def test_repeats_do_not_end_a_program_with_its_own_handler_and_workers_in_threads(self):
        self.check_repeats_spare_the_job("handle()" + IN_THREADS)

    def test_sigterm_does_not_wait_for_a_scheduled_job_that_hangs(self):
        worker = self.worker()
        schedule = self.mesh.schedule(self.name)
        schedule.set(self.name, "slow", cron="0 3 29 2 *", timeout=3)
        self.mesh.submit(self.name, "is it there?", timeout=PATIENCE_S)
        schedule.run_now()
        worker.expect("hangs")
        self.assertEqual(self.mesh.submit(self.name, "b", timeout=PATIENCE_S).text, "B")
        worker.send_signal(signal.SIGTERM)
        self.assertEqual(worker.wait(), 0 if self.is_aio else 128 + signal.SIGTERM)

    def test_an_idle_worker_stops_at_once(self):
        worker = self.worker("work()" + RESTORED)
        self.mesh.submit(self.name, "a")
        worker.send_signal(signal.SIGTERM)
        self.assertEqual(worker.wait(0.75 * POLL_S), 0)
        worker.expect("default True")

    def test_workers_in_threads_drain(self):
        worker = self.worker(IN_THREADS)
        ticket = self.slow_job(worker)
        worker.send_signal(signal.SIGTERM)
        worker.tell()
        self.assertEqual(ticket.result(PATIENCE_S).text, "SLOW")
        self.assertEqual(worker.wait(), 0)

    def test_a_forked_child_does_not_keep_its_parent_connected(self):
        listen = "messages = rolecast.Mesh(url).listen(queue)\n"
        parent = self.worker(listen + "os.fork() and print('forked'); os.read(0, 1)")
        parent.expect("forked")

        def is_connected():
            with urlopen(f"{self.node.url}/v1/clients") as clients:
                return f'["{self.name}"]'.encode() in clients.read()

        self.assertTrue(is_connected())
        parent.send_signal(signal.SIGKILL)
        eventually(lambda: not is_connected())

    def test_a_worker_and_a_listener_wait_for_their_node_from_the_start(self):
        node = Node(self.lab)
        listen = "threading.Thread(target=lambda: [m.reply('here') for m in "
        listen += "rolecast.Mesh(url, patience=60).listen('ask')], daemon=True).start()\n"
        worker = self.worker(listen + "work()", node.url)
        worker.expect(f"rolecast node --http 127.0.0.1:{node.port}")
        mesh = self.connect(node.url, patience=PATIENCE_S)
        node.start()
        eventually(mesh.queues)
        node.stop()
        self.addCleanup(node.start().process.kill)
        self.assertEqual(mesh.submit(self.name, "b", timeout=PATIENCE_S).text, "B")
        self.assertEqual(mesh.request("ask", "?").text, "here")


class AioWorkers(Workers):
    is_aio = True


class OwnHandlers(RealCase):
    def worker(self, main):
        source = HEAD + BLOCKING + NO_ECHO + OWN_HANDLER + main
        worker = self.lab.python(source, self.node.url, self.name)
        self.addCleanup(worker.kill)
        return worker

    def test_a_later_handler_that_calls_the_clients_counts_as_the_programs(self):
        worker = self.worker("""
for job in rolecast.Mesh(url).work(queue):
    handle()
    for _ in range(3):
        signal.raise_signal(signal.SIGTERM)
    job.done()""")
        self.mesh.submit(self.name, "x", wait=False)
        self.assertEqual(worker.wait(), 0)

    def test_the_handler_of_another_copy_of_the_client_does_not_count(self):
        worker = self.worker(f"""
first = rolecast.Mesh(url).work(queue)
next(first).done()
for module in [module for module in sys.modules if module.startswith("rolecast")]:
    del sys.modules[module]
{NO_ECHO}
for job in rolecast.Mesh(url).work(queue + "-2"):
    first.close()
    for _ in range(2):
        signal.raise_signal(signal.SIGTERM)
    job.done()""")
        for queue in (self.name, f"{self.name}-2"):
            self.mesh.submit(queue, "x", wait=False)
        self.assertEqual(worker.wait(), 128 + signal.SIGTERM)

    def test_a_scheduled_job_that_hangs_does_not_end_the_program(self):
        worker = self.worker("""
handle()
threading.Thread(target=work, daemon=True).start()
signal.pause()
for thread in threading.enumerate():
    if thread.name == "rolecast-substitute":
        thread.join()""")
        schedule = self.mesh.schedule(self.name)
        schedule.set(self.name, "slow", cron="0 3 29 2 *", timeout=3)
        self.mesh.submit(self.name, "is it there?", timeout=PATIENCE_S)
        schedule.run_now()
        worker.expect("hangs")
        self.mesh.submit(self.name, "b", timeout=PATIENCE_S)
        worker.send_signal(signal.SIGTERM)
        self.assertEqual(worker.wait(), 0)


class Threads(RealCase):
    def test_a_forked_child_that_exits_does_not_fail_the_job(self):
        main = "fork = lambda job: os.waitpid(os.fork() or sys.exit(0), 0) and 'ok'\n"
        main += "rolecast.Mesh(url).work(queue, fork)"
        worker = self.lab.python(HEAD + main, self.node.url, self.name)
        self.addCleanup(worker.kill)
        self.assertEqual(
            self.mesh.submit(self.name, "a", attempts=1, timeout=PATIENCE_S).text, "ok"
        )

    def test_a_child_that_is_terminated_as_it_starts_ends(self):
        # This hook runs before the client's, and so widens the window.
        early = "import os, time; os.register_at_fork(after_in_child=lambda: time.sleep(0.5))\n"
        main = """
def fork(job):
    child = os.fork() or time.sleep(30) or os._exit(0)
    os.kill(child, signal.SIGTERM)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
rolecast.Mesh(url).work(queue, fork)"""
        worker = self.lab.python(early + HEAD + main, self.node.url, self.name)
        self.addCleanup(worker.kill)
        self.assertEqual(
            self.mesh.submit(self.name, "a", attempts=1, timeout=PATIENCE_S).text, "-15"
        )

    def test_a_main_thread_that_does_something_else_ends_after_the_drain(self):
        main = "threading.Thread(target=work).start(); signal.pause(); threading.Event().wait()"
        worker = self.lab.python(HEAD + BLOCKING + main, self.node.url, self.name)
        self.mesh.submit(self.name, "a")
        worker.send_signal(signal.SIGTERM)
        self.assertEqual(worker.wait(), -signal.SIGTERM)
