"""Publishes that share a call, and publishes that do not wait."""

import asyncio
import io
import json
import subprocess
import sys
import threading
from pathlib import Path
from unittest import mock

from rolecast import MayHaveArrived, Mesh, NotSent, Sent, aio
from rolecast.frames import parse_batch

from .clients import ClientCase, in_thread
from .harness import PATIENCE_S, eventually
from .mock_node import BreakOff, MockNode, document, problem

ONE = "POST /v1/roles/chat/messages"
MANY = f"{ONE}/batch"


def items_of(request):
    is_batch = request.path.endswith("/batch")
    return parse_batch(request.body) if is_batch else [{"payload": request.body}]


def failure(status, name):
    return json.loads(problem(status, name).body)


class Accept:
    """Answers a message or a batch, with each payload as its id, once it is released."""

    def __init__(self, is_held=False):
        self.released = threading.Event()
        if not is_held:
            self.released.set()

    def send(self, call):
        self.released.wait(PATIENCE_S)
        request = call._request
        results = [{"id": item["payload"].decode(), "holders": 1} for item in items_of(request)]
        document({"results": results} if request.path.endswith("/batch") else results[0]).send(call)


class PublishingCase(ClientCase):
    def setUp(self):
        self.node = MockNode()
        self.addCleanup(self.node.close)
        self.node.on("GET /v1/node", document({}))

    def accept(self, *requests):
        for request in requests or (ONE, MANY):
            self.node.on(request, Accept())

    def calls(self, node=None):
        """Give the first letters of the payloads of each call that the node has got."""
        return [
            b"".join(item["payload"][:1] for item in items_of(request)).decode()
            for request in (node or self.node).requests
            if "/messages" in request.path
        ]

    def run_with_mesh(self, function, url=None, **options):
        async def main():
            async with aio.Mesh(url or self.node.url, **options) as mesh:
                await mesh.node()
                return await function(mesh)

        return asyncio.run(asyncio.wait_for(main(), PATIENCE_S))


async def in_one_turn(mesh, *coroutines):
    """Start tasks while the client's thread cannot take a turn between them."""
    with mesh._blocking.driver._turning:
        tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
        await asyncio.sleep(0)
    return tasks


