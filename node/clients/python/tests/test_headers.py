"""Filters at a node that knows none."""

import json

from rolecast import NotSent

from .clients import ClientCase
from .mock_node import MockNode, Respond

# As release 49012fe words it.
REFUSAL = {
    "type": "urn:rolecast:malformed",
    "detail": 'this resource has no parameter "where": it takes unique',
    "may_have_arrived": False,
}


class OlderNode(ClientCase):
    def test_a_filter_is_not_ignored(self):
        node = MockNode()
        self.addCleanup(node.close)
        kind = {"Content-Type": "application/problem+json"}
        node.on("GET /v1/roles/chat/messages", Respond(400, json.dumps(REFUSAL).encode(), kind))
        with self.assertRaisesRegex(NotSent, "upgrade it"):
            self.connect(node.url).listen("chat", where={"region": "eu"})
        self.assertEqual(node.requests[0].query, {"where": "region=eu"})


class AioOlderNode(OlderNode):
    is_aio = True
