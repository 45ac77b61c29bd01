"""The rows of `disruption` in which three servers restart in turn, under programs that use clients."""

import signal
import time
from collections.abc import Iterator
from dataclasses import asdict

from harness import HOST, Process, eventually
from options import Options
from programs import HERE, Program, run_application, run_through_restarts
from record import Damage
from report import Figure, Systems
from systems import Etcd, Nats
from trial import Trial, find_program

# How often each server restarts.
ROUNDS = 10
# These run at the same time. All together would measure the CPU of a small machine.
GROUPS = (("python", "typescript"), ("socket.io", "celery", "page"))


class EtcdLock:
    """Two processes of `etcdctl lock`, as one program."""

    def __init__(self, etcd: Etcd) -> None:
        self._contenders = [etcd.start_command("lock", "--ttl=2", "lock") for _ in range(2)]
        self._lines = ["ready"]
        eventually(lambda: any(map(_has_won, self._contenders)), "an owner of the lock")

    def tell(self, line: str = "") -> None:
        self._lines.append("finished" if len(self._lines) > 1 else "begun")

    def output(self) -> str:
        winners = [it for it in self._contenders if _has_won(it)]
        lines = ["got lock 0 0" for _ in winners]
        lines += ["failed lock 0 0" for it in winners if it.code is not None]
        return "".join(f"{line}\n" for line in self._lines + lines)


def systems(options: Options) -> Systems:
    """The last rows of `disruption` alone: three servers restart in turn, ten times, under clients.

    NATS's servers stop in lame-duck mode, and etcd has only the lock.
    It needs haproxy, Chromium with chromedriver, and the tools of `.ci/tools`.
    """
    return {
        "rolecast": measure_rolecast,
        options.peer_name("nats"): measure_nats,
        "etcd": measure_etcd,
    }


def measure_rolecast(lab: Trial) -> Iterator[Figure]:
    for has_haproxy in (False, True):
        for names in GROUPS:
            with Trial(lab.options) as own:
                outcome = run_application(own, names, _restarts(lab), has_haproxy)
            yield from _figures(" behind HAProxy" * has_haproxy, *outcome)


def measure_nats(lab: Trial) -> Iterator[Figure]:
    # These are the shortest times that the server accepts. It exits when its last client has left.
    nats = Nats(lab, 3, settings='lame_duck_grace_period: "1s"\nlame_duck_duration: "30s"')
    urls = [f"nats://{HOST}:{port}" for port in nats.ports]
    security = "tls" if lab.options.has_tls else "plain"
    program = lab.start(find_program("python3"), HERE / "nats_program.py", security, *urls)

    def restart(index: int) -> float:
        stop_s = _stop(nats.servers[index], signal.SIGUSR2)
        nats.restart(index)
        # A client waits for 2 s before it tries a server again.
        time.sleep(2)
        return stop_s

    yield from _figures("", *run_through_restarts({"python": program}, restart, _restarts(lab)))


def measure_etcd(lab: Trial) -> Iterator[Figure]:
    etcd = Etcd(lab, ())
    etcd.await_leader()

    def restart(index: int) -> float:
        stop_s = _stop(etcd.servers[index], signal.SIGTERM)
        etcd.restart(index)
        return stop_s

    programs: dict[str, Program] = {"python": EtcdLock(etcd)}
    yield from _figures("", *run_through_restarts(programs, restart, _restarts(lab)))


def _restarts(lab: Trial) -> int:
    return 3 * lab.options.scaled(ROUNDS)


def _stop(server: Process, number: int) -> float:
    began = time.monotonic()
    server.stop(number)
    return time.monotonic() - began


def _has_won(contender: Process) -> bool:
    return any(line.startswith("lock/") for line in contender.output().splitlines())


def _figures(how: str, programs: dict[str, dict[str, Damage]], stop_s: float) -> Iterator[Figure]:
    event = f"rolling restart{how}"
    yield Figure(f"{event}: {' and '.join(programs)}", "longest_stop_ms", stop_s * 1e3)
    for name, kinds in programs.items():
        for kind, damage in kinds.items():
            for figure, value in asdict(damage).items():
                yield Figure(f"{event}: {name} {kind}", figure, value)
