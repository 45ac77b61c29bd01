"""Python and Node.js programs that work through the gateway."""

import os
import shutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness import Skip, eventually
from machine import Machine

WORKER = """#!{python}
import threading, time
from rolecast import Mesh

def work(_):
    time.sleep(0.3)
    return "{name}"

mesh = Mesh({url})
print("started")
threading.Thread(target=mesh.work, args=("jobs", work)).start()
for message in mesh.listen("answer"):
    print("got", message.text)
    if message.text != "news":
        message.reply(work(message))
"""
NODE_WORKER = """#!{node}
import {{ setTimeout as sleep }} from "node:timers/promises";
import {{ Mesh }} from "rolecast";

const work = () => sleep(300, "{name}");
const mesh = new Mesh();
process.on("SIGTERM", () => mesh.close());
console.log("started");
mesh.work("jobs", work);
for await (const message of await mesh.listen("answer")) {{
  await message.reply(await work());
}}
"""
NODE_CLIENT = Path(__file__).parents[2] / "node/clients/typescript"
PROGRAM = """[program.worker]
command = ["./one"]
roles = ["answer", "jobs"]
"""
SLEEPS = '[program.app]\ncommand = ["sleep", "600"]\n'
JOB = ("submit", "jobs", "--text", "x", "--attempts", "1", "--timeout", "60s")
REQUEST = ("request", "answer", "x", "--timeout", "60s")


def write_worker(machine: Machine, name: str, url: str = "") -> None:
    machine.install(name, WORKER.format(python=sys.executable, name=name, url=url))


def await_log(machine: Machine, program: str, text: str) -> None:
    eventually(lambda: machine.ok("logs", program), repr(text), until=lambda log: text in log)


def test_a_python_worker_is_replaced_under_load_without_loss(machine: Machine) -> None:
    write_worker(machine, "one")
    write_worker(machine, "two")
    machine.install("broken", f"#!{sys.executable}\nimport no_such_module\n")
    replace_under_load(machine, "no_such_module")


def install_nodejs_client(machine: Machine) -> str:
    """Returns the path of Node.js."""
    node = shutil.which("node")
    if node is None or not (NODE_CLIENT / "dist").is_dir():
        raise Skip("it needs Node.js and the client: .ci/tools typescript")
    (machine.folder / "node_modules").mkdir()
    (machine.folder / "node_modules/rolecast").symlink_to(NODE_CLIENT)
    machine.install("package.json", '{"type": "module"}')
    return node


def test_a_nodejs_worker_is_replaced_under_load_without_loss(machine: Machine) -> None:
    node = install_nodejs_client(machine)
    for name in ("one", "two"):
        machine.install(name, NODE_WORKER.format(node=node, name=name))
    machine.install("broken", f'#!{node}\nimport "no_such_module";\n')
    replace_under_load(machine, "ended with code 1")


def replace_under_load(machine: Machine, why_broken: str) -> None:
    """Deploys `two`, fails to deploy `broken`, and reverts to `one`."""
    machine.configure(PROGRAM + 'check = { request = "ping", within = "20s" }\n')
    machine.start_daemon()
    machine.ready("worker")
    assert "started" in machine.ok("logs", "worker")
    is_over = threading.Event()

    def load(call: Sequence[str]) -> set[str]:
        seen = set()
        while not is_over.is_set():
            seen.add(machine.ok(*call))
        return seen

    with ThreadPoolExecutor(4) as pool:
        loads = [pool.submit(load, call) for call in (JOB, JOB, REQUEST, REQUEST)]
        try:
            machine.ok("deploy", "worker", "two")
            machine.fails(why_broken, "deploy", "worker", "broken")
            assert machine.ok(*JOB) == "two"
            machine.ok("revert", "worker")
        finally:
            is_over.set()
    assert set().union(*(load.result() for load in loads)) == {"one", "two"}
    pids = machine.ready("worker")
    machine.restart_daemon()
    assert machine.ready("worker") == pids
    assert machine.ok(*JOB) == machine.ok(*REQUEST) == "one"
    machine.ok("stop", "worker")
    assert not machine.pids("./one")


def test_a_worker_without_its_token_starts_on_demand_and_stops_when_idle(machine: Machine) -> None:
    address = f"127.0.0.1:{machine.port()}"
    write_worker(machine, "one", f'"http://{address}"')
    machine.configure(f'http = "{address}"\n{PROGRAM}start = "on-demand"\nidle-stop = "1s"\n')
    machine.start_daemon()
    assert machine.ok(*JOB) == "one"
    for _ in range(3):
        eventually(lambda: machine.status("worker")["state"] in ("stopping", "idle"))
        assert machine.ok(*REQUEST) == "one"
    eventually(lambda: machine.status("worker")["state"] in ("stopping", "idle"))
    machine.ok("send", "answer", "news")
    await_log(machine, "worker", "got news")
    assert machine.status("worker")["restarts"] == 0


