"""Runs the daemon with real programs: `run.py ROLECAST [PART_OF_A_NAME]`, as root."""

import os
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from unittest import SkipTest

sys.dont_write_bytecode = True


def main():
    os.environ["ROLECAST_BINARY"] = os.path.abspath(sys.argv[1])
    import faults
    import limits
    import reloads
    import servers
    import workers
    from machine import Machine

    def run(test):
        began = time.monotonic()
        with Machine() as machine:
            try:
                test(machine)
            except SkipTest as why:
                print(f"SKIPPED {test.__name__}: {why}")
                return "NO_SKIPS" not in os.environ
            except Exception:  # noqa: BLE001
                print(f"FAILED {test.__name__}\n{traceback.format_exc()}{machine.report()}")
                return False
        print(f"ok {test.__name__}: {time.monotonic() - began:.0f} s", flush=True)
        return True

    tests = [
        test
        for module in (servers, workers, faults, limits, reloads)
        for name, test in vars(module).items()
        if name.startswith("test_") and "".join(sys.argv[2:]) in name
    ]
    with ThreadPoolExecutor(4) as pool:
        outcomes = list(pool.map(run, tests))
    return 0 if outcomes and all(outcomes) else 1


if __name__ == "__main__":
    sys.exit(main())
