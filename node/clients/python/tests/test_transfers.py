"""What both clients make of odd files, odd answers and answers that come at a bad moment."""

import io
import threading
from dataclasses import dataclass

from rolecast import MayHaveArrived, Message, NotSent, RolecastError, Unread

from .clients import ClientCase, in_thread, next_of, on_loop
from .harness import PATIENCE_S
from .mock_node import BreakOff, Early, MockNode, Respond, Stream, event, problem

ASK = "POST /v1/roles/db/requests"
READ = "GET /v1/roles/db/messages"
TAKE = "POST /v1/queues/resize/take"
SUBMIT = "POST /v1/queues/resize/jobs"


@dataclass
class Raw:
    """Bytes, written one by one, and then the end of the connection."""

    data: bytes

    def send(self, handler):
        for at in range(len(self.data)):
            handler.wfile.write(self.data[at : at + 1])
        handler.close_connection = True


class CrossesTheWithdrawal:
    """A job that is sent just as its worker withdraws the poll."""

    def send(self, handler):
        handler.rfile.read()
        Respond(body=b"photo", headers={"Rolecast-Job": "1"}).send(handler)


class Transfers(ClientCase):
    def setUp(self):
        self.node = MockNode()
        self.addCleanup(self.node.close)
        self.mesh = self.connect(self.node.url, timeout=PATIENCE_S)

    def test_every_framing_of_an_answer_is_read(self):
        for answer in [
            b"HTTP/1.0 200 OK\r\n\r\n42",
            b"HTTP/1.1 200 OK\r\nConnection: close\r\ncontent-LENGTH: 2\r\n\r\n42",
            b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nConnection: close\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n1;a=b\r\n4\r\n1\r\n2\r\n0\r\nA: b\r\n\r\n",
        ]:
            with self.subTest(answer):
                role = f"db{len(answer)}"
                self.node.on(f"POST /v1/roles/{role}/requests", Raw(answer))
                self.assertEqual(self.mesh.request(role, b"?").payload, b"42")

    def test_a_stream_may_end_with_its_connection_and_resumes(self):
        head = b"HTTP/1.0 200 OK\r\nContent-Type: text/event-stream; charset=utf-8\r\n\r\n"
        first, second = (event("message", f"1-1-{n}", payload=str(n)) for n in (1, 2))
        self.node.on(READ, Raw(head + first + second[:20]), Stream([second]))
        with self.mesh.listen("db") as messages, self.assertLogs("rolecast", "WARNING"):
            self.assertEqual([next(messages).text for _ in range(2)], ["1", "2"])
        self.assertEqual(self.node.of(READ)[1].headers["Last-Event-ID"], "1-1-1")

    def test_half_an_answer_or_none_is_an_error(self):
        half = Raw(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n42")
        self.node.on(ASK, half, BreakOff(), Stream([]))
        for _ in range(3):
            with self.assertRaises(MayHaveArrived) as caught:
                self.mesh.request("db", b"?", timeout=0.1)
            self.assertEqual(caught.exception.type, "cut-off")
        self.assertEqual(len(self.node.requests), 3)

    def test_an_answer_before_the_end_of_the_body_is_read(self):
        self.node.on(ASK, Early(problem(413, "too-large")))
        with self.assertRaises(NotSent) as caught:
            self.mesh.request("db", bytes(32 << 20))
        self.assertEqual(caught.exception.type, "too-large")

    def test_a_payload_that_cannot_be_had_is_unread(self):
        large = [{"payload_at": f"/mesh/v1/payloads/{n}", "bytes": 3} for n in (1, 2, 3, 4)]
        large[3]["request"] = 5
        self.node.on(READ, Stream([event("large", "1", **data) for data in [{}, *large]]))
        self.node.on("GET /v1/payloads/1", problem(404, "gone"))
        self.node.on("GET /v1/payloads/2", Stream([b"ab"], stays=False))
        self.node.on("GET /v1/payloads/3", Raw(b"HTTP/1.0 200 OK\r\n\r\nab"))
        self.node.on("GET /v1/payloads/4", Respond(body=b"abc"))
        with self.mesh.events("db") as events:
            for why in ["no payload", "it is gone", "cut short", "only 2 bytes"]:
                unread = next(events)
                self.assertIsInstance(unread, Unread)
                self.assertIn(why, unread.problem)
            whole = next_of(Message, events)
        self.assertEqual((whole.payload, whole.is_request), (b"abc", True))

    def test_a_part_is_posted_again_unless_it_cannot_be_repeated(self):
        class Pipe(io.BytesIO):
            def seekable(self):
                return False

        again = problem(409, "send-again", True)
        self.node.on(SUBMIT, again, Respond(body=b"sum"), again)
        self.assertEqual(self.mesh.submit("resize", io.BytesIO(b"part"), key="k").text, "sum")
        self.assertEqual([request.body for request in self.node.requests], [b"part"] * 2)
        for payload, posts in [(Pipe(b"part"), 3), (b"part", 6)]:
            with self.assertRaises(MayHaveArrived):
                self.mesh.submit("resize", payload, key="k")
            self.assertEqual(len(self.node.requests), posts)

    def test_a_job_that_arrives_as_its_worker_stops_is_given_back(self):
        self.node.on(TAKE, CrossesTheWithdrawal())
        self.node.on("POST /v1/jobs/1/back", Respond(204))
        begun = threading.Event()
        returned = in_thread(self.mesh.work, "resize", lambda _: begun.set())
        self.node.wait_for(TAKE)
        self.mesh.drain()
        returned()
        self.assertEqual(len(self.node.of("POST /v1/jobs/1/back")), 1)
        self.assertFalse(begun.is_set())

    def test_a_worker_does_not_wait_for_what_is_no_node(self):
        answers = [Respond(body=b"<html>"), Respond(404), Raw(b"SSH-2.0\r\n"), problem(401, "no")]
        self.node.on(TAKE, *answers)
        for name in ["foreign", "foreign", "foreign", "no"]:
            with self.assertRaises(RolecastError) as caught:
                in_thread(self.mesh.work, "resize", print)()
            self.assertEqual(caught.exception.type, name)


class AioTransfers(Transfers):
    is_aio = True

    def test_replies_that_a_broken_pipeline_lost_are_sent_again(self):
        requests = [event("message", str(n), payload="?", request=n) for n in range(3)]
        self.node.on(READ, Stream([b"".join(requests)]))
        for number, answers in enumerate([[], [BreakOff()], []]):
            self.node.on(f"POST /v1/requests/{number}/reply", *answers, Respond(204))

        async def answer():
            async with self.mesh._inner.listen("db") as messages:
                first = await (await anext(messages)).reply(b"!")
                others = [(await anext(messages)).reply(b"!") for _ in range(2)]
            return [first, *(taken.result() for taken in others)]

        self.assertEqual(on_loop(answer), [True] * 3)
        self.assertEqual(len(self.node.of("POST /v1/requests/1/reply")), 2)
