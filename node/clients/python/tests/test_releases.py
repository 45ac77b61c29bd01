"""Which releases of the node the client works with."""

import re
import unittest
from pathlib import Path

from rolecast import NotSent
from rolecast.releases import RELEASE

from .clients import ClientCase
from .mock_node import MockNode, document, problem_page

SEND = "POST /v1/roles/chat/messages"
REFUSAL = rf"runs release 0\.1\.5, but this client of release {RELEASE} needs 0\.2\.0 or later"


class Package(unittest.TestCase):
    def test_the_client_names_the_version_of_its_package(self):
        project = (Path(__file__).parents[1] / "pyproject.toml").read_text()
        self.assertEqual(re.findall(r'(?m)^version = "(.*)"', project), [RELEASE])


class Releases(ClientCase):
    def node_of(self, release):
        node = MockNode()
        self.addCleanup(node.close)
        node.hello = {"version": release}
        return node

    def check_refused(self, call):
        with self.assertRaisesRegex(NotSent, REFUSAL) as refused:
            call()
        self.assertEqual(refused.exception.type, "needs-upgrade")

    def test_an_older_node_is_refused_at_its_first_hello(self):
        for upgrades in (True, False):
            with self.subTest(upgrades=upgrades):
                node = self.node_of("0.1.5")
                node.upgrades = upgrades
                mesh = self.connect(node.url)
                self.check_refused(lambda mesh=mesh: mesh.send("chat", "hi"))
                self.assertEqual((len(node.hellos), node.of(SEND)), (1, []))
                self.check_refused(lambda mesh=mesh: mesh.listen("chat"))
                self.check_refused(lambda mesh=mesh: mesh.work("resize", print))

    def test_an_address_without_a_node_does_not_hide_the_refusal(self):
        gone, node = MockNode(), self.node_of("0.1.5")
        gone.close()
        self.check_refused(lambda: self.connect([gone.url, node.url]).send("chat", "hi"))
        self.assertEqual(len(node.hellos), 1)

    def test_a_node_without_the_route_for_connections_is_refused_as_too_old(self):
        node = self.node_of(None)
        node.on("GET /v1/connection", problem_page(404, "not-found"))
        with self.assertRaisesRegex(NotSent, rf"before 0\.1\.4, but .* release {RELEASE} needs"):
            self.connect(node.url).send("chat", "hi")

    def test_later_releases_are_accepted(self):
        for release in ("0.2.1", "0.10.0", "1.0.0-rc.1"):
            with self.subTest(release):
                node = self.node_of(release)
                node.on(SEND, document({"id": "a", "holders": 1}))
                self.assertEqual(self.connect(node.url).send("chat", "hi").holders, 1)


class AioReleases(Releases):
    is_aio = True
