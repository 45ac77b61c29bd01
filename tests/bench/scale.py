#!/usr/bin/env python3
"""Measures the CPU time of a delivery by the number of subscribers and the size of a message.

It prints one JSON object for each fan-out with Rolecast, and one for the same over bare QUIC.
`compare.py --help` says how to build the programs.
"""

import argparse
import json
from pathlib import Path

from compare import measure_pair

# A measurement delivers at most this much, unless that would be fewer than COUNT_MIN messages.
BYTES_MAX = 1 << 30
DELIVERIES_MAX = 4_000_000
COUNT_MIN = 50
OVERHEAD_BYTES = 64


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rolecast", type=Path)
    parser.add_argument("--subs", type=int, nargs="+", default=[2, 4, 8, 16, 32, 64])
    parser.add_argument("--sizes", type=int, nargs="+", default=[64, 1 << 10, 64 << 10, 1 << 20])
    options = parser.parse_args()
    for size in options.sizes:
        deliveries = min(BYTES_MAX // (size + OVERHEAD_BYTES), DELIVERIES_MAX)
        for subs in options.subs:
            count = max(deliveries // subs, COUNT_MIN)
            arguments = ["fanout", f"--subs={subs}", f"--size={size}", f"--count={count}"]
            for result in measure_pair(options.rolecast, arguments):
                print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
