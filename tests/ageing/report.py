"""The tables that the ageing test prints."""

from collections import Counter

from growth import Tenth
from ledger import Ledger
from turnover import Workload


def print_figures(tenths: list[Tenth]) -> None:
    """Print a row for each figure, with a column for each tenth."""
    figures = list(tenths[0].measured) if tenths else []
    for quantity in dict.fromkeys(figure.quantity for figure in figures):
        print(f"\n{quantity:<28}" + "".join(f"{number + 1:8}" for number in range(len(tenths))))
        for figure in figures:
            if figure.quantity != quantity:
                continue
            _print_row(figure.subject, [tenth.measured[figure] for tenth in tenths])
            by_design = [tenth.retained.get(figure, 0) for tenth in tenths]
            if max(by_design) >= 0.1:
                _print_row("  retained by design", by_design)


def print_counts(workloads: list[Workload], ledger: Ledger, hours: float) -> None:
    """Print what was done, and the errors that the product reported."""
    print(f"\n{'operations':<20}{'planned':>10}{'succeeded':>10}{'failed':>10}")
    for kind in dict.fromkeys(workload.kind for workload in workloads):
        of_kind = [workload for workload in workloads if workload.kind == kind]
        planned = sum(workload.plan(hours) for workload in of_kind)
        done = sum(workload.done for workload in of_kind)
        errors = sum((workload.errors for workload in of_kind), Counter[str]())
        print(f"  {kind:<18}{planned:10.0f}{done:10}{errors.total():10}")
        for reason, count in errors.most_common(3):
            print(f"      {count} times: {reason}")
    print(
        f"\n{ledger.confirmed} messages were confirmed and checked. "
        f"Readers were told that they missed {ledger.reported_lost}, "
        f"and {ledger.repeated} jobs or kept messages came again."
    )


def _print_row(name: str, values: list[float]) -> None:
    cells = (f"{value:8}" if isinstance(value, int) else f"{value:8.1f}" for value in values)
    print(f"  {name:<26}" + "".join(cells))
