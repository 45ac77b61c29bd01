"""Python and Node.js programs that work through the gateway."""

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import SkipTest

from machine import eventually, free_port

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


def write_worker(machine, name, url=""):
    machine.write(name, WORKER.format(python=sys.executable, name=name, url=url))


def test_a_python_worker_is_replaced_under_load_without_loss(machine):
    write_worker(machine, "one")
    write_worker(machine, "two")
    machine.write("broken", f"#!{sys.executable}\nimport no_such_module\n")
    replace_under_load(machine, "no_such_module")


def test_a_nodejs_worker_is_replaced_under_load_without_loss(machine):
    node = shutil.which("node")
    if node is None or not (NODE_CLIENT / "dist").is_dir():
        raise SkipTest("it needs Node.js and the client: .ci/typescript --build")
    (machine.path / "node_modules").mkdir()
    (machine.path / "node_modules/rolecast").symlink_to(NODE_CLIENT)
    machine.write("package.json", '{"type": "module"}')
    for name in ("one", "two"):
        machine.write(name, NODE_WORKER.format(node=node, name=name))
    machine.write("broken", f'#!{node}\nimport "no_such_module";\n')
    replace_under_load(machine, "ended with code 1")


def replace_under_load(machine, why_broken):
    """Deploys `two`, fails to deploy `broken`, and reverts to `one`."""
    machine.configure(PROGRAM + 'check = { request = "ping", within = "20s" }\n')
    machine.start()
    machine.ready("worker")
    assert "started" in machine.ok("logs", "worker")
    is_over = threading.Event()

    def load(call):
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
    assert not machine.processes("./one")


def test_a_worker_without_its_token_starts_on_demand_and_stops_when_idle(machine):
    address = f"127.0.0.1:{free_port()}"
    write_worker(machine, "one", f'"http://{address}"')
    machine.configure(f'http = "{address}"\n{PROGRAM}start = "on-demand"\nidle-stop = "1s"\n')
    machine.start()
    assert machine.ok(*JOB) == "one"
    for _ in range(3):
        eventually(lambda: machine.status("worker")["state"] in ("stopping", "idle"))
        assert machine.ok(*REQUEST) == "one"
    eventually(lambda: machine.status("worker")["state"] in ("stopping", "idle"))
    machine.ok("send", "answer", "news")
    eventually(lambda: "got news" in machine.ok("logs", "worker"))
    assert machine.status("worker")["restarts"] == 0


def test_instances_are_added_and_a_dead_one_fails_its_job_at_once(machine):
    machine.write(
        "one",
        f"""#!{sys.executable}
import os, time
from rolecast import Mesh
Mesh().work("jobs", lambda _: open(f"has-{{os.getpid()}}", "w") and time.sleep(600), alive=600)
""",
    )
    machine.configure('[program.w]\ncommand = ["./one"]\nroles = ["jobs"]\ninstances = [1, 2]\n')
    machine.start()
    with ThreadPoolExecutor(2) as pool:
        jobs = [pool.submit(machine.fails, "program has ended", *JOB) for _ in range(2)]
        eventually(lambda: len(list(machine.path.glob("has-*"))) == 2)
        for file in machine.path.glob("has-*"):
            os.kill(int(file.name[4:]), signal.SIGKILL)
    assert [job.result() for job in jobs] == [None, None]


def test_a_listener_works_through_its_messages_before_it_is_stopped(machine):
    machine.write(
        "one",
        f"""#!{sys.executable}
import time
from rolecast import Mesh
for message in Mesh().listen("news"):
    time.sleep(2)
    print("handled", message.text)
""",
    )
    machine.configure('[program.w]\ncommand = ["./one"]\nroles = ["news"]\nstop-within = "10m"\n')
    machine.start()
    machine.ready("w")
    for text in "ab":
        machine.ok("send", "news", text)
    machine.ok("stop", "w")
    assert machine.ok("logs", "w").count("handled") == 2


