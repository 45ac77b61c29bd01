#!/usr/bin/env python3
"""Runs a benchmark with Rolecast and with bare QUIC in turn, and prints their ratio as JSON.

    cargo build --release -p rolecast-cli -p rolecast-tests --features processes
    tests/bench/compare.py target/release/rolecast fanout --size 1024 --count 200000

The program `bare-quic` must lie beside the command. Further options go to both programs.
"""

import argparse
import json
import subprocess
from pathlib import Path
from statistics import median
from typing import Any

Result = dict[str, Any]


def measure_pair(rolecast: Path, arguments: list[str]) -> tuple[Result, Result]:
    """Run a benchmark with Rolecast, and then with bare QUIC."""
    own = _measure(rolecast.absolute(), "bench", "--json", *arguments)
    return own, _measure(rolecast.absolute().with_name("bare-quic"), *arguments)


def _measure(*command: Path | str) -> Result:
    ended = subprocess.run(command, stdout=subprocess.PIPE, check=True)
    result: Result = json.loads(ended.stdout)
    return result


def compare(pairs: list[tuple[Result, Result]]) -> Result:
    """Return Rolecast's median run, with the figures and the ratios of all pairs."""
    first = pairs[0][0]
    if first.get("inflight", 1) > 1:
        figure = "req_per_s"
    else:
        figure = "p50_us" if "p50_us" in first else "deliveries_per_s"
    ratios = [own[figure] / bare[figure] for own, bare in pairs]
    runs = sorted((own for own, _ in pairs), key=lambda run: run[figure])
    result = runs[len(runs) // 2] | {
        "figure": figure,
        "ratio": median(ratios),
        "ratios": ratios,
        "measured": [own[figure] for own, _ in pairs],
        "ceiling": [bare[figure] for _, bare in pairs],
    }
    if "p99_us" in first:
        result["ratio_p99"] = median(own["p99_us"] / bare["p99_us"] for own, bare in pairs)
    return result


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("rolecast", type=Path)
    parser.add_argument("benchmark", choices=["fanout", "latency", "reqrep"])
    parser.add_argument("--pairs", type=int, default=5, help="the number of pairs of runs")
    options, further = parser.parse_known_args()
    arguments = [options.benchmark, *further]
    pairs = [measure_pair(options.rolecast, arguments) for _ in range(options.pairs)]
    print(json.dumps(compare(pairs)))


if __name__ == "__main__":
    main()
