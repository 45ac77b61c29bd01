"""Prints the licences of the crates that are linked into the command on this machine.

The crates are those of Cargo.lock, and the texts are the files that they ship.
"""

import json
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
FILE = "THIRD-PARTY-LICENSES"
NOTICE = re.compile(r"(un)?licen[sc]e|copying|copyright|notice", re.IGNORECASE)
INTRODUCTION = """\
The rolecast command contains the Rust standard library (MIT OR Apache-2.0) and the crates below,
which are used unchanged. Each is listed with the place of its source code, above the texts that it ships.
"""


def cargo(*arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments, "--locked"], cwd=ROOT, encoding="utf-8")


def linked_crates() -> set[tuple[str, str]]:
    """The name and the version of each. Macros and build scripts run only in the compiler."""
    tree = cargo("tree", "-p", "rolecast-cli", "--edges=normal,no-proc-macro", "--prefix=none")
    return set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))


def texts_in(folder: Path) -> list[str]:
    """Includes the notices of code that the crate has taken from others."""
    files = [path for path in sorted(folder.rglob("*")) if NOTICE.match(path.name)]
    files = [path for path in files if path.is_file() and path.suffix != ".rs"]
    return [path.read_text(encoding="utf-8", errors="replace").strip() for path in files]


def notices() -> str:
    linked = linked_crates()
    crates_by_text: dict[str, list[str]] = {}
    for crate in json.loads(cargo("metadata", "--format-version=1"))["packages"]:
        # The crates of this workspace have no source.
        if crate["source"] is None or (crate["name"], crate["version"]) not in linked:
            continue
        place = crate["repository"] or crate["homepage"] or "its package"
        title = f"{crate['name']} {crate['version']} ({crate['license']}), {place}"
        texts = texts_in(Path(crate["manifest_path"]).parent)
        if not texts:
            sys.exit(f"{title} ships no licence text, which the release has to carry")
        for text in dict.fromkeys(texts):
            crates_by_text.setdefault(text, []).append(title)
    sections = [
        "\n".join(["=" * 80, *crates, "-" * 80, text, ""])
        for text, crates in crates_by_text.items()
    ]
    return "\n".join([INTRODUCTION, *sections])


if __name__ == "__main__":
    sys.stdout.buffer.write(notices().encode())
