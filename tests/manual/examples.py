"""Runs the examples of the guides and the Python tutorial: `examples.py ROLECAST`, as root.

Each page in `TESTS` has a test, which pastes the page's blocks into a shell and then
provokes the failure that the page is about. A block that the test leaves out is a failure.
Of the README, only the section with the shell and Python examples is tested here.
"""

import argparse
import http.client
import json
import os
import signal
import sys
import tarfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

from harness import PATIENCE_S, Lab, eventually, is_isolated, run, run_tests
from harness.browser import Browser
from pasting import ROOT, Block, Terminal, blocks_of, fresh_machine, run_isolated, section

TYPESCRIPT = ROOT / "node/clients/typescript"
DEV = "rolecast dev"
README = "README.md"
README_SECTION = "Queues, locks and other languages"
INSTALLING = threading.Lock()


def call(method: str, path: str, body: str | None = None) -> tuple[int, str]:
    """Calls the HTTP API once. A client would retry, and so hide a failure."""
    connection = http.client.HTTPConnection("127.0.0.1", 7480, timeout=PATIENCE_S)
    try:
        connection.request(method, path, body)
        response = connection.getresponse()
        return response.status, response.read().decode()
    finally:
        connection.close()


def rolecast(*arguments: str) -> list[Any]:
    """Runs a command, and returns its JSON events."""
    output = run("rolecast", "--json", *arguments).stdout
    return [json.loads(line) for line in output.splitlines()]


def link_npm_packages() -> None:
    """Stands for `npm install`."""
    Path("node_modules").mkdir()
    Path("node_modules/rolecast").symlink_to(TYPESCRIPT)
    for package in ("socket.io", "socket.io-client"):
        Path("node_modules", package).symlink_to(TYPESCRIPT / "node_modules" / package)


class Reader:
    """Follows one page, with `rolecast dev` in one terminal and a shell in another."""

    def __init__(self, lab: Lab, blocks: list[Block]) -> None:
        self.lab = lab
        self.unread = blocks
        self.terminal = Terminal(lab, "shell")
        self.starts = 0
        self.start_dev()

    def start_dev(self, script: str = DEV) -> None:
        self.starts += 1
        self.dev = Terminal(self.lab, f"dev-{self.starts}")
        self.dev.start(script)

        def is_running() -> bool:
            assert not self.dev.is_idle(), "`rolecast dev` has exited"
            return bool(self.dev.matches(r"http://127\.0\.0\.1:7480/"))

        eventually(is_running, "the address of the live page")

    def stop_dev(self, how: signal.Signals) -> None:
        children = run("pgrep", "--parent", self.dev.shell.pid).stdout
        os.kill(int(children), how)
        eventually(
            lambda: self.dev.shell.code is not None or self.dev.status.exists(),
            "the exit of `rolecast dev`",
        )

    def take(self, language: str) -> Block:
        assert self.unread, f"the page has no further {language} block"
        block = self.unread.pop(0)
        assert block.language == language, f"{block} is no {language} block"
        print(f"at {block}", flush=True)
        return block

    def paste(self) -> None:
        block = self.take("sh")
        self.terminal.run(block.code, block.prints())

    def paste_and_compare(self) -> None:
        """Pastes a block, and waits for the lines of the text block below it, in any order."""
        before = len(self.terminal.lines())
        self.paste()
        shown = self.take("text")
        eventually(
            lambda: Counter(shown.code.splitlines()) - Counter(self.terminal.lines()[before:]),
            f"the missing lines of {shown}",
            until=lambda missing: not missing,
        )

    def run_python(self) -> None:
        block = self.take("python")
        Path("example.py").write_text(block.code)
        self.terminal.run("python3 example.py", block.prints())

    def run_javascript(self) -> None:
        block = self.take("js")
        assert block.file, f"the text above {block} names no file"
        Path(block.file).write_text(block.code)
        link_npm_packages()
        self.terminal.run(f"node {block.file}", block.prints())

    def save(self, language: str) -> str:
        block = self.take(language)
        assert block.file, f"the text above {block} names no file"
        assert not block.prints(), f"the output of {block} is not checked"
        Path(block.file).write_text(block.code)
        return block.file


