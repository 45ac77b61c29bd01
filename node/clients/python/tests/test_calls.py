"""Sending, asking and looking: what goes out, what comes back, and what is sent twice."""

import io
import os
import pickle
import unittest

from rolecast import Mesh, NotSent, Sent, Unreachable
from rolecast.address import Address

from .case import NodeCase
from .harness import Lab
from .mock_node import (
    Respond,
    document,
    problem,
)

SEND = "POST /v1/roles/chat/messages"
ASK = "POST /v1/roles/db%3Amaster/requests"


class Calls(NodeCase):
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

    def test_a_result_of_a_batch_may_stand_for_many(self):
        runs = [{"id": "f/9", "holders": 1, "count": 2}, {"id": None, "holders": 0, "count": 2}]
        self.node.on(f"{SEND}/batch", document({"results": runs}))
        self.assertEqual(
            self.mesh.publish_many("chat", ["x"] * 4),
            [Sent("f/9", 1), Sent("f/10", 1), Sent(None, 0), Sent(None, 0)],
        )

    def test_what_has_not_arrived_is_sent_again(self):
        self.node.on(SEND, problem(503, "no-holder"), document({"id": "a", "holders": 1}))
        self.assertEqual(self.mesh.send("chat", io.BytesIO(b"hello")).id, "a")
        self.assertEqual([request.body for request in self.node.of(SEND)], [b"hello"] * 2)

    def test_what_is_wrong_in_itself_is_not_sent_again(self):
        self.node.on(SEND, problem(413, "too-large"))
        with self.assertRaises(NotSent) as caught:
            self.mesh.send("chat", b"hello")
        error = pickle.loads(pickle.dumps(caught.exception))
        self.assertEqual((error.status, error.type), (413, "too-large"))
        self.assertEqual((error.detail, str(error)), ("it is too-large", "it is too-large"))
        self.assertFalse(error.may_have_arrived)
        self.assertEqual(len(self.node.requests), 1)

    def test_a_node_that_is_not_there_is_named_with_its_cure(self):
        lab = Lab()
        self.addCleanup(lab.close)
        port = lab.port()
        with self.assertRaises(Unreachable) as caught:
            Mesh(f"http://127.0.0.1:{port}", patience=0).members()
        self.assertIn(f"rolecast node --http 127.0.0.1:{port}", str(caught.exception))

    def test_lists_and_the_token(self):
        with Mesh(self.node.url, token="open sesame\n") as mesh:
            for what in ["members", "roles", "queues", "electors", "owners", "revocations"]:
                self.node.on(f"GET /v1/{what}", document({what: [{"a": 1}]}))
                self.assertEqual(getattr(mesh, what)(), [{"a": 1}])
            self.node.on("POST /v1/electors/recover", document({"seats": [1]}))
            self.assertEqual(mesh.recover_electors(), [1])
            self.node.on("POST /v1/electors/resize", document({"seats": 3}))
            self.assertEqual(mesh.resize_electors(3), {"seats": 3})
            self.node.on("POST /v1/keepers/2/readmit", document({"node": "f"}))
            self.assertEqual(mesh.readmit_keeper(2), "f")
            self.node.on("POST /v1/revocations/ab", document({"unconfirmed": ["f"]}))
            self.assertEqual(mesh.revoke("ab"), ["f"])
            self.node.on("GET /v1/node", document({"node": "f"}))
            self.assertEqual(mesh.node(), {"node": "f"})
        self.assertEqual([hello["token"] for hello in self.node.hellos], ["open sesame"])

    def test_what_is_no_node_is_told_apart(self):
        self.node.on("GET /v1/members", Respond(body=b"<html>"))
        self.node.on("GET /v1/roles", Respond(404, b"<html>no such page"))
        for look in [self.mesh.members, self.mesh.roles]:
            with self.assertRaisesRegex(Exception, "no Rolecast node|not a node's"):
                look()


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
