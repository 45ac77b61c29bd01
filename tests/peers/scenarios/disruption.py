"""What steady traffic suffers from restarts and failures: embedded nodes, and clients of NATS.

A system provides one program, which subscribes to the roles that it is given and prints `ready`.
Each line of its input is a `Traffic` to send, as JSON. It stops gracefully when its input ends.
It prints `WHAT ROLE NUMBER UNIX_TIME`, where WHAT is `due`, and then `done` or `failed`, for what it
sends, and `got` for what it receives.
"""

import json
import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Protocol

from harness import HOST, Failure, Process, eventually
from options import Options
from report import Figure, Systems
from slow_link import FAR_HOST, enter_slow_network
from systems import Nats
from trial import Trial, find_program

from . import rolling


@dataclass(frozen=True)
class Traffic:
    role: str
    kind: str
    size: int
    per_s: float
    count: int = 0
    timeout_s: int | None = None


REQUESTS = Traffic("requests", "request", size=64, per_s=50)
STEADY = (
    Traffic("messages-8kb", "publish", size=8_000, per_s=2e6 / 8_000),
    Traffic("messages-70kb", "publish", size=70_000, per_s=2e6 / 70_000),
    REQUESTS,
    Traffic("idempotent-requests", "idempotent", size=64, per_s=50),
)
BURST = Traffic("burst", "publish", size=10_000, per_s=10_000, count=400)
# A receiver need not get the messages that are due this shortly before it is stopped.
IN_FLIGHT_S = 0.1
# A message counts as lost if it is still missing this long after the last send has ended.
LOST_AFTER_S = 2


class System(Protocol):
    # The kinds of traffic that it has.
    kinds: Sequence[str]

    def start_program(self, roles: Sequence[str]) -> Process:
        """Start a receiver of these roles, or the sender if there are none."""


# The second argument is the host at which the sender reaches the rest of the system.
StartSystem = Callable[[Trial, str], System]
Measure = Callable[[Trial], Iterator[Figure]]


class EmbeddedNodes:
    kinds: Sequence[str] = ("publish", "request", "idempotent")

    def __init__(self, lab: Trial, host: str) -> None:
        self._lab = lab
        self._host = host
        self._sender_port = lab.port()
        lab.secret()

    def start_program(self, roles: Sequence[str]) -> Process:
        talker = Path(self._lab.rolecast).with_name("talker")
        port = self._lab.port() if roles else self._sender_port
        addresses = [f"{HOST}:{port}", f"{self._host}:{port}", f"{self._host}:{self._sender_port}"]
        return self._lab.start(talker, "disruption", *addresses, *roles)


class NatsClients:
    kinds: Sequence[str] = ("publish", "request")

    def __init__(self, lab: Trial, host: str) -> None:
        self._lab = lab
        self._host = host
        [self._port] = Nats(lab, 1).ports

    def start_program(self, roles: Sequence[str]) -> Process:
        program = Path(__file__).resolve().parents[1] / "steady.py"
        url = f"nats://{HOST if roles else self._host}:{self._port}"
        security = "tls" if self._lab.options.has_tls else "plain"
        return self._lab.start(find_program("python3"), program, url, security, *roles)


@dataclass
class Receiver:
    process: Process
    ready_at: float
    stopped_at: float = math.inf
    was_paused: bool = False

    def stop(self) -> None:
        self.stopped_at = time.time()
        self.process.close_input()
        if self.process.wait():
            raise self.process.failure("has failed")


@dataclass
class Cell:
    lost: int = 0
    repeated: int = 0
    failed: int = 0
    longest_pause_ms: float = 0

    def note_pause(self, seconds: float) -> None:
        self.longest_pause_ms = max(self.longest_pause_ms, seconds * 1e3)


