"""The one connection of a mesh: its frames, its order, its addresses and its end."""

import asyncio
import gc
import itertools
import json
import logging
import os
import signal
import socket
import threading
import time
import unittest
from types import SimpleNamespace
from unittest import mock

from websockets.protocol import SERVER, Protocol

from rolecast import MayHaveArrived, Mesh, NotSent, aio, frames
from rolecast.address import Address
from rolecast.calls import Call, Endpoint
from rolecast.connection import Connection, Exchange
from rolecast.payload import Body
from rolecast.transports import WebSocket

from .case import NodeCase
from .clients import ClientCase, in_thread, on_loop
from .harness import PATIENCE_S, eventually
from .mock_node import (
    CONNECT,
    BreakOff,
    Feed,
    MockNode,
    Respond,
    Stream,
    document,
    event,
    job,
    page,
    problem,
)

SEND = "POST /v1/roles/chat/messages"
READ = "GET /v1/roles/chat/messages"
WORK = "POST /v1/queues/q/work"
NOT_READY = (frames.HELLO, 0, b'{"ready": false}')
SENT = document({"id": "a", "holders": 1})
NO_QUORUM = problem(503, "no-quorum")
SHORT_PATIENCE_S = 0.25


class Frames(unittest.TestCase):
    def setUp(self):
        self.outcomes = []
        self.connection = Connection(Address("node"), lambda _, end: self.outcomes.append(end))

    def start(self, payload=b""):
        self.connection.start(exchange := Exchange(Call("POST", "/"), Body(payload), print))
        return exchange

    def test_they_are_read_however_they_are_cut(self):
        batch = frames.batch_of('[{"n":"grün","payload":2},{}]', [b"\xff\n"])
        data = b"".join(
            [
                frames.frame(frames.BATCH | frames.MORE, 1, batch[:14]),
                frames.frame(99, 1, b"of the future"),
                frames.frame(frames.RESPONSE, 2, b"200\n\nfor no call"),
                frames.frame(frames.CONTINUATION, 1, batch[14:]),
                frames.frame(frames.RESPONSE, 1, b"200\na: b\n\n\n\nend"),
            ]
        )
        for size in range(1, len(data) + 1):
            self.setUp()
            self.start().on_batch = lambda _, items, size: self.outcomes.append(items)
            for at in range(0, len(data), size):
                self.connection.handle_bytes(data[at : at + size])
            items, answer = self.outcomes
            self.assertEqual(items, [{"n": "grün", "payload": b"\xff\n"}, {}])
            self.assertEqual((answer.headers, answer.body), ({"a": "b"}, b"\n\nend"))

    def test_websocket_messages_are_read_however_they_are_cut(self):
        server, node = Protocol(SERVER), MockNode()
        self.addCleanup(node.close)
        endpoint = Endpoint(node.url, None, PATIENCE_S, None, None)
        transport = WebSocket(endpoint, endpoint.addresses[0].resolve()[0], PATIENCE_S)
        # Each payload looks like messages itself.
        messages = [b"\x82\x01x" * count for count in (1, 41, 42, 21_845, 21_846)]
        for message in messages:
            server.send_binary(message)
        server.send_binary(b"in ", fin=False)
        server.send_ping(b"")
        server.send_continuation(b"pieces", fin=True)
        whole = server.data_to_send()
        data = b"".join(whole)
        cuts = [[part for one in whole for part in (one[:at], one[at:]) if part] for at in range(8)]
        for reads in [[data], *cuts, [data[:2], data[2:5], data[5:]]]:
            transport.channel = mock.Mock(receive=iter(reads).__next__)
            received = b"".join(transport.receive() for _ in reads)
            self.assertEqual(received, b"".join(messages) + b"in pieces")
            self.assertEqual(transport._partial_bytes, 0)
        for length, extra in itertools.product(range(120, 132), range(1, 6)):
            server.send_binary(first := bytes(range(length)))
            server.send_binary(b"next")
            data = b"".join(server.data_to_send())
            transport.channel.receive = iter([data[:-extra], data[-extra:]]).__next__
            self.assertEqual([transport.receive(), transport.receive()], [first, b"next"])

    def test_a_short_call_passes_large_payloads(self):
        for _ in range(20):
            self.start(bytes(1 << 20))
        self.start(b"short")
        self.assertTrue(self.connection.output[-1].endswith(b"short"))
        self.assertLess(sum(map(len, self.connection.output)), 400_000)

    def test_a_slow_link_gets_one_long_frame_at_a_time(self):
        def frames_after_pong(seconds):
            with mock.patch("time.monotonic", return_value=seconds):
                self.connection.output.clear()
                self.connection.handle_bytes(frames.frame(frames.PONG, 1))
            return sum(len(frame) > 1000 for frame in self.connection.output)

        with mock.patch("time.monotonic", return_value=0.0):
            for _ in range(20):
                self.start(bytes(1 << 20))
        self.assertLess(sum(map(len, self.connection.output)), 70_000)
        self.assertEqual([frames_after_pong(seconds) for seconds in (1, 1.01)], [1, 2])

    def test_only_a_call_that_was_written_may_have_arrived(self):
        self.start()
        self.connection.output.clear()
        self.start()
        self.connection.close("it broke")
        self.assertEqual(list(map(type, self.outcomes)), [MayHaveArrived, NotSent])


