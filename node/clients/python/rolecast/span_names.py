"""Templates that give the spans of many roles one name."""

from __future__ import annotations

import re
from collections.abc import Iterable

_PLACEHOLDER = re.compile(r"\{[^{}]+\}")

# Each template, with the texts around its placeholders.
_templates: dict[str, list[str]] = {}


def set_span_templates(templates: Iterable[str]) -> None:
    """Name this process's spans by templates such as `user:{id}`, instead of by each role or queue.

    A placeholder stands for one or more characters, and the first template that matches is used.
    The call replaces the earlier templates, unless it raises `ValueError` for a malformed one.
    """
    global _templates
    if isinstance(templates, str):
        raise TypeError(f"the templates are a list, as in [{templates!r}]")
    _templates = {template: _literals_of(template) for template in templates}


def template_for(destination: str) -> str | None:
    """Find the first template that matches a role or queue."""
    for template, literals in _templates.items():
        if _matches(literals, destination):
            return template
    return None


def _literals_of(template: str) -> list[str]:
    literals = _PLACEHOLDER.split(template)
    if len(literals) == 1 or any("{" in literal or "}" in literal for literal in literals):
        raise ValueError(f'{template!r} is no template such as "user:{{id}}"')
    return literals


def _matches(literals: list[str], name: str) -> bool:
    """Take each text at its first occurrence. A regular expression would backtrack."""
    first, *middle, last = literals
    if not name.startswith(first):
        return False
    at = len(first)
    for literal in middle:
        if (found := name.find(literal, at + 1)) < 0:
            return False
        at = found + len(literal)
    return name.endswith(last, at + 1)
