"""Markdown, as GitHub renders it."""

import re
from collections.abc import Iterable, Sequence


def table(heads: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table, or nothing if there are no rows."""
    body = [_row(row) for row in rows]
    return "\n".join([_row(heads), _row(["---"] * len(heads)), *body]) if body else ""


def blocks(parts: Iterable[str]) -> str:
    """Join paragraphs, headings and tables, leaving out the empty ones."""
    return "\n\n".join(part for part in parts if part)


def link(heading: str) -> str:
    """Link to a heading of the same page."""
    anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
    return f"[{heading}](#{anchor})"


def codes(words: Iterable[object]) -> str:
    return ", ".join(f"`{word}`" for word in words)


def sentence(text: str) -> str:
    return text and text.removesuffix(".") + "."


def prose(text: str) -> str:
    """Put each sentence on its own line."""
    return re.sub(r"\. (?=[A-Z`])", ".\n", sentence(text))


def from_help(text: str) -> str:
    """Mark the flags and variables of a help text as code, and escape the rest."""
    parts = text.split("`")
    for index in range(0, len(parts), 2):
        escaped = re.sub(r"[*<~]", r"\\\g<0>", parts[index])
        parts[index] = re.sub(r"--[a-z][a-z-]*|ROLECAST_\w+", r"`\g<0>`", escaped)
    return "`".join(parts)


def _row(cells: Sequence[str]) -> str:
    return "| " + " | ".join(" ".join(cell.split()).replace("|", r"\|") for cell in cells) + " |"
