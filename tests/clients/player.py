"""Plays one scenario: it hands steps to the programs, and causes the faults itself.

Each method `_do_NAME` is a step of the runner. Any other step goes to a driver.
"""

import asyncio
import inspect
import itertools
import signal
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from http.client import HTTPException
from typing import TypeVar

from harness import HOST, PATIENCE_S, Failure, Lab, Node, aio
from nodes import TOKENS, Mesh, start
from programs import Call, Driver, Program, Transcript
from proxy import Proxy, Refusal, Trap
from scenario import Scenario
from values import Scope, Table, brief, mismatch

# The keys of a step that are for the runner, and are not arguments.
_DIRECTIONS = {"do", "by", "on", "as", "gives", "fails", "start", "times", "eventually", "within"}
# A client retries for this long unless the scenario says otherwise, so that speed does not matter.
_CLIENT_PATIENCE_S = 40
# A step fails after this long, which is less than the leases of 60 s that must not run out.
_WITHIN_S = 45
_POLL_S = 0.03
# A scenario that waits this long does not count towards `--jobs` once its programs run.
_IDLE_FROM_S = 2
_ECHO_AFTER_S = 0.05

_T = TypeVar("_T")
_numbers = itertools.count(1)


class Player:
    """One scenario with one driver."""

    def __init__(
        self,
        scenario: Scenario,
        driver: Driver,
        shared: Mesh,
        cleanup: AsyncExitStack,
        on_idle: Callable[[], Awaitable[None]],
    ) -> None:
        self.scenario = scenario
        self.driver = driver
        self.transcript = Transcript()
        self._mesh = shared
        self._cleanup = cleanup
        self._on_idle = on_idle
        self._scope = Scope(f"s{next(_numbers)}-", {"tokens": TOKENS})
        self._scope.variables |= self._scope.expand(scenario.variables)
        self._programs: dict[str, Program] = {}
        self._proxies: dict[str, Proxy] = {}
        self._trap: Trap | None = None
        self._started: dict[str, list[Call]] = {}
        self._occupied = AsyncExitStack()
        # The name of the program that produced each variable, and of the one in the current step.
        self._owners: dict[str, str] = {}
        self._actor = ""

    async def play(self) -> None:
        """Play all steps; `Failure` says which one failed."""
        where = "the setup"
        try:
            async with asyncio.timeout(PATIENCE_S):
                await self._set_up()
            if self.scenario.idle_s >= _IDLE_FROM_S:
                await self._on_idle()
            for number, step in enumerate(self.scenario.steps, 1):
                where = f"step {number} ({step['do']})"
                await self._play_step(step)
        except TimeoutError:
            raise Failure(f"{where} did not finish in time") from None
        except (Failure, OSError, HTTPException) as failure:
            raise Failure(f"{where}: {failure}") from None
        for program in self._programs.values():
            if jobs := program.unexpected_jobs():
                raise Failure(f"{program.name} began a job that no step expected: {brief(jobs[0])}")

    async def _set_up(self) -> None:
        if self.scenario.is_private:
            lab = Lab(self._mesh.lab.rolecast)
            self._cleanup.push_async_callback(aio.call, lab.close)
            self._mesh = Mesh(lab, self.scenario.node_files)
        await self._cleanup.enter_async_context(self._occupied)
        for name, settings in self._scope.expand(self.scenario.programs).items():
            await self._start_program(name, **settings)

    async def _start_program(
        self,
        name: str,
        node: str | list[str] = "main",
        proxy: bool = False,
        upgrades: bool = True,
        program_name: str | None = None,
        files: int | None = None,
        token: str | None = None,
        patience: float = _CLIENT_PATIENCE_S,
    ) -> None:
        ports = [
            (await self._node(own)).port for own in ([node] if isinstance(node, str) else node)
        ]
        if proxy:
            self._proxies[name] = Proxy(self._mesh.lab.port(), ports, upgrades)
            self._cleanup.push_async_callback(self._proxies[name].close)
            self._proxies[name].open()
            ports = [self._proxies[name].port]
        env = {"ROLECAST_URL": ",".join(f"http://{HOST}:{port}" for port in ports)}
        if program_name is not None:
            env["ROLECAST_PROGRAM"] = program_name
        if token is not None:
            env["ROLECAST_TOKEN"] = token
        command = self.driver.command
        program = await Program.start(name, command, env, files, self.transcript, self._cleanup)
        self._programs[name] = program
        _check({}, await program.call({"do": "connect", "patience": patience}).outcome())

    async def _play_step(self, step: Table) -> None:
        self._actor = self._actor_of(step)
        last_failure: Failure | None = None
        try:
            async with asyncio.timeout(step.get("within", _WITHIN_S) + step.get("seconds", 0)):
                while True:
                    outcomes = await self._perform(step)
                    try:
                        self._conclude(step, outcomes)
                        return
                    except Failure as failure:
                        if not step.get("eventually"):
                            raise
                        last_failure = failure
                    await asyncio.sleep(_POLL_S)
        except TimeoutError as timeout:
            raise last_failure or timeout from None

    def _actor_of(self, step: Table) -> str:
        if "on" in step:
            return _known(self._owners, step["on"], "variable")
        if "call" in step:
            return _known(self._started, step["call"], "call")[0].program.name
        return _known(self._programs, step.get("by", next(iter(self._programs))), "program").name

    async def _perform(self, step: Table) -> list[Table]:
        """Do a step, and return one response for each call that it completes."""
        name = self._scope.expand(step["do"])
        arguments = {key: value for key, value in step.items() if key not in _DIRECTIONS}
        if name == "await":
            return [await call.outcome() for call in self._started[step["call"]]]
        if method := getattr(self, f"_do_{name}", None):
            arguments = self._scope.expand(arguments)
            try:
                inspect.signature(method).bind(**arguments)
            except TypeError as error:
                raise Failure(str(error)) from None
            if not step.get("eventually"):
                self.transcript.add(f"runner: {name} {brief(arguments)}")
            return [{"ok": await method(**arguments)}]
        if "on" in step:
            arguments["on"] = f"${step['on']}.handle"
        calls = []
        for number in range(step.get("times", 1)):
            expanded = self._scope.expand(arguments, n=number)
            given = {key: value for key, value in expanded.items() if value is not None}
            calls.append(self._programs[self._actor].call({"do": name, **given}))
        if "start" in step:
            self._started[step["start"]] = calls
            return []
        return [await call.outcome() for call in calls]

    def _conclude(self, step: Table, outcomes: list[Table]) -> None:
        expectations = {key: step[key] for key in ("gives", "fails") if key in step}
        if "start" in step and (expectations or "as" in step):
            raise Failure("with `start`, the outcome belongs in the step `await`")
        for number, outcome in enumerate(outcomes):
            _check(self._scope.expand(expectations, n=number), outcome)
        if "as" in step:
            self._scope.variables[step["as"]] = outcomes[-1].get("ok")
            self._owners[step["as"]] = self._actor

    async def _do_let(self, value: object) -> object:
        return value

    # Programs

    async def _do_event(self, name: str) -> Table:
        return await self._programs[self._actor].next_event(name)

    async def _do_cancel(self, call: str) -> None:
        for started in self._started[call]:
            _check({}, await started.program.call({"do": "cancel", "call": started.id}).outcome())

    async def _do_pending(self, call: str) -> bool:
        # The responses to earlier steps that are already written arrive before this one.
        await self._programs[self._actor].call({"do": "ping"}).outcome()
        return not any(started.response.done() for started in self._started[call])

    async def _do_signal(self, name: str, twice: bool = False) -> None:
        process = self._programs[self._actor].process
        if name == "STOP":
            await aio.call(process.stall)
            return
        process.send_signal(signal.Signals[f"SIG{name}"])
        if twice:
            # Without a pause the two would merge, and other scenarios must not lengthen it.
            time.sleep(_ECHO_AFTER_S)  # noqa: ASYNC251
            process.send_signal(signal.Signals[f"SIG{name}"])

    async def _do_quit(self) -> int:
        self._programs[self._actor].close_input()
        return await self._do_exited()

    async def _do_exited(self) -> int:
        return await self._programs[self._actor].exited()

    async def _do_elapse(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    # Nodes

    async def _do_http(
        self, request: str, body: str = "", headers: Table | None = None, node: str = "main"
    ) -> Table:
        response = await aio.call((await self._node(node)).call, request, body, headers)
        result: Table = {"status": response.status, "text": response.text}
        with suppress(ValueError):
            result["json"] = response.json()
        return result

    async def _do_flood(self, role: str, count: int, digits: int = 0) -> Table:
        lines = "".join(f"{number:0{digits}}\n" for number in range(count))
        outcome = await self._mesh.send_lines(role, lines)
        self.transcript.add(f"runner: {brief(outcome)}")
        return outcome

    async def _do_stall(self, node: str = "main") -> None:
        await aio.call((await self._own_node(node)).process.stall)

    async def _do_resume(self, node: str = "main") -> None:
        (await self._own_node(node)).process.resume()

    async def _do_stop(self, node: str = "main", by_signal: str = "KILL") -> None:
        (await self._own_node(node)).process.send_signal(signal.Signals[f"SIG{by_signal}"])
        await self._do_stopped(node)

    async def _do_terminate(self, node: str = "main") -> None:
        (await self._own_node(node)).process.send_signal(signal.SIGTERM)

    async def _do_stopped(self, node: str = "main") -> None:
        stopping = await self._own_node(node)
        await aio.call(stopping.process.wait)
        for proxy in self._proxies_of(stopping):
            await proxy.close()

    async def _do_start(self, node: str = "main") -> None:
        starting = await self._own_node(node)
        await start(starting)
        for proxy in self._proxies_of(starting):
            proxy.open()

    async def _do_restart(self, node: str = "main", by_signal: str = "KILL") -> None:
        await self._do_stop(node, by_signal)
        await self._do_start(node)

    async def _do_occupy(self, connections: int, node: str = "main") -> None:
        port = (await self._own_node(node)).port
        for _ in range(connections):
            _, writer = await asyncio.open_connection(HOST, port)
            self._occupied.callback(writer.close)

    async def _do_vacate(self) -> None:
        await self._occupied.aclose()

    # The proxy of the step's program

    async def _do_trap(self, at: str, text: str) -> None:
        self._trap = self._proxy().set_trap(at, text)

    async def _do_trapped(self) -> None:
        await self._last_trap().is_sprung.wait()

    async def _do_untrap(self) -> None:
        self._last_trap().is_released.set()

    async def _do_cut(self) -> None:
        await self._proxy().cut()

    async def _do_disconnect(self) -> None:
        await self._proxy().close()

    async def _do_reconnect(self) -> None:
        self._proxy().open()

    async def _do_refuse(
        self, text: str, status: int, type: str | None = None, may_have_arrived: bool = False
    ) -> None:
        self._proxy().refusal = Refusal(text.encode(), status, type, may_have_arrived)

    async def _do_admit(self) -> None:
        self._proxy().refusal = None

    async def _do_drip(self) -> None:
        self._proxy().is_dripping = True

    async def _do_requests(self, text: str) -> int:
        return self._proxy().requests.count(text.encode())

    async def _do_responses(self, text: str) -> int:
        return self._proxy().responses.count(text.encode())

    async def _do_connections(self) -> int:
        return self._proxy().connections

    async def _node(self, name: str) -> Node:
        node = await self._mesh.node(name)
        self._scope.variables[name] = node.id
        return node

    async def _own_node(self, name: str) -> Node:
        if not self.scenario.is_private:
            raise Failure("a scenario that harms a node needs `private = true`")
        return await self._node(name)

    def _proxy(self) -> Proxy:
        return _known(self._proxies, self._actor, "proxy for the program")

    def _proxies_of(self, node: Node) -> list[Proxy]:
        return [proxy for proxy in self._proxies.values() if proxy.node_ports == [node.port]]

    def _last_trap(self) -> Trap:
        if self._trap is None:
            raise Failure("no trap has been set")
        return self._trap


def _check(expectations: Table, response: Table) -> None:
    """Compare a response with `gives` and `fails`. If a step has both, either may hold."""
    if "error" in response:
        if "fails" not in expectations:
            raise Failure(f"it should succeed, but fails with {brief(response['error'])}")
        difference = mismatch(expectations["fails"], response["error"], "error")
    elif "gives" in expectations:
        difference = mismatch(expectations["gives"], response.get("ok"))
    elif "fails" in expectations:
        expected = brief(expectations["fails"])
        difference = f"it should fail with {expected}, but gives {brief(response.get('ok'))}"
    else:
        difference = None
    if difference:
        raise Failure(difference)


def _known(table: dict[str, _T], name: str, what: str) -> _T:
    if name not in table:
        raise Failure(f"there is no {what} {name!r}")
    return table[name]
