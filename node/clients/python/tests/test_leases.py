"""Unique roles against a node whose answers come late, or not at all."""

import builtins
import inspect
import threading
import time
import unittest
from dataclasses import dataclass, field
from unittest import mock

from rolecast import Holding, Lost, MayHaveArrived, Message, NotSent, Owner, Skipped, lease

from .clients import ClientCase, in_thread, next_of
from .harness import PATIENCE_S, eventually
from .mock_node import (
    MockNode,
    Respond,
    Stream,
    Unfinished,
    document,
    event,
    problem,
    together,
)

READ = "GET /v1/roles/cron/messages"
RENEW = "POST /v1/claims/1/renew"
RELEASE = "DELETE /v1/claims/1"
# A lease that is to run out must first arrive in time, even on a busy machine.
LEASE_S = 3
LEASE_MS = 1000 * LEASE_S


def holding(claim=1):
    return event("holding", f"{claim}-1-0", role="cron", claim=claim, lease_ms=60_000)


def valid(ms, fence=7):
    return document({"fence": fence, "valid_ms": ms})


def message(number):
    return event("message", f"1-1-{number}", payload=str(number))


@dataclass
class Late:
    """An answer that is on its way for a while."""

    answer: Respond
    seconds: float
    is_sent: threading.Event = field(default_factory=threading.Event)

    def send(self, call):
        time.sleep(self.seconds)
        self.answer.send(call)
        self.is_sent.set()


