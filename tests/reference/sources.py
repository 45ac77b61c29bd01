"""The Rust sources, for what a running command does not reveal."""

import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def code(pattern: str) -> str:
    """Return the files that match a pattern, without their modules of tests."""
    texts = (path.read_text("utf-8") for path in sorted(ROOT.glob(pattern)))
    return "".join(re.split(r"#\[cfg\(test\)\]\nmod \w+ \{", text)[0] for text in texts)


@cache
def product_code() -> str:
    """Return the code of the library and of the command."""
    crates = ("membership", "transport", "protocol", "protocol/*", "node", "node/*")
    return "".join(code(f"{crate}/src/**/*.rs") for crate in crates)
