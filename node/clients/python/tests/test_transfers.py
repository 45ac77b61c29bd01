"""What both clients make of odd files, odd answers and answers that come at a bad moment."""

import io
import threading

from rolecast import MayHaveArrived, Message, NotSent, RolecastError, Unread

from .clients import ClientCase, in_thread, next_of, on_loop
from .harness import PATIENCE_S
from .mock_node import (
    BATCH,
    CONNECT,
    BreakOff,
    Early,
    Feed,
    MockNode,
    Raw,
    Respond,
    Stream,
    Unfinished,
    document,
    event,
    job,
    page,
    problem,
    problem_page,
    together,
)

ASK = "POST /v1/roles/db/requests"
READ = "GET /v1/roles/db/messages"
WORK = "POST /v1/queues/resize/work"
SUBMIT = "POST /v1/queues/resize/jobs"


class CrossesTheDeletion:
    """A job that is sent just as its worker deletes the feed."""

    def __init__(self):
        self.has_slot = threading.Event()

    def send(self, call):
        if self.has_slot.is_set():
            self.stream.send_batch(job(1))
            Respond(204).send(call)
        self.stream = call
        self.has_slot.set()


class Transfers(ClientCase):
    def setUp(self):
        self.node = MockNode()
        self.addCleanup(self.node.close)
        self.mesh = self.connect(self.node.url, timeout=PATIENCE_S)

    def test_the_default_timeout_of_a_long_payload_is_left_to_the_node(self):
        self.node.on(ASK, *[Respond()] * 4)
        by_default, long = self.connect(self.node.url), bytes(40_000)
        by_default.request("db", long)
        by_default.request("db", "short")
        by_default.request("db", long, timeout=30)
        self.mesh.request("db", long)
        has_timeout = ["timeout" in request.query for request in self.node.of(ASK)]
        self.assertEqual(has_timeout, [False, True, True, True])

    def test_the_default_timeout_of_a_long_kept_payload_is_left_to_the_node(self):
        send = "POST /v1/roles/db/messages"
        self.node.on(send, document({"position": 1}))
        self.connect(self.node.url).send("db", bytes(40_000), keep="1h")
        self.assertNotIn("timeout", self.node.wait_for(send).query)

    def test_every_framing_of_an_answer_is_read(self):
        self.node.upgrades = False
        self.node.on("POST /v1/connection", problem_page(404, "gone"))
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
        self.node.upgrades = False
        first, second = (event("message", f"1-1-{n}", payload=str(n)) for n in (1, 2))
        self.node.on(READ, Stream([first, Unfinished(BATCH, cuts=True)]), Stream([second]))
        with self.assertLogs("rolecast", "WARNING"), self.mesh.listen("db") as messages:
            self.assertEqual([next(messages).text for _ in range(2)], ["1", "2"])
        self.assertEqual(self.node.of(READ)[1].headers["last-event-id"], "1-1-1")

    def test_half_an_answer_or_none_is_an_error(self):
        half = Unfinished(cuts=True)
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
        self.node.on("GET /v1/payloads/2", Unfinished())
        self.node.on("GET /v1/payloads/3", Respond(body=b"ab"))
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
        crossing = CrossesTheDeletion()
        self.node.on(WORK, Feed(crossing))
        self.node.on("DELETE /v1/feeds/9", crossing)
        begun = threading.Event()
        returned = in_thread(self.mesh.work, "resize", lambda _: begun.set())
        crossing.has_slot.wait(PATIENCE_S)
        self.mesh.drain()
        returned()
        self.assertEqual(
            [call.query for call in self.node.of("DELETE /v1/feeds/9")], [{"after": "0"}]
        )
        self.assertFalse(begun.is_set())

    def test_a_worker_does_not_wait_for_what_is_no_node(self):
        # A handshake that is refused is followed by a plain GET.
        refusals = [page(200), page(200), page(404), page(404)]
        answers = [*refusals, Raw(b"SSH-2.0\r\n"), problem_page(401, "no")]
        self.node.on(CONNECT, *answers)
        for name in ["foreign", "foreign", "foreign", "no"]:
            with self.assertRaises(RolecastError) as caught:
                in_thread(self.mesh.work, "resize", print)()
            self.assertEqual(caught.exception.type, name)


class AioTransfers(Transfers):
    is_aio = True

    def test_replies_that_a_broken_connection_lost_are_sent_again(self):
        requests = [event("message", str(n), payload="?", request=n) for n in range(3)]
        self.node.on(READ, Stream([together(requests)]))
        for number, answers in enumerate([[], [BreakOff()], []]):
            self.node.on(f"POST /v1/requests/{number}/reply", *answers, Respond(204))

        async def answer():
            async with self.mesh._inner.listen("db") as messages:
                first = await (await anext(messages)).reply(b"!")
                others = [(await anext(messages)).reply(b"!") for _ in range(2)]
            return [first, *(taken.result() for taken in others)]

        self.assertEqual(on_loop(answer), [True] * 3)
        self.assertEqual(len(self.node.of("POST /v1/requests/1/reply")), 2)
