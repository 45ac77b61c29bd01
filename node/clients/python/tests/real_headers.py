"""Headers, patterns and filters of both clients against a real node."""

import pickle

from rolecast import Message, NotSent

from .clients import RealCase, in_thread, next_of

# In UTF-8, "à" and "Å" end with bytes that are white space in Latin-1.
HEADERS = {
    "region": "Zürich\u2028東京 à",
    "unit": "Å",
    "traceparent": "00-17",
    "trace_id": "100%s",
    "padded": "  a+b&c=%41 ",
    "empty": "",
    "content-length": "7",
}
FULL = {f"h{number:02}": " " + "é" * 126 for number in range(32)}


class Headers(RealCase):
    def test_headers_arrive_exactly_with_messages_requests_and_replies(self):
        with self.mesh.listen(self.name) as messages:
            for headers in (HEADERS, FULL, {}):
                for payload in (b"short", bytes(100_000)):
                    self.mesh.send(self.name, payload, headers=headers)
                    self.assertEqual(next_of(Message, messages).headers, headers)
                for ask in (self.mesh.request, self.mesh.request_all):
                    asked = in_thread(ask, self.name, "?", headers=headers)
                    request = next_of(Message, messages)
                    self.assertTrue(request.reply("!", headers=request.headers))
                    reply = asked()[0] if isinstance(asked(), list) else asked()
                    self.assertEqual((reply.text, reply.headers), ("!", headers))
                    self.assertEqual(hash(pickle.loads(pickle.dumps(reply))), hash(reply))

    def test_a_wildcard_of_another_system_is_warned_of_once(self):
        with self.assertLogs("rolecast", "WARNING") as logs:
            self.mesh.publish(f"{self.name}.>", "x")
            with self.mesh.listen(f"{self.name}.>", release=True):
                self.mesh.publish(f"{self.name}:c++", "x")
        self.assertEqual(len(logs.output), 1)
        self.assertIn(f"'{self.name}.*'", logs.output[0])

    def test_a_send_goes_to_one_role_unless_it_asks_for_a_pattern(self):
        self.assertEqual(self.mesh.publish(self.name, "x", exact=True).holders, 0)
        for call in (self.mesh.publish, self.mesh.send, self.mesh.request, self.mesh.request_all):
            with self.assertRaisesRegex(NotSent, "add pattern=True"):
                call(f"{self.name}*", "x")
        with self.assertRaisesRegex(NotSent, "add pattern=True"):
            self.mesh.publish_many("*", ["x"])

    def test_a_job_has_its_headers(self):
        def work(job):
            return {"all": dict(job.headers), "unit": job.headers["UNIT"]}

        self.addCleanup(in_thread(self.mesh.work, self.name, work))
        self.addCleanup(self.mesh.drain)
        result = self.mesh.submit(self.name, "x", headers=HEADERS, attempts=1)
        self.assertEqual(result.json(), {"all": HEADERS, "unit": "Å"})

    def test_bad_headers_are_not_sent(self):
        with self.mesh.listen(self.name) as messages:
            for headers in (
                {"a b": "1"},
                {"": "1"},
                {"a\n": "1"},
                {"a": "1\r\nHost: b"},
                {"a": "\ud800"},
                {"a": 1},
                {"a": "1", "A": "2"},
                {**FULL, "h00": FULL["h00"] + "x"},
                {f"h{number}": "" for number in range(200)},
            ):
                for call in (self.mesh.send, self.mesh.request, self.mesh.submit):
                    with self.assertRaises(NotSent) as raised:
                        call(self.name, "bad", headers=headers)
                    self.assertEqual(raised.exception.type, "malformed")
            self.mesh.send(self.name, "good")
            self.assertEqual(next_of(Message, messages).text, "good")


class AioHeaders(Headers):
    is_aio = True
