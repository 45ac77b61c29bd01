"""A node that answers as a test tells it to, on a port of its own."""

import contextlib
import json
import socket
import struct
import threading
from collections import defaultdict, deque
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

from websockets.frames import Opcode
from websockets.protocol import SERVER, Protocol
from websockets.utils import accept_key

from .harness import PATIENCE_S

HELLO, CALL, RESPONSE, BATCH, CONTINUATION, CANCEL, CREDIT, PING, PONG = range(1, 10)
MORE = 128
CONNECT = "GET /v1/connection"


@dataclass
class Request:
    method: str
    path: str
    query: dict
    headers: dict
    body: bytes = b""
    credit: int = 0


@dataclass
class Respond:
    """An answer in one piece."""

    status: int = 200
    body: bytes = b""
    headers: dict = field(default_factory=dict)

    def send(self, call):
        lines = [str(self.status), *(f"{name}: {value}" for name, value in self.headers.items())]
        call.send(RESPONSE, "\n".join([*lines, "", ""]).encode() + self.body)


@dataclass
class Stream:
    """Batches, each a list of events; then the connection breaks, or the stream stays open."""

    batches: list
    stays: bool = True

    def send(self, call):
        for batch in self.batches:
            if isinstance(batch, list):
                call.send_batch(batch)
            else:
                batch.send(call)
        if not self.stays:
            call.peer.cut()


class Feed:
    """A worker's stream, which sends the next event or answer for each slot."""

    def __init__(self, *answers, feed=9):
        self.answers = answers
        self.greeting = event("working", feed=feed)

    def send(self, call):
        call.send_batch(self.greeting)
        for answer in self.answers:
            if not isinstance(answer, list) or answer[0]["event"] == "job":
                call.slots.acquire()
            Stream([answer]).send(call)


@dataclass
class Early:
    """An answer that does not wait for the body."""

    answer: Respond

    def send(self, call):
        self.answer.send(call)


class BreakOff:
    """The end of the connection instead of an answer."""

    def send(self, call):
        call.peer.cut()


@dataclass
class Unfinished:
    """The beginning of an answer, which the node then cancels, or with which the connection ends."""

    kind: int = RESPONSE
    content: bytes = b"200\n\nab"
    cuts: bool = False

    def send(self, call):
        call.peer.send(self.kind | MORE, call.number, self.content)
        call.peer.cut() if self.cuts else call.peer.send(CANCEL, call.number)


@dataclass
class Raw:
    """For an HTTP request: bytes, written one by one, and then the end of the connection."""

    data: bytes


def page(status, body=b"<html>", kind="text/html"):
    head = f"HTTP/1.0 {status} \r\nContent-Type: {kind}\r\n\r\n"
    return Raw(head.encode() + body)


def problem_page(status, name):
    return page(status, problem(status, name).body, "application/problem+json")


def document(data, status=200):
    return Respond(status, json.dumps(data).encode(), {"Content-Type": "application/json"})


def problem(status, name, may_have_arrived=False):
    data = {
        "type": f"urn:rolecast:{name}",
        "title": name,
        "status": status,
        "detail": f"it is {name}",
        "may_have_arrived": may_have_arrived,
    }
    return Respond(status, json.dumps(data).encode(), {"Content-Type": "application/problem+json"})


def event(name, id=None, **data):
    """A batch of one event. Batches can be added."""
    return [{"event": name, **({} if id is None else {"id": str(id)}), **data}]


def together(batches):
    return [item for batch in batches for item in batch]


def job(number, payload=b"photo", attempt=1, **data):
    return event("job", job=number, attempt=attempt, payload=payload, **data)


class MockNode:
    """Answers each request with the next answer for its method and path, and the last one for ever.

    A request is a call on a connection, or an HTTP request whose answer is `Raw`.
    """

    def __init__(self, port=0, tls=None):
        self.requests = []
        self.hellos = []
        self.peers = []
        self.upgrades = True
        self.buffers = False
        self.post_bytes_max = 1 << 20
        self.hello = {}
        self.hellos_to_send = []
        self._answers = defaultdict(deque)
        self._changed = threading.Condition()
        self._server = _Server(("127.0.0.1", port), _Handler)
        self._server.node = self
        self.port = self._server.server_address[1]
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{self.port}"
        if tls:
            self._server.socket = tls.wrap_socket(self._server.socket, server_side=True)
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self._thread.start()

    def on(self, request, *answers):
        """Answer `POST /v1/..` with these."""
        self._answers[request].extend(answers)

    def close(self):
        self._server.shutdown()
        self.cut()
        self._server.server_close()
        self._thread.join()

    def cut(self):
        for peer in self.peers:
            peer.cut()

    def has_answer(self, request):
        return bool(self._answers[request])

    def of(self, request):
        """Give the requests of a method and path."""
        return [r for r in self.requests if f"{r.method} {r.path}" == request]

    def wait_for(self, request, count=1):
        """Wait until so many have come, and give the last one."""
        with self._changed:
            came = self._changed.wait_for(
                lambda: len(self.of(request)) >= count, timeout=PATIENCE_S
            )
        assert came, f"{request} came {len(self.of(request))} times, and not {count}"
        return self.of(request)[count - 1]

    def answer(self, request):
        with self._changed:
            self.requests.append(request)
            self._changed.notify_all()
            answers = self._answers[f"{request.method} {request.path}"]
            if not answers:
                return problem(404, "not-found")
            return answers.popleft() if len(answers) > 1 else answers[0]