class Connecting(ClientCase):
    def setUp(self):
        self.node, self.other = MockNode(), MockNode()
        self.addCleanup(self.node.close)
        self.addCleanup(self.other.close)
        for node in (self.node, self.other):
            node.on("GET /v1/node", document({"node": node.url}))

    @mock.patch("rolecast.transports.HAS_WEBSOCKETS", False)
    def test_without_the_library_it_uses_plain_http(self):
        self.node.on(CONNECT, None)
        self.node.on(SEND, SENT)
        self.connect(self.node.url).send("chat", bytes(2 << 20))
        self.assertNotIn("Upgrade", self.node.of(CONNECT)[0].headers)
        self.assertEqual(len(self.node.of(SEND)[0].body), 2 << 20)

    def test_a_program_is_named_by_itself_its_daemon_or_its_script(self):
        self.node.on(SEND, SENT)
        script = mock.Mock(__spec__=None, __file__="/srv/bill.py")
        for given, in_environment in [("own", "daemon"), (None, "daemon"), (None, "")]:
            with (
                mock.patch.dict(os.environ, ROLECAST_PROGRAM=in_environment),
                mock.patch.dict("sys.modules", __main__=script),
            ):
                mesh = self.connect(self.node.url, program=given)
            mesh.send("chat", "x")
        self.assertEqual(
            [hello["program"] for hello in self.node.hellos], ["own", "daemon", "bill.py"]
        )

    def test_a_node_that_stops_or_is_not_ready_is_the_last_resort(self):
        for self.node.hello in ({"stopping": True}, {"ready": False}):
            both = self.connect([self.node.url, self.other.url])
            self.assertEqual(both.node()["node"], self.other.url)
            self.assertEqual(self.connect(self.node.url).node()["node"], self.node.url)

    def test_a_listener_leaves_a_node_that_is_no_longer_ready(self):
        self.node.on(READ, Stream([event("holding", 1)]))
        self.other.on(READ, Stream([event("message", 2, payload="x")]))
        mesh = self.connect([self.node.url, self.other.url])
        with self.assertLogs("rolecast"), mesh.listen("chat") as messages:
            in_thread(lambda: self.node.wait_for(READ) and self.node.peers[0].send(*NOT_READY))
            self.assertEqual(next(messages).text, "x")

    def cut_off(self, then):
        """Give an answer: the node has the call for longer than the patience, and is then cut off."""

        def send(call):
            time.sleep(2 * SHORT_PATIENCE_S)
            call.peer.send(*NOT_READY)
            then(call)

        return SimpleNamespace(send=send)

    def test_a_send_with_an_id_does_not_wait_for_a_node_that_is_cut_off(self):
        self.node.on(SEND, self.cut_off(then=lambda _: None))
        self.other.on(SEND, SENT)
        mesh = self.connect([self.node.url, self.other.url], patience=SHORT_PATIENCE_S)
        self.assertEqual(mesh.send("chat", "x", keep=60, id="x").id, "a")

    def test_a_send_is_repeated_if_its_node_refuses_it_on_being_cut_off(self):
        self.node.on(SEND, self.cut_off(then=NO_QUORUM.send), NO_QUORUM)
        self.other.on(SEND, SENT)
        mesh = self.connect([self.node.url, self.other.url], patience=SHORT_PATIENCE_S)
        self.assertEqual(mesh.send("chat", "x", keep=60).id, "a")

    def test_a_send_that_a_former_node_has_not_stored_is_repeated_before_later_ones(self):
        def refuse_after_the_move(call):
            eventually(lambda: mesh.node()["node"] == self.other.url)
            later.append(in_thread(mesh.send, "chat", "b", keep=60))
            time.sleep(SHORT_PATIENCE_S)
            NO_QUORUM.send(call)

        later = []
        self.node.on(SEND, self.cut_off(then=refuse_after_the_move))
        self.other.on(SEND, SENT)
        mesh = self.connect([self.node.url, self.other.url], patience=SHORT_PATIENCE_S)
        mesh.send("chat", "a", keep=60)
        later[0]()
        self.assertEqual([send.body for send in self.other.of(SEND)], [b"a", b"b"])
        eventually(lambda: self.node.peers[0].has_left)

    @mock.patch("rolecast.session._REFUSED_WITHIN_S", SHORT_PATIENCE_S)
    def test_a_send_that_a_former_node_does_not_refuse_soon_may_have_arrived(self):
        self.node.on(SEND, self.cut_off(then=lambda _: None))
        mesh = self.connect([self.node.url, self.other.url], timeout=PATIENCE_S)
        sending = in_thread(self.assertRaises, MayHaveArrived, mesh.send, "chat", "x", keep=60)
        eventually(lambda: self.node.peers and self.node.peers[0].has_left, within=PATIENCE_S / 4)
        sending()

    def test_a_send_is_not_repeated_at_a_cut_off_node_that_is_the_only_one(self):
        self.node.on(SEND, self.cut_off(then=NO_QUORUM.send), SENT)
        self.node.hellos_to_send, self.node.hello = [{}], {"ready": False}
        with self.assertRaisesRegex(NotSent, "no-quorum"):
            self.connect(self.node.url, patience=SHORT_PATIENCE_S).send("chat", "x", keep=60)

    def stall(self, mesh, seconds):
        """Have the connection's last frame be so old."""
        driver = mesh._blocking.driver
        with driver._turning:
            driver.session.current.heard_at -= seconds
            driver._read_at = 0.0
        driver.wake()

    @mock.patch("rolecast.driver.SILENT_MAX_S", 10 * PATIENCE_S)
    def test_calls_leave_a_silent_node_without_being_written_to_it(self):
        self.other.on(SEND, SENT)
        mesh = self.connect([self.node.url, self.other.url], patience=0)
        mesh.node()
        self.node.peers[0].is_silent = True
        self.stall(mesh, 9)
        self.assertEqual(mesh.send("chat", "x").id, "a")
        eventually(lambda: self.node.peers[0].has_left)

    @mock.patch("rolecast.connection._PONG_WITHIN_S", PATIENCE_S)
    def test_a_connection_that_answers_after_a_stall_stays(self):
        mesh = self.connect([self.node.url, self.other.url])
        mesh.node()
        self.stall(mesh, 9)
        self.assertEqual((mesh.node()["node"], len(self.node.hellos)), (self.node.url, 1))

    @mock.patch("rolecast.dialing._STRANGERS_WITHIN_S", PATIENCE_S)
    def test_behind_a_balancer_it_looks_for_its_former_node(self):
        self.node.hellos_to_send = [{"node": name} for name in "abca"]
        self.node.on("GET /v1/roles", BreakOff(), document({"roles": []}))
        self.connect(self.node.url, patience=PATIENCE_S).roles()
        self.assertEqual((len(self.node.hellos), self.node.hellos_to_send), (4, []))
        eventually(lambda: self.node.peers[3]._calls)

    @mock.patch("rolecast.dialing._STRANGERS_WITHIN_S", PATIENCE_S)
    def test_the_more_nodes_a_balancer_has_the_longer_it_looks(self):
        for node, names in ((self.node, "a" + "bcdef" * 3 + "a"), (self.other, "a" + "b" * 7)):
            node.hellos_to_send = [{"node": name} for name in names]
            node.on("GET /v1/roles", BreakOff(), document({"roles": []}))
            self.connect(node.url, patience=PATIENCE_S).roles()
            self.assertEqual(len(node.hellos), len(names))

    @mock.patch("rolecast.dialing._FORMER_WITHIN_S", PATIENCE_S)
    def test_a_job_waits_for_its_node_although_another_one_answers(self):
        self.node.on(CONNECT, None, page(502), page(502), None)
        self.node.on(WORK, Feed(job(1)), Feed())
        self.node.on("POST /v1/jobs/1/alive", Stream([]))
        self.node.on("POST /v1/jobs/1/done", BreakOff(), Respond(204))
        mesh = self.connect([self.node.url, self.other.url], patience=PATIENCE_S)
        mesh.work("q", lambda _: mesh._workers.drain(), alive=600)
        self.assertEqual((len(self.node.of("POST /v1/jobs/1/done")), self.other.hellos), (2, []))

    def test_a_proxy_without_a_route_for_websocket_gets_plain_http(self):
        self.node.on(CONNECT, page(404), None, page(404), None)
        self.assertEqual(self.connect(self.node.url, patience=0).node()["node"], self.node.url)

    @mock.patch("rolecast.transports.HAS_WEBSOCKETS", False)
    @mock.patch("rolecast.transports._BUFFERED_AFTER_S", 0.01)
    def test_behind_a_proxy_that_buffers_it_sends_and_says_why_it_cannot_listen(self):
        self.node.buffers = True
        self.node._answers.clear()
        self.node.on("GET /v1/node", page(200, b"{}"))
        self.node.on(SEND, page(200, SENT.body))
        mesh = self.connect(self.node.url)
        self.assertEqual(mesh.send("chat", "x").id, "a")
        with self.assertRaisesRegex(NotSent, "buffers"):
            mesh.listen("chat")

    @mock.patch("rolecast.transports.HAS_WEBSOCKETS", False)
    @mock.patch("rolecast.transports._BUFFERED_AFTER_S", 0.01)
    def test_behind_a_proxy_that_buffers_a_long_payload_does_not_wait_for_ever(self):
        self.node.buffers = True
        self.node._answers.clear()
        self.node.on("GET /v1/node", page(200, b"{}"))
        mesh = self.connect(self.node.url)
        with (
            mock.patch("rolecast.detached._SILENCE_MAX_S", 0.05),
            mock.patch("rolecast.detached.Detached._write"),
            self.assertRaises(MayHaveArrived),
        ):
            mesh.send("chat", bytes(40_000))

    def test_clients_use_the_first_address_unless_they_shuffle(self):
        urls = [self.node.url, self.other.url]
        for shuffle, expected in ((False, urls[:1]), (True, urls)):
            used = {self.connect(urls, shuffle=shuffle).node()["node"] for _ in range(25)}
            self.assertEqual(used, set(expected))

    @mock.patch("rolecast.dialing._NEXT_ADDRESS_AFTER_S", 2 * PATIENCE_S)
    def test_a_silent_address_does_not_delay_the_move_from_a_node_that_stops(self):
        with socket.create_server(("127.0.0.1", 0)) as silent:
            silent_url = f"http://127.0.0.1:{silent.getsockname()[1]}"
            mesh = self.connect([self.node.url, silent_url, self.other.url])
            mesh.node()
            self.node.peers[0].send(frames.HELLO, 0, b'{"stopping": true}')
            eventually(lambda: mesh.node()["node"] == self.other.url, within=PATIENCE_S / 4)

    def test_each_address_of_a_name_is_tried(self):
        self.node.on(CONNECT, page(503))
        places = [
            socket.getaddrinfo("127.0.0.1", node.port, 0, socket.SOCK_STREAM)[0]
            for node in (self.node, self.other)
        ]
        with mock.patch("_socket.getaddrinfo", return_value=places):
            self.assertEqual(self.connect(self.node.url).node()["node"], self.other.url)

    @mock.patch("rolecast.retry._MOVES_WITHIN_S", PATIENCE_S)
    def test_a_job_ends_at_its_stopping_node_while_its_worker_moves_on(self):
        self.node.on(WORK, Feed(Stream([job(1), problem(503, "closed")])), problem(503, "closed"))
        self.node.on("POST /v1/jobs/1/alive", Stream([]))
        self.node.on("POST /v1/jobs/1/done", Respond(204))
        self.other.on(WORK, Feed(problem(401, "unauthorized")))
        mesh = self.connect(f"{self.node.url}, {self.other.url}")
        with self.assertNoLogs("rolecast"), self.assertRaises(NotSent):
            mesh.work("q", lambda _: self.other.wait_for(WORK).method)
        self.assertEqual(len(self.node.of("POST /v1/jobs/1/done")), 1)
        self.assertEqual(self.node.of("DELETE /v1/feeds/9"), [])

    def test_a_send_that_may_have_arrived_once_is_never_reported_as_not_sent(self):
        self.node.on(SEND, BreakOff(), problem(507, "full"))
        with self.assertRaises(MayHaveArrived):
            self.connect(self.node.url, patience=PATIENCE_S).send("chat", "x", keep=60, id="a")
        self.assertEqual(len(self.node.of(SEND)), 2)

    def test_the_options_of_tokens_and_purges_reach_the_node(self):
        self.node.on("POST /v1/tokens", document({"token": "t", "expires_unix_ms": 0}))
        self.node.on("POST /v1/kept/q/purge", document({"purged": 1}))
        mesh = self.connect(self.node.url)
        mesh.visitor_token(["a"], send=["b"], send_rate="10/s")
        mesh.kept("q").purge(finished=True)
        token, purge = self.node.requests
        self.assertEqual(
            json.loads(token.body), {"subscribe": ["a"], "send": ["b"], "send_rate": "10/s"}
        )
        self.assertEqual(purge.query, {"finished": "true"})


