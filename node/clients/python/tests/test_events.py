"""Listening: what comes of a stream of events, and what breaks."""

import asyncio
import contextlib
import itertools
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import Future
from pathlib import Path

from rolecast import (
    Event,
    Gap,
    Mesh,
    Message,
    Skipped,
    Unread,
    aio,
)
from rolecast.session import SILENT_MAX_S

from .case import NodeCase
from .clients import ClientCase
from .harness import PATIENCE_S, eventually
from .mock_node import (
    BATCH,
    BreakOff,
    MockNode,
    Respond,
    Stream,
    Unfinished,
    event,
    problem,
    together,
)

READ = "GET /v1/roles/chat/messages"
CONFIRM = "POST /v1/roles/chat/ack"
HAND_BACK = "DELETE /v1/roles/chat/messages"


class Listening(NodeCase):
    def test_messages_are_read_and_answered(self):
        self.node.on(
            READ,
            Stream(
                [
                    event("holding", "1-1-0", role="chat"),
                    event("message", "1-1-1", kind="multicast", payload="a\u2028\r\n", seq=4),
                    event("message", "1-1-2", kind="single", payload=b"\0\xff", origin="f"),
                    event("message", "1-1-3", kind="request", payload="?", request=17, new=1),
                    event("large", "1-1-4", payload="long", bytes=4, seq=5),
                ]
            ),
        )
        self.node.on("POST /v1/requests/17/reply", Respond(204), problem(404, "gone"))
        with self.mesh.listen("chat") as messages:
            multicast, single, request, large = itertools.islice(messages, 4)
            self.assertEqual((multicast.text, multicast.seq), ("a\u2028\r\n", 4))
            self.assertEqual((single.payload, single.origin), (b"\0\xff", "f"))
            self.assertEqual((large.payload, large.kind, large.seq), (b"long", "multicast", 5))
            self.assertEqual((large.data["payload"], single.data["payload_hex"]), ("long", "00ff"))
            self.assertFalse(multicast.reply(b"42"), "nobody waits for it")
            self.assertTrue(request.is_request)
            self.assertTrue(request.reply(b"42"))
            with self.assertLogs("rolecast", "WARNING"):
                self.assertFalse(request.reply(b"43"))
        replies = self.node.of("POST /v1/requests/17/reply")
        self.assertEqual([reply.body for reply in replies], [b"42", b"43"])

    def test_a_short_item_has_the_members_of_the_last_full_one(self):
        full = event("message", 1, origin="f", seq=1, headers={"a": "b"}, payload="x")
        self.node.on(READ, Stream([[*full, {"id": "2", "seq": 2, "payload": "yz"}]]))
        with self.mesh.listen("chat") as messages:
            _, short = itertools.islice(messages, 2)
        self.assertEqual((short.origin, short.seq, short.text), ("f", 2, "yz"))
        self.assertEqual((short.headers["A"], short.data["headers"]), ("b", {"a": "b"}))

    def test_what_is_missing_is_logged_or_an_event(self):
        pieces = [
            event("gap", "1", why="lost", first=3, last=5, origin="f"),
            event("large", "2", problem="it has more than 8388608 bytes"),
            event("skipped", "3", events=None),
            event("of the future", "4", a=1),
            event("message", "5", payload="x"),
        ]
        self.node.on(READ, Stream(pieces))
        with self.mesh.listen("chat") as messages, self.assertLogs("rolecast", "WARNING") as logs:
            self.assertEqual(next(messages).payload, b"x")
        self.assertEqual(len(logs.output), 3, logs.output)
        self.assertIn("'first': 3, 'last': 5", logs.output[0])
        with self.mesh.events("chat") as events:
            gap, unread, skipped, other, message = itertools.islice(events, 5)
        self.assertIsInstance(gap, Gap)
        self.assertEqual((gap.first, gap.last, gap.name), (3, 5, "gap"))
        self.assertIsInstance(unread, Unread)
        self.assertIsInstance(skipped, Skipped)
        self.assertEqual((type(other), other.data["a"]), (Event, 1))
        self.assertIsInstance(message, Message)

    def test_a_broken_stream_goes_on_behind_the_last_event(self):
        half = Unfinished(BATCH, b'\0\0\0\x40[{"event":"message","id":"1-1-3"', cuts=True)
        first = [event("message", "1-1-1", payload="1"), event("message", "1-1-2", payload="2")]
        # What the node says first to who comes back has no id.
        back = [event("holding", role="chat")]
        self.node.on(
            READ,
            Stream([*first, half], stays=False),
            BreakOff(),
            problem(503, "closed"),
            Stream(back, stays=False),
            Stream([event("message", "1-1-3", payload="3")]),
        )
        with self.assertLogs("rolecast", "WARNING"), self.mesh.listen("chat") as messages:
            texts = [message.text for message in itertools.islice(messages, 3)]
        self.assertEqual(texts, ["1", "2", "3"])
        ids = [request.headers.get("last-event-id") for request in self.node.of(READ)]
        self.assertEqual(ids, [None] + ["1-1-2"] * 4)

    def test_ordered_messages_that_a_lagging_node_delivers_again_are_marked(self):
        def stream(*places, **how):
            events = [event("message", 1, role=r, position=p, payload="x") for r, p in places]
            return Stream(events, **how)

        first = stream(("a", 7), ("a", 8), ("b", 20), stays=False)
        self.node.on(READ, first, stream(("a", 7), ("a", 8), ("a", 9), ("c", 1), ("b", None)))
        with self.assertLogs("rolecast", "WARNING"), self.mesh.listen("chat") as messages:
            marks = [message.is_redelivered for message in itertools.islice(messages, 8)]
        self.assertEqual(marks, [False] * 3 + [True, True] + [False] * 3)

    def test_multicasts_that_come_again_from_the_next_node_are_marked(self):
        def stream(*places, **how):
            sender = {"origin": "f", "epoch": 1, "payload": "x"}
            return Stream([event("message", 1, flow=f, seq=s, **sender) for f, s in places], **how)

        self.node.on(READ, stream((1, 7), (1, 8), stays=False), stream((1, 8), (1, 9), (2, 1)))
        with self.assertLogs("rolecast", "WARNING"), self.mesh.listen("chat") as messages:
            marks = [message.is_redelivered for message in itertools.islice(messages, 5)]
        self.assertEqual(marks, [False, False, True, False, False])

    def test_a_listener_remembers_the_positions_of_the_roles_that_were_used_last(self):
        roles = ["busy", *map(str, range(1023)), "busy", "new", "busy", "1", "0"]
        self.node.on(
            READ, Stream([event("message", 1, role=r, position=1, payload="") for r in roles])
        )
        with self.mesh.listen("chat") as messages:
            marks = [message.is_redelivered for message in itertools.islice(messages, len(roles))]
        self.assertEqual(marks[-3:], [True, True, False])

    def test_unread_events_count_against_the_credit_of_the_next_stream(self):
        unread = event("message", "1", payload=bytes(3 << 20))
        self.node.on(READ, Stream([unread], stays=False), Stream([]))
        with self.assertLogs("rolecast"), self.mesh.listen("chat") as messages:
            request = self.node.wait_for(READ, 2)
            eventually(lambda: request.credit)
            self.assertLess(request.credit, 1 << 20)
            next(messages)
            eventually(lambda: request.credit == 4 << 20)

    def test_another_thread_ends_it(self):
        self.node.on(READ, Stream([event("holding", 1)]))
        messages = self.mesh.listen("chat")
        threading.Timer(0.05, messages.close).start()
        self.assertEqual(list(messages), [])

    def test_closing_ends_the_wait_for_a_node_too(self):
        node = MockNode()
        node.on(READ, Stream([event("message", "1", payload="1")]))
        with Mesh(node.url).listen("chat") as messages, self.assertLogs("rolecast", "WARNING"):
            next(messages)
            node.close()
            threading.Timer(0.3, messages.close).start()
            self.assertEqual(list(messages), [])

    def test_ctrl_c_ends_it_at_once(self):
        self.node.on(READ, Stream([event("holding", 1)]))
        # In the background of a script, SIGINT is ignored and Python installs no handler.
        former = signal.signal(signal.SIGINT, signal.default_int_handler)
        self.addCleanup(signal.signal, signal.SIGINT, former)
        with self.mesh.listen("chat") as messages:
            main = threading.main_thread().ident
            began = time.monotonic()
            with self.assertRaises(KeyboardInterrupt):
                threading.Timer(0.05, signal.pthread_kill, (main, signal.SIGINT)).start()
                next(messages)
            # A silent stream would wake the reader at that time anyway.
            self.assertLess(time.monotonic() - began, 0.75 * SILENT_MAX_S)