def test_instances_are_added_and_a_dead_one_fails_its_job_at_once(machine: Machine) -> None:
    machine.install(
        "one",
        f"""#!{sys.executable}
import os, time
from rolecast import Mesh
Mesh().work("jobs", lambda _: open(f"has-{{os.getpid()}}", "w") and time.sleep(600), alive=600)
""",
    )
    machine.configure('[program.w]\ncommand = ["./one"]\nroles = ["jobs"]\ninstances = [1, 2]\n')
    machine.start_daemon()
    with ThreadPoolExecutor(2) as pool:
        jobs = [pool.submit(machine.fails, "program has ended", *JOB) for _ in range(2)]
        eventually(lambda: len(list(machine.folder.glob("has-*"))) == 2)
        for file in machine.folder.glob("has-*"):
            os.kill(int(file.name[4:]), signal.SIGKILL)
    assert [job.result() for job in jobs] == [None, None]


def test_a_listener_works_through_its_messages_before_it_is_stopped(machine: Machine) -> None:
    machine.install(
        "one",
        f"""#!{sys.executable}
import time
from rolecast import Mesh
for message in Mesh().listen("news"):
    time.sleep(2)
    print("handled", message.text)
""",
    )
    stop_after_two_messages(machine)


def test_a_nodejs_listener_works_through_its_messages_too(machine: Machine) -> None:
    machine.install(
        "one",
        f"""#!{install_nodejs_client(machine)}
import {{ setTimeout as sleep }} from "node:timers/promises";
import {{ Mesh }} from "rolecast";
for await (const _ of await new Mesh().listen("news")) console.log(await sleep(2000, "handled"));
""",
    )
    stop_after_two_messages(machine)


def stop_after_two_messages(machine: Machine) -> None:
    machine.configure('[program.w]\ncommand = ["./one"]\nroles = ["news"]\nstop-within = "10m"\n')
    machine.start_daemon()
    machine.ready("w")
    for text in "ab":
        machine.ok("send", "news", text)
    machine.ok("stop", "w")
    assert machine.ok("logs", "w").count("handled") == 2


def test_a_waiting_listener_gets_its_backlog_before_it_is_replaced(machine: Machine) -> None:
    machine.install(
        "one",
        f"""#!{sys.executable}
import os, time
from rolecast import Mesh
for message in Mesh().listen("news", slow="wait"):
    print("has one")
    while not os.path.exists("go"):
        time.sleep(0.05)
    time.sleep(0.05)
    print("handled", len(message.payload))
""",
    )
    machine.configure('[program.w]\ncommand = ["./one"]\nroles = ["news"]\nstop-within = "1m"\n')
    machine.start_daemon()
    machine.ready("w")
    machine.install("lines", ("x" * 20_000 + "\n") * 80, "644")
    command = "exec rolecast send news --timeout 60s <lines >/dev/null 2>&1"
    sender = machine.start("sh", "-c", command)
    await_log(machine, "w", "has one")
    time.sleep(1)
    threading.Timer(3, (machine.folder / "go").touch).start()
    machine.ok("restart", "w")
    sender.wait()
    assert machine.ok("logs", "w", "-n", "1000").count("handled") == 80


def test_a_named_consumer_starts_its_program_on_demand(machine: Machine) -> None:
    command = '["rolecast", "listen", "orders", "--kept", "--as", "billing"]'
    machine.configure(
        f'elector = "1/1"\nstore = "kept"\n[program.w]\ncommand = {command}\n'
        'roles = ["orders"]\nstart = "on-demand"\nidle-stop = "1s"\n'
    )
    machine.start_daemon()
    for order in ("shoes", "boots"):
        eventually(lambda: machine.status("w")["state"] == "idle")
        machine.ok("send", "orders", order, "--keep", "1h", "--wait", "60s")
        await_log(machine, "w", order)


def test_a_new_worker_waits_for_a_daemon_that_is_away(machine: Machine) -> None:
    write_worker(machine, "one")
    machine.configure(PROGRAM)
    machine.start_daemon()
    pids = machine.ready("worker")
    machine.daemon.stop(signal.SIGKILL)
    # Longer than the client's patience with an address that has never answered.
    time.sleep(3)
    machine.restart_daemon()
    assert machine.ready("worker") == pids
    assert machine.ok(*JOB) == "one"