class Coalescing(PublishingCase):
    def publish(self, payloads, **options):
        return self.together(lambda mesh: [mesh.publish("chat", p) for p in payloads], **options)

    def together(self, calls_of, **options):
        async def main(mesh):
            tasks = await in_one_turn(mesh, *calls_of(mesh))
            return await asyncio.gather(*tasks, return_exceptions=True)

        return self.run_with_mesh(main, **options)

    def test_the_publishes_of_a_turn_share_a_call_and_have_their_own_results(self):
        runs = [{"id": "f/9", "holders": 2, "count": 2}, {"id": None, "holders": 0}]
        self.node.on(MANY, document({"results": runs}))
        self.assertEqual(self.publish("abc"), [Sent("f/9", 2), Sent("f/10", 2), Sent(None, 0)])
        self.assertEqual(self.calls(), ["abc"])
        self.assertEqual(self.node.of(MANY)[0].query, {"timeout": "30.000", "if_nobody": "drop"})

    def test_a_lone_publish_and_those_of_a_visitor_go_alone(self):
        self.accept()
        self.publish("a")
        self.publish("bc", token="rcv1.a")
        self.assertEqual((self.calls(), self.node.of(MANY)), (["a", "b", "c"], []))

    def test_each_role_has_its_call_and_keeps_its_order(self):
        self.accept(ONE, MANY, "POST /v1/roles/news/messages/batch")
        self.together(
            lambda mesh: [
                mesh.publish("chat", "a"),
                mesh.publish("news", "x", exact=True),
                mesh.publish("chat", "b"),
                mesh.publish("news", "y", exact=True),
                mesh.publish("chat", "c", timeout=9),
                mesh.publish("chat", "d"),
                mesh.send("chat", "e"),
                mesh.publish("chat", "f"),
                mesh.publish("chat", "g" * 5000),
                mesh.publish("chat", "h"),
                mesh.publish("chat", "i", ack=True),
                mesh.publish("chat", "j", ack=True),
            ]
        )
        self.assertEqual(self.calls(), ["ab", "xy", *"cdefghij"])

    def test_headers_travel_with_their_message_and_invalid_ones_fail_alone(self):
        self.accept()
        first, invalid, last = self.together(
            lambda mesh: [
                mesh.publish("chat", "a", headers={"Region": ' ü&"%+ '}),
                mesh.publish("chat", "b", headers={"no name": ""}),
                mesh.publish("chat", json=1),
            ]
        )
        self.assertEqual((first.id, invalid.type, last.id), ("a", "malformed", "1"))
        self.assertEqual(
            [item["headers"] for item in items_of(self.node.of(MANY)[0])],
            [{"region": ' ü&"%+ '}, {"content-type": "application/json"}],
        )

    def test_many_are_split_and_stay_in_order(self):
        self.accept()
        payloads = [f"{number:200}" for number in range(2000)]
        self.assertEqual([sent.id for sent in self.publish(payloads)], payloads)
        sent = [item for request in self.node.requests[1:] for item in items_of(request)]
        self.assertEqual([item["payload"].decode() for item in sent], payloads)
        self.assertLess(len(self.calls()), 500)

    def test_the_messages_of_a_refused_batch_are_sent_alone_without_patience(self):
        self.node.on(MANY, problem(400, "malformed"))
        self.node.on(ONE, Accept(), problem(400, "malformed"), Accept())
        first, invalid, last = self.publish("abc", patience=0)
        self.assertEqual((first.id, invalid.type, last.id), ("a", "malformed", "c"))
        self.assertEqual(self.calls(), ["abc", "a", "b", "c"])

    def test_the_messages_behind_a_failed_one_are_sent_alone(self):
        results = [{"id": "a", "holders": 1}, *[failure(413, "too-large")] * 3]
        self.node.on(MANY, document({"results": results}))
        self.accept(ONE)
        first, failed, *later = self.publish("abcd", patience=0)
        self.assertIsInstance(failed, NotSent)
        self.assertEqual([sent.id for sent in (first, *later)], ["a", "c", "d"])
        self.assertEqual(self.calls(), ["abcd", "c", "d"])

    def test_a_message_that_fails_for_the_moment_is_repeated_before_the_later_ones(self):
        results = [{"id": "a", "holders": 1}, *[failure(503, "busy")] * 2]
        self.node.on(MANY, document({"results": results}))
        self.accept(ONE)
        self.assertEqual([sent.id for sent in self.publish("abc", patience=60)], ["a", "b", "c"])
        self.assertEqual(self.calls(), ["abc", "b", "c"])

    def test_a_batch_without_a_usable_answer_may_have_arrived(self):
        self.node.on(MANY, BreakOff(), document({"results": []}), Accept(is_held=True))
        for options in ({}, {}, {"timeout": 0.1}):
            first, second = self.publish("ab", **options)
            self.assertEqual([type(first), type(second)], [MayHaveArrived] * 2)
            self.assertIsNot(first, second)
        self.assertEqual(self.calls(), ["ab"] * 3)

    def test_cancelling_one_leaves_the_others(self):
        async def main(mesh):
            tasks = await in_one_turn(mesh, *(mesh.publish("chat", p) for p in "abc"))
            await asyncio.to_thread(self.node.wait_for, MANY)
            tasks[0].cancel()
            await mesh.node()
            held.released.set()
            return [(await task).id for task in tasks[1:]]

        self.node.on(MANY, held := Accept(is_held=True))
        self.assertEqual(self.run_with_mesh(main), ["b", "c"])

    def test_a_publish_that_is_cancelled_before_its_batch_leaves_is_not_sent(self):
        async def main(mesh):
            connection = mesh._blocking.driver.session.current
            connection._window_bytes = 0
            tasks = await in_one_turn(mesh, *(mesh.publish("chat", p * 600) for p in "abc"))
            await mesh.node()
            tasks[1].cancel()
            await asyncio.wait([tasks[1]])
            connection._window_bytes = 1 << 16
            mesh._blocking.driver.post(connection._fill_window)
            return [(await task).id[0] for task in tasks[::2]]

        self.accept()
        self.assertEqual((self.run_with_mesh(main), self.calls()), (["a", "c"], ["ac"]))

    def test_threads_share_a_call(self):
        self.accept()
        with Mesh(self.node.url) as mesh:
            mesh.node()
            driver = mesh._blocking.driver
            with driver._turning:
                results = [in_thread(mesh.publish, "chat", payload) for payload in "abc"]
                eventually(lambda: len(driver.posted) == 3)
            self.assertEqual([result().id for result in results], ["a", "b", "c"])
        self.assertEqual([sorted(call) for call in self.calls()], [["a", "b", "c"]])


