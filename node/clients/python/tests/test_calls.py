"""Sending, asking and looking: what goes out, what comes back, and what is sent twice."""

import io
import os
import pickle
import socket
import threading
import time
import unittest

from rolecast import MayHaveArrived, Mesh, NotSent, Unreachable
from rolecast.connection import Address

from .case import NodeCase
from .mock_node import BreakOff, Early, MockNode, Respond, document, problem

SEND = "POST /v1/roles/chat/messages"
ASK = "POST /v1/roles/db%3Amaster/requests"


class Calls(NodeCase):
    def test_a_message_goes_to_every_holder_or_to_one(self):
        self.node.on(SEND, document({"id": "a1", "holders": 3}), document({"id": "b", "node": "f"}))
        sent = self.mesh.send("chat", "größe")
        self.assertEqual((sent.id, sent.holders, sent.node), ("a1", 3, None))
        request = self.node.of(SEND)[0]
        self.assertEqual(request.body, "größe".encode())
        self.assertEqual(request.query, {"timeout": "5.000"})
        sent = self.mesh.send("chat", b"\0", to="one", timeout=0.25)
        self.assertEqual((sent.holders, sent.node), (1, "f"))
        self.assertEqual(self.node.of(SEND)[1].query, {"to": "one", "timeout": "0.250"})

    def test_a_request_brings_bytes_and_says_whose(self):
        self.node.on(ASK, Respond(body=b"42", headers={"Rolecast-Node": "ab"}))
        reply = self.mesh.request("db:master", "read 17")
        self.assertEqual((reply.payload, reply.text, reply.node), (b"42", "42", "ab"))

    def test_names_are_escaped(self):
        for role, path in [("a/b?c", "a%2Fb%3Fc"), ("ü 1%", "%C3%BC%201%25"), ("*", "%2A")]:
            with self.subTest(role):
                self.node.on(f"POST /v1/roles/{path}/requests", Respond(body=b"yes"))
                self.assertEqual(self.mesh.request(role, b"").payload, b"yes")
        with self.assertRaises(ValueError):
            self.mesh.send("", b"")

    def test_large_payloads_files_and_pipes_come_whole(self):
        self.node.on(ASK, Respond(body=b"x" * (8 << 20)))
        data = os.urandom(1 << 20) * 8
        file = io.BytesIO(b"not this" + data)
        file.seek(8)
        read_end, write_end = os.pipe()
        with os.fdopen(read_end, "rb") as pipe:
            with os.fdopen(write_end, "wb") as writer:
                writer.write(b"from a pipe")
            payloads = [data, bytearray(data), memoryview(data), file, pipe]
            for payload in payloads:
                self.assertEqual(len(self.mesh.request("db:master", payload).payload), 8 << 20)
        bodies = [request.body for request in self.node.of(ASK)]
        self.assertEqual(bodies, [data] * 4 + [b"from a pipe"])
        with self.assertRaises(TypeError):
            self.mesh.request("db:master", io.StringIO("text"))
        with self.assertRaises(TypeError):
            self.mesh.request("db:master", 42)

    def test_what_has_not_arrived_is_sent_again(self):
        self.node.on(SEND, problem(503, "no-holder"), document({"id": "a", "holders": 1}))
        self.assertEqual(self.mesh.send("chat", io.BytesIO(b"hello")).id, "a")
        self.assertEqual([request.body for request in self.node.of(SEND)], [b"hello"] * 2)

    def test_what_may_have_arrived_is_not_sent_again(self):
        for answer, name in [
            (problem(504, "no-answer", True), "no-answer"),
            (BreakOff(), "cut-off"),
        ]:
            with self.subTest(name):
                node = MockNode()
                self.addCleanup(node.close)
                node.on(SEND, answer)
                with Mesh(node.url) as mesh, self.assertRaises(MayHaveArrived) as caught:
                    mesh.send("chat", b"hello")
                self.assertEqual(caught.exception.type, name)
                self.assertTrue(caught.exception.may_have_arrived)
                self.assertEqual(len(node.requests), 1)

    def test_what_is_wrong_in_itself_is_not_sent_again(self):
        self.node.on(SEND, problem(413, "too-large"))
        with self.assertRaises(NotSent) as caught:
            self.mesh.send("chat", b"hello")
        error = pickle.loads(pickle.dumps(caught.exception))
        self.assertEqual((error.status, error.type), (413, "too-large"))
        self.assertEqual((error.detail, str(error)), ("it is too-large", "it is too-large"))
        self.assertFalse(error.may_have_arrived)
        self.assertEqual(len(self.node.requests), 1)

    def test_an_answer_before_the_end_of_the_body_is_read(self):
        self.node.on(ASK, Early(problem(413, "too-large")))
        with self.assertRaises(NotSent) as caught:
            self.mesh.request("db:master", bytes(32 << 20))
        self.assertEqual(caught.exception.type, "too-large")

    def test_patience_ends(self):
        self.node.on(SEND, problem(503, "no-holder"))
        with Mesh(self.node.url, patience=0.3) as mesh, self.assertRaises(NotSent):
            mesh.send("chat", b"hello")
        self.assertIn(len(self.node.requests), (2, 3, 4))
        with Mesh(self.node.url, patience=0) as mesh, self.assertRaises(NotSent):
            mesh.send("chat", b"hello")

    def test_a_node_that_is_not_there_is_named_with_its_cure(self):
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        with self.assertRaises(Unreachable) as caught:
            Mesh(f"http://127.0.0.1:{port}", patience=0).members()
        self.assertIn(f"rolecast node --http 127.0.0.1:{port}", str(caught.exception))

    def test_a_node_that_comes_a_moment_later_is_waited_for(self):
        port = self.node.port
        self.node.close()
        nodes = []

        def start():
            time.sleep(0.15)
            nodes.append(MockNode(port))
            nodes[0].on("GET /v1/members", document({"members": [{"node": "a"}]}))

        thread = threading.Thread(target=start)
        thread.start()
        try:
            self.assertEqual(self.mesh.members(), [{"node": "a"}])
        finally:
            thread.join()
            nodes[0].close()

    def test_lists_and_the_token(self):
        with Mesh(self.node.url, token="open sesame\n") as mesh:
            for what in ["members", "roles", "queues", "electors", "owners", "revocations"]:
                self.node.on(f"GET /v1/{what}", document({what: [{"a": 1}]}))
                self.assertEqual(getattr(mesh, what)(), [{"a": 1}])
            self.node.on("POST /v1/electors/recover", document({"seats": [1]}))
            self.assertEqual(mesh.recover_electors(), [1])
            self.node.on("POST /v1/revocations/ab", document({"unconfirmed": ["f"]}))
            self.assertEqual(mesh.revoke("ab"), ["f"])
            self.node.on("GET /v1/node", document({"node": "f"}))
            self.assertEqual(mesh.node(), {"node": "f"})
        for request in self.node.requests:
            self.assertEqual(request.headers["Authorization"], "Bearer open sesame")

    def test_what_is_no_node_is_told_apart(self):
        self.node.on("GET /v1/members", Respond(body=b"<html>"))
        self.node.on("GET /v1/roles", Respond(404, b"<html>no such page"))
        for look in [self.mesh.members, self.mesh.roles]:
            with self.assertRaisesRegex(Exception, "no Rolecast node|not a node's"):
                look()

    def test_threads_share_a_mesh(self):
        self.node.on(ASK, Respond(body=b"42"))
        replies = []

        def ask():
            replies.extend(self.mesh.request("db:master", b"?").payload for _ in range(20))

        threads = [threading.Thread(target=ask) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        self.assertEqual(replies, [b"42"] * 80)


class Addresses(unittest.TestCase):
    def test_addresses(self):
        for url, shown in [
            ("http://127.0.0.1:7480", "http://127.0.0.1:7480"),
            ("localhost:7480/", "http://localhost:7480"),
            ("https://[::1]:7480/mesh/", "https://[::1]:7480/mesh"),
            ("https://node.example", "https://node.example:443"),
        ]:
            self.assertEqual(str(Address(url)), shown)
        for wrong in ["", "http://", "ftp://a", "http://me:secret@a", "http://a?b", "http://a:x"]:
            with self.subTest(wrong), self.assertRaises(ValueError):
                Address(wrong)