def test_a_waiting_listener_gets_its_backlog_before_it_is_replaced(machine):
    machine.write(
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
    machine.start()
    machine.ready("w")
    machine.write("lines", ("x" * 20_000 + "\n") * 80, "644")
    command = "exec rolecast send news --timeout 60s <lines >/dev/null 2>&1"
    with subprocess.Popen(command, shell=True, cwd=machine.path, env=machine.env):
        eventually(lambda: "has one" in machine.ok("logs", "w"))
        time.sleep(1)
        threading.Timer(3, (machine.path / "go").touch).start()
        machine.ok("restart", "w")
    assert machine.ok("logs", "w", "-n", "1000").count("handled") == 80


def test_a_named_consumer_starts_its_program_on_demand(machine):
    command = '["rolecast", "listen", "orders", "--kept", "--as", "billing"]'
    machine.configure(
        f'elector = "1/1"\nstore = "kept"\n[program.w]\ncommand = {command}\n'
        'roles = ["orders"]\nstart = "on-demand"\nidle-stop = "1s"\n'
    )
    machine.start()
    for order in ("shoes", "boots"):
        eventually(lambda: machine.status("w")["state"] == "idle")
        machine.ok("send", "orders", order, "--keep", "1h", "--wait", "60s")
        eventually(lambda order=order: order in machine.ok("logs", "w"))


def test_a_new_worker_waits_for_a_daemon_that_is_away(machine):
    write_worker(machine, "one")
    machine.configure(PROGRAM)
    machine.start()
    pids = machine.ready("worker")
    machine.daemon.kill()
    # Longer than the client's patience with an address that has never answered.
    time.sleep(3)
    machine.restart_daemon()
    assert machine.ready("worker") == pids
    assert machine.ok(*JOB) == "one"


def test_a_token_allows_only_what_its_instance_may(machine):
    machine.script("one", 'echo "$ROLECAST_URL $ROLECAST_TOKEN" >token; exec sleep 600')
    machine.configure('[program.w]\ncommand = ["./one"]\nmay = ["allowed"]\n')
    machine.start()
    machine.ready("w")
    url, token = (machine.path / "token").read_text().split()

    def status(path, token=token):
        curl = ["curl", "-s", "--noproxy", "*", "-o/dev/null", "-w%{http_code}", "-dx"]
        header = f"Authorization: Bearer {token}"
        return subprocess.check_output([*curl, "-H", header, f"{url}/v1/{path}"], text=True)

    assert status("queues/allowed/take") == "204"
    assert status("roles/other/messages") == "403"
    assert status("programs/w/stop") == "403"
    assert status("queues/allowed/take", token + "00") == "401"
    machine.ok("stop", "w")
    assert status("queues/allowed/take") == "401"


def test_a_ticket_outlives_the_instance_that_asked_for_it(machine):
    machine.script(
        "one",
        """call() { curl -s --noproxy '*' -H "Authorization: Bearer $ROLECAST_TOKEN" "$@"; }
if test -s ticket; then
    call "$ROLECAST_URL/v1/tickets/$(tr -dc 0-9 <ticket)?wait=60" >result
else
    call -d hello "$ROLECAST_URL/v1/queues/later/jobs?wait=0" >ticket
fi
exec sleep 600""",
    )
    machine.configure('[program.web]\ncommand = ["./one"]\nreplace = "stop-first"\n')
    machine.start()
    ticket, result = machine.path / "ticket", machine.path / "result"
    eventually(lambda: ticket.exists() and ticket.read_text())
    machine.ok("restart", "web")
    command = ["rolecast", "work", "later", "--with", "tr a-z A-Z"]
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    subprocess.Popen(command, cwd=machine.path, env=machine.env, **quiet)
    assert eventually(lambda: result.exists() and result.read_text()) == "HELLO"


def test_an_owner_whose_machine_vanishes_loses_its_role_within_30_s(machine):
    machine.configure('http = "127.0.0.1:7480"\nelector = "1/1"\n' + SLEEPS)
    machine.start(before=["unshare", "-n", "sh", "-c", 'ip l set lo up; exec "$@"', ""])
    inside = ["nsenter", "-n", "-t", str(machine.daemon.pid)]

    def claim(port):
        url = "http://127.0.0.1:7480/v1/roles/cron/messages?unique=true"
        curl = ["curl", "-sN", "--noproxy", "*", "--local-port", port, "-o", port, url]
        subprocess.Popen([*inside, *curl], cwd=machine.path)
        events = machine.path / port
        return lambda name: events.exists() and f"event: {name}" in events.read_text()

    first_has = claim("5001")
    eventually(lambda: first_has("owner"))
    second_has = claim("5002")
    eventually(lambda: second_has("taken"))
    drop = "table ip t { chain c { type filter hook input priority 0; tcp dport 5001 drop; }; }"
    subprocess.run([*inside, "nft", drop], check=True)
    vanished_at = time.monotonic()
    eventually(lambda: second_has("owner"))
    # 30 s until it is noticed, and 3 s for a reconnect.
    assert time.monotonic() - vanished_at < 33


def test_a_python_subscriber_is_ready_with_its_pattern_and_keeps_to_its_may(machine):
    machine.write(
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
    address = f"127.0.0.1:{free_port()}"
    machine.configure(
        f'http = "{address}"\n'
        '[program.audit]\ncommand = ["./one"]\nroles = ["orders:*"]\nmay = ["orders:*"]\n'
    )
    machine.start()
    machine.ready("audit")
    url = f"http://{address}/v1/roles/orders:new/messages"
    subprocess.run(
        ["curl", "-sf", "--noproxy", "*", "-dx", url], check=True, stdout=subprocess.DEVNULL
    )
    eventually(lambda: "got orders:new" in machine.ok("logs", "audit"))
    assert "wider: not-allowed" in machine.ok("logs", "audit")
    machine.ok("stop", "audit")
    assert not machine.processes("./one")
