"""Publishes that share a call or do not wait, against real nodes."""

import asyncio
import itertools

import rolecast.aio
from rolecast import Message, NotSent

from .clients import RealCase, in_thread, on_loop
from .harness import Node, eventually


class NotWaiting(RealCase):
    def test_more_than_the_buffer_arrives_in_order(self):
        payloads = [b"%*d" % (5000 if n % 999 == 0 else 64, n) for n in range(30_000)]
        source = """if True:
            import asyncio, sys, rolecast.aio
            url, role, client = sys.argv[1:]
            payloads = [b"%*d" % (5000 if n % 999 == 0 else 64, n) for n in range(30_000)]
            async def main():
                async with rolecast.aio.Mesh(url) as mesh:
                    for payload in payloads:
                        await mesh.publish_nowait(role, payload)
            if client == "aio":
                asyncio.run(main())
            else:
                with rolecast.Mesh(url) as mesh:
                    for payload in payloads:
                        mesh.publish_nowait(role, payload)
        """
        with rolecast.Mesh(self.node.url).listen(self.name) as messages:
            self.lab.python(source, self.node.url, self.name, "aio" if self.is_aio else "blocking")
            received = in_thread(lambda: [next(messages).payload for _ in payloads])()
        self.assertTrue(received == payloads)

    def test_flush_raises_what_the_node_has_refused(self):
        with self.assertLogs("rolecast", "WARNING") as logs:
            for text in "abc":
                self.mesh.publish_nowait(f"{self.name}:*", text, headers={"n": text})
            self.mesh.publish_nowait(self.name, "to no listener")
            with self.assertRaisesRegex(NotSent, "3 messages") as raised:
                self.mesh.flush()
            eventually(lambda: logs.output)
        self.assertEqual(
            [(own.role, own.message) for own in raised.exception.outcomes],
            [(f"{self.name}:*", {"payload": n.encode(), "headers": {"n": n}}) for n in "abc"],
        )

    def test_failed_messages_are_kept_up_to_a_limit_until_the_next_flush(self):
        for _ in range(2):
            with self.assertLogs("rolecast", "WARNING"):
                for _ in range(8):
                    self.mesh.publish_nowait(f"{self.name}:*", bytes(1 << 20))
                with self.assertRaisesRegex(NotSent, "8 messages") as raised:
                    self.mesh.flush()
            self.assertEqual(len(raised.exception.outcomes), 4)


class AioNotWaiting(NotWaiting):
    is_aio = True


class Coalescing(RealCase):
    def test_each_result_is_that_of_a_publish_alone(self):
        role, pattern = f"{self.name}:a", f"{self.name}:*"

        async def main():
            async with rolecast.aio.Mesh(self.node.url) as mesh, mesh.listen(role) as messages:
                for name in (role, pattern, self.name):
                    options = {"headers": {"n": "ü"}, "pattern": name == pattern}
                    alone = await mesh.publish(name, json=0, **options)
                    shared = await asyncio.gather(
                        *(mesh.publish(name, json=n, **options) for n in (1, 2))
                    )
                    for n, sent in enumerate([alone, *shared]):
                        self.assertEqual((sent.holders, sent.roles), (alone.holders, alone.roles))
                        self.assertEqual(sent.id is None, alone.id is None)
                        if sent.holders:
                            message = await anext(messages)
                            headers = {"n": "ü", "content-type": "application/json"}
                            self.assertEqual((message.json(), message.headers), (n, headers))
                            self.assertTrue(name == pattern or sent.id.endswith(f"/{message.seq}"))

        on_loop(main)

    def test_the_order_holds_while_the_client_moves(self):
        old = Node(self.lab, seed=self.node).start()
        self.addCleanup(old.process.kill)
        old.await_ready()
        numbers = itertools.count()

        async def publish_round(mesh):
            calls = [mesh.publish_nowait, mesh.publish]
            tasks = [call(self.name, str(next(numbers))) for call in calls * 2 for _ in range(20)]
            await asyncio.gather(*tasks)

        async def main():
            async with rolecast.aio.Mesh([old.url, self.node.url]) as mesh:
                while not any(role["role"] == self.name for role in await mesh.roles()):
                    await asyncio.sleep(0.05)
                self.assertEqual((await mesh.node())["node"], old.id)
                await publish_round(mesh)
                stopped = asyncio.ensure_future(asyncio.to_thread(old.stop))
                while not stopped.done():
                    await asyncio.gather(publish_round(mesh), asyncio.sleep(0.005))
                await publish_round(mesh)
                await mesh.publish(self.name, "end")

        def receive():
            texts = (event.text for event in events if isinstance(event, Message))
            return list(map(int, iter(texts.__next__, "end")))

        with self.mesh.events(self.name) as events:
            received = in_thread(receive)
            on_loop(main)
            self.assertTrue(received() == list(range(next(numbers))))