class HandingBack(ClientCase):
    def listen(self, **options):
        self.node = MockNode()
        self.addCleanup(self.node.close)
        greeting = event("holding", 1)
        messages = [event("message", n, kind="multicast", payload="x") for n in (2, 3)]
        self.node.on(READ, Stream([greeting, *messages]))
        self.node.on("POST /v1/roles/chat/ack", Respond(204))
        return self.connect(self.node.url).listen("chat", **options)

    def handed_back(self):
        return [call.query["after"] for call in self.node.of("DELETE /v1/roles/chat/messages")]

    def test_close_before_the_first_read(self):
        messages = self.listen()
        messages.close()
        self.assertEqual(self.handed_back(), ["1"])

    def test_leaving_the_block_before_the_first_read(self):
        with self.listen():
            pass
        self.assertEqual(self.handed_back(), ["1"])

    def test_close_after_next(self):
        with self.listen() as messages:
            next(messages)
            messages.close()
            self.assertEqual(self.handed_back(), ["2"])
        self.assertEqual(self.handed_back(), ["2"])


class AioHandingBack(HandingBack):
    is_aio = True


class Confirming(ClientCase):
    def listen(self, *events):
        self.node = MockNode()
        self.addCleanup(self.node.close)
        self.node.on(READ, Stream([together([event("holding", 1), *events])]))
        self.node.on(CONFIRM, Respond(204))
        return self.connect(self.node.url, program="a").listen("chat")

    handed_back = HandingBack.handed_back

    def test_a_large_message_comes_again_after_an_exception(self):
        messages = self.listen(event("large", 2, payload="long", bytes=4))
        next(messages)
        if self.is_aio:
            messages.__aexit__(KeyError)
        else:
            messages.__exit__(KeyError)
        self.assertEqual(self.handed_back(), ["1"])

    def test_a_message_to_one_holder_comes_again_but_a_request_does_not(self):
        for kind, after in (("single", "1"), ("request", "2")):
            messages = self.listen(event("message", 2, kind=kind, payload="x"))
            next(messages)
            (messages.__aexit__ if self.is_aio else messages.__exit__)(KeyError)
            self.assertEqual(self.handed_back(), [after])

    def test_finished_messages_are_confirmed_during_a_slow_one(self):
        backlog = [event("message", n, kind="multicast", payload="x") for n in range(2, 7)]
        with self.listen(*backlog) as messages:
            for _ in range(4):
                next(messages)
            for count in itertools.count(1):
                if (upto := int(self.node.wait_for(CONFIRM, count).query["upto"])) >= 4:
                    break
            self.assertEqual(upto, 4)


