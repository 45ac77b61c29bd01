"""Headers and filters that are refused: by the client, or by a node that knows none."""

import json

from rolecast import NotSent

from .clients import ClientCase
from .mock_node import MockNode, Respond

# As release 0.1.1 words it.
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

    def test_arguments_of_the_wrong_type_are_named(self):
        node = MockNode()
        self.addCleanup(node.close)
        mesh = self.connect(node.url)
        with self.assertRaisesRegex(NotSent, "header n must be a str, not int"):
            mesh.send("chat", "hi", headers={"n": 1})
        with self.assertRaisesRegex(TypeError, "headers must be a dict .* not list"):
            mesh.send("chat", "hi", headers=[("a", "1")])
        with self.assertRaisesRegex(TypeError, "where must be a dict .* not str"):
            mesh.listen("chat", where="region=eu")


class AioOlderNode(OlderNode):
    is_aio = True
