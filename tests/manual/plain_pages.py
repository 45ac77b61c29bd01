"""Runs the examples that need nothing but `rolecast dev`: `plain_pages.py ROLECAST`, as root.

These are the shell blocks of three guides, and the first example of the TypeScript client's README.
tests/released/check.py runs this script on the pages of the release too.
"""

import argparse
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from examples import install, link_npm_packages
from harness import eventually, is_isolated, run_tests
from interfaces import start_dev
from pasting import Block, Terminal, blocks_of, fresh_machine, run_isolated


def paste_shell_blocks(page: str, terminal: Terminal) -> None:
    blocks = [block for block in blocks_of(page) if block.language == "sh"]
    assert blocks, f"{page} has no shell block"
    for block in blocks:
        print(f"at {block}", flush=True)
        paste(block, terminal)


def paste(block: Block, terminal: Terminal) -> None:
    before = len(terminal.lines())
    terminal.run(block.code)

    def missing() -> set[str]:
        # On a terminal, the command shows the line feed at the end of a result as an escape.
        return set(block.prints()) - {
            line.removesuffix(r"\n") for line in terminal.lines()[before:]
        }

    eventually(missing, f"the missing lines of {block}", until=lambda lines: not lines)


def typescript_readme(terminal: Terminal) -> None:
    blocks = blocks_of("node/clients/typescript/README.md")
    example = next(block for block in blocks if block.language == "js")
    assert example.file, f"the text above {example} names no file"
    Path(example.file).write_text(example.code)
    link_npm_packages()
    terminal.run(f"node {example.file}", example.prints())


TESTS: dict[str, Callable[[Terminal], None]] = {
    "command_line": partial(paste_shell_blocks, "docs/guides/command-line.md"),
    "queues": partial(paste_shell_blocks, "docs/guides/queues.md"),
    "kept_messages": partial(paste_shell_blocks, "docs/guides/kept-messages.md"),
    "typescript_readme": typescript_readme,
}


def prepare_and_run(name: str, binary: str) -> None:
    tools = []
    if TESTS[name] is typescript_readme:
        tools += ["node"]
        install("typescript")
    run_isolated(__file__, binary, name, tools=tools)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rolecast", type=os.path.abspath, help="the command to test")
    parser.add_argument("only", nargs="?", default="", help="a part of a test's name")
    args = parser.parse_args()
    if is_isolated():
        with fresh_machine(args.rolecast) as lab:
            start_dev(lab, "rolecast dev")
            TESTS[args.only](Terminal(lab, "shell"))
        return 0

    tests = {
        name: partial(prepare_and_run, name, args.rolecast) for name in TESTS if args.only in name
    }
    return run_tests(tests, at_once=2, again=[sys.argv[0], args.rolecast])


if __name__ == "__main__":
    sys.exit(main())
