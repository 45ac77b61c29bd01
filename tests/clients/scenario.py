"""Reads the scenario files, whose format README.md describes."""

import itertools
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from harness import Failure
from values import Table

FEATURES = frozenset({"cancel", "interrupt", "signals", "threads"})
"""What a driver may declare, because not every language or idiom can express it."""

_KEYS = {"about", "needs", "private", "node_files", "waits_s", "programs", "each", "steps"}


@dataclass(frozen=True)
class Scenario:
    """One variant of a scenario."""

    name: str
    about: str
    needs: frozenset[str]
    is_private: bool
    """Whether it has a mesh of its own, whose nodes it may harm."""
    node_files: int | None
    waits_s: float
    """About how long its steps wait for timers of the node or the client."""
    programs: dict[str, Table]
    variables: Table
    steps: list[Table]

    @property
    def idle_s(self) -> float:
        """About how long it uses no CPU."""
        elapsing = (float(step["seconds"]) for step in self.steps if step["do"] == "elapse")
        return self.waits_s + sum(elapsing)


def load() -> list[Scenario]:
    """Read all scenarios."""
    found: list[Scenario] = []
    for path in sorted(Path(__file__).with_name("scenarios").glob("*.toml")):
        try:
            tables = tomllib.loads(path.read_text(encoding="utf-8"))
        except tomllib.TOMLDecodeError as error:
            raise Failure(f"{path}: {error}") from None
        for name, table in tables.items():
            found.extend(_variants(f"{path.stem}/{name}", table))
    return found


def select(scenarios: list[Scenario], patterns: list[str]) -> list[Scenario]:
    """Keep the scenarios that match a pattern, or all of them if there is no pattern."""
    for pattern in patterns:
        if not any(_is_selected(scenario, pattern) for scenario in scenarios):
            raise Failure(f"no scenario matches {pattern!r}; --list prints their names")
    return [s for s in scenarios if any(_is_selected(s, pattern) for pattern in patterns or ["*"])]


def _is_selected(scenario: Scenario, pattern: str) -> bool:
    return fnmatchcase(scenario.name, pattern) or fnmatchcase(scenario.name, f"{pattern}/*")


def _variants(name: str, table: Table) -> Iterator[Scenario]:
    if unknown := (table.keys() - _KEYS) | (set(table.get("needs", ())) - FEATURES):
        raise Failure(f"{name}: unknown key or feature {min(unknown)!r}")
    if "about" not in table or not table.get("steps") or not all("do" in s for s in table["steps"]):
        raise Failure(f"{name}: a scenario needs `about` and `steps`, and each step needs `do`")
    each: dict[str, list[Any]] = table.get("each", {})
    for values in itertools.product(*each.values()):
        labels = [value["name"] if isinstance(value, dict) else str(value) for value in values]
        yield Scenario(
            name="/".join([name, *labels]),
            about=table["about"],
            needs=frozenset(table.get("needs", ())),
            is_private=table.get("private", False),
            node_files=table.get("node_files"),
            waits_s=table.get("waits_s", 0),
            programs=table.get("programs", {"client": {}}),
            variables=dict(zip(each, values, strict=True)),
            steps=table["steps"],
        )
