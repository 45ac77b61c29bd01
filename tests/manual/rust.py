"""Follows the README's Rust examples and the Rust tutorial: `rust.py ROLECAST`, as root.

Both make a package outside the checkout. With `--from-git`, cargo builds it against the last
commit, through a local git URL, which takes minutes. Otherwise `prebuilt_cargo.py` stands in
for cargo, and links the same sources with the crates that the workspace's tests have built.
Those lack `--cfg tokio_unstable`, so only `--from-git` checks that tokio is seeded.
"""

import argparse
import json
import os
import re
import shlex
import shutil
import sys
from functools import partial
from pathlib import Path

from harness import Lab, is_isolated, run, run_tests
from harness.crates import prebuilt_crates
from pasting import BIN, ROOT, Block, Terminal, blocks_of, fresh_machine, run_isolated

URL = ROOT.as_uri()
BUILT_WITHIN_S = 1800


class Reader:
    """Follows the blocks of a page in one terminal."""

    def __init__(self, lab: Lab, package: str, blocks: list[Block]) -> None:
        self.package = Path(package)
        self.unread = blocks
        self.terminal = Terminal(lab, "shell")

    def take(self, language: str) -> Block:
        block = self.unread.pop(0)
        assert block.language == language, f"{block} is no {language} block"
        print(f"at {block}", flush=True)
        return block

    def run(self, script: str, prints: list[str] | None = None) -> str:
        """Runs a script that may have to build, and returns its standard output."""
        before = len(self.terminal.lines())
        self.terminal.run(script, prints, within=BUILT_WITHIN_S)
        self.terminal.run("echo end of output", ["end of output"])
        return "\n".join(self.terminal.lines()[before:])

    def run_failing_test(self, command: str) -> str:
        return self.run(f'{command.strip()} || echo "exit $?"', ["exit 101"])

    def paste(self) -> str:
        block = self.take("sh")
        return self.run(block.code, block.prints())

    def create_package(self) -> None:
        self.paste()
        # The working directory is in memory, and both packages have the same dependencies.
        (self.package / "target").symlink_to(os.environ["SHARED_TARGET"])

    def save(self, language: str) -> Block:
        block = self.take(language)
        assert block.file, f"the text above {block} names no file"
        path = self.package / block.file
        path.parent.mkdir(exist_ok=True)
        path.write_text(block.code)
        return block

    def apply_diff(self, file: str) -> None:
        old, new = (line[1:] for line in self.take("diff").code.splitlines())
        path = self.package / file
        path.write_text(path.read_text().replace(old, new))


def readme(lab: Lab) -> None:
    # examples.py runs that section, and .ci/release the console blocks that install.
    blocks = [
        block
        for block in blocks_of("README.md")
        if block.heading != "Queues, locks and other languages" and block.language != "console"
    ]
    reader = Reader(lab, "hello", blocks)
    reader.create_package()
    # Each of the two holders prints the line.
    reader.run("cargo run", 2 * reader.save("rust").prints())
    reader.save("rust")
    assert "1 passed" in reader.paste()
    assert not reader.unread, f"no test runs {reader.unread[0]}"


def tutorial(lab: Lab) -> None:
    reader = Reader(lab, "prices", blocks_of("docs/start/rust-tutorial.md"))
    reader.create_package()
    reader.save("toml")
    reader.save("rust")
    reader.save("rust")
    reader.paste()
    prices = re.findall(r"(?:^| )100$", reader.paste(), re.MULTILINE)
    assert len(prices) == 1 + 3, "one replica, and then all three, answer with the price"
    reader.paste()

    reader.save("rust")
    failure = reader.run_failing_test(reader.take("sh").code)
    expected = reader.take("text").code.splitlines()
    replayed = reader.run_failing_test(expected[-1].removeprefix("replay: "))
    for line in expected:
        assert line in failure and line in replayed, f"the failure does not say {line!r}"

    reader.apply_diff("src/lib.rs")
    assert "1 passed" in reader.paste()
    assert not reader.unread, f"no test runs {reader.unread[0]}"

    if "PREBUILT_CRATES" not in os.environ:
        moments = re.findall(r"after \S+ of virtual time", failure + replayed)
        assert len(set(moments)) == 1, f"the replay is another run: {moments}"
        shutil.copy(Path(__file__).with_name("seeded_select.rs"), reader.package / "tests")
        assert "1 passed" in reader.run("cargo test --test seeded_select")


TESTS = {"readme": readme, "tutorial": tutorial}


def download_dependencies(folder: Path) -> None:
    """Fills cargo's cache with what the README adds, because the tests have no network."""
    create = next(block for block in blocks_of("README.md") if block.language == "sh")
    script = f"URL={shlex.quote(URL)}\n{create.code}cargo fetch"
    run("bash", "-ec", script, cwd=folder, within=None)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rolecast", type=os.path.abspath, help="the command to test")
    parser.add_argument("only", nargs="?", default="", help="a part of a test's name")
    parser.add_argument("--from-git", action="store_true", help="build everything with cargo")
    args = parser.parse_args()
    if is_isolated():
        with fresh_machine(args.rolecast) as lab:
            if "PREBUILT_CRATES" in os.environ:
                shutil.copy(Path(__file__).with_name("prebuilt_cargo.py"), BIN / "cargo")
            TESTS[args.only](lab)
        return 0

    target = ROOT / "target" / ("manual-from-git" if args.from_git else "manual")
    target.mkdir(parents=True, exist_ok=True)
    env = {
        "URL": URL,
        "SHARED_TARGET": str(target),
        "CARGO_HOME": os.environ.get("CARGO_HOME", str(Path.home() / ".cargo")),
        "RUSTUP_HOME": os.environ.get("RUSTUP_HOME", str(Path.home() / ".rustup")),
        "CARGO_NET_OFFLINE": "true",
        "CARGO_INCREMENTAL": "0",
        "CARGO_PROFILE_DEV_DEBUG": "false",
    }
    if args.from_git:
        with Lab() as lab:
            download_dependencies(lab.folder)
    else:
        env["PREBUILT_CRATES"] = json.dumps(prebuilt_crates(ROOT))
    follow = partial(run_isolated, tools=["cargo", "rustc"], env=env, within=BUILT_WITHIN_S)
    tests = {
        name: partial(follow, __file__, args.rolecast, name) for name in TESTS if args.only in name
    }
    flags = ["--from-git"] if args.from_git else []
    return run_tests(tests, at_once=1, again=[sys.argv[0], *flags, args.rolecast])


if __name__ == "__main__":
    sys.exit(main())
