"""Runs the HTTP guide, and the first example of the Python client's README: `interfaces.py ROLECAST`, as root."""

import argparse
import os
import sys
from functools import partial
from pathlib import Path

from harness import Lab, eventually, is_isolated, run_tests
from pasting import Terminal, blocks_of, fresh_machine, run_isolated, section


def start_dev(lab: Lab, command: str) -> None:
    terminal = Terminal(lab, "dev")
    terminal.start(command)
    eventually(lambda: terminal.matches(r"http://127\.0\.0\.1:7480/"), "the node's address")


def http_guide(lab: Lab) -> None:
    dev, *examples = blocks_of("docs/guides/http.md")
    start_dev(lab, dev.code)
    terminal = Terminal(lab, "shell")
    # jq 1.6 ignores NO_COLOR.
    terminal.run('jq() { command jq --monochrome-output "$@"; }')
    for block in examples:
        print(f"at {block}", flush=True)
        terminal.run(block.code, block.prints())


def python_readme(lab: Lab) -> None:
    *programs, commands = section(
        "node/clients/python/README.md", "How do I write a worker in Python?"
    )
    for block in programs:
        assert block.file, f"the text above {block} names no file"
        Path(block.file).write_text(block.code)
    dev, worker, client = commands.code.splitlines()
    start_dev(lab, dev)
    Terminal(lab, "worker").start(worker)
    Terminal(lab, "client").run(client, commands.prints())


TESTS = {test.__name__: test for test in (http_guide, python_readme)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rolecast", type=os.path.abspath, help="the command to test")
    parser.add_argument("only", nargs="?", default="", help="a part of a test's name")
    args = parser.parse_args()
    if is_isolated():
        with fresh_machine(args.rolecast) as lab:
            TESTS[args.only](lab)
        return 0

    tests = {
        name: partial(run_isolated, __file__, args.rolecast, name, tools=["curl", "jq"])
        for name in TESTS
        if args.only in name
    }
    return run_tests(tests, at_once=2, again=[sys.argv[0], args.rolecast])


if __name__ == "__main__":
    sys.exit(main())
