"""Headers and filters that the client refuses."""

from rolecast import NotSent

from .clients import ClientCase
from .mock_node import MockNode


class Arguments(ClientCase):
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


class AioArguments(Arguments):
    is_aio = True