def test_a_token_allows_only_what_its_instance_may(machine: Machine) -> None:
    machine.script("one", 'echo "$ROLECAST_URL $ROLECAST_TOKEN" >token; exec sleep 600')
    machine.configure('[program.w]\ncommand = ["./one"]\nmay = ["allowed"]\n')
    machine.start_daemon()
    machine.ready("w")
    url, token = eventually((machine.folder / "token").read_text, despite=FileNotFoundError).split()

    def status(path: str, token: str = token) -> str:
        curl = ["curl", "-s", "--noproxy", "*", "-o/dev/null", "-w%{http_code}", "-dx"]
        header = f"Authorization: Bearer {token}"
        return machine.run(*curl, "-H", header, f"{url}/v1/{path}").stdout

    assert status("queues/allowed/take") == "204"
    assert status("roles/other/messages") == "403"
    assert status("programs/w/stop") == "403"
    assert status("queues/allowed/take", token + "00") == "401"
    machine.ok("stop", "w")
    assert status("queues/allowed/take") == "401"


def test_a_ticket_outlives_the_instance_that_asked_for_it(machine: Machine) -> None:
    machine.script(
        "one",
        """call() { curl -s --noproxy '*' -H "Authorization: Bearer $ROLECAST_TOKEN" "$@"; }
if test -s ticket; then
    call "$ROLECAST_URL/v1/tickets/$(grep -o "later@[0-9a-z-]*" ticket)?wait=60" >result
else
    call -d hello "$ROLECAST_URL/v1/queues/later/jobs?wait=0" >ticket
fi
exec sleep 600""",
    )
    keeper = 'elector = "1/1"\nstore = "kept"\n'
    machine.configure(keeper + '[program.web]\ncommand = ["./one"]\nreplace = "stop-first"\n')
    machine.start_daemon()
    ticket, result = machine.folder / "ticket", machine.folder / "result"
    eventually(lambda: ticket.exists() and ticket.read_text())
    machine.ok("restart", "web")
    machine.start("rolecast", "work", "later", "--with", "tr a-z A-Z")
    assert eventually(lambda: result.exists() and result.read_text()) == "HELLO"


def test_a_server_whose_port_is_checked_stops_first_although_it_listens(machine: Machine) -> None:
    source = f"""#!{sys.executable}
import socket, time
from rolecast import Mesh

port = socket.create_server(("127.0.0.1", 8000))
progress = Mesh().listen("progress")
print("listening", flush=True)
time.sleep(600)
"""
    machine.install("one", source)
    machine.configure('[program.web]\ncommand = ["./one"]\ncheck = { tcp = "127.0.0.1:8000" }\n')
    machine.start_daemon()
    await_log(machine, "web", "listening")
    machine.ok("restart", "web")
    assert "in use" not in machine.ok("logs", "web")


def test_an_owner_whose_machine_vanishes_loses_its_role_within_30_s(machine: Machine) -> None:
    machine.configure('http = "127.0.0.1:7480"\nelector = "1/1"\n' + SLEEPS)
    machine.start_daemon(before=["unshare", "-n", "sh", "-c", 'ip l set lo up; exec "$@"', ""])
    inside = ["nsenter", "-n", "-t", str(machine.daemon.pid)]

    def claim(port: str) -> Callable[[str], bool]:
        url = "http://127.0.0.1:7480/v1/roles/cron/messages?unique=true"
        curl = ["curl", "-sN", "--noproxy", "*", "--local-port", port, "-o", port, url]
        machine.start(*inside, *curl)
        events = machine.folder / port
        return lambda name: events.exists() and f"event: {name}" in events.read_text()

    first_has = claim("5001")
    eventually(lambda: first_has("owner"))
    second_has = claim("5002")
    eventually(lambda: second_has("taken"))
    drop = "table ip t { chain c { type filter hook input priority 0; tcp dport 5001 drop; }; }"
    machine.run(*inside, "nft", drop)
    vanished_at = time.monotonic()
    eventually(lambda: second_has("owner"))
    # 30 s until it is noticed, and 3 s for a reconnect.
    assert time.monotonic() - vanished_at < 33


def test_a_python_subscriber_is_ready_with_its_pattern_and_keeps_to_its_may(
    machine: Machine,
) -> None:
    machine.install(
        "one",
        f"""#!{sys.executable}
from rolecast import Mesh, NotSent
try:
    Mesh().listen("order*")
except NotSent as error:
    print("wider:", error.type, flush=True)
for message in Mesh().listen("orders:*"):
    print("got", message.role, flush=True)
""",
    )
    address = f"127.0.0.1:{machine.port()}"
    machine.configure(
        f'http = "{address}"\n'
        '[program.audit]\ncommand = ["./one"]\nroles = ["orders:*"]\nmay = ["orders:*"]\n'
    )
    machine.start_daemon()
    machine.ready("audit")
    url = f"http://{address}/v1/roles/orders:new/messages"
    machine.run("curl", "-sf", "--noproxy", "*", "-dx", url)
    await_log(machine, "audit", "got orders:new")
    assert "wider: not-allowed" in machine.ok("logs", "audit")
    machine.ok("stop", "audit")
    assert not machine.pids("./one")
