"""A table of states of a mesh, and what the live page's findings.js says of each."""

from __future__ import annotations

from typing import Any

from checks import expect, passed
from harness.browser import Browser

Json = dict[str, Any]

NOW_MS = 1_800_000_000_000
MINUTE_MS = 60_000


def reported(severity: str, problem: str) -> Json:
    finding = {"kind": "backlog", "subject": "mail", "nodes": [], "stands_for": 1}
    return {"reported": [{**finding, "severity": severity, "problem": problem}]}


def failures(count: int) -> Json:
    lost = {"unix_ms": NOW_MS, "roles": ["db"], "unheld": ["db"], "unlisted": 0}
    return {f"n{n}": {"name": f"n{n}", **lost} for n in range(count)}


def skipped(ago_ms: int) -> Json:
    then = {"unix_ms": NOW_MS - ago_ms, "skipped": 0.2}
    return {"rates": [then, {"unix_ms": NOW_MS, "skipped": 0}]}


# Each state is followed by the beginning of each finding. A state without one is healthy.
CASES: list[tuple[Json, *tuple[str, ...]]] = [
    (
        {**reported("warning", "It waits."), "failures": failures(1)},
        "critical: Since n0 failed",
        "warning: It waits.",
    ),
    (
        {"failures": failures(9)},
        "critical: Since n0 failed",
        "critical: Since n1",
        "critical: Since n2",
        "critical: There are 6 more failed members",
    ),
    (skipped(6 * MINUTE_MS),),
    (skipped(MINUTE_MS), "warning: HTTP readers of this node have missed events"),
    ({"errors": {"queues": {"status": 403}}},),
    ({"errors": {"queues": {}}}, "warning: The page cannot check the queues"),
]


def check_findings(browser: Browser) -> None:
    """Needs an open page, from which it imports the module."""
    script = """
        const [states] = arguments;
        return import("./v1/page/findings.js").then(({ findingsOf }) => states.map((state) => {
          const mesh = { reported: [], rates: [], ...state };
          for (const name of ["failures", "errors"]) mesh[name] = new Map(Object.entries(state[name] ?? {}));
          return findingsOf(mesh).map(({ severity, text }) => `${severity}: ${text}`);
        }));
    """
    results = browser.run(script, [case[0] for case in CASES])
    for (state, *starts), found in zip(CASES, results, strict=True):
        begun = [text[: len(start)] for text, start in zip(found, starts)]
        expect(f"the findings of {state}", begun + found[len(starts) :], starts)
    passed(f"the findings are right for {len(CASES)} states of a mesh")
