"""What the command line asks for."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Options:
    rolecast: str
    scenarios: list[str]
    runs: int
    is_quick: bool
    # Whether NATS uses TLS. Rolecast always does.
    has_tls: bool
    has_tuned_etcd: bool

    def scaled(self, amount: int) -> int:
        """Give the count or duration for a full run, or a tenth of it for a quick one."""
        return max(1, amount // 10) if self.is_quick else amount

    def nats_name(self, name: str) -> str:
        """Give the name of a NATS system in the report, which says whether it uses TLS."""
        return f"{name}-tls" if self.has_tls else name
