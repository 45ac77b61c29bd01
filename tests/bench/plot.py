#!/usr/bin/env python3
"""Draws the results on the standard input as SVG. It needs matplotlib.

`ratios` draws the results of compare.py, `costs` those of scale.py, and `peers` those of
`tests/peers/run --only pubsub`.
"""

import argparse
import csv
import json
import sys

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from compare import Result

PEERS = {"zenoh-tls": "Zenoh with TLS", "nats-tls": "NATS with TLS"}


def draw_ratios(axes: Axes, results: list[Result]) -> None:
    axes.set_title("Speed compared with bare QUIC")
    axes.set_xlabel("1 is as fast as bare QUIC; bars are medians, rings are pairs of runs")
    for row, result in enumerate(results):
        # Of two times, the shorter is the faster.
        power = -1 if result["figure"].endswith("_us") else 1
        speed = result["ratio"] ** power
        bar = axes.barh(row, speed, height=0.5, color="lightsteelblue")
        axes.bar_label(bar, fmt="%.2f", label_type="center")
        speeds = [ratio**power for ratio in result["ratios"]]
        axes.plot(speeds, [row] * len(speeds), "ko", fillstyle="none")
    axes.set_yticks(range(len(results)), [title(result) for result in results])
    axes.axvline(1, color="gray")
    axes.invert_yaxis()


def draw_costs(axes: Axes, results: list[Result]) -> None:
    axes.set(title="CPU time of a delivery", xlabel="subscribers", ylabel="µs, in all processes")
    for index, size in enumerate(sorted({result["size"] for result in results})):
        for system, name, style in [("rolecast", "Rolecast", "o-"), ("quinn", "bare QUIC", ":")]:
            runs = [run for run in results if (run["system"], run["size"]) == (system, size)]
            subs = [run["subs"] for run in runs]
            costs = [run["cpu_us_per_delivery"] for run in runs]
            axes.loglog(subs, costs, f"C{index}{style}", label=f"{name}, {size_text(size)}")
    axes.legend(loc="upper left", bbox_to_anchor=(1, 1))


def draw_peers(axes: Axes, results: list[Result]) -> None:
    axes.set(title="Speed compared with Zenoh and NATS", xscale="log", xlim=(0.05, 30))
    axes.set_xlabel("how many times as fast Rolecast is; left of the line, the peer is faster")
    cases = list(dict.fromkeys(row["case"] for row in results if row["system"] in PEERS))
    for index, (system, name) in enumerate(PEERS.items()):
        rows = [row for row in results if row["system"] == system]
        places = [cases.index(row["case"]) + 0.4 * index - 0.2 for row in rows]
        speeds = [float(row["ratio"]) ** (1 if row["better"] == "more" else -1) for row in rows]
        bars = axes.barh(places, [speed - 1 for speed in speeds], 0.4, left=1, label=name)
        axes.bar_label(bars, [f"{speed:.2g}" for speed in speeds], padding=3)
    axes.set_xticks([0.1, 1, 10], ["0.1", "1", "10"])
    axes.set_yticks(range(len(cases)), cases)
    axes.axvline(1, color="gray")
    axes.invert_yaxis()
    axes.legend(loc="upper left")


def title(result: Result) -> str:
    size = size_text(result["size"])
    if result["scenario"] == "reqrep":
        return f"requests, {result['inflight']} in flight, {size}"
    return f"{result['scenario']} to {result['subs']}, {size}"


def size_text(size: int) -> str:
    for unit, factor in [("MiB", 1 << 20), ("KiB", 1 << 10)]:
        if size % factor == 0:
            return f"{size // factor} {unit}"
    return f"{size} B"


def main() -> None:
    charts = {"ratios": draw_ratios, "costs": draw_costs, "peers": draw_peers}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("chart", choices=charts)
    chart = parser.parse_args().chart
    lines = [line for line in sys.stdin if not line.startswith("#")]
    rows = csv.DictReader(lines, delimiter="\t") if chart == "peers" else map(json.loads, lines)
    results: list[Result] = list(rows)
    if not results:
        parser.error("the standard input has no results")
    figure = Figure(figsize=(8.6, 4), layout="constrained")
    charts[chart](figure.add_subplot(), results)
    # The same results give the same file, whose text can be searched.
    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "rolecast"})
    figure.savefig(sys.stdout.buffer, format="svg", metadata={"Date": None})


if __name__ == "__main__":
    main()
