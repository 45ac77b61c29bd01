"""What the command line asks for."""

from dataclasses import dataclass
from typing import TypeVar

Case = TypeVar("Case")


@dataclass(frozen=True)
class Options:
    rolecast: str
    scenarios: list[str]
    # If it is empty, all systems are run.
    systems: list[str]
    runs: int
    is_quick: bool
    # Only the cases of `pubsub` whose names contain this text are run.
    case: str
    # The address of the nodes of `pubsub`.
    mesh_host: str
    # Whether NATS and Zenoh use TLS. Rolecast always does.
    has_tls: bool
    has_tuned_etcd: bool

    def scaled(self, amount: int) -> int:
        """Give the count or duration for a full run, or a tenth of it for a quick one."""
        return max(1, amount // 10) if self.is_quick else amount

    def chosen(self, cases: dict[str, Case]) -> list[tuple[str, Case]]:
        """Give the cases that are to be run, with their names."""
        return [(name, case) for name, case in cases.items() if self.case in name]

    def peer_name(self, name: str) -> str:
        """Give the name of NATS or Zenoh in the report, which says whether it uses TLS."""
        return f"{name}-tls" if self.has_tls else name
