"""Waiting behind other calls, and for a node that cannot answer for the moment."""

import json
import signal
import threading
import time
import unittest
from unittest import mock

from rolecast import MayHaveArrived, NotSent, RolecastError
from rolecast.caller import Watched
from rolecast.calls import Call
from rolecast.connection import Exchange
from rolecast.send_queues import SendQueues

from .clients import ClientCase, in_thread
from .harness import PATIENCE_S
from .mock_node import (
    BreakOff,
    Feed,
    MockNode,
    Respond,
    document,
    job,
    problem,
)

TICKET = "GET /v1/tickets/q%405"
ASK = "POST /v1/roles/db/requests"


class Held:
    """An answer that waits for the test."""

    def __init__(self):
        self.released = threading.Event()

    def send(self, call):
        self.released.wait(PATIENCE_S)
        Respond().send(call)


def outcome(status, name, phase):
    answer = problem(status, name)
    answer.body = json.dumps({**json.loads(answer.body), "phase": phase}).encode()
    return answer


class Waiting(ClientCase):
    def setUp(self):
        self.node = MockNode()
        self.addCleanup(self.node.close)
        self.mesh = self.connect(self.node.url, patience=0)

    def test_trouble_in_asking_is_neither_the_outcome_nor_not_sent(self):
        ticket = self.mesh.ticket("q@5")
        troubles = [problem(503, name) for name in ["closed", "busy", "no-quorum", "needs-upgrade"]]
        troubles += [problem(504, "no-answer"), Respond(503), outcome(503, "closed", "failed")]
        self.node.on(f"{TICKET}/status", *(answer for answer in troubles for _ in range(2)))
        self.node.on("DELETE /v1/tickets/q%405", problem(503, "closed"))
        for ask in [ticket.state, ticket.status] * len(troubles) + [ticket.cancel]:
            with self.assertRaises(MayHaveArrived) as caught:
                ask()
            self.assertGreaterEqual(caught.exception.status, 503)

    def test_a_job_that_has_expired_has_ended(self):
        self.node.on(f"{TICKET}/status", document({"phase": "expired"}))
        self.node.on(TICKET, outcome(504, "expired", "expired"))
        self.assertEqual(self.mesh.ticket("q@5").state(), "failed")
        with self.assertRaises(RolecastError) as caught:
            self.mesh.ticket("q@5").result()
        self.assertEqual(caught.exception.type, "expired")

    def test_a_stored_job_is_awaited_and_never_submitted_again(self):
        self.node.on("POST /v1/queues/q/jobs", document({"ticket": "q@5"}, 202))
        done, refused = Respond(body=b"done"), problem(401, "unauthorized")
        self.node.on(TICKET, problem(503, "closed"), BreakOff(), done, refused)
        with self.assertLogs("rolecast"):
            self.assertEqual(self.mesh.submit("q", "x", keep=60).text, "done")
        self.assertEqual(len(self.node.of("POST /v1/queues/q/jobs")), 1)
        with self.assertRaises(MayHaveArrived):
            self.mesh.submit("q", "x", keep=60)

    @mock.patch("rolecast.retry._MOVES_WITHIN_S", 0.01)
    def test_a_wait_outlasts_the_stops_of_several_nodes_without_a_warning(self):
        self.node.on("POST /v1/queues/q/jobs", document({"ticket": "q@5"}, 202))
        self.node.on(TICKET, *[problem(503, "closed")] * 2, Respond(body=b"done"))
        with self.assertNoLogs("rolecast", "WARNING"):
            self.assertEqual(self.mesh.submit("q", "x", keep=60).text, "done")

    def test_the_result_of_a_function_outlasts_a_busy_node(self):
        self.node.on("POST /v1/queues/q/work", Feed(job(1)), problem(401, "unauthorized"))
        self.node.on("POST /v1/jobs/1/alive", Held())
        self.node.on("POST /v1/jobs/1/done", problem(503, "busy"), BreakOff(), Respond(204))
        with self.assertRaises(NotSent):
            self.mesh.work("q", lambda _: "done")
        self.assertEqual(len(self.node.of("POST /v1/jobs/1/done")), 3)

    @mock.patch.dict("rolecast.send_queues._LIMITS", request=2)
    def test_the_wait_behind_other_calls_counts_towards_the_timeout(self):
        mesh, held = self.connect(self.node.url), Held()
        self.node.on(ASK, held)
        first = in_thread(mesh.request, "db", "first")
        self.node.wait_for(ASK)
        later = in_thread(mesh.request, "db", "later", timeout=60)
        with self.assertRaises(NotSent) as caught:
            mesh.request("db", "never", timeout=0.2)
        self.assertEqual((caught.exception.type, len(self.node.of(ASK))), ("busy", 1))
        time.sleep(0.1)
        held.released.set()
        first(), later()
        self.assertLess(float(self.node.of(ASK)[1].query["timeout"]), 60)

    @mock.patch.dict("rolecast.send_queues._LIMITS", request=2)
    def test_a_long_payload_waits_behind_other_calls_only_for_the_default_timeout(self):
        with mock.patch("rolecast.calls._TIMEOUT_S", 0.2):
            mesh, held = self.connect(self.node.url), Held()
        self.node.on(ASK, held)
        first = in_thread(mesh.request, "db", "first", timeout=60)
        self.node.wait_for(ASK)
        with self.assertRaises(NotSent):
            mesh.request("db", bytes(40_000))
        held.released.set()
        first()