def readme_shell(reader: Reader) -> None:
    reader.paste()
    eventually(
        lambda: reader.terminal.matches(r"orders:new.* 17 shoes$"), "the subscriber's message"
    )
    assert "warning:" not in reader.terminal.shell.output(), "the example warns"
    reader.run_python()


def python_tutorial(reader: Reader) -> None:
    assert reader.take("sh").code.strip() == DEV, "the tutorial starts another node"
    # Otherwise each of the ten programs would compile the client.
    reader.terminal.run("unset PYTHONDONTWRITEBYTECODE")
    for program in ("display", "checkout", "prices", "checkout", "checkout", "warehouse"):
        assert reader.save("python") == f"{program}.py"
        reader.paste_and_compare()
    reader.paste()
    # This stands for Ctrl-C, which is ignored if the suite was started in the background.
    reader.stop_dev(signal.SIGTERM)

    # Three nodes start, become ready, and ship an order.
    reader.paste()
    reader.paste_and_compare()
    reader.paste_and_compare()
    seed = Path("/proc", Path("node1.pid").read_text().strip())
    assert seed.exists(), "the seed has exited by itself"

    # The seed is killed, and all orders are shipped.
    reader.paste_and_compare()
    eventually(lambda: not seed.exists(), "the seed's death")
    reader.paste_and_compare()
    reader.paste()


def publish_subscribe(reader: Reader) -> None:
    reader.paste()
    reader.run_python()
    eventually(
        lambda: {"3 hats", "5 socks"} <= set(reader.terminal.lines()),
        "both orders at the shell's subscriber",
    )
    reader.run_javascript()


def request_reply(reader: Reader) -> None:
    reader.paste()
    reader.run_python()
    reader.terminal.run("kill $(jobs -p); wait")
    eventually(lambda: '"upper"' not in call("GET", "/v1/roles")[1], "the holder's exit")
    reader.terminal.run("python3 example.py", ["no holder got the request, so a retry is safe"])
    reader.run_javascript()


def leader_election(reader: Reader) -> None:
    terminal = reader.terminal
    reader.paste()
    reader.paste()

    def has_standby() -> bool:
        assert "B leads" not in terminal.lines(), "there are two leaders"
        return any(owner["waiting"] for owner in rolecast("owners"))

    eventually(has_standby, "a standby")
    reader.paste()
    # Only the command of B may be running.
    terminal.run("test $(pgrep --count --exact sleep) -le 1")

    def reports() -> list[tuple[int, int]]:
        lines = terminal.matches(r"^process (\d+) leads with fence (\d+)$")
        return [(int(pid), int(fence)) for pid, fence in lines]

    def candidates() -> set[str]:
        clients = json.loads(call("GET", "/v1/clients")[1])["clients"]
        return {it["agent"] for it in clients if it.get("program", {}).get("locks")}

    file = reader.save("python")
    terminal.run(f"python3 {file} & python3 {file} &")
    eventually(lambda: len(candidates()) == 2, "two candidates in Python")
    # A second leader would have reported by the time that the first has reported twice more.
    seen = len(reports())
    eventually(lambda: len(reports()) >= seen + 2, "a leader in Python")
    assert len(set(reports())) == 1, "there are two leaders"
    first, first_fence = reports()[0]
    os.kill(first, signal.SIGKILL)
    _, fence = eventually(lambda: [it for it in reports() if it[0] != first], "the failover")[0]
    assert fence > first_fence, "the fence has not risen"
    reader.run_javascript()


