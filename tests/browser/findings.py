"""A table of states of a mesh, and what the live page's findings.js says of each."""

from __future__ import annotations

from typing import Any

from harness import Browser, expect, passed

Json = dict[str, Any]

NOW_MS = 1_800_000_000_000
MINUTE_MS = 60_000
DAY_MS = 86_400_000


def queue(name: str = "mail", **fields: Any) -> Json:
    counts = ("all_waiting", "all_retrying", "oldest_ms", "done", "failed")
    idle: Json = {
        **dict.fromkeys(counts, 0),
        "workers": [{}],
        "partial": False,
        "kept": None,
    }
    return {"queue": name, **idle, **fields}


def kept_queue(**counts: int) -> Json:
    return queue(all_waiting=1, kept={"waiting": 1, **counts})


def keepers(**second: Any) -> Json:
    """Two keepers, of which the first leads."""
    well = {"seats": 2, "bytes": 10, "room_bytes": 90, "commit_index": 50_000}
    leader = {**well, "seat": 1, "state": "leads"}
    follower = {**well, "seat": 2, "state": "follows", **second}
    return {"keepers": [leader, follower], "hadKeepers": True}


def electors(*states: str) -> Json:
    seats = enumerate(states, 1)
    return {"electors": [{"seat": n, "seats": 3, "state": s} for n, s in seats]}


def members(*all: Json) -> Json:
    well = {"link": "direct", "state": "alive"}
    return {"members": {str(n): {**well, **one} for n, one in enumerate(all)}}


def credential(left_ms: int) -> Json:
    expires = NOW_MS + left_ms
    return {"credential": {"id": "1", "name": "shop", "expires_unix_ms": expires}}


def attempts(ago_ms: int, done: int, failed: int) -> Json:
    sample = {"at": NOW_MS - ago_ms, "done": done, "failed": failed}
    return {"queues": [queue(done=500, failed=500)], "samples": {"mail": [sample]}}


def skipped(ago_ms: int) -> Json:
    then = {"unix_ms": NOW_MS - ago_ms, "skipped": 0.2}
    return {"rates": [then, {"unix_ms": NOW_MS, "skipped": 0}]}


def limit(bytes: int) -> Json:
    return {"kept": [{"role": "logs", "dead": 0, "bytes": bytes, "bytes_max": 100}]}


# Each state is followed by the beginning of each finding. A state without one is healthy.
CASES: list[tuple[Json, *tuple[str, ...]]] = [
    (electors("leads", "votes", "votes"),),
    (electors("leads", "votes"), "warning: Elector 3 of 3 is missing"),
    (electors("leads", "waits", "votes"), "warning: Elector 2 of 3 does not vote"),
    (electors("no-quorum"), "critical: No elector leads"),
    (keepers(commit_index=49_000),),
    (keepers(commit_index=0), "warning: Keeper 2 is 50,000 entries behind"),
    (keepers(state="silent", room_bytes=0), "warning: Keeper 2 of 2 is missing"),
    (keepers(state="waits", reason="x"), "warning: Keeper 2 does not work: x"),
    (keepers(missing=3), "warning: Keeper 2 has no intact copy of 3 messages"),
    (keepers(room_bytes=2), "warning: The store of keeper 2 has room for only 2 B"),
    (keepers(room_bytes=0), "critical: The store of keeper 2 is full"),
    ({"hadKeepers": True}, "critical: No keeper leads"),
    (members({"link": "resting"}, {"link": "via"}, credential(8 * DAY_MS)),),
    (members({"state": "suspect"}), "warning: 1 member does not answer"),
    (
        members({"state": "suspect", "link": "unreachable"}),
        "critical: This node cannot reach 1 member",
    ),
    (
        members(credential(MINUTE_MS), credential(MINUTE_MS)),
        "critical: The credential shop expires in 1 min",
    ),
    ({"queues": [queue(workers=[]), queue(all_waiting=9, oldest_ms=MINUTE_MS)]},),
    (
        {"queues": [queue(all_waiting=9, oldest_ms=6 * MINUTE_MS)]},
        "warning: In mail, 9 jobs wait, and the oldest unfinished one is 6 min old",
    ),
    ({"queues": [kept_queue(oldest_ms=DAY_MS)]}, "warning: In mail, 1 job waits"),
    ({"queues": [kept_queue(oldest_ms=DAY_MS, scheduled=1)]},),
    (
        {"queues": [queue(all_waiting=1, workers=[], partial=True)]},
        "warning: The dispatcher of mail does not answer",
    ),
    (
        {"queues": [queue(f"q{n}", all_waiting=n, workers=[]) for n in range(1, 10)]},
        "critical: The queue q9 has 9 jobs and no worker",
        "critical: The queue q8",
        "critical: The queue q7",
        "critical: There are 6 more queues with jobs and no worker",
    ),
    (attempts(1_000, done=100, failed=9),),
    (attempts(2 * MINUTE_MS, done=0, failed=9),),
    (attempts(1_000, done=2, failed=9), "warning: The jobs of mail keep failing"),
    (
        {"queues": [queue(all_retrying=1, failed=5, last_failure="451")]},
        "warning: The jobs of mail keep failing. The last error is “451”",
    ),
    (limit(80),),
    (limit(81), "warning: The role logs has used 81 B of its limit"),
    (limit(100), "critical: The role logs is at its limit"),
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
          const mesh = { queues: [], electors: [], keepers: [], kept: [], programs: [], rates: [], ...state };
          for (const name of ["members", "samples", "failures", "errors"]) mesh[name] = new Map(Object.entries(state[name] ?? {}));
          return findingsOf(mesh, now_ms).map(({ severity, text }) => `${severity}: ${text}`);
        }));
    """
    results = browser.run(script, [case[0] for case in CASES], NOW_MS)
    for (state, *starts), found in zip(CASES, results, strict=True):
        begun = [text[: len(start)] for text, start in zip(found, starts)]
        expect(f"the findings of {state}", begun + found[len(starts) :], starts)
    passed(f"the findings are right for {len(CASES)} states of a mesh")
