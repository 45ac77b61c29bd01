"""The client in a network whose only way out is a forward proxy, and its requests beside urllib's."""

import _socket
import base64
import contextlib
import os
import socket
import socketserver
import threading
import unittest
import urllib.request
from unittest import mock
from urllib.parse import urlsplit

from rolecast import NotSent, Unreachable, frames
from rolecast.address import Address
from rolecast.channel import Channel
from rolecast.dialing import _OTHER_ROUTE_WITHIN_S
from rolecast.proxies import proxy_for

from .clients import ClientCase
from .harness import PATIENCE_S, eventually
from .mock_node import CONNECT, MockNode, document, page, problem
from .test_tls import tls_node

NODE = "GET /v1/node"
CREDENTIALS = "Basic " + base64.b64encode(b"ada:p@ss/word").decode()


class ForwardProxy(socketserver.ThreadingTCPServer):
    """Knows every host as 127.0.0.1. It answers the methods in `refusals` with their status."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Forwarder)
        self.url = f"http://ada:p%40ss/word@127.0.0.1:{self.server_address[1]}"
        self.heads: list[list[str]] = []
        self.refusals: dict[str, int] = {}
        threading.Thread(target=self.serve_forever, args=(0.01,)).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def lines(self) -> list[str]:
        return [head[0].removesuffix(" HTTP/1.1") for head in self.heads]

    def handle_error(self, *_: object) -> None:
        """Clients may go at any time."""


class _Forwarder(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        received = b""
        while b"\r\n\r\n" not in received:
            received += (data := self.request.recv(1 << 16))
            if not data:
                return
        self.server.heads.append(head := received.split(b"\r\n\r\n")[0].decode().split("\r\n"))
        method, target, _ = head[0].split()
        if status := self.server.refusals.get(method):
            self.request.sendall(page(status).data)
            return
        port = urlsplit(f"//{target}" if method == "CONNECT" else target).port
        with socket.create_connection(("127.0.0.1", port)) as node:
            if method == "CONNECT":
                self.request.sendall(b"HTTP/1.1 200 Connection established\r\n\r\n")
            else:
                node.sendall(received)
            threading.Thread(target=_copy, args=(self.request, node), daemon=True).start()
            _copy(node, self.request)


def _copy(source: socket.socket, sink: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)


class Proxies(ClientCase):
    """Names under `.test` do not resolve, and 192.0.2.1 is refused before any packet is sent."""

    def setUp(self) -> None:
        self.proxy = ForwardProxy()
        self.addCleanup(self.proxy.close)
        self.node = self.new_node()
        self.url = f"http://node.test:{self.node.port}"
        self.direct_tries = 0
        self.names = {"own-name": "127.0.0.1"}
        resolve, connect = _socket.getaddrinfo, Channel._connect

        def getaddrinfo(host: str, *rest: int) -> list:
            host = self.names.get(host, host)
            if host.endswith(".test"):
                self.direct_tries += 1
                raise socket.gaierror("unknown name")
            return resolve(host, *rest)

        def connect_on_loopback(channel: Channel, within: float) -> None:
            if channel.address.place[4][0] != "127.0.0.1":
                raise ConnectionRefusedError("refused")
            self.latest_try = (channel.address.proxy, within)
            connect(channel, within)

        variables = {"http_proxy": self.proxy.url, "HTTPS_PROXY": self.proxy.url}
        for patch in (
            mock.patch.dict(os.environ, {"PATH": os.environ["PATH"], **variables}, clear=True),
            mock.patch("_socket.getaddrinfo", getaddrinfo),
            mock.patch.object(Channel, "_connect", connect_on_loopback),
        ):
            patch.start()
            self.addCleanup(patch.stop)

    def new_node(self) -> MockNode:
        node = MockNode()
        self.addCleanup(node.close)
        node.on(NODE, document({"node": node.port}))
        return node

    def failure(self, url: str, **options: object) -> NotSent:
        with self.assertRaises(NotSent) as caught:
            self.connect(url, patience=0, **options).node()
        return caught.exception

    def test_the_proxy_is_used_when_the_direct_connection_fails(self) -> None:
        self.node.on(CONNECT, None)
        for host in ("node.test", "192.0.2.1"):
            authority = f"{host}:{self.node.port}"
            self.assertEqual(self.connect(authority, token="t").node(), {"node": self.node.port})
            fields = [f"Host: {authority}", f"Proxy-Authorization: {CREDENTIALS}"]
            self.assertEqual(self.proxy.heads.pop(), [f"CONNECT {authority} HTTP/1.1", *fields])
            self.assertNotIn("Proxy-Authorization", self.node.of(CONNECT)[-1].headers)

    def test_https_passes_through_a_tunnel_and_checks_the_name_of_the_node(self) -> None:
        node, tls = tls_node(self, "DNS:node.test")
        node.on(NODE, document({}))
        self.assertEqual(self.connect(f"https://node.test:{node.port}", tls=tls).node(), {})
        self.assertEqual(self.proxy.lines(), [f"CONNECT node.test:{node.port}"])
        error = self.failure(f"https://other.test:{node.port}", tls=tls, proxy=True)
        self.assertEqual(error.type, "certificate")

    def test_without_a_tunnel_plain_http_is_forwarded(self) -> None:
        self.proxy.refusals["CONNECT"] = 403
        self.assertEqual(self.connect(self.url).node(), {"node": self.node.port})
        expected = [f"{method} {self.url}/v1/connection" for method in ("GET", "POST")]
        self.assertEqual(self.proxy.lines()[1:3], expected)
        for head in self.proxy.heads:
            self.assertIn(f"Proxy-Authorization: {CREDENTIALS}", head)

    def test_when_asked_it_tries_no_direct_connection(self) -> None:
        for url in (self.url, self.node.url):
            self.connect(url, proxy=True).node()
        self.assertEqual((len(self.proxy.heads), self.direct_tries), (2, 0))
        self.proxy.refusals = {"CONNECT": 403, "GET": 403}
        self.assertIn("status 403", self.failure(self.node.url, proxy=True).detail)

    def test_a_node_that_can_be_reached_directly_comes_first(self) -> None:
        other = self.new_node()
        self.assertEqual(self.connect([self.url, other.url]).node(), {"node": other.port})
        self.assertEqual(self.proxy.heads, [])

    def test_loopback_and_exempt_nodes_never_go_to_the_proxy(self) -> None:
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            for host in ("127.0.0.1", "localhost", "own-name", "[::1]", "0.0.0.0"):
                self.failure(f"{host}:{closed.getsockname()[1]}")
        self.failure(self.url, proxy=False)
        os.environ["no_proxy"] = "example.com, .test"
        self.failure(self.url)
        self.failure(self.url, proxy=True)
        self.assertEqual(self.proxy.heads, [])

    def test_no_proxy_takes_addresses_and_networks(self) -> None:
        os.environ["no_proxy"] = "example.com, ::1, 10.0.0.0/8,fd00::/8"
        for exempt in ("[::1]:7480", "10.1.2.3:7480", "[fd00::7]"):
            self.assertIsNone(proxy_for("http", exempt), exempt)
        self.assertIsNotNone(proxy_for("http", "11.0.0.1:7480"))

    def test_a_refusal_by_the_proxy_is_named_and_temporary(self) -> None:
        for scheme, status in [("http", 401), ("http", 403), ("http", 503), ("https", 407)]:
            self.proxy.refusals = {"CONNECT": status, "GET": status}
            error = self.failure(f"{scheme}://node.test")
            self.assertIsInstance(error, Unreachable)
            self.assertTrue(error.is_temporary)
            self.assertRegex(error.detail, f"unknown name.*{scheme}_proxy.*status {status}")
            self.assertNotIn("word", error.detail)

    def test_a_wrong_token_is_reported_through_the_proxy(self) -> None:
        refusal = (frames.CLOSE, 0, problem(401, "unauthorized").body)
        with mock.patch("tests.mock_node._Peer.receive", lambda peer, _: peer.send(*refusal)):
            self.assertEqual(self.failure(self.url).status, 401)

    def test_after_one_route_has_worked_the_other_is_tried_briefly(self) -> None:
        mesh = self.connect(f"moved.test:{self.node.port}", patience=PATIENCE_S)
        mesh.node()
        self.names["moved.test"] = "127.0.0.1"
        self.proxy.refusals = {"CONNECT": 503, "GET": 503}
        self.node.cut()
        eventually(lambda: mesh.node() and len(self.node.hellos) > 1)
        self.assertEqual(self.latest_try, (None, _OTHER_ROUTE_WITHIN_S))

    def test_after_the_proxy_has_worked_it_comes_first_for_every_node(self) -> None:
        other = self.new_node()
        mesh = self.connect([self.url, f"other.test:{other.port}"], patience=PATIENCE_S)
        mesh.node()
        self.direct_tries = 0
        self.node.close()
        eventually(lambda: mesh.node() == {"node": other.port})
        self.assertEqual(self.direct_tries, 0)

    def test_an_unusable_proxy_fails_only_a_program_that_needs_it(self) -> None:
        for value in ("socks5://ada:word@proxy.test", "http://proxy.test:word", "http://"):
            os.environ["http_proxy"] = value
            self.connect(f"own-name:{self.node.port}").node()
            self.assertIn("http_proxy is no address", detail := self.failure(self.url).detail)
            self.assertNotIn("word", detail)
            with self.assertRaisesRegex(ValueError, "http_proxy is no address"):
                self.connect(self.url, proxy=True)
        with self.assertRaises(TypeError):
            self.connect(self.url, proxy=self.proxy.url)

    def test_requests_look_like_those_of_urllib(self) -> None:
        self.proxy.refusals = {"CONNECT": 403, "GET": 403}
        for url in ("node.test", "node.test:443", "node.test:7480/mesh", "[2001:db8::1]"):
            self.failure(url, proxy=True)
            with self.assertRaises(urllib.request.HTTPError) as caught:
                urllib.request.build_opener().open(f"http://{url}/v1/connection")
            caught.exception.close()
            own, urllibs = (
                {line for line in head if not line.startswith(("User-Agent", "Connection"))}
                for head in self.proxy.heads[-2:]
            )
            self.assertEqual(own, urllibs)


class Hosts(unittest.TestCase):
    def test_a_host_is_named_as_http_client_names_it(self) -> None:
        for url, host in [
            ("https://node.test:443", "node.test"),
            ("https://node.test:80", "node.test:80"),
            ("http://[fe80::1%25eth0]:7480", "[fe80::1]:7480"),
            ("http://knoten.bücher:7480", "knoten.xn--bcher-kva:7480"),
        ]:
            self.assertEqual(Address(url).http_host(), host)
