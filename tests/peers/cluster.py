"""Three nodes that restart in turn, with or without HAProxy in front of them."""

import shutil
import time

from harness import HOST, Lab, Node, Skip, eventually

TOKEN = "the-token-of-the-application"

# As in docs/reference/http.md.
_HAPROXY = """
defaults
    mode http
    timeout connect 2s
    timeout client 90s
    timeout server 90s
    timeout tunnel 1h
    option redispatch 1
listen rolecast
    bind {host}:{port}
    balance roundrobin
    option httpchk GET /readyz
    default-server check inter 500ms fall 1 rise 1
"""


class Cluster:
    """Each node is an elector and a keeper, and gets the `flags`."""

    def __init__(self, lab: Lab, *flags: str, has_haproxy: bool = False) -> None:
        self.nodes: list[Node] = []
        for seat in (1, 2, 3):
            own = ["--elector", f"{seat}/3", "--store", f"store-{seat}", *flags]
            seed = self.nodes[0] if self.nodes else None
            self.nodes.append(Node(lab, *own, name=f"node-{seat}", seed=seed, token=TOKEN).start())
        self._await_all()
        self.urls = [self._start_haproxy(lab)] if has_haproxy else [it.url for it in self.nodes]

    def restart(self, index: int) -> float:
        """Restart a node as an operator does, and give the seconds that its stop took."""
        node = self.nodes[index]
        began = time.monotonic()
        if node.stop():
            raise node.process.failure("has failed")
        stop_s = time.monotonic() - began
        node.start()
        self._await_all()
        return stop_s

    def _await_all(self) -> None:
        def may_restart() -> bool:
            return all(it.call("GET /readyz?restart=true").status == 200 for it in self.nodes)

        eventually(may_restart, "all nodes to allow a restart")

    def _start_haproxy(self, lab: Lab) -> str:
        if not (haproxy := shutil.which("haproxy") or shutil.which("/usr/sbin/haproxy")):
            raise Skip("haproxy is not installed")
        port = lab.port()
        servers = [f"    server {node.name} {HOST}:{node.port}\n" for node in self.nodes]
        config = lab.write("haproxy.cfg", _HAPROXY.format(host=HOST, port=port) + "".join(servers))
        lab.start(haproxy, "-W", "-db", "-f", config).expect("Loading success")
        return f"http://{HOST}:{port}"