class AioConfirming(Confirming):
    is_aio = True


class Releasing(ClientCase):
    def listen(self, count, **options):
        self.node = MockNode()
        self.addCleanup(self.node.close)
        messages = [event("message", n + 2, kind="multicast", payload="x") for n in range(count)]
        self.node.on(READ, Stream([together([event("holding", 1), *messages])]))
        self.node.on(CONFIRM, Respond(204))
        mesh = self.connect(self.node.url, **options)
        self.driver = mesh._blocking.driver
        return mesh.events("chat")

    def assert_no_timer(self):
        """Check that behind everything that the program has posted."""
        timers = Future()
        self.driver.post(lambda: timers.set_result(list(self.driver.session._timers)))
        self.assertEqual(timers.result(PATIENCE_S), [])

    def test_a_quiet_listener_confirms_what_it_has_taken_and_then_has_no_timer(self):
        with self.listen(3) as events:
            next(events)
            self.assert_no_timer()
            for count in (1, 2):
                next(events)
                self.assertEqual(self.node.wait_for(CONFIRM, count).query, {"upto": f"{count + 1}"})
                self.assert_no_timer()

    def test_a_visitor_confirms_nothing(self):
        with self.listen(1, token="rcv1.a") as events:
            next(events), next(events)
            self.assert_no_timer()

    def test_a_closed_listener_confirms_nothing(self):
        with self.listen(1) as events:
            next(events), next(events)
        count = len(self.node.of(CONFIRM))
        eventually(lambda: not self.driver.session._timers and not self.driver.session.exchanges)
        self.assertEqual(len(self.node.of(CONFIRM)), count)


class AioReleasing(Releasing):
    is_aio = True


class ClosingWithAnUnconfirmedMessage(NodeCase):
    def setUp(self):
        super().setUp()
        message = event("message", 2, kind="multicast", payload="x")
        self.node.on(READ, Stream([event("holding", 1), message]))
        self.node.on("POST /v1/roles/chat/ack", Respond(204))
        self.messages = Mesh(self.node.url, program="a").listen("chat")

    handed_back = HandingBack.handed_back

    def test_it_comes_again_if_there_is_no_loop_or_block(self):
        next(self.messages)
        self.messages.close()
        self.assertEqual(self.handed_back(), ["1"])

    def test_a_read_after_the_hand_back_confirms_nothing(self):
        next(self.messages)
        self.messages.close()
        self.assertEqual(list(self.messages), [])
        confirmations = self.node.of("POST /v1/roles/chat/ack")
        self.assertNotIn("2", [call.query["upto"] for call in confirmations])

    def test_the_end_of_a_loops_body_confirms_it(self):
        for _ in self.messages:
            self.messages.close()
            self.assertEqual(self.handed_back(), [])
        self.assertEqual(self.handed_back(), ["2"])

    def test_the_end_of_a_block_confirms_it(self):
        with self.messages:
            next(self.messages)
            self.messages.close()
        self.assertEqual(self.handed_back(), ["2"])


