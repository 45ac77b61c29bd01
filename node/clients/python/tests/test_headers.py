"""Headers and filters that are refused: by the client, or by a node that knows none."""

from rolecast import NotSent

from .clients import ClientCase
from .mock_node import (
    CONNECT,
    MockNode,
    problem_page,
)


class OlderNode(ClientCase):
    def test_a_filter_is_not_ignored(self):
        node = MockNode()
        self.addCleanup(node.close)
        node.on(CONNECT, problem_page(404, "not-found"))
        with self.assertRaisesRegex(NotSent, "too old.*upgrade the nodes"):
            self.connect(node.url).listen("chat", where={"region": "eu"})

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