class _Server(ThreadingHTTPServer):
    daemon_threads = True

    def handle_error(self, request, client_address):
        """Clients may go at any time."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def _handle(self):
        node, parts = self.server.node, urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = Request(self.command, parts.path, {}, dict(self.headers), body)
        self.close_connection = True
        if node.has_answer(f"{self.command} {parts.path}") and (raw := node.answer(request)):
            for at in range(len(raw.data)):
                self.wfile.write(raw.data[at : at + 1])
        elif len(body) > node.post_bytes_max:
            self.wfile.write(page(413).data)
        elif self.command == "POST":
            node.peers[int(self.headers["Rolecast-Connection"])].receive(body)
            self.wfile.write(page(204, b"").data)
        elif node.buffers:
            self.rfile.read()
        elif "Sec-WebSocket-Key" not in self.headers:
            node.peers.append(peer := _Peer(self, None))
            key = node.peers.index(peer)
            self.wfile.write(b"HTTP/1.0 200 OK\r\nRolecast-Connection: %d\r\n\r\n" % key)
            self.rfile.read()
        elif node.upgrades:
            self._serve_websocket()
        else:
            self.wfile.write(problem_page(426, "no-upgrade").data)

    do_GET = do_POST = _handle  # noqa: N815

    def _serve_websocket(self):
        accept = accept_key(self.headers["Sec-WebSocket-Key"]).encode()
        self.wfile.write(b"HTTP/1.1 101 \r\nSec-WebSocket-Accept: %b\r\n\r\n" % accept)
        protocol = Protocol(SERVER)
        self.server.node.peers.append(peer := _Peer(self, protocol))
        while data := self.rfile.read1(1 << 16):
            protocol.receive_data(data)
            for message in protocol.events_received():
                assert message.opcode is Opcode.BINARY
                peer.receive(bytes(message.data))
        peer.has_left = True

    def log_message(self, *_):
        pass


class _Peer:
    """A client's connection."""

    def __init__(self, handler, protocol):
        self.node = handler.server.node
        self.has_left = self.is_silent = False
        self._sock = handler.connection
        self._protocol = protocol
        self._writing = threading.Lock()
        self._calls = {}

    def send(self, kind, number, content=b""):
        data = struct.pack(">BII", kind, number, len(content)) + content
        with self._writing, contextlib.suppress(OSError):
            if self._protocol:
                self._protocol.send_binary(data)
                data = b"".join(self._protocol.data_to_send())
            self._sock.sendall(data)

    def cut(self):
        with contextlib.suppress(OSError):
            socket.socket.shutdown(self._sock, socket.SHUT_WR)

    def receive(self, message):
        while message and not self.is_silent:
            kind, number, length = struct.unpack_from(">BII", message)
            content, message = message[9 : 9 + length], message[9 + length :]
            if kind == HELLO:
                self.node.hellos.append(json.loads(content))
                planned = self.node.hellos_to_send
                hello = {"version": "0.2.0"} | (planned.pop(0) if planned else self.node.hello)
                self.send(HELLO, 0, json.dumps(hello).encode())
            elif kind == PING:
                self.send(PONG, number)
            elif kind & ~MORE == CALL:
                self._calls[number] = _Call(self, number, content, kind & MORE)
            elif kind & ~MORE == CONTINUATION:
                self._calls[number].add(content, kind & MORE)
            elif kind == CREDIT:
                self._calls[number].grant(*struct.unpack(">II", content))


class _Call:
    def __init__(self, peer, number, content, has_more):
        self.peer = peer
        self.number = number
        self.slots = threading.Semaphore(0)
        self.granted = 0
        head, _, body = content.partition(b"\n\n")
        first, *lines = head.decode().split("\n")
        method, target = first.split()
        parts = urlsplit(target)
        headers = dict(line.split(": ", 1) for line in lines)
        self._request = Request(method, parts.path, dict(parse_qsl(parts.query)), headers, body)
        self._pieces = [body]
        self._answer = peer.node.answer(self._request)
        if not has_more or isinstance(self._answer, Early):
            self._respond()

    def grant(self, size, slots):
        self._request.credit += size
        self.granted += slots
        if slots:
            self.slots.release(min(slots, 1000))

    def add(self, piece, has_more):
        self._pieces.append(piece)
        if not has_more:
            self._request.body = b"".join(self._pieces)
            self._respond()
        elif not isinstance(self._answer, Early):
            self.peer.send(CREDIT, self.number, struct.pack(">II", len(piece), 0))

    def send(self, kind, content):
        size = 1 << 16
        for at in range(0, len(content), size):
            more = MORE if at + size < len(content) else 0
            self.peer.send(
                (CONTINUATION if at else kind) | more, self.number, content[at : at + size]
            )

    def send_batch(self, events):
        items, payloads = [dict(item) for item in events], []
        for item in items:
            if (payload := item.get("payload")) is not None:
                payloads.append(payload.encode() if isinstance(payload, str) else payload)
                item["payload"] = len(payloads[-1])
        listed = json.dumps(items, ensure_ascii=False).encode()
        self.send(BATCH, b"".join([struct.pack(">I", len(listed)), listed, *payloads]))

    def _respond(self):
        threading.Thread(target=self._answer.send, args=(self,), daemon=True).start()
