# mypy: disable-error-code="import-not-found"
"""Celery's integration tests of canvas, tasks and inspect, on Rolecast: see .ci/celery.

python tests/celery/celery_suite.py ROLECAST SOURCE [ARGUMENTS OF PYTEST]

SOURCE is Celery's unpacked source archive, which this script edits. The tests mostly sleep, so they
run in several shares at once, each with its own node, and its own Redis for their bookkeeping.
This module is also the plugin with which pytest selects a share and expects the known failures.
"""

import os
import re
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from deployment import Deployment
from harness import HOST, Lab, isolate, run_tests

FILES = ["test_canvas.py", "test_tasks.py", "test_inspect.py"]
NAMING_OTHER_HOSTS = {"test_inspect.py::test_Inspect::test_report_with_multiserver_result_backend"}

KNOWN_FAILURES = {
    "test_canvas.py::test_chain::test_chord_header_id_duplicated_on_rabbitmq_msg_duplication": (
        "Its way to duplicate a task needs RabbitMQ. Celery expects it to fail on Redis too."
    ),
    "test_canvas.py::test_chord::test_chord_on_error": "It reads the chord's parts from Redis.",
    "test_canvas.py::test_chord::test_error_propagates_from_chord": (
        "Celery's own issue 6437, because of which it is expected to fail on Redis too."
    ),
    "test_canvas.py::test_chord::"
    "test_mutable_errback_called_by_chord_from_group_fail_multiple_on_body_failure": (
        "It allows 41 errbacks about a second after the first, and so fails on a busy machine."
    ),
    "test_inspect.py::test_Inspect::test_scheduled": (
        "A task with an ETA waits at the keepers, and not in a worker."
    ),
    "test_tasks.py::test_task_redis_result_backend::test_asyncresult_forget_cancels_subscription": (
        "It looks for the backend's subscriptions in Redis."
    ),
    "test_tasks.py::test_task_redis_result_backend::test_asyncresult_get_cancels_subscription": (
        "It looks for the backend's subscriptions in Redis."
    ),
}
"""The reason for each. A name without parameters stands for all its cases."""

_CANVAS_SHARES = 4
_SHARE_WITHIN_S = 3600


def main() -> int:
    # Whatever a test names, it can reach only the servers that this script starts.
    isolate()
    rolecast, source = os.path.abspath(sys.argv[1]), Path(sys.argv[2]).resolve()
    widen_checks_for_redis(source)
    shares = {
        f"share {share}": partial(run_share, rolecast, source, share, sys.argv[3:])
        for share in range(_CANVAS_SHARES + 1)
    }
    return run_tests(shares, at_once=len(shares))


def widen_checks_for_redis(source: Path) -> None:
    """Let the tests run that are skipped unless the result backend is Redis."""
    check = (
        r"""(if not manager\.app\.conf\.result_backend\.startswith\()\(?(['"]redis['"][^)]*)\)+:"""
    )
    for name in FILES:
        path = source / "t/integration" / name
        path.write_text(re.sub(check, r"\1('rolecast', \2)):", path.read_text()))
    canvas = (source / "t/integration" / FILES[0]).read_text()
    assert "'rolecast'" in canvas, "Celery checks for Redis in another way"


def run_share(rolecast: str, source: Path, share: int, arguments: list[str]) -> None:
    with Lab(rolecast) as lab:
        url, port = Deployment(lab).url, lab.port()
        redis = lab.start("redis-server", "--bind", HOST, "--port", port, "--save", "")
        redis.expect("Ready to accept connections")
        env = {
            "TEST_BROKER": url,
            "TEST_BACKEND": url,
            "WORKER_LOGLEVEL": "INFO",
            "REDIS_HOST": HOST,
            "REDIS_PORT": str(port),
            "CELERY_SUITE_SHARE": str(share),
            "PYTHONPATH": f"{source}:{Path(__file__).parent.resolve()}",
        }
        command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider"]
        command += ["-p", "celery.contrib.pytest", "-p", "celery_suite"]
        command += ["-q", "-rfEsX", "--tb=short", "--show-capture=no", "--disable-warnings"]
        command += [f"t/integration/{name}" for name in FILES]
        log = lab.folder / "pytest.log"
        # A pool process that outlives pytest would keep a pipe open.
        with log.open("w") as output:
            done = subprocess.run(
                [*command, *arguments],
                cwd=source,
                env=lab.env | env,
                stdout=output,
                stderr=subprocess.STDOUT,
                timeout=_SHARE_WITHIN_S,
                check=False,
            )
        print(log.read_text(), flush=True)
        has_no_tests = arguments and done.returncode == pytest.ExitCode.NO_TESTS_COLLECTED
        assert done.returncode == 0 or has_no_tests, "a test has failed that is no known failure"


def pytest_collection_modifyitems(items: list[Any]) -> None:
    names = {item: item.nodeid.removeprefix("t/integration/").partition("[")[0] for item in items}
    stale = (NAMING_OTHER_HOSTS | KNOWN_FAILURES.keys()) - set(names.values())
    assert not stale, f"Celery has no such tests: {stale}"
    share, chosen = int(os.environ["CELERY_SUITE_SHARE"]), []
    for index, (item, name) in enumerate(names.items()):
        own_share = index % _CANVAS_SHARES if name.startswith(FILES[0]) else _CANVAS_SHARES
        if own_share != share or name in NAMING_OTHER_HOSTS:
            continue
        if reason := KNOWN_FAILURES.get(name):
            item.add_marker(pytest.mark.xfail(reason=reason, strict=False), append=False)
        chosen.append(item)
    items[:] = chosen


if __name__ == "__main__":
    sys.exit(main())
