"""A node that answers as a test tells it to, on a port of its own."""

import json
import threading
from collections import defaultdict, deque
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

from .harness import PATIENCE_S


@dataclass
class Request:
    method: str
    path: str
    query: dict
    headers: dict
    body: bytes = b""


@dataclass
class Respond:
    """An answer in one piece."""

    status: int = 200
    body: bytes = b""
    headers: dict = field(default_factory=dict)

    def send(self, handler):
        handler.send_response(self.status)
        for name, value in self.headers.items():
            handler.send_header(name, value)
        if self.status != 204:
            handler.send_header("Content-Length", str(len(self.body)))
        handler.end_headers()
        handler.wfile.write(self.body)


@dataclass
class Stream:
    """Events in pieces, each a chunk; then the connection breaks, or stays until the test ends."""

    pieces: list
    stays: bool = True

    def send(self, handler):
        handler.send_response(200)
        handler.send_header("Content-Type", "text/event-stream")
        handler.send_header("Transfer-Encoding", "chunked")
        handler.end_headers()
        for piece in self.pieces:
            handler.wfile.write(b"%x\r\n%s\r\n" % (len(piece), piece))
            handler.wfile.flush()
        if self.stays:
            handler.server.is_over.wait()
        handler.close_connection = True


@dataclass
class Early:
    """An answer that does not wait for the body."""

    answer: Respond

    def send(self, handler):
        self.answer.send(handler)
        handler.close_connection = True


class BreakOff:
    """No answer at all."""

    def send(self, handler):
        handler.close_connection = True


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


def refusal(parameter):
    """The answer of a node whose release lacks a parameter."""
    detail = f'this resource has no parameter "{parameter}"'
    return document({"type": "urn:rolecast:malformed", "detail": detail}, 400)


def event(name, id=None, **data):
    """An event as a node sends it."""
    text = json.dumps({"event": name, **data}, ensure_ascii=False)
    head = "" if id is None else f"id: {id}\n"
    return f"{head}event: {name}\ndata: {text}\n\n".encode()


class MockNode:
    """Answers each request with the next answer for its method and path, and the last one for ever."""

    def __init__(self, port=0, tls=None):
        self.requests = []
        self._answers = defaultdict(deque)
        self._changed = threading.Condition()
        self._server = _Server(("127.0.0.1", port), _Handler)
        self._server.node = self
        self._server.is_over = threading.Event()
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
        self._server.is_over.set()
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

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
        parts = urlsplit(self.path)
        request = Request(
            self.command, parts.path, dict(parse_qsl(parts.query)), dict(self.headers)
        )
        answer = self.server.node.answer(request)
        if not isinstance(answer, Early):
            request.body = self._body()
        answer.send(self)

    do_GET = do_POST = do_DELETE = _handle  # noqa: N815

    def _body(self):
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size)
            self.rfile.readline()
        self.rfile.readline()
        return body

    def log_message(self, *_):
        pass