class NotWaiting(PublishingCase):
    def start(self, **options):
        self.mesh = self.connect(self.node.url, **options)
        self.mesh.node()

    def publish(self, payloads):
        """Have the session take these messages in one turn."""
        driver = self.mesh._blocking.driver
        with mock.patch.object(driver, "turn"), driver._turning:
            for payload in payloads:
                self.mesh.publish_nowait("chat", payload)
        driver.wake()

    def test_it_returns_before_the_node_answers_and_flush_afterwards(self):
        self.node.on(MANY, held := Accept(is_held=True))
        self.start()
        self.publish("abc")
        self.node.wait_for(MANY)
        flushed = in_thread(lambda: (self.mesh.flush(), held.released.is_set()))
        self.mesh.node()
        held.released.set()
        self.assertEqual((flushed(), self.calls()), ((None, True), ["abc"]))

    def test_a_lone_message_leaves_without_a_flush(self):
        self.accept()
        self.start()
        for count in (1, 2):
            self.mesh.publish_nowait("chat", json=count, exact=True)
            request = self.node.wait_for(ONE, count)
            self.assertEqual((request.body, request.query["exact"]), (b"%d" % count, "true"))

    def test_the_order_holds_against_long_messages_and_other_calls(self):
        self.accept()
        self.start()
        self.publish(["a", "b", "c" * 5000, "d", "e"])
        self.mesh.send("chat", "f")
        self.assertEqual(self.calls(), ["ab", "c", "de", "f"])

    def test_a_visitor_sends_each_message_alone(self):
        self.accept()
        self.start(token="rcv1.a")
        self.publish("ab")
        self.mesh.flush()
        self.assertEqual(self.calls(), ["a", "b"])

    @mock.patch("rolecast.outbox._BYTES_MAX", 3000)
    def test_a_full_buffer_makes_it_wait_and_empties_again(self):
        self.start()
        self.node.on(ONE, held := Accept())
        self.node.on(MANY, held)

        def publish_third():
            self.mesh.publish_nowait("chat", "b" * 1000)
            return held.released.is_set()

        for count in (1, 2):
            held.released.clear()
            self.publish(["a" * 1000] * 2)
            self.node.wait_for(MANY, count)
            has_waited = in_thread(publish_third)
            self.node.wait_for(ONE, count)
            self.mesh.node()
            held.released.set()
            self.assertTrue(has_waited())
            self.mesh.flush()

    def test_a_failure_is_logged_and_raised_once(self):
        self.node.on(MANY, problem(403, "forbidden"), Accept())
        self.start()
        with self.assertLogs("rolecast", "WARNING") as logs:
            self.publish("abc")
            eventually(lambda: logs.output)
        self.assertRegex(logs.output[0], "3 messages.*chat.*forbidden")
        self.publish("de")
        with self.assertRaisesRegex(NotSent, "3 messages") as caught:
            self.mesh.flush()
        self.assertEqual((caught.exception.type, self.calls()), ("forbidden", ["abc", "de"]))
        self.mesh.flush()

    def test_closing_flushes_and_says_if_any_message_may_have_arrived(self):
        self.node.on(MANY, problem(504, "no-answer", True), problem(403, "forbidden"))
        self.start()
        with self.assertLogs("rolecast", "WARNING") as logs:
            self.publish("ab")
            eventually(lambda: logs.output)
            self.publish("cd")
            with self.assertRaisesRegex(MayHaveArrived, "4 messages"):
                self.mesh.close()
            eventually(lambda: len(logs.output) == 2)
        eventually(lambda: self.node.peers[0].has_left)

    def test_only_the_unsent_rest_of_a_batch_is_repeated_or_reported(self):
        sent = {"id": "f/1", "holders": 1}
        busy, refused = failure(503, "busy"), failure(413, "too-large")
        answers = [[sent, busy, busy, busy], [sent, refused, refused]]
        self.node.on(MANY, *(document({"results": results}) for results in answers))
        self.start(patience=60)
        with self.assertLogs("rolecast", "WARNING") as logs:
            self.publish("abcd")
            with self.assertRaisesRegex(NotSent, "2 messages"):
                self.mesh.flush()
            eventually(lambda: logs.output)
        self.assertEqual(self.calls(), ["abcd", "bcd"])

    def test_bad_arguments_are_refused_at_once_and_a_buffer_is_copied(self):
        self.accept()
        self.start()
        for error, role, payload, options in [
            (TypeError, "chat", io.BytesIO(b"a"), {}),
            (TypeError, "chat", "a", {"ack": True}),
            (ValueError, "", "a", {}),
            (NotSent, "x" * 50_000, "a", {}),
            (NotSent, "chat", "a", {"headers": {"no name": ""}}),
        ]:
            with self.assertRaises(error):
                self.mesh.publish_nowait(role, payload, **options)
        self.mesh.publish_nowait("chat", buffer := bytearray(b"a" * (1 << 20)))
        buffer[:] = b"b"
        self.mesh.flush()
        self.assertTrue(self.node.of(ONE)[0].body == b"a" * (1 << 20))

    def test_a_program_that_exits_without_a_flush_sends_or_warns(self):
        blocking = "rolecast.Mesh(url).publish_nowait('chat', 'a')"
        on_loop = "asyncio.run(rolecast.aio.Mesh(url).publish_nowait('chat', 'a'))"
        program = f"import asyncio, rolecast.aio; url = {self.node.url!r}; "
        command = [sys.executable, "-B", "-c", program + (on_loop if self.is_aio else blocking)]
        self.node.on(ONE, Accept(), problem(403, "forbidden"))
        client = Path(aio.__file__).parents[2]
        sent, refused = (subprocess.run(command, cwd=client, capture_output=True) for _ in "ab")
        self.assertEqual((sent.stderr, self.calls()), (b"", ["a", "a"]))
        self.assertIn(b"forbidden", refused.stderr)


class AioNotWaiting(NotWaiting):
    is_aio = True
