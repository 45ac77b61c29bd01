#!/usr/bin/env python3
"""Upgrades a mesh from a release under traffic, the nodes first and then the clients, and rolls it back.

    upgrade.py COMMIT RELEASED_ROLECAST ROLECAST

A released client cannot move to another node, so every restart of a node disturbs it, and its damage
is only printed. No step may lose a kept job, and today's clients must not notice today's nodes restart.
"""

import argparse
import os
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

from cluster import Cluster
from harness import Failure, Lab, run_tests
from programs import CLIENTS, ROOT, Program, run_through_restarts, start
from record import Damage

# The format of the last release, which the keepers must keep for a rollback.
STORE_FORMAT = "3"


def unpack_clients(lab: Lab, commit: str) -> Path:
    """Give the folder with the release's clients, in which today's programs can run."""
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", commit, "node/clients"])
    subprocess.run(["tar", "-x", "-C", lab.folder], input=archive, check=True)
    clients = lab.folder / "node/clients"
    typescript = clients / "typescript"
    (typescript / "node_modules").symlink_to(CLIENTS / "typescript/node_modules")
    shutil.copytree(CLIENTS / "typescript/tests/restarts", typescript / "tests/restarts")
    lab.run(typescript / "node_modules/.bin/tsc", "--project", typescript)
    return clients


def restart_under_traffic(lab: Lab, cluster: Cluster, clients: Path) -> list[str]:
    """Restart each node once under fresh programs. Print their damage, and give the faults."""
    processes = {name: start(lab, name, cluster, clients) for name in ("python", "typescript")}
    programs: dict[str, Program] = dict(processes)
    damages, stop_s = run_through_restarts(programs, cluster.restart, len(cluster.nodes))
    for process in processes.values():
        process.stop()
    print(f"  the longest stop took {stop_s:.1f} s")
    faults = []
    for name, kinds in damages.items():
        for kind, damage in kinds.items():
            line = f"{name}, {kind}: {damage}"
            print(f"  {line}")
            is_harmed = damage != Damage(longest_pause_ms=damage.longest_pause_ms)
            has_lost_job = kind in ("kept-jobs", "long-job") and damage.lost > 0
            if has_lost_job or (is_harmed and clients == CLIENTS):
                faults.append(line)
    return faults


def check(args: argparse.Namespace) -> None:
    with Lab(args.released) as lab:
        lab.keeps_folder = args.keep
        released_clients = unpack_clients(lab, args.commit)
        # Each node starts the version to which this link points at that time.
        installed = lab.folder / "rolecast"
        installed.symlink_to(args.released)
        lab.rolecast = str(installed)
        cluster = Cluster(lab, "--store-format", STORE_FORMAT)
        steps = [
            ("the release restarts, for comparison", args.released, released_clients),
            ("the nodes are upgraded", args.rolecast, released_clients),
            ("the clients are upgraded, and the nodes restart", args.rolecast, CLIENTS),
            ("the clients and then the nodes are rolled back", args.released, released_clients),
        ]
        faults = []
        for step, rolecast, clients in steps:
            print(step, flush=True)
            installed.unlink()
            installed.symlink_to(rolecast)
            faults += [f"{step}: {it}" for it in restart_under_traffic(lab, cluster, clients)]
        if faults:
            raise Failure("\n".join(faults + [f"see {lab.folder}"] * args.keep))


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("commit", help="the last release")
    parser.add_argument("released", type=os.path.abspath, help="its command")
    parser.add_argument("rolecast", type=os.path.abspath, help="the command to test")
    parser.add_argument("--keep", action="store_true", help="leave the folder with all logs")
    return run_tests({"an upgrade under traffic": partial(check, parser.parse_args())})


if __name__ == "__main__":
    sys.exit(main())
