"""Type-checks programs that were written against a release with today's library.

    python3 tests/released/check.py COMMIT...

The programs are those of the commit itself: its examples, the code blocks of its manual and of its
API reference, and a function for each public type that names every variant and field.
They are checked against what `cargo test --workspace` has built, so this takes seconds.
"""

import io
import json
import re
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# What the programs may use.
CRATES = "rolecast rolecast_sim futures_util postcard rcgen serde tempfile tokio tracing_subscriber"
# The crates whose items the library re-exports, and their sources.
SOURCES = {
    "rolecast": "node/src/",
    "rolecast_membership": "membership/src/",
    "rolecast_protocol": "protocol/src/",
    "rolecast_transport": "transport/src/",
}
INTERNAL = re.compile(r"\brolecast_(?:membership|protocol|transport)::(\{[^}]*\}|\w+|\*)")
# The names that the fields of public types mention.
PRELUDE = """use rolecast::*;
use std::{collections::BTreeMap, io, net::SocketAddr, ops::Range, path::PathBuf};
use std::time::{Duration, SystemTime};
"""
# A release with fewer programs than this was not read correctly.
PROGRAMS_MIN = 200


def output(*command: str) -> str:
    """Runs a command at the root of the repository, and returns what it prints."""
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


def files_of(commit: str) -> dict[str, str]:
    """Reads the Rust and Markdown files of a commit."""
    command = ["git", "archive", commit, "*.rs", "*.md"]
    with tarfile.open(fileobj=io.BytesIO(subprocess.check_output(command, cwd=ROOT))) as archive:
        return {
            member.name: file.read().decode()
            for member in archive
            if member.isfile() and (file := archive.extractfile(member))
        }


def exports_of(library: str) -> dict[str, str]:
    """Maps each name that `lib.rs` or a module in it exports to the folder that defines it."""
    uses = re.findall(r"^ *pub use (\w+)(?:::\w+)*::(\{[^}]*\}|\w+);", library, re.MULTILINE)
    return {
        name: SOURCES.get(crate, SOURCES["rolecast"])
        for crate, names in uses
        for name in re.findall(r"\w+", names)
    }


def code_blocks(path: str, text: str) -> Iterator[tuple[int, str]]:
    """Yields the line and the program of each block that rustdoc compiles."""
    is_rust = path.endswith(".rs")
    if is_rust:
        docs = (re.match(r"\s*//[/!] ?(.*)", line) for line in text.splitlines())
        text = "\n".join(doc[1] if doc else "" for doc in docs)
    for block in re.finditer(r"^```(.*)\n((?:.*\n)*?)```$", text, re.MULTILINE):
        tags = set(filter(None, block[1].split(",")))
        if tags <= {"rust", "no_run", "should_panic"} and (is_rust or "rust" in tags):
            code = re.sub(r"^\s*#( |$)", "", block[2], flags=re.MULTILINE)
            if "fn main(" not in code:
                code = f"fn main() {{ let _ = || {{\n{code}}}; }}"
            yield text.count("\n", 0, block.start()) + 1, code


def as_a_user_writes_it(code: str, exports: dict[str, str]) -> str | None:
    """Takes re-exported items from `rolecast`; None if the code needs an internal item."""
    names = (name for used in INTERNAL.findall(code) for name in re.findall(r"\w+|\*", used))
    return INTERNAL.sub(r"rolecast::\1", code) if all(name in exports for name in names) else None


def split(text: str) -> list[str]:
    """Splits a list of variants or fields at the commas that are in no brackets."""
    parts, depth = [""], 0
    for character in text:
        depth += (character in "({<") - (character in ")}>")
        if character == "," and depth == 0:
            parts.append("")
        else:
            parts[-1] += character
    return [part.strip() for part in parts if part.strip()]


def match_arm(path: str, body: str, *, is_struct: bool, is_open: bool) -> str:
    """Writes an arm that binds the public fields of a variant or a struct, and checks their types."""
    fields = []
    for index, field in enumerate(split(body[1:-1])):
        if is_struct and not field.startswith("pub "):
            is_open = True
        elif body.startswith("("):
            fields.append((str(index), field.removeprefix("pub ")))
        else:
            name, _, kind = field.removeprefix("pub ").partition(":")
            fields.append((name, INTERNAL.sub(r"rolecast::\1", kind)))
    bound = "".join(f"{name}: field_{name}, " for name, _ in fields) + (".." if is_open else "")
    typed = "".join(f"let _: &{kind} = field_{name}; " for name, kind in fields)
    return f"{path} {{ {bound} }} => {{ {typed} }}"