def cron_job(reader: Reader) -> None:
    start_worker, set_schedule = reader.unread[0].code.splitlines()
    reader.paste()
    reader.paste()
    reader.terminal.run("kill $(jobs -p); wait")
    reader.terminal.run(set_schedule.replace("0 3 * * *", "* * * * * *"))
    reader.stop_dev(signal.SIGKILL)
    stopped = time.time()
    reader.start_dev()
    reader.terminal.run(start_worker)

    def times() -> list[float]:
        lines = Path("report.log").read_text().splitlines()
        return [datetime.fromisoformat(line).timestamp() for line in lines]

    eventually(times, "a job after the restart", until=lambda found: found[-1] > stopped)
    reader.paste()
    reader.paste()


def background_jobs(reader: Reader) -> None:
    submit = reader.unread[0].code
    reader.paste()
    reader.stop_dev(signal.SIGKILL)
    reader.start_dev()
    assert waiting_jobs("mail") == 1, "the job did not survive the restart"
    reader.save("python")
    reader.paste()

    # The default attempts outlast this worker's outage.
    reader.terminal.run("kill $(jobs -p); wait")
    reader.terminal.run(
        "rolecast work mail --with 'test $ROLECAST_ATTEMPT -gt 3 && printf recovered' &"
    )
    reader.terminal.run(submit)
    reader.terminal.run('rolecast result "$ticket"', ["recovered"])
    reader.run_javascript()


def deploy(reader: Reader) -> None:
    reader.save("python")
    reader.save("toml")
    reader.stop_dev(signal.SIGTERM)
    reader.start_dev(reader.take("sh").code)
    old, new = (200, "Hello, Bob"), (200, "Welcome, Bob")
    replies: set[tuple[int, str]] = set()
    done = threading.Event()

    def greet() -> tuple[int, str]:
        return call("POST", "/v1/roles/greet/requests", "Bob")

    def keep_asking() -> None:
        while not done.is_set():
            replies.add(greet())

    eventually(lambda: greet() == old, "the first version")
    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(keep_asking) for _ in range(2)]
        try:
            eventually(lambda: replies, "the first reply")
            reader.paste()
            eventually(lambda: new in replies, "a reply of the new version")
            reader.terminal.run("rolecast deploy greet /bin/false || echo exit $?", ["exit 1"])
            assert greet() == new, "a broken version has replaced the working one"
            reader.terminal.run("rolecast revert greet")
            assert greet() == old, "the revert has not restored the first version"
        finally:
            done.set()
        for client in clients:
            client.result()
    assert replies == {old, new}, f"requests failed: {replies - {old, new}}"


def live_notifications(reader: Reader) -> None:
    terminal = reader.terminal
    # `npm pack` would delete and rebuild dist, which other tests may be reading.
    with tarfile.open("rolecast-local.tgz", "w:gz") as tarball:
        for name in ("package.json", "dist"):
            tarball.add(TYPESCRIPT / name, f"package/{name}")
    terminal.run("export npm_config_offline=true")
    start_node = reader.unread[0].code.split("admin.token\n", 1)[1]
    reader.paste()
    terminal.run("node=$!")
    reader.save("js")
    reader.save("html")
    reader.paste()
    order = reader.unread[0].code

    browser = Browser(reader.lab)
    browser.open("http://localhost:3000/")
    browser.shows("p", "Listening")
    reader.paste()
    shown = ["Listening", "Your order has shipped"]
    eventually(lambda: browser.texts("p") == shown, "the notification")

    terminal.run("kill -9 $node; wait $node || true")
    terminal.run(start_node)

    def is_notified_again() -> bool:
        terminal.run(order)
        return browser.texts("p")[:3] == [*shown, shown[1]]

    eventually(is_notified_again, "a notification after the restart")


def celery(reader: Reader) -> None:
    # Without cached bytecode, each of its processes takes seconds to start.
    reader.terminal.run(f"PATH={ROOT}/target/celery/bin:$PATH; unset PYTHONDONTWRITEBYTECODE")
    reader.save("python")
    send = reader.unread[0].code.splitlines()[-1]
    reader.paste()
    reader.stop_dev(signal.SIGKILL)
    reader.start_dev()
    reader.terminal.run(send, ["5"])


