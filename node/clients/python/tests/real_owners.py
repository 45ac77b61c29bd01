"""Unique roles against real nodes."""

import rolecast.aio
from rolecast import Holding, Mesh, NotSent, Owner, Taken

from .clients import RealCase, in_thread, next_of

BLOCKING = """
import gc, os, sys, rolecast
mesh = rolecast.Mesh(sys.argv[1])
owner = mesh.own(sys.argv[2], lease=60)
"""
AIO = """
import asyncio, gc, os, sys, rolecast.aio
mesh = rolecast.aio.Mesh(sys.argv[1])
async def own():
    return await mesh.own(sys.argv[2], lease=60)
owner = asyncio.run(own())
"""


class Owners(RealCase):
    def program(self, rest):
        source = (AIO if self.is_aio else BLOCKING) + rest
        return self.lab.python(source, self.node.url, self.name)

    def test_one_program_owns_answers_and_hands_over(self):
        # Electors that have just started grant nothing for some seconds.
        self.mesh.own(f"{self.name}:first").close()
        with self.mesh.own(self.name, lease=60, timeout=0) as first:
            with self.assertRaisesRegex(NotSent, "another program owns it"):
                self.mesh.own(self.name, timeout=0)
            events = self.mesh.events(self.name, unique=True)
            self.assertIsInstance(next(events), Holding)
            next_of(Taken, events)
            reply = in_thread(self.mesh.request, self.name, json=[1])
            request = next(first.messages())
            self.assertEqual((request.json(), request.fence), ([1], first.fence))
            self.assertTrue(request.reply(json=None))
            self.assertIsNone(reply().json())
            self.assertFalse(first.wait(0.01))
        self.assertTrue(first.lost)
        self.assertGreater(next_of(Owner, events).fence, first.fence)
        events.close()
        self.assertEqual(list(events), [])

    def test_a_plain_with_owns_a_role_in_both_clients(self):
        client = rolecast.aio.Mesh if self.is_aio else Mesh
        with client(self.node.url).own(self.name) as owner:
            self.assertFalse(owner.lost)
        self.assertTrue(owner.lost)

    def test_exit_and_garbage_collection_release(self):
        for rest in ["print('ready')", "del owner; gc.collect(); print('ready'); input()"]:
            with self.subTest(rest):
                self.program(rest).expect("ready")
                # This is less than the lease.
                self.mesh.own(self.name, timeout=30).close()

    def test_a_forked_child_neither_owns_nor_releases(self):
        program = self.program("""
import warnings; warnings.simplefilter("ignore")
if os.fork() == 0:
    print("child", owner.lost)
    sys.exit(owner.close() and 0)
os.wait()
print("parent", owner.lost)
input()""")
        self.assertEqual(program.expect("child"), "child True")
        self.assertEqual(program.expect("parent"), "parent False")
        with self.assertRaises(NotSent):
            self.mesh.own(self.name, timeout=0.2)


class AioOwners(Owners):
    is_aio = True