class Service:
    """One sender and its receivers, between which the traffic begins at once."""

    def __init__(self, system: System, traffic: Sequence[Traffic], receivers: int) -> None:
        self._system = system
        self.traffic = [each for each in traffic if each.kind in system.kinds]
        self._sender = system.start_program([])
        self._sender.expect("ready")
        self.receivers: list[Receiver] = []
        for _ in range(receivers):
            self.add_receiver()
        for each in self.traffic:
            self._sender.tell(json.dumps(asdict(each)))

    def add_receiver(self) -> None:
        process = self._system.start_program([each.role for each in self.traffic])
        process.expect("ready")
        self.receivers.append(Receiver(process, ready_at=time.time()))

    def await_figures(self, event: str, traffic: Traffic) -> Iterator[Figure]:
        def has_ended() -> bool:
            output = self._sender.output()
            ends = (output.count(f"{what} {traffic.role} ") for what in ("done", "failed"))
            return sum(ends) == traffic.count

        eventually(has_ended, f"the {traffic.role} to end")
        with suppress(Failure):
            eventually(lambda: not self._count(traffic).lost, within=LOST_AFTER_S)
        for name, value in asdict(self._count(traffic)).items():
            yield Figure(f"{event}: {traffic.role}", name, value)

    def _count(self, traffic: Traffic) -> Cell:
        cell = Cell()
        done = read_times(self._sender, "done", traffic)
        arrivals = [read_times(receiver.process, "got", traffic) for receiver in self.receivers]
        for number, [due_at] in read_times(self._sender, "due", traffic).items():
            if not done[number]:
                cell.failed += 1
            elif traffic.kind != "publish":
                cell.repeated += sum(len(got[number]) for got in arrivals) - 1
                if any(
                    got[number] and not receiver.was_paused
                    for receiver, got in zip(self.receivers, arrivals)
                ):
                    cell.note_pause(done[number][0] - due_at)
            else:
                for receiver, got in zip(self.receivers, arrivals):
                    cell.repeated += len(got[number][1:])
                    if not got[number]:
                        cell.lost += receiver.ready_at < due_at < receiver.stopped_at - IN_FLIGHT_S
                    elif not receiver.was_paused:
                        cell.note_pause(got[number][0] - due_at)
        return cell


def systems(options: Options) -> Systems:
    """What is lost, repeated or failed, and the longest pause, for each event and kind of traffic.

    One process sends to three, which restart, scale, die or stall. NATS's server is left alone.
    It needs `talker` beside R. The burst on a slow link needs root, `ip` and /dev/net/tun.
    Then the servers restart, as in the scenario `restarts`.
    """
    own: Sequence[Measure] = (
        partial(measure, EmbeddedNodes),
        partial(measure, NatsClients),
        lambda _: iter(()),
    )
    return {
        name: partial(measure_both, first, second)
        for first, (name, second) in zip(own, rolling.systems(options).items())
    }


def measure_both(first: Measure, second: Measure, lab: Trial) -> Iterator[Figure]:
    yield from first(lab)
    yield from second(lab)


def restart(service: Service) -> None:
    for receiver in list(service.receivers):
        receiver.stop()
        service.add_receiver()


def scale(service: Service) -> None:
    for _ in range(2):
        service.add_receiver()
    for receiver in service.receivers[:2]:
        receiver.stop()


def kill(service: Service) -> None:
    victim = service.receivers[0]
    victim.stopped_at = time.time()
    victim.process.kill()


def pause(service: Service) -> None:
    victim = service.receivers[0]
    victim.was_paused = True
    victim.process.stall()
    time.sleep(3)
    victim.process.resume()


# Each event, with the seconds of traffic that cover it and its consequences.
EVENTS: dict[str, tuple[Callable[[Service], None], int]] = {
    "graceful restart": (restart, 4),
    "scaling up and down": (scale, 4),
    "SIGKILL": (kill, 10),
    "SIGSTOP for 3 s": (pause, 5),
}


def measure(start_system: StartSystem, lab: Trial) -> Iterator[Figure]:
    # The burst takes long and needs little CPU time, so it runs beside the other events.
    with ThreadPoolExecutor(1) as pool:
        burst = pool.submit(measure_burst, start_system, lab.options)
        for event in EVENTS:
            yield from measure_event(start_system, lab.options, event)
        yield from burst.result()


def measure_event(start_system: StartSystem, options: Options, event: str) -> Iterator[Figure]:
    play, seconds = EVENTS[event]
    traffic = [replace(each, count=int(each.per_s * seconds)) for each in STEADY]
    with Trial(options) as lab:
        service = Service(start_system(lab, HOST), traffic, receivers=3)
        ends_at = time.monotonic() + seconds
        time.sleep(0.5)
        play(service)
        if time.monotonic() > ends_at:
            raise Failure(f"the traffic has ended before the event: {event}")
        for each in service.traffic:
            yield from service.await_figures(event, each)


def measure_burst(start_system: StartSystem, options: Options) -> list[Figure]:
    requests = replace(REQUESTS, per_s=10, count=100, timeout_s=60)
    with Trial(options) as lab:
        enter_slow_network(lab)
        service = Service(start_system(lab, FAR_HOST), [BURST, requests], receivers=1)
        return list(service.await_figures("burst on a slow link", requests))


def read_times(process: Process, what: str, traffic: Traffic) -> dict[int, list[float]]:
    """Give the times in a program's lines of one kind, by the number of the message."""
    times = defaultdict(list)
    *whole_lines, _ = process.output().split("\n")
    for line in whole_lines:
        if line.startswith(f"{what} {traffic.role} "):
            _, _, number, at = line.split()
            times[int(number)].append(float(at))
    return times
