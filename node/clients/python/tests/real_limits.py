"""Many calls with few descriptors, and the header of JSON at the limits on headers."""

from rolecast import Mesh

from .clients import RealCase, in_thread
from .harness import eventually

HEAD = """
import resource, sys
url, name, descriptors = sys.argv[1:]
resource.setrlimit(resource.RLIMIT_NOFILE, (int(descriptors),) * 2)
"""
GATHERED = """
import asyncio, os, rolecast.aio
async def main():
    mesh = rolecast.aio.Mesh(url, patience=0)
    sent = await asyncio.gather(*(mesh.publish(f"{name}-{n % 7}", "x") for n in range(3000)))
    print("sent", len(sent), len(os.listdir("/dev/fd")) < 200)
asyncio.run(main())
"""
GREENLETS = """
from gevent import monkey; monkey.patch_all()
import gevent, rolecast
mesh = rolecast.Mesh(url, patience=0)
messages = mesh.listen(name)
asks = [gevent.spawn(mesh.request, name, "?") for _ in range(300)]
gevent.sleep(0.3)
gevent.spawn(lambda: [message.reply("!") for message in messages])
print("replies", len([ask.get() for ask in asks]))
"""
MANY_JOBS = """
import asyncio, os, rolecast.aio
async def main():
    mesh, running = rolecast.aio.Mesh(url), []
    async def wait(job):
        running.append(job)
        while len(running) < 300:
            await asyncio.sleep(0.1)
        await asyncio.sleep(0.5)
        os.close(os.open(os.devnull, os.O_RDONLY))
    tickets = [await mesh.submit(name, "x", attempts=1, wait=False) for _ in range(300)]
    worker = asyncio.create_task(mesh.work(name, wait, at_once=300))
    print("done", len([await ticket.result() for ticket in tickets]))
asyncio.run(main())
"""
NESTED = """
import asyncio, rolecast.aio
async def main():
    mesh = rolecast.aio.Mesh(url, timeout=60)
    async def serve(messages, answer):
        async for message in messages:
            await message.reply(await answer())
    async def ask_inner():
        await mesh.publish(name, "x")
        return (await mesh.request(name + "-inner", "?")).payload
    async def join(job):
        return len([part async for part in job.parts()])
    tasks = [
        asyncio.create_task(serve(await mesh.listen(name + "-outer"), ask_inner)),
        asyncio.create_task(serve(await mesh.listen(name + "-inner"), lambda: asyncio.sleep(0, "!"))),
        asyncio.create_task(mesh.work(name, join)),
        *(asyncio.create_task(mesh.submit(f"{name}-idle-{n}", "x")) for n in range(200)),
    ]
    replies = await asyncio.gather(*(mesh.request(name + "-outer", "?") for _ in range(200)))
    print("replies", len(replies))
    parts = await asyncio.gather(*(mesh.submit(name, "x", key="k", parts=40) for _ in range(40)))
    print("parts", parts[0].text)
    ticket = await mesh.submit(name, "x", wait=False)
    while await ticket.state() != "done":
        pass
    print("result", (await ticket.result(0.2)).text)
asyncio.run(main())
"""


class Descriptors(RealCase):
    def program(self, source, descriptors):
        program = self.lab.python(HEAD + source, self.node.url, self.name, descriptors)
        self.addCleanup(program.kill)
        return program

    def test_gathered_sends_share_few_connections(self):
        self.program(GATHERED, 1024).expect("sent 3000 True")

    def test_greenlets_share_few_connections(self):
        self.program(GREENLETS, 128).expect("replies 300")

    def test_running_jobs_share_few_connections(self):
        self.program(MANY_JOBS, 256).expect("done 300")

    def test_calls_that_wait_starve_nothing_that_they_wait_for(self):
        program = self.program(NESTED, 192)
        for line in ["replies 200", "parts 40", "result 0"]:
            program.expect(line)


JSON = {"content-type": "application/json"}


class ContentType(RealCase):
    def test_json_is_marked_wherever_there_are_headers(self):
        with self.mesh.listen(self.name) as messages:
            self.mesh.send(self.name, json=1)
            self.mesh.publish(self.name, json=None, headers={"a": "b"})
            self.mesh.send(self.name, json=1, headers={"Content-Type": "text/x-mine"})
            self.mesh.send(self.name, "1")
            self.assertEqual(
                [dict(next(messages).headers) for _ in range(4)],
                [JSON, {"a": "b", **JSON}, {"content-type": "text/x-mine"}, {}],
            )
            asking = in_thread(self.mesh.request, self.name, json=1)
            request = next(messages)
            request.reply(json=2)
            self.assertEqual((request.headers, asking().headers), (JSON, JSON))
        jobs = self.mesh.work(self.name)
        self.addCleanup(jobs.aclose if self.is_aio else jobs.close)
        for options in [{}, {"key": "k", "parts": 1}]:
            result = in_thread(self.mesh.submit, self.name, json=1, **options)
            job = next(jobs)
            list(job.parts())
            job.done(json=2)
            self.assertEqual((job.headers, result().json()), (JSON, 2))

    def test_the_mark_is_left_out_where_there_is_no_room(self):
        with Mesh(self.node.url) as mesh:
            eventually(lambda: any(keeper["state"] == "leads" for keeper in mesh.keepers()))
        room = 8192 - len("content-type" + "application/json" + "a")
        room_in_group = room - len("rolecast-group" + "g")
        for headers, group, is_marked in [
            ({f"h{n}": "x" for n in range(31)}, None, True),
            ({f"h{n}": "x" for n in range(32)}, None, False),
            ({f"h{n}": "x" for n in range(31)}, "g", False),
            ({"a": "x" * room}, None, True),
            ({"a": "x" * (room + 1)}, None, False),
            ({"a": "x" * room_in_group}, "g", True),
            ({"a": "x" * (room_in_group + 1)}, "g", False),
        ]:
            options = {"json": 1, "headers": headers, "keep": 60, "group": group}
            self.mesh.submit(self.name, wait=False, **options)
            self.mesh.send(self.name, key="k", **options)
            stored = self.mesh.kept(self.name).last("k")
            self.assertEqual("content-type" in stored.headers, is_marked)


class AioContentType(ContentType):
    is_aio = True
