"""Options of the wrong type."""

import enum
import uuid
from datetime import timedelta
from decimal import Decimal

from rolecast import NotSent

from .clients import ClientCase
from .mock_node import MockNode, document

SEND = "POST /v1/roles/chat/messages"


class Options(ClientCase):
    def setUp(self):
        self.node = MockNode()
        self.addCleanup(self.node.close)
        self.mesh = self.connect(self.node.url, timeout=2)

    def test_a_value_of_the_wrong_type_is_refused(self):
        mesh, kept = self.mesh, self.mesh.kept("orders")
        for call, arguments, wrong in [
            (mesh.send, ["chat", "x"], {"id": b"17", "key": object(), "group": uuid.uuid4()}),
            (mesh.send, ["chat", "x"], {"to": 17, "ack": "no", "keep": True, "order": ["total"]}),
            (mesh.publish, ["chat", "x"], {"site": ["eu"], "exact": "no", "ack": "no"}),
            (mesh.publish_nowait, ["chat", "x"], {"host": b"a", "instance": True}),
            (mesh.request, ["chat", "x"], {"sticky": {"user": 17}, "prefer_site": 1}),
            (mesh.send_many, ["chat", ["x"]], {"replace": "no", "delay": [1], "ack": "no"}),
            (mesh.submit, ["mail", "x"], {"id": 17, "priority": "1", "back_off": b"ab", "wait": 5}),
            (mesh.listen, ["chat"], {"unique": "group", "release": "no"}),
            (mesh.work, ["mail"], {"kept_as": ("a",), "rate": [1], "in_order": "no"}),
            (mesh.schedule("daily").set, [], {"queue": b"mail"}),
            (mesh.schedule("daily").set, ["mail"], {"zone": object(), "overlap": "no"}),
            (mesh.visitor_token, [], {"send_rate": True, "valid_for": [1]}),
            (mesh.recover_kept, [], {"dry_run": "no"}),
            (mesh.revoke, [], {"credential_id": b"ab"}),
            (mesh.resize_electors, [], {"seats": "3"}),
            (kept.last, [], {"key": b"17"}),
            (kept.purge, [], {"dry_run": "no", "older": True}),
            (kept.again, [], {"consumer": b"a", "position": True}),
            (kept.rewind, ["billing"], {"start": True}),
            (kept.limit, [], {"bytes_max": [1]}),
            (self.connect, [self.node.url], {"program": 17, "drain_on_sigterm": "no"}),
        ]:
            for name, value in wrong.items():
                with self.subTest(name), self.assertRaisesRegex(TypeError, f"^{name} must be"):
                    call(*arguments, **{name: value})
        with self.assertRaisesRegex(TypeError, "^id must be a str, not int"):
            mesh.send_many("chat", [{"payload": "x", "id": 17}], keep="1h")
        with self.assertRaisesRegex(NotSent, "1 is not a header name"):
            mesh.send_many("chat", [{"payload": "x", "headers": {1: "a"}}])
        with self.assertRaisesRegex(TypeError, "a duration is"):
            mesh.send("chat", "x", timeout=True)
        with self.assertRaisesRegex(TypeError, "the id of a ticket"):
            mesh.ticket(17)
        self.assertEqual(self.node.requests, [])

    def test_a_subclass_or_another_kind_of_number_is_sent_as_its_value(self):
        region = enum.Enum("Region", {"EUROPE": "eu"}, type=str)
        self.node.on(SEND, document({"position": 1}))
        options = {"key": region.EUROPE, "keep": Decimal(60), "delay": timedelta(seconds=1)}
        self.mesh.send("chat", "x", id=None, **options)
        query = self.node.of(SEND)[0].query
        self.assertEqual([query[name] for name in options], ["eu", "60", "1.000"])


class AioOptions(Options):
    is_aio = True
