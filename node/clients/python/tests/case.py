"""What the tests have in common: a node, and a mesh that talks to it."""

import unittest

from rolecast import Mesh

from .harness import PATIENCE_S
from .mock_node import MockNode


class NodeCase(unittest.TestCase):
    def setUp(self):
        self.node = MockNode()
        self.addCleanup(self.node.close)
        self.mesh = Mesh(self.node.url, timeout=PATIENCE_S)
        self.addCleanup(self.mesh.close)
