"""Runs the examples of a release's manual with this version: `check.py COMMIT ROLECAST`, as root.

The release's own suites in tests/manual follow its pages, with today's command, clients and crates.
rustdoc runs the Rust blocks of its other pages and of its API reference, and rustc checks the
programs to which the manual links. `breaks.toml` lists the deliberate breaks, and edits the examples.

An example that today's manual has unchanged is left to today's tests, unless you pass `--all`.
"""

import argparse
import os
import re
import shlex
import shutil
import sys
import tomllib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path

from harness import Failure, Skip, run, run_tests
from harness.crates import prebuilt_crates

ROOT = Path(__file__).resolve().parents[2]
BREAKS = Path(__file__).with_name("breaks.toml")

# For each page, the scripts in the release's tests/manual that follow it, with the name of the test.
SUITES = {
    "README.md": ["examples.py readme_shell", "rust.py readme"],
    "docs/start/python-tutorial.md": ["examples.py python_tutorial"],
    "docs/start/rust-tutorial.md": ["rust.py tutorial"],
    "docs/guides/background-jobs.md": ["examples.py background_jobs"],
    "docs/guides/browsers.md": ["examples.py live_notifications"],
    "docs/guides/celery.md": ["examples.py celery"],
    "docs/guides/command-line.md": ["plain_pages.py command_line"],
    "docs/guides/deploys.md": ["examples.py deploy"],
    "docs/guides/http.md": ["interfaces.py http_guide"],
    "docs/guides/kept-messages.md": ["plain_pages.py kept_messages"],
    "docs/guides/locks.md": ["examples.py leader_election"],
    "docs/guides/publish-subscribe.md": ["examples.py publish_subscribe"],
    "docs/guides/queues.md": ["plain_pages.py queues"],
    "docs/guides/requests.md": ["examples.py request_reply"],
    "docs/guides/schedules.md": ["examples.py cron_job"],
    "docs/guides/socket-io.md": ["examples.py socket_io"],
    "docs/guides/tracing.md": ["examples.py tracing"],
    "docs/operating/production.md": ["production.py"],
    "node/clients/python/README.md": ["interfaces.py python_readme"],
    "node/clients/typescript/README.md": ["plain_pages.py typescript_readme"],
}
# The release's files whose Rust blocks are doc tests.
DOCUMENTED = ["docs/guides/*.md", "docs/operating/*.md", "docs/reference/*.md", "node/README.md"]
DOCUMENTED += ["node/src/**/*.rs", "sim/src/harness/**/*.rs"]
# The programs to which its manual links.
LINKED = ["node/examples/*.rs", "sim/tests/todo/main.rs"]
# What the Rust examples may use.
CRATES = "rolecast rolecast_sim futures_util postcard rcgen serde tempfile tokio tracing_subscriber"

Tests = dict[str, Callable[[], object]]


@dataclass(frozen=True)
class Edit:
    """An upgrade step, as a change of one file of the release."""

    file: str
    old: str
    new: str


def read_edits() -> list[Edit]:
    edits = []
    for entry in tomllib.loads(BREAKS.read_text())["break"]:
        if not (entry.pop("what", None) and entry.pop("step", None)):
            sys.exit(f"every break in {BREAKS} needs `what` and `step`")
        if entry:
            edits.append(Edit(**entry))
    return edits


