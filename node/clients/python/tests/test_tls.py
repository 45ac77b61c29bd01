"""HTTPS, with a certificate made for the test."""

import ssl
import subprocess
import tempfile
import threading
import unittest
from pathlib import Path

from rolecast import Mesh, NotSent

from .mock_node import MockNode, Respond, Stream, document, event


def tls_node(test: unittest.TestCase, name: str) -> tuple[MockNode, ssl.SSLContext]:
    """Start a node with a certificate for a name such as `IP:127.0.0.1`; the context trusts it."""
    with tempfile.TemporaryDirectory() as folder:
        key, cert = Path(folder) / "key.pem", Path(folder) / "cert.pem"
        make = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -days 2"
        names = ["-subj", "/CN=node", "-addext", f"subjectAltName={name}"]
        files = ["-keyout", key, "-out", cert]
        subprocess.run([*make.split(), *names, *files], check=True, capture_output=True)
        server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        server.load_cert_chain(cert, key)
        node = MockNode(tls=server)
        test.addCleanup(node.close)
        return node, ssl.create_default_context(cafile=cert)


class Tls(unittest.TestCase):
    def setUp(self):
        self.node, self.tls = tls_node(self, "IP:127.0.0.1")

    def test_calls_and_streams_are_encrypted(self):
        self.node.on("GET /v1/roles", document({"roles": []}))
        self.node.on("POST /v1/roles/chat/requests", Respond(body=bytes(1 << 20)))
        self.node.on("GET /v1/roles/chat/messages", Stream([event("message", "1", payload="x")]))
        with Mesh(self.node.url, tls=self.tls) as mesh:
            self.assertEqual(mesh.roles(), [])
            self.assertEqual(mesh.request("chat", bytes(1 << 20)).payload, bytes(1 << 20))
            messages = mesh.listen("chat")
            self.assertEqual(next(messages).text, "x")
            threading.Timer(0.05, messages.close).start()
            self.assertEqual(list(messages), [])

    def test_a_foreign_certificate_is_refused_with_advice(self):
        with self.assertRaises(NotSent) as caught:
            Mesh(self.node.url).roles()
        self.assertEqual(caught.exception.type, "certificate")
        self.assertIn("cafile", caught.exception.detail)
