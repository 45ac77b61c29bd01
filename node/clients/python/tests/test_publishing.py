"""Publishes that share a call."""

import asyncio
import json
import threading
import unittest

from rolecast import MayHaveArrived, Mesh, NotSent, Sent, aio
from rolecast.frames import parse_batch

from .clients import in_thread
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


class PublishingCase(unittest.TestCase):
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
