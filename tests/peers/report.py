"""Collects the figures of all runs, and prints their medians as TSV."""

import os
import statistics
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from harness import Failure
from options import Options
from trial import Trial, find_program

COLUMNS = "scenario case figure better system median ratio min max runs"
PYTHON_VERSIONS = """
import importlib.metadata, platform
print("Python", platform.python_version(), "nats-py", importlib.metadata.version("nats-py"))
"""


@dataclass(frozen=True)
class Figure:
    """One value that a run has measured."""

    case: str
    name: str
    value: float
    # A run that measures several systems at once says to which one the value belongs.
    system: str | None = None


# The systems of a scenario by name, Rolecast first. Each function performs one run.
Systems = dict[str, Callable[[Trial], Iterator[Figure]]]


class Table:
    """The figures of one scenario."""

    def __init__(self, scenario: str, systems: list[str]) -> None:
        self._scenario = scenario
        self._ranks = {system: rank for rank, system in enumerate(systems)}
        self._first_system = systems[0]
        # The keys are the case and the figure's name, and then the system.
        self._values: dict[tuple[str, str], dict[str, list[float]]] = {}

    def add(self, system: str, figures: Iterable[Figure]) -> None:
        for figure in figures:
            by_system = self._values.setdefault((figure.case, figure.name), {})
            by_system.setdefault(figure.system or system, []).append(figure.value)

    def print_rows(self) -> None:
        for (case, name), by_system in self._values.items():
            base = by_system.get(self._first_system) or by_system.get("rolecast")
            for system in sorted(by_system, key=lambda system: self._ranks.get(system, 0)):
                values = by_system[system]
                median = statistics.median(values)
                ratio = f"{statistics.median(base) / median:.3g}" if base and median else ""
                print_row(
                    self._scenario,
                    case,
                    name,
                    "more" if name.endswith("per_s") else "less",
                    system,
                    rounded(median),
                    ratio,
                    rounded(min(values)),
                    rounded(max(values)),
                    str(len(values)),
                )


def print_header(options: Options) -> None:
    """Print the versions and the machine as a comment, and the names of the columns."""
    with Trial(options) as lab:
        file_system = lab.run("stat", "-f", "-c", "%T", ".").stdout.strip()
        facts = [
            version(lab, [options.rolecast], "--version"),
            version(lab, ["nats-server"], "--version"),
            version(lab, ["etcd"], "--version"),
            version(lab, ["beanstalkd"], "-v"),
            version(lab, ["valkey-server", "redis-server"], "--version"),
            version(lab, ["python3"], "-c", PYTHON_VERSIONS),
            f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.2f}, files on {file_system}",
        ]
    if options.is_quick:
        facts.append("a quick run, whose figures mean nothing")
    print("# " + "; ".join(facts))
    print_row(*COLUMNS.split())


def say(text: str) -> None:
    """Report progress or a failure, apart from the TSV."""
    print(text, file=sys.stderr, flush=True)


def version(lab: Trial, names: list[str], *arguments: str) -> str:
    try:
        output = lab.run(find_program(*names), *arguments).stdout
    except Failure:
        return f"no {os.path.basename(names[0])}"
    # Valkey adds the details of its build.
    return output.partition("\n")[0].partition(" sha=")[0]


def print_row(*cells: str) -> None:
    print(*cells, sep="\t", flush=True)


def rounded(value: float) -> str:
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"
