"""Runs the daemon with real programs: `run.py ROLECAST [PART_OF_A_NAME]`, as root."""

import shutil
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import faults
import limits
import reloads
import servers
import workers
from harness import Lab, run_tests
from machine import Machine

# These mostly wait for a timer, so they begin first.
SLOWEST = (
    workers.test_an_owner_whose_machine_vanishes_loses_its_role_within_30_s,
    servers.test_nginx_leaves_no_worker_behind,
)


def on_a_machine(test: Callable[[Machine], None], rolecast: Path) -> None:
    with Machine(rolecast) as machine:
        test(machine)


def main() -> int:
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    selected = [
        test
        for module in (servers, workers, faults, limits, reloads)
        for name, test in vars(module).items()
        if name.startswith("test_") and "".join(sys.argv[2:]) in name
    ]
    selected.sort(key=lambda test: test not in SLOWEST)
    with Lab() as lab:
        # Other users may not be allowed into the build directory.
        lab.folder.chmod(0o755)
        rolecast = lab.folder / "rolecast"
        shutil.copyfile(sys.argv[1], rolecast)
        rolecast.chmod(0o755)
        tests = {test.__name__: partial(on_a_machine, test, rolecast) for test in selected}
        return run_tests(tests, at_once=6, again=sys.argv[:2])


if __name__ == "__main__":
    sys.exit(main())