class AioConnecting(Connecting):
    is_aio = True

    @mock.patch("rolecast.transports.HAS_WEBSOCKETS", False)
    def test_calls_share_shorter_posts_if_a_proxy_limits_their_length(self):
        async def main():
            async with aio.Mesh(self.node.url) as mesh:
                await asyncio.gather(*(mesh.send("chat", f"{n:500}") for n in range(40)))

        self.node.post_bytes_max = 2000
        self.node.on(SEND, SENT)
        on_loop(main)
        self.assertEqual([int(send.body) for send in self.node.of(SEND)], list(range(40)))
        self.assertEqual(len(self.node.hellos), 1)

    def test_a_message_that_was_overtaken_is_not_repeated(self):
        async def main():
            async with aio.Mesh(self.node.url, patience=PATIENCE_S) as mesh:
                sends = [mesh.send("chat", text) for text in "ab"]
                return await asyncio.gather(*sends, return_exceptions=True)

        def refuse_once_overtaken(call):
            self.node.wait_for(SEND, 2)
            problem(503, "no-holder").send(call)

        self.node.on(SEND, SimpleNamespace(send=refuse_once_overtaken), SENT)
        first, second = on_loop(main)
        self.assertEqual((first.type, second.id, len(self.node.of(SEND))), ("no-holder", "a", 2))

    @mock.patch("rolecast.driver.SILENT_MAX_S", 10 * PATIENCE_S)
    def test_sends_that_wait_for_a_connection_do_not_overtake_those_that_are_repeated(self):
        async def main():
            async with aio.Mesh([self.node.url, self.other.url]) as mesh:

                def start(texts):
                    sends = [mesh.send("chat", text, keep=60, id=text) for text in texts]
                    return list(map(asyncio.create_task, sends))

                written = start("ab")
                await asyncio.to_thread(self.node.wait_for, SEND, 2)
                self.node.peers[0].is_silent = True
                self.stall(mesh, 9)
                await asyncio.gather(*written, *start("cd"))

        self.node.on(SEND, Stream([]))
        self.other.on(SEND, SENT)
        on_loop(main)
        self.assertEqual(b"".join(send.body for send in self.other.of(SEND)), b"abcd")

    def test_loops_that_follow_each_other_share_the_connection(self):
        self.node.on(SEND, SENT)
        mesh = aio.Mesh(self.node.url)
        for _ in range(3):
            asyncio.run(mesh.send("chat", "x"))
        self.assertEqual(len(self.node.hellos), 1)


