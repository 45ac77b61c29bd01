"""What every Python test with real processes is made of.

    from harness import Lab, Node, eventually

    with Lab("target/debug/rolecast") as lab:
        node = Node(lab).start()
        listener = lab.start(lab.rolecast, "listen", "chat", *node.joining)
        eventually(lambda: "chat" in node.call("GET /v1/roles").text)
        lab.run(lab.rolecast, "send", "chat", "hello", *node.joining)
        listener.expect("hello")

A `Lab` is a temporary folder that owns processes and ports. A `Process` writes to a log, in which a
test awaits lines. `eventually` waits for anything else. Every wait ends after `PATIENCE_S` with a
`Failure`, to which the lab adds the last output of its processes. `run_tests` runs tests side by
side, and `isolate` gives a script a network of its own.
`harness.aio` offers the waits to asyncio, and `harness.browser` drives Chromium.

A suite imports this package through the symbolic link `harness` in its own folder.

Suites run side by side on slow machines, so a test

- takes its ports and paths from its lab, unless it is isolated;
- waits for a condition, and never for a time that should be enough;
- sets a limit below `PATIENCE_S` only to stay below a timer that would hide the fault;
- gives a lease or a timeout that must not run out several seconds to spare.
"""

from .lab import HOST, Lab
from .namespaces import is_isolated, isolate, isolated
from .node import Node, Response
from .process import Json, Process, run
from .suite import Skip, exit_on_signals, raise_file_limit, run_tests, step
from .waiting import PATIENCE_S, Failure, eventually

__all__ = [
    "HOST",
    "PATIENCE_S",
    "Failure",
    "Json",
    "Lab",
    "Node",
    "Process",
    "Response",
    "Skip",
    "eventually",
    "exit_on_signals",
    "is_isolated",
    "isolate",
    "isolated",
    "raise_file_limit",
    "run",
    "run_tests",
    "step",
]
