#!/usr/bin/env python3
"""Carries out the cargo commands of the manual with rustc, and with crates that are built already.

Cargo would compile Rolecast again for a package outside the workspace, which takes minutes.
PREBUILT_CRATES has what `harness.crates` returns. `rust.py --from-git` uses the real cargo.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

PACKAGE = Path.cwd().name
# The crates that `cargo add` has named, one on each line.
ADDED = Path("added-crates")
OUTPUT = Path("target/debug")
LIBRARY = Path("src/lib.rs")


def call(*command: str | Path) -> None:
    if code := subprocess.call(command, env={**os.environ, "CARGO_PKG_NAME": PACKAGE}):
        sys.exit(code)


def compile_program(source: Path, name: str, *flags: str) -> Path:
    """Compiles the package's library, if it has one, and then a program or a test."""
    rlibs, search = json.loads(os.environ["PREBUILT_CRATES"])
    rustc = ["rustc", "--edition=2024", "-Dwarnings", *search]
    for crate in ADDED.read_text().split():
        rustc += ["--extern", f"{crate}={rlibs[crate]}"]
    OUTPUT.mkdir(exist_ok=True)
    if LIBRARY.exists():
        call(*rustc, LIBRARY, "--crate-type=lib", "--crate-name", PACKAGE, "--out-dir", OUTPUT)
        rustc += ["--extern", f"{PACKAGE}={OUTPUT}/lib{PACKAGE}.rlib"]
    call(*rustc, source, *flags, "-o", OUTPUT / name)
    return OUTPUT / name


def test(pattern: str, *arguments: str) -> None:
    (source,) = Path("tests").glob(f"{pattern}.rs")
    call(compile_program(source, source.stem, "--test"), *arguments)


def main() -> None:
    match sys.argv[1:]:
        case ["new", name]:
            Path(name, "src").mkdir(parents=True)
        case ["add", "--git", _, crate, *_] | ["add", crate, "--features", _]:
            with ADDED.open("a") as added:
                print(crate.replace("-", "_"), file=added)
        case ["build"]:
            compile_program(Path("src/main.rs"), PACKAGE)
        case ["run"]:
            call(compile_program(Path("src/main.rs"), PACKAGE))
        case ["test"]:
            test("*")
        case ["test", "--test", name]:
            test(name)
        case ["test", "-p", package, name, "--", *flags] if package == PACKAGE:
            test("*", name, *flags)
        case words:
            sys.exit(f"prebuilt_cargo.py does not know `cargo {' '.join(words)}`")


if __name__ == "__main__":
    main()
