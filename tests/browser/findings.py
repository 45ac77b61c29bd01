"""A table of states of a mesh, and what the live page's findings.js says of each."""

from __future__ import annotations

from typing import Any

from harness import Browser, expect, passed

Json = dict[str, Any]

NOW_MS = 1_800_000_000_000
MINUTE_MS = 60_000


def queue(name: str = "mail", **fields: Any) -> Json:
    counts = ("all_waiting", "all_retrying", "oldest_ms", "done", "failed")
    idle: Json = {
        **dict.fromkeys(counts, 0),
        "workers": [{}],
        "partial": False,
        "kept": None,
    }
    return {"queue": name, **idle, **fields}


def reported(severity: str, problem: str) -> Json:
    finding = {"kind": "backlog", "subject": "mail", "nodes": [], "stands_for": 1}
    return {"reported": [{**finding, "severity": severity, "problem": problem}]}


def attempts(ago_ms: int, done: int, failed: int) -> Json:
    sample = {"at": NOW_MS - ago_ms, "done": done, "failed": failed}
    return {"queues": [queue(done=500, failed=500)], "samples": {"mail": [sample]}}


def skipped(ago_ms: int) -> Json:
    then = {"unix_ms": NOW_MS - ago_ms, "skipped": 0.2}
    return {"rates": [then, {"unix_ms": NOW_MS, "skipped": 0}]}


# Each state is followed by the beginning of each finding. A state without one is healthy.
CASES: list[tuple[Json, *tuple[str, ...]]] = [
    (
        {**reported("warning", "It waits."), "hadKeepers": True},
        "critical: All keepers are gone",
        "warning: It waits.",
    ),
    ({"hadKeepers": True, "keepers": [{}]},),
    (
        {"programs": [{"program": f"p{n}", "state": "failing"} for n in range(9)]},
        "critical: The program p0 keeps failing",
        "critical: The program p1",
        "critical: The program p2",
        "critical: There are 6 more programs that keep failing",
    ),
    (attempts(1_000, done=100, failed=9),),
    (attempts(2 * MINUTE_MS, done=0, failed=9),),
    (attempts(1_000, done=2, failed=9), "warning: The jobs of mail keep failing"),
    (
        {"queues": [queue(all_retrying=1, failed=5, last_failure="451")]},
        "warning: The jobs of mail keep failing. The last error is “451”",
    ),
    (skipped(6 * MINUTE_MS),),
    (
        {**skipped(MINUTE_MS), "programs": [{"program": "api", "state": "failing"}]},
        "critical: The program api keeps failing",
        "warning: HTTP readers of this node have missed events",
    ),
    ({"errors": {"queues": {"status": 403}}},),
    ({"errors": {"queues": {}}}, "warning: The page cannot check the queues"),
]


def check_findings(browser: Browser) -> None:
    """Needs an open page, from which it imports the module."""
    script = """
        const [states, now_ms] = arguments;
        return import("./v1/page/findings.js").then(({ findingsOf }) => states.map((state) => {
          const mesh = { queues: [], electors: [], keepers: [], reported: [], programs: [], rates: [], ...state };
          for (const name of ["members", "samples", "failures", "errors"]) mesh[name] = new Map(Object.entries(state[name] ?? {}));
          return findingsOf(mesh, now_ms).map(({ severity, text }) => `${severity}: ${text}`);
        }));
    """
    results = browser.run(script, [case[0] for case in CASES], NOW_MS)
    for (state, *starts), found in zip(CASES, results, strict=True):
        begun = [text[: len(start)] for text, start in zip(found, starts)]
        expect(f"the findings of {state}", begun + found[len(starts) :], starts)
    passed(f"the findings are right for {len(CASES)} states of a mesh")
