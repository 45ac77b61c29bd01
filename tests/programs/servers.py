"""Redis and nginx, through start, a good and a broken deploy, revert, daemon restart and stop."""

import os
import signal
import urllib.request

from harness import PATIENCE_S, eventually
from machine import Machine


def test_redis_keeps_its_keys(machine: Machine) -> None:
    port = machine.port()

    def ask(*words: str) -> list[str]:
        return machine.run("redis-cli", "-p", port, *words).stdout.split()

    # A wrapper without `exec`. Redis saves only when it is asked to end.
    serve = f"redis-server --port {port} --bind 127.0.0.1 --dir . --save 3600 1 --maxclients"
    machine.script("redis", f"{serve} 101")
    machine.script("good", f"{serve} 102")
    machine.script("broken", f"{serve} many")
    machine.configure(f"""[program.redis]
command = ["./redis"]
check = {{ command = ["redis-cli", "-p", "{port}", "ping"] }}
""")
    machine.start_daemon()
    machine.ready("redis")
    ask("set", "key", "kept")
    machine.ok("deploy", "redis", "good")
    assert ask("config", "get", "maxclients")[1] == "102"
    machine.fails("stays as it was, at version 2", "deploy", "redis", "broken")
    assert ask("config", "get", "maxclients")[1] == "102"
    machine.ok("revert", "redis")
    assert ask("config", "get", "maxclients")[1] == "101"
    pids = machine.ready("redis")
    machine.restart_daemon()
    assert machine.ready("redis") == pids
    ask("append", "key", "!")
    machine.ok("stop", "redis")
    assert not machine.pids("redis-server")
    machine.ok("start", "redis")
    assert ask("get", "key") == ["kept!"]


def test_nginx_leaves_no_worker_behind(machine: Machine) -> None:
    url = f"http://127.0.0.1:{machine.port()}/"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def page() -> str:
        with opener.open(url, timeout=PATIENCE_S) as response:
            return str(response.read().decode())

    for name, status in [("one", 200), ("two", 200), ("broken", 500)]:
        machine.install(
            f"{name}.conf",
            f"""daemon off; worker_processes 2; pid nginx.pid; error_log /dev/stderr; events {{}}
http {{ access_log off; server {{ listen {url[7:-1]}; return {status} {name}; }} }}""",
        )
        machine.script(name, f"exec nginx -e stderr -p {machine.folder} -c {name}.conf")
    machine.configure(f"""[program.web]
command = ["./one"]
check = {{ http = "{url}" }}
stop-signal = "QUIT"
ready-within = "20s"
""")
    machine.start_daemon()
    machine.ready("web")
    assert page() == "one"
    machine.ok("deploy", "web", "two")
    assert page() == "two"
    machine.fails("500", "deploy", "web", "broken")
    assert page() == "two"
    machine.ok("revert", "web")
    pids = machine.ready("web")
    machine.restart_daemon(signal.SIGKILL)
    assert machine.ready("web") == pids
    assert page() == "one"
    workers = set(machine.pids("nginx: worker"))
    assert len(workers) == 2
    os.kill(pids[0], signal.SIGKILL)
    eventually(lambda: machine.ready("web") != pids)
    assert not workers & set(machine.pids("nginx: worker"))
    assert page() == "one"
    machine.ok("stop", "--all")
    assert not machine.pids("nginx: ")