class AioWaiting(Waiting):
    is_aio = True


class Signals(unittest.TestCase):
    def test_the_handler_runs_when_a_signal_does_not_interrupt_the_main_thread(self):
        watched, handled = Watched(), []
        former = signal.signal(signal.SIGUSR1, lambda *_: handled.append(time.monotonic()))
        self.addCleanup(signal.signal, signal.SIGUSR1, former)
        other = threading.Timer(0.1, signal.raise_signal, [signal.SIGUSR1])
        began = time.monotonic()
        other.start()
        watched.until(lambda: handled or None, PATIENCE_S)
        self.assertLess(handled[0] - began, PATIENCE_S / 2)


class Limits(unittest.TestCase):
    def make(self, limit):
        self.open = []
        with mock.patch.dict("rolecast.send_queues._LIMITS", short=limit):
            self.send_queues = SendQueues(self.open.append)

    def enter(self, names):
        exchanges = [Exchange(Call("POST", name, kind="short"), None, print) for name in names]
        self.open.extend(filter(self.send_queues.enter, exchanges))
        return exchanges

    def end_oldest(self):
        exchange = self.open.pop(0)
        self.send_queues.leave(exchange.send_queue, exchange)
        return exchange.call.path

    def test_a_limit_is_shared_and_forgets_its_calls(self):
        self.make(8)
        for _ in range(2):
            *others, last = self.enter("a" * 9 + "b" * 9 + "cdef")
            self.assertEqual("".join(exchange.call.path for exchange in self.open), "aaaabbcd")
            self.send_queues.leave(last.send_queue, last)
            for _ in others:
                self.assertLessEqual(len(self.open), 8)
                self.end_oldest()
            self.assertEqual(
                (self.open, self.send_queues._send_queues, self.send_queues._crowded["short"]),
                ([], {}, []),
            )

    def test_the_oldest_call_with_room_is_next(self):
        self.make(1)
        self.assertEqual("".join(self.end_oldest() for _ in self.enter("xaaabc")), "xaaabc")

    def test_calls_to_many_names_leave_a_busy_name_its_share(self):
        self.make(12)
        self.enter("ABCDEFGHIJKL" + "aaaabc")
        for _ in range(4):
            self.end_oldest()
        self.assertEqual("".join(exchange.call.path for exchange in self.open[8:]), "aaab")