def socket_io(reader: Reader) -> None:
    link_npm_packages()
    reader.save("js")
    reader.paste()
    clients = """
        const [speaker, listener] = [3001, 3002].map((port) =>
          require("socket.io-client")(`http://localhost:${port}`, { reconnectionDelay: 100 }));
        listener.on("connect", () => speaker.emit("say", "hello"));
        listener.on("said", (text) => { console.log(text); process.exit(); });"""
    assert run("node", "--eval", clients).stdout == "hello\n"


def tracing(reader: Reader) -> None:
    reader.terminal.run(f"PATH={ROOT}/target/python/bin:$PATH")
    reader.run_python()


def waiting_jobs(queue: str) -> int:
    """Counts the kept jobs that have not finished."""
    events = rolecast("kept", queue)
    return sum(event["waiting"] for event in events if event["event"] == "kept")


# The longest tests come first.
TESTS: dict[Callable[[Reader], None], str] = {
    python_tutorial: "docs/start/python-tutorial.md",
    leader_election: "docs/guides/locks.md",
    live_notifications: "docs/guides/browsers.md",
    deploy: "docs/guides/deploys.md",
    background_jobs: "docs/guides/background-jobs.md",
    cron_job: "docs/guides/schedules.md",
    celery: "docs/guides/celery.md",
    socket_io: "docs/guides/socket-io.md",
    tracing: "docs/guides/tracing.md",
    request_reply: "docs/guides/requests.md",
    publish_subscribe: "docs/guides/publish-subscribe.md",
    readme_shell: README,
}


def blocks_for(test: Callable[[Reader], None]) -> list[Block]:
    page = TESTS[test]
    if page != README:
        return blocks_of(page)
    # The README's console blocks build and install, which takes minutes.
    return [block for block in section(page, README_SECTION) if block.language != "console"]


def run_inside(name: str, binary: str, is_posix: bool) -> None:
    """Runs one test in its namespaces."""
    test = next(test for test in TESTS if test.__name__ == name)
    with fresh_machine(binary) as lab:
        if is_posix:
            lab.env["ROLECAST_SYSTEM"] = "posix"
        reader = Reader(lab, blocks_for(test))
        test(reader)
        assert not reader.unread, f"no test runs {reader.unread[0]}"


def prepare_and_run(test: Callable[[Reader], None], binary: str, flags: list[str]) -> None:
    """Installs what a test needs, and starts it in its namespaces."""
    tools = []
    if any(block.language == "js" for block in blocks_for(test)):
        tools += ["node", "npm"]
        install("typescript")
    if test is live_notifications:
        tools += ["chromium", "chromedriver", "curl"]
    if test is python_tutorial:
        tools += ["curl"]
    if test is celery:
        install("celery")
    if test is tracing:
        install("python")
    run_isolated(__file__, binary, test.__name__, *flags, tools=tools)


def install(group: str) -> None:
    # Tests that run side by side would install into the same folder.
    with INSTALLING:
        run(ROOT / ".ci/tools", group, within=None)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rolecast", type=os.path.abspath, help="the command to test")
    parser.add_argument("only", nargs="?", default="", help="a part of a test's name")
    parser.add_argument("--posix", action="store_true", help="use the command's code for macOS")
    args = parser.parse_args()
    if is_isolated():
        run_inside(args.only, args.rolecast, args.posix)
        return 0

    flags = ["--posix"] if args.posix else []
    # Only Linux supervises programs.
    left_out = [deploy] if args.posix else []
    tests = {
        test.__name__: partial(prepare_and_run, test, args.rolecast, flags)
        for test in TESTS
        if args.only in test.__name__ and test not in left_out
    }
    return run_tests(tests, at_once=3, again=[sys.argv[0], *flags, args.rolecast])


if __name__ == "__main__":
    sys.exit(main())