class Sharing(NodeCase):
    def setUp(self):
        super().setUp()
        self.node.on(SEND, SENT)

    def test_a_mesh_that_is_dropped_leaves_no_thread_and_no_descriptor(self):
        gc.disable()
        self.addCleanup(gc.enable)
        threads, descriptors = set(threading.enumerate()), len(os.listdir("/dev/fd"))
        for _ in range(20):
            Mesh(self.node.url).send("chat", "x")
        eventually(lambda: set(threading.enumerate()) <= threads)
        eventually(lambda: len(os.listdir("/dev/fd")) <= descriptors)

    def test_under_eventlet_its_sockets_are_those_that_yield(self):
        patcher = mock.Mock(is_monkey_patched=lambda _: True)
        with (
            mock.patch.dict("sys.modules", {"eventlet.patcher": patcher}),
            mock.patch("socket.getaddrinfo", wraps=socket.getaddrinfo) as resolve,
        ):
            self.mesh.send("chat", "x")
        resolve.assert_called()
        self.assertIsInstance(self.mesh._blocking.driver.websocket.channel.sock, socket.socket)

    def test_a_signal_handler_can_send_in_the_middle_of_a_call(self):
        sent = []

        def on_alarm(*_):
            sent.append(self.mesh.send("chat", "from the handler"))
            signal.setitimer(signal.ITIMER_REAL, 0.0003 if len(sent) < 100 else 0)

        self.addCleanup(signal.signal, signal.SIGALRM, signal.signal(signal.SIGALRM, on_alarm))
        on_alarm()
        while len(sent) < 100:
            self.mesh.send("chat", "x")
        self.assertEqual(len(self.node.hellos), 1)

    def test_a_log_handler_can_send(self):
        handler = logging.Handler()
        handler.emit = lambda record: self.mesh.send("chat", record.getMessage())
        logging.getLogger("rolecast").addHandler(handler)
        self.addCleanup(logging.getLogger("rolecast").removeHandler, handler)
        self.node.on(READ, problem(503, "busy"), Stream([event("holding", 1)]))
        with self.mesh.listen("chat"):
            self.assertIn(b"waits for its node", self.node.wait_for(SEND).body)