class Manual:
    """The files of the release with some edits, in a folder that leads to today's clients and tools."""

    def __init__(self, commit: str, name: str, edits: Iterable[Edit]) -> None:
        # Within the checkout, the suites' cargo finds today's workspace.
        self.folder = ROOT / "target/released" / name
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir(parents=True)
        paths = ["README.md", "docs", "contrib", "tests/manual", "tests/harness", "node/README.md"]
        paths += ["node/clients/*/README.md", "node/src", "node/examples"]
        paths += ["sim/src/harness", "sim/tests/todo"]
        archive = self.folder / "release.tar"
        run("git", "archive", "--output", archive, commit, *paths, cwd=ROOT)
        run("tar", "-xf", archive, cwd=self.folder)
        self._link_to_checkout()
        for edit in edits:
            text = (self.folder / edit.file).read_text()
            if edit.old not in text:
                sys.exit(f"{BREAKS}: {edit.file} of {commit} does not contain {edit.old!r}")
            (self.folder / edit.file).write_text(text.replace(edit.old, edit.new))

    def _link_to_checkout(self) -> None:
        for folder in (".ci", "target"):
            (self.folder / folder).mkdir()
        links = [f"target/{group}" for group in ("python", "celery", "tools")]
        links += ["node/clients/python/rolecast", "node/clients/typescript/node_modules"]
        for path in links:
            (self.folder / path).symlink_to(ROOT / path)
        # A suite packs these files, which would not work with links.
        run(ROOT / ".ci/tools", "typescript", within=None)
        typescript = Path("node/clients/typescript")
        shutil.copy(ROOT / typescript / "package.json", self.folder / typescript)
        shutil.copytree(ROOT / typescript / "dist", self.folder / typescript / "dist")
        # The release has no suite for these pages.
        shutil.copy(ROOT / "tests/manual/plain_pages.py", self.folder / "tests/manual")
        # Through a link, this script would take the release's folder for the checkout.
        installer = self.folder / ".ci/tools"
        installer.write_text(f'#!/bin/sh\nexec {shlex.quote(str(ROOT / ".ci/tools"))} "$@"\n')
        installer.chmod(0o755)

    def files(self, patterns: Iterable[str]) -> list[str]:
        found = (path for pattern in patterns for path in self.folder.glob(pattern))
        return sorted(str(path.relative_to(self.folder)) for path in found)

    def tests(self, rolecast: str, *, runs_all: bool, only: str | None = None) -> Tests:
        """Names the tests of its examples, or of those in the file `only`."""
        tests: Tests = {}
        for page, suites in SUITES.items():
            if only in (None, page) and (runs_all or not self._is_followed_today(page)):
                tests |= {suite: partial(self._follow, suite, rolecast) for suite in suites}
        doc_tests = {
            f"{file}:{line}": block
            for file in self.files(DOCUMENTED)
            if only in (None, file)
            for line, block in rust_blocks(self.folder / file)
            if runs_all or block not in doc_tests_of_today()
        }
        if doc_tests:
            tests[f"{len(doc_tests)} Rust blocks"] = partial(self._run_doc_tests, doc_tests)
        if programs := [file for file in self.files(LINKED) if only in (None, file)]:
            tests[f"{len(programs)} Rust programs"] = partial(self._check_programs, programs)
        return tests

    def _is_followed_today(self, page: str) -> bool:
        """Whether a suite of today's tests/manual follows a page with the same blocks."""
        scripts = (script.read_text() for script in ROOT.glob("tests/manual/*.py"))
        if not any(f'"{page}"' in script for script in scripts):
            return False
        then, now = (blocks((root / page).read_text()) for root in (self.folder, ROOT))
        return [block for _, block in then] == [block for _, block in now]

    def _follow(self, suite: str, rolecast: str) -> None:
        script, *test = suite.split()
        path = self.folder / "tests/manual" / script
        output = run(sys.executable, path, rolecast, *test, within=None).stdout
        if skipped := re.search(r"SKIPPED[^:]*: (.*)", output):
            raise Skip(skipped[1])

    def _run_doc_tests(self, doc_tests: dict[str, str]) -> None:
        """Makes each block the documentation of a module that is named after its place."""
        library = self.folder / "blocks.rs"
        with library.open("w") as source:
            for place, block in doc_tests.items():
                name = re.sub(r"\W", "_", place)
                print(f'#[doc = r########"\n{block}\n"########]\npub mod {name} {{}}', file=source)
        rustdoc = ["rustdoc", "--edition=2024", "--test", library, *libraries()]
        output = run(*rustdoc, cwd=self.folder, within=None).stdout
        passed = sum(map(int, re.findall(r"(\d+) passed", output)))
        assert passed == len(doc_tests), output

    def _check_programs(self, programs: list[str]) -> None:
        rustc = ["rustc", "--edition=2024", "--test", "--emit=metadata", "--cap-lints=allow"]
        for program in programs:
            run(*rustc, *libraries(), program, cwd=self.folder, within=None)


def blocks(markdown: str) -> Iterator[tuple[int, str]]:
    """Yields the line and the text of each code block, with its fences."""
    for block in re.finditer(r"^( *)```.*?^\1```$", markdown, re.DOTALL | re.MULTILINE):
        yield markdown.count("\n", 0, block.start()) + 1, block[0]


def rust_blocks(file: Path) -> Iterator[tuple[int, str]]:
    """Yields the blocks that rustdoc compiles, of a page or of a source file's documentation."""
    text = file.read_text()
    is_source = file.suffix == ".rs"
    if is_source:
        docs = (re.match(r"\s*//[/!] ?(.*)", line) for line in text.splitlines())
        text = "\n".join(doc[1] if doc else "" for doc in docs)
    for line, block in blocks(text):
        tags = set(re.findall(r"\w+", block.partition("\n")[0]))
        if tags <= {"rust", "no_run", "should_panic"} and (is_source or "rust" in tags):
            yield line, block


@cache
def doc_tests_of_today() -> set[str]:
    """Returns the blocks that `cargo test --workspace` runs, of the sources and the included pages."""
    sources = [ROOT / "tests/src/lib.rs", *ROOT.glob("node/src/**/*.rs")]
    sources += ROOT.glob("sim/src/**/*.rs")
    pages = [
        source.parent / page
        for source in sources
        for page in re.findall(r'doc = include_str!\("(.*\.md)"\)', source.read_text())
    ]
    return {block for file in sources + pages for _, block in rust_blocks(file)}


def libraries() -> list[str]:
    """Returns the flags with which rustc finds the crates that the long tests have built."""
    rlibs, search = prebuilt_crates(ROOT)
    return [*search, *(f"--extern={crate}={rlibs[crate]}" for crate in CRATES.split())]


def check_needed(edit: Edit, without_it: Manual, rolecast: str) -> None:
    """Fails unless an example of the edit's file fails without the edit."""
    for test in without_it.tests(rolecast, runs_all=True, only=edit.file).values():
        try:
            test()
        except Failure:
            return
    raise Failure(f"no example needs this edit of {BREAKS}: {edit}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit", help="the release, which .ci/harness.sh names")
    parser.add_argument("rolecast", type=os.path.abspath, help="the command to test")
    parser.add_argument("only", nargs="?", default="", help="a part of a test's name")
    parser.add_argument("--all", action="store_true", help="also run the unchanged examples")
    args = parser.parse_intermixed_args()
    edits = read_edits()
    tests = Manual(args.commit, "manual", edits).tests(args.rolecast, runs_all=args.all)
    for number, edit in enumerate(edits, 1):
        others = [other for other in edits if other is not edit]
        without_it = Manual(args.commit, f"without-edit-{number}", others)
        tests[f"edit {number} is needed"] = partial(check_needed, edit, without_it, args.rolecast)
    selected = {name: test for name, test in tests.items() if args.only in name}
    # One at a time, because the suites share their folders for tools and builds.
    return run_tests(selected, again=[sys.argv[0], "--all", args.commit, args.rolecast])


if __name__ == "__main__":
    sys.exit(main())