def shape(name: str, source: str) -> str | None:
    """Writes a function that only compiles while a type has its variants and public fields."""
    pattern = rf"^pub (enum|struct) {name}(<\w>)? ?(\(.*\)|\{{\n(?:.*\n)*?\}})"
    found = re.search(pattern, source, re.MULTILINE)
    if not found:
        return None
    kind, generics, body = found.groups("")
    is_open = "#[non_exhaustive]" in source[: found.start()].rpartition("\n\n")[2]
    open_variants = re.findall(r"#\[non_exhaustive\]\s*(\w+)", body)
    body = re.sub(r'//.*|#\[(?:"(?:\\.|[^"\\])*"|[^"\]])*\]', "", body)
    if kind == "struct":
        arms = [match_arm(name, body, is_struct=True, is_open=is_open)]
    else:
        variants = (re.findall(r"(?s)(\w+)\s*(.*)", variant)[0] for variant in split(body[1:-1]))
        arms = [
            match_arm(
                f"{name}::{variant}", fields, is_struct=False, is_open=variant in open_variants
            )
            for variant, fields in variants
        ]
        arms += ["_ => {}"] * is_open
    lines = "\n".join(arms)
    return (
        f"{PRELUDE}fn shape{generics}(value: &{name}{generics}) {{ match value {{\n{lines}\n}} }}"
    )


def programs_of(files: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yields a file name and the code of each program."""
    exports = exports_of(files["node/src/lib.rs"])
    yield "exports.rs", f"use rolecast::{{{', '.join(exports)}}};"
    for path, text in files.items():
        if path.startswith("node/examples/") or path == "sim/tests/todo/main.rs":
            yield path, text
        elif path.startswith(("README.md", "docs/", "sim/src/harness/", *SOURCES.values())):
            for line, block in code_blocks(path, text):
                if code := as_a_user_writes_it(block, exports):
                    yield f"{path}-{line}.rs", code
            for name, folder in exports.items():
                if path.startswith(folder) and name in text and (code := shape(name, text)):
                    yield f"{path}-{name}.rs", code


def libraries() -> list[str]:
    """Returns the flags with which rustc finds the crates that the tests use."""
    built = output("cargo", "test", "--workspace", "--no-run", "-q", "--message-format=json")
    flags = []
    for message in map(json.loads, built.splitlines()):
        for file in message.get("filenames", []):
            if file.endswith(".rlib") and message["target"]["name"] in CRATES.split():
                flags += ["--extern", f"{message['target']['name']}={file}"]
                flags += ["-L", f"dependency={Path(file).parent}"]
    return flags


def check(commit: str, flags: list[str]) -> bool:
    """Type-checks the programs of one commit, as the modules of one crate."""
    folder = ROOT / "target" / "released" / commit
    shutil.rmtree(folder, ignore_errors=True)
    files = files_of(commit)
    programs = dict(programs_of(files))
    if len(programs) < PROGRAMS_MIN:
        sys.exit(f"only {len(programs)} programs were found in {commit}")
    modules = {path: text for path, text in files.items() if path.startswith("sim/tests/todo/")}
    root = "".join(f'#[path = "{path}"] mod m{number};\n' for number, path in enumerate(programs))
    for path, code in {**modules, **programs, "lib.rs": root}.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(code, encoding="utf-8")
    rustc = [
        "rustc",
        "--edition=2024",
        "--test",
        "--emit=metadata",
        "--cap-lints=allow",
    ]
    holds = subprocess.run([*rustc, *flags, "lib.rs"], cwd=folder, check=False).returncode == 0
    verdict = "compile" if holds else f"DO NOT ALL COMPILE (they are in {folder})"
    print(f"{len(programs)} programs of {commit} {verdict}")
    return holds


def main() -> int:
    """Checks every commit that the arguments name."""
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    flags = libraries()
    verdicts = [check(commit, flags) for commit in sys.argv[1:]]
    return 0 if all(verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())
