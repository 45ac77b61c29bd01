"""The calls of both clients against a real node, also behind nginx."""

import asyncio
import io
import os
import pickle
import shutil
import ssl
import threading
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlsplit

import rolecast.aio
from rolecast import JobFailed, MayHaveArrived, Mesh, Message, NoReply, NotSent, Reply

from .clients import ALIVE_S, RealCase, in_thread, next_of, on_loop
from .harness import PATIENCE_S, Node, eventually

NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr;
events {{}}
http {{
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    server {{
        listen 127.0.0.1:{port} ssl;
        ssl_certificate cert.pem; ssl_certificate_key key.pem;
        location /mesh/ {{ proxy_pass {url}/; }}
    }}
}}
"""


class Calls(RealCase):
    def work(self, function, mesh=None, **options):
        mesh = mesh or self.mesh
        self.addCleanup(in_thread(mesh.work, self.name, function, **options))
        self.addCleanup(mesh.drain)

    def test_a_file_is_sent_at_the_length_that_it_had(self):
        path = self.lab.folder / "log"
        spill = f"POST /v1/roles/{self.name}/messages HTTP/1.1\r\nHost: localhost\r\n"
        grown = f"first{spill}Content-Length: 1\r\n\r\nx".encode()

        def changing(before, after):
            class Changing(io.FileIO):
                def read(self, size):
                    path.write_bytes(after)
                    return super().read(size)

            path.write_bytes(before)
            return Changing(path)

        with self.mesh.events(self.name) as events:
            with changing(b"first", grown) as file:
                self.mesh.send(self.name, file)
            self.assertEqual(next_of(Message, events).payload, b"first")
            shrinking = changing(bytes(1 << 20), bytes(500_000))
            with shrinking, self.assertRaisesRegex(MayHaveArrived, "shrank"):
                self.mesh.send(self.name, shrinking)
            with open("/proc/version", "rb") as file:
                self.mesh.send(self.name, file)
            self.assertIn("Linux", next_of(Message, events).text)

    def test_total_order_receipts_and_patterns(self):
        one, two, both = (f"{self.name}:{end}" for end in "ab*")
        with self.mesh.listen(one) as a, self.mesh.listen(two) as b:
            sent = self.mesh.send(one, json={"a": 1}, order="total")
            message = next(a)
            self.assertEqual((message.json(), message.position), ({"a": 1}, sent.position))
            self.assertIsNotNone(sent.position)
            sending = in_thread(self.mesh.send, one, "2", ack=True)
            self.assertEqual(next(a).text, "2")
            sent = sending()
            self.assertEqual((sent.acknowledged, sent.lost), (1, ()))
            sent = self.mesh.send(both, "3", pattern=True)
            self.assertEqual(sent.roles, {one: 1, two: 1})
            self.assertEqual([next(a).text, next(b).text], ["3", "3"])
            answers = in_thread(self.mesh.request_all, both, "?", timeout=6, pattern=True)
            next(a).reply(b"\xff")
            reply, silent = sorted(answers(), key=lambda answer: isinstance(answer, NoReply))
            self.assertEqual(reply, Reply(b"\xff", self.node.id))
            self.assertTrue(silent.may_have_arrived)
        with self.assertRaises(TypeError):
            self.mesh.send(one, "both", json=1)

    def test_tickets_and_async_handlers(self):
        async def double(job):
            await asyncio.sleep(0)
            return str(2 * job.json())

        good, bad, cancelled = (
            self.mesh.submit(self.name, json=n, wait=False, attempts=1) for n in (21, None, 0)
        )
        self.assertEqual(
            (good.state(), cancelled.cancel(), cancelled.cancel()), ("waiting", True, False)
        )
        for ticket, name in [(good, "timeout"), (cancelled, "gone")]:
            with self.assertRaises(MayHaveArrived) as caught:
                ticket.result(0.01)
            self.assertEqual(caught.exception.type, name)
        with self.assertLogs("rolecast", "WARNING"), self.assertRaises(JobFailed) as caught:
            self.work(double)
            self.assertEqual(self.mesh.ticket(good.id).result().json(), 42)
            self.assertRaisesRegex(JobFailed, "TypeError", bad.result)
            self.mesh.submit(self.name, json=None, attempts=1)
        failure = pickle.loads(pickle.dumps(caught.exception))
        self.assertEqual((failure.attempts, failure.node), (1, self.node.id))
        self.assertTrue(failure.reason.startswith("TypeError"), failure.reason)
        self.assertEqual((good.state(), bad.state()), ("done", "failed"))

    def test_a_long_part_is_posted_again_when_its_job_starts_over(self):
        read = self.lab.folder / self.name
        command = f"tee {self.name} | wc -c"
        work = [self.lab.rolecast, "work", self.name, "--with", command]
        self.addCleanup(self.lab.start(*work, *self.node.joining).kill)
        options = {"key": "day", "parts": 3}
        south = in_thread(self.mesh.submit, self.name, io.BytesIO(bytes(2 << 20)), **options)
        eventually(lambda: read.exists() and read.stat().st_size == 2 << 20)
        path = f"/v1/queues/{self.name}/jobs?key=day&parts=3"
        with closing(HTTPConnection(urlsplit(self.node.url).netloc)) as withdrawn:
            withdrawn.request("POST", path, b"withdrawn")
            eventually(lambda: read.stat().st_size > 2 << 20)
        eventually(lambda: read.stat().st_size <= 2 << 20)
        north = in_thread(self.mesh.submit, self.name, b"n", part="north", **options)
        east = self.mesh.submit(self.name, b"e", part="east", **options)
        self.assertEqual([r.json() for r in (north(), east, south())], [(2 << 20) + 2] * 3)

    def test_behind_nginx_with_tls_a_token_and_a_sub_path(self):
        nginx = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
        self.assertTrue(nginx, "this test needs nginx")
        folder, port, token = self.lab.folder, self.lab.port(), "t" * 32
        node = Node(self.lab, seed=self.node, token=token).start()
        self.addCleanup(node.process.kill)
        make = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=n"
        make += " -addext subjectAltName=IP:127.0.0.1 -keyout key.pem -out cert.pem"
        self.lab.run(*make.split())
        (folder / "nginx.conf").write_text(NGINX.format(port=port, url=node.url))
        self.lab.start(nginx, "-p", folder, "-c", "nginx.conf", "-e", "stderr")
        url, tls = (
            f"https://127.0.0.1:{port}/mesh/",
            ssl.create_default_context(cafile=folder / "cert.pem"),
        )
        with self.assertRaisesRegex(NotSent, "token="):
            in_thread(self.connect(url, tls=tls, patience=PATIENCE_S).listen, self.name + ":chat")()
        with self.assertRaisesRegex(NotSent, "cafile"):
            self.connect(url).roles()
        mesh = self.connect(url, tls=tls, token=token)
        with mesh.listen(self.name + ":chat") as messages:
            for payload in (b"short", os.urandom(500_000)):
                reply = in_thread(mesh.request, self.name + ":chat", payload)
                self.assertTrue(next(messages).reply(payload))
                self.assertTrue(reply().payload == payload)
            sent = in_thread(Mesh(node.url, token=token).send, self.name + ":chat", bytes(9 << 20))
            self.assertEqual(len(next(messages).payload), 9 << 20)
            sent()
        with mesh.own(self.name + ":cron", timeout=PATIENCE_S) as owner:
            self.assertFalse(owner.lost)
        self.work(lambda job: job.done(json=[job.text]), mesh)
        self.assertEqual(mesh.submit(self.name, "a").json(), ["a"])


class AioCalls(Calls):
    is_aio = True

    def test_plain_functions_run_at_once_and_do_not_block_heartbeats(self):
        together = threading.Barrier(3, timeout=PATIENCE_S)

        def slow(job):
            together.wait()
            # Longer than the node waits without a heartbeat.
            threading.Event().wait(ALIVE_S + 1)

        self.work(slow, at_once=3, alive=ALIVE_S)
        results = [in_thread(self.mesh.submit, self.name, "x", attempts=1) for _ in range(3)]
        self.assertEqual([result().attempts for result in results], [1] * 3)

    def test_a_busy_loop_answers_without_waiting_for_each_reply(self):
        async def main():
            async with rolecast.aio.Mesh(self.node.url) as mesh, mesh.listen("busy") as messages:
                numbers = [str(number) for number in range(50)]
                replies = asyncio.gather(*(mesh.request("busy", number) for number in numbers))
                at_once = 0
                for _ in numbers:
                    message = await anext(messages)
                    taken = message.reply(message.payload)
                    at_once += taken.done()
                    self.assertTrue(await taken)
                self.assertEqual([reply.text for reply in await replies], numbers)
                return at_once

        self.assertGreater(on_loop(main), 0)