class Leases(ClientCase):
    def setUp(self):
        self.node = MockNode()
        self.addCleanup(self.node.close)
        self.node.on(RELEASE, Respond(204))
        self.mesh = self.connect(self.node.url)

    def test_a_release_names_the_last_begun_message(self):
        self.node.on("DELETE /v1/claims/2", Respond(204))
        self.node.on("POST /v1/claims/2/renew", valid(60_000))
        self.node.on(READ, Stream([holding(2) + message(2) + message(3)]))
        with self.mesh.listen("cron", unique=True) as messages:
            next(messages)
        releases = self.node.of("DELETE /v1/claims/2")
        self.assertEqual([request.query for request in releases], [{"after": "1-1-2"}])

    def test_validity_counts_from_when_the_renewal_was_sent(self):
        self.node.on(READ, Stream([holding(), event("owner", "1-1-1", fence=7), message(2)]))
        self.node.on(RENEW, Late(valid(100), 0.12))
        with self.assertRaises(NotSent) as caught:
            self.mesh.own("cron", timeout=LEASE_S)
        self.assertEqual(caught.exception.type, "timeout")
        query = self.node.of(READ)[0].query
        self.assertEqual(query, {"unique": "true", "renew": "true", "slow": "wait"})
        self.node.wait_for(RELEASE)

    def test_a_lease_that_ran_out_is_not_revived(self):
        late = Late(valid(600_000), LEASE_S)
        self.node.on(READ, Stream([holding()]))
        self.node.on(RENEW, valid(LEASE_MS), late)
        with self.mesh.own("cron") as owner:
            self.assertTrue(late.is_sent.wait(PATIENCE_S))
            eventually(lambda: not self.node.of(RELEASE) and owner._claimant._claim.is_over)
            self.assertTrue(owner.lost)

    def test_lost_needs_no_thread_to_become_true(self):
        self.node.on(READ, Stream([holding()]))
        self.node.on(RENEW, valid(LEASE_MS), Late(Unfinished(), 2 * LEASE_S))
        with self.mesh.own("cron") as owner, owner._claimant._lock:
            eventually(lambda: owner.lost)

    def own_and_lose(self):
        """Give an ownership whose role is lost, which the program has not noticed."""
        self.node.on(READ, Stream([holding()]))
        self.node.on(RENEW, valid(60_000))
        owner = self.mesh.own("cron")
        owner._lease.valid_until = lease.now()
        return owner

    def test_a_block_whose_lock_was_lost_ends_with_an_error(self):
        with self.assertRaises(MayHaveArrived) as caught, self.own_and_lose() as owner:
            self.assertIn("lost=True", repr(getattr(owner, "_inner", owner)))
        self.assertEqual(caught.exception.type, "lock-lost")
        self.node.wait_for(RELEASE)
        owner.close()

    def test_close_reports_an_unnoticed_loss(self):
        with self.assertRaisesRegex(MayHaveArrived, r"cron was lost \(expired\)"):
            self.own_and_lose().close()
        self.node.wait_for(RELEASE)

    def test_a_noticed_loss_is_no_error(self):
        for notice in (lambda it: it.lost, lambda it: it.wait(), lambda it: not [*it.messages()]):
            with self.own_and_lose() as owner:
                self.assertTrue(notice(owner))

    def test_a_loss_replaces_only_a_successful_exit(self):
        for raised, expected in [
            (KeyError(), KeyError),
            (SystemExit(3), SystemExit),
            (SystemExit(0), MayHaveArrived),
        ]:
            with self.assertRaises(expected), self.own_and_lose():
                raise raised

    def test_a_handler_that_interrupts_an_owner_can_make_calls(self):
        self.node.on(READ, Stream([holding()]))
        self.node.on(RENEW, valid(60_000))
        self.node.on("GET /v1/node", document({"node": "f"}))
        with self.mesh.own("cron") as owner, owner._claimant._lock:
            owner._claimant._advance_soon()
            self.assertEqual(in_thread(self.mesh.node)(), {"node": "f"})

    def test_lost_comes_before_buffered_messages_and_another_claim_follows(self):
        first = holding() + event("owner", "1-1-1", fence=7) + message(2) + message(3)
        self.node.on(READ, Stream([first]), Stream([holding(2), message(4)]))
        self.node.on(RENEW, valid(LEASE_MS), Unfinished())
        self.node.on("POST /v1/claims/2/renew", valid(60_000, fence=9))
        with self.mesh.events("cron", unique=True) as events:
            self.assertIsInstance(next(events), Holding)
            self.assertEqual(next(events).fence, 7)
            self.assertEqual(next(events).text, "2")
            # The program is busy with that message for longer than its lease.
            time.sleep(LEASE_S)
            lost = next(events)
            self.assertEqual((type(lost), lost.fence, lost.reason), (Lost, 7, "expired"))
            self.assertEqual(self.node.of(RELEASE), [], "the program is told first")
            self.assertEqual(next_of(Skipped, events).events, 1)
            self.assertEqual(next_of(Owner, events).fence, 9)
            last = next_of(Message, events)
            self.assertEqual((last.text, last.fence), ("4", 9))
        self.assertEqual(len(self.node.of(RELEASE)), 1)
        self.assertNotIn("last-event-id", self.node.of(READ)[1].headers)

    @mock.patch("rolecast.claimant._RELEASE_WITHIN_S", PATIENCE_S)
    def test_a_claim_that_is_closed_before_its_number_came_is_released(self):
        self.node.on(READ, Late(Stream([holding()]), LEASE_S))
        with self.assertRaises(NotSent):
            self.mesh.own("cron", timeout=LEASE_S - 1)
        self.node.wait_for(RELEASE)

    def test_a_claim_that_the_node_forgot_is_lost(self):
        self.node.on(READ, Stream([holding()]))
        self.node.on(RENEW, valid(2 * LEASE_MS), problem(404, "gone"))
        with self.mesh.events("cron", unique=True) as events:
            self.assertEqual(next_of(Lost, events).reason, "gone")

    def test_an_owner_confirms_only_what_it_reads(self):
        gate, confirm = threading.Event(), "POST /v1/roles/cron/ack"

        def pieces():
            yield holding()
            gate.wait(PATIENCE_S)
            yield together(message(number) for number in range(3000))

        self.node.on(READ, Stream(pieces()))
        self.node.on(RENEW, valid(60_000))
        with self.mesh.own("cron") as owner, self.assertLogs("rolecast", "WARNING") as logs:
            gate.set()
            eventually(lambda: any("owner.messages()" in line for line in logs.output))
            self.assertEqual(self.node.of(confirm), [])
            self.assertEqual(in_thread(next, owner.messages())().text, "0")
            self.assertEqual(self.node.wait_for(confirm).query, {"upto": "1-1-0"})


class AioLeases(Leases):
    is_aio = True


class Sleep(unittest.TestCase):
    def test_a_lease_expires_while_the_machine_sleeps(self):
        for platform, clock in [("linux", "CLOCK_BOOTTIME"), ("darwin", "CLOCK_MONOTONIC_RAW")]:
            # Only the clock that counts sleep on this platform advances.
            seconds = {1: 0.0}
            clocks = mock.Mock(**{clock: 1}, monotonic=lambda: 0.0, clock_gettime=seconds.get)
            imports = {"time": clocks, "sys": mock.Mock(platform=platform)}
            module = load_with(lease, imports)
            owned = module["Lease"](7, module["now"]() + 2)
            self.assertFalse(owned.lost, platform)
            seconds[1] += 60
            self.assertTrue(owned.lost, platform)


def load_with(module, imports):
    """Run a copy of a module that gets these imports, which other threads must not see."""

    def load(name, *args):
        return imports.get(name) or builtins.__import__(name, *args)

    names = {"__builtins__": {**vars(builtins), "__import__": load}, "__name__": "copy"}
    exec(inspect.getsource(module), names)
    return names