class ListeningWithAsyncio(NodeCase):
    def serve(self, count):
        messages = [event("message", n + 2, kind="multicast", payload="x") for n in range(count)]
        self.node.on(READ, Stream([together([event("holding", 1), *messages])]))
        self.node.on("POST /v1/roles/chat/ack", Respond(204))

    def test_a_close_during_the_body_confirms_only_if_the_body_finishes(self):
        async def main(fails):
            async with aio.Mesh(self.node.url, program="a") as mesh, mesh.listen("chat") as stream:
                async for _ in stream:
                    await stream.close()
                    if fails:
                        raise KeyError

        self.serve(2)
        for fails in (True, False):
            with contextlib.suppress(KeyError):
                asyncio.run(main(fails))
        handed_back = self.node.of("DELETE /v1/roles/chat/messages")
        self.assertEqual([request.query["after"] for request in handed_back], ["1", "2"])

    def test_a_second_loop_cannot_confirm_an_unfinished_message(self):
        async def handle(stream, has_begun):
            async for _ in stream:
                has_begun.set()
                await asyncio.Event().wait()

        async def main():
            async with aio.Mesh(self.node.url, program="a") as mesh, mesh.listen("chat") as stream:
                has_begun = asyncio.Event()
                first = asyncio.create_task(handle(stream, has_begun))
                await has_begun.wait()
                with self.assertRaisesRegex(RuntimeError, "unfinished"):
                    async for _ in stream:
                        break
                first.cancel()
                await asyncio.wait([first])
                # Loops may follow each other, in one task or in several.
                for _ in range(2):
                    async for _ in stream:
                        break

        self.serve(4)
        asyncio.run(main())

    def test_an_overlapping_read_cannot_confirm_an_unfinished_message(self):
        async def main():
            async with aio.Mesh(self.node.url, program="a") as mesh, mesh.listen("chat") as stream:
                return await asyncio.gather(anext(stream), anext(stream), return_exceptions=True)

        self.serve(3)
        self.assertEqual([type(read) for read in asyncio.run(main())], [aio.Message, RuntimeError])

    def test_a_dropped_stream_does_not_block_the_event_loop(self):
        has_gone_on = threading.Event()
        self.addCleanup(has_gone_on.set)

        class Held(Respond):
            def send(self, call):
                has_gone_on.wait(PATIENCE_S)
                super().send(call)

        async def main():
            async with aio.Mesh(self.node.url) as mesh:
                stream = await mesh.listen("chat")
                subscription = stream._source._subscription
                del stream
                self.assertFalse(subscription.poll_ended())
                has_gone_on.set()
            return subscription

        self.serve(1)
        self.node.on(HAND_BACK, Held(204))
        eventually(asyncio.run(main()).poll_ended)
        self.assertEqual(self.node.wait_for(HAND_BACK).query["after"], "1")

    def test_a_program_that_drops_a_stream_and_exits_hands_its_messages_back(self):
        program = f"""if True:
            import asyncio, sys, rolecast.aio
            async def main():
                async for _ in rolecast.aio.Mesh({self.node.url!r}).listen("chat"):
                    sys.setswitchinterval(60)
                    break
            asyncio.run(main())
        """
        self.serve(2)
        self.node.on(HAND_BACK, Respond(204))
        client = Path(aio.__file__).parents[2]
        subprocess.run([sys.executable, "-B", "-c", program], cwd=client, check=True)
        self.assertEqual([request.query["after"] for request in self.node.of(HAND_BACK)], ["2"])

    def test_a_backlog_leaves_turns_to_the_event_loop(self):
        async def main(method):
            turns, seen = [], []
            async with aio.Mesh(self.node.url) as mesh, getattr(mesh, method)("chat") as stream:
                for _ in range(5):
                    await anext(stream)
                    seen.append(len(turns))
                    asyncio.get_running_loop().call_soon(turns.append, None)
                    time.sleep(0.01)
            return seen

        self.serve(5)
        for method in ("listen", "events"):
            self.assertEqual(asyncio.run(main(method)), [0, 1, 2, 3, 4])
