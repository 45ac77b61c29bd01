"""Runs the examples of README.md and docs/guides/recipes.md: `examples.py ROLECAST`, as root.

Each section of a page has a test, which pastes the section's blocks into a shell and
then provokes the failure that the section is about. A comment `prints: X` in a block
is a line that must appear on the terminal. A block that no test runs is a failure.

The examples use the default ports and socket. Each test therefore runs in namespaces
of its own, with a private network and /run, and its processes end with it.
"""

import argparse
import http.client
import json
import os
import pty
import re
import shutil
import signal
import sys
import tarfile
import threading
import time
import tty
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

from harness import (
    PATIENCE_S,
    Lab,
    Skip,
    eventually,
    is_isolated,
    isolated,
    run,
    run_tests,
)
from harness.browser import Browser

ROOT = Path(__file__).resolve().parents[2]
TYPESCRIPT = ROOT / "node/clients/typescript"
BROWSER_TOOLS = ("node", "npm", "chromium", "chromedriver")
README = "README.md"
RECIPES = "docs/guides/recipes.md"
BIN = Path("/run/bin")
HOME = Path("/run/home")


@dataclass
class Block:
    """A code block of a page."""

    page: str
    line: int
    heading: str
    language: str
    code: str
    # The name under which the paragraph above asks the reader to save the block.
    file: str | None

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"

    def prints(self) -> list[str]:
        return re.findall(r"(?:#|//) .*\bprints: (.+)", self.code)


def blocks_of(page: str) -> list[Block]:
    text = (ROOT / page).read_text()
    heading_or_block = (
        r"^#+ (?P<heading>[^\n]+)"
        r"|^(?P<indent> *)```(?P<language>\w*)[^\n]*\n(?P<code>.*?)^(?P=indent)```$"
    )
    blocks, heading, end = [], "", 0
    for found in re.finditer(heading_or_block, text, re.DOTALL | re.MULTILINE):
        saved = re.search(r"[Ss]ave this as `(.+?)`", text[end : found.start()])
        end = found.end()
        if found["heading"]:
            heading = found["heading"]
        # The README's console blocks build and install, which takes minutes.
        elif (page, found["language"]) != (README, "console"):
            line = text.count("\n", 0, found.start()) + 1
            file = saved[1] if saved else None
            blocks.append(Block(page, line, heading, found["language"], found["code"], file))
    return blocks


def section(page: str, heading: str) -> list[Block]:
    return [block for block in blocks_of(page) if block.heading == heading]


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


class Terminal:
    """A shell whose stdout is a terminal. It exits when a command fails."""

    def __init__(self, lab: Lab, name: str) -> None:
        self.screen = HOME / f"{name}.stdout"
        self.status = HOME / f"{name}.status"
        self.screen.touch()
        master, slave = pty.openpty()
        tty.setraw(slave)
        self.shell = lab.start("bash", "-euo", "pipefail", name=name, cwd=None, stdout=slave)
        threading.Thread(target=self.record, args=(master,), daemon=True).start()

    def record(self, master: int) -> None:
        with self.screen.open("ab", buffering=0) as screen:
            while True:
                screen.write(os.read(master, 4096))

    def lines(self) -> list[str]:
        return self.screen.read_text(errors="replace").split("\n")[:-1]

    def start(self, script: str) -> None:
        """Types a script, without waiting for its end."""
        self.status.unlink(missing_ok=True)
        # Without the redirection, a command could read the rest of the script.
        self.shell.tell(f"{{\n{script}\n}} </dev/null; : >{self.status}")

    def is_idle(self) -> bool:
        code = self.shell.code
        assert code is None, f"a command failed with exit code {code}"
        return self.status.exists()

    def run(self, script: str, prints: list[str] | None = None) -> None:
        """Runs a script, and waits until it has printed these lines in this order."""
        before = len(self.lines())

        def has_printed() -> bool:
            lines = iter(self.lines()[before:])
            return all(expected in lines for expected in prints or [])

        self.start(script)
        eventually(self.is_idle, f"the end of {script!r}")
        eventually(has_printed, f"the lines {prints}")

    def matches(self, pattern: str) -> list[Any]:
        return re.findall(pattern, "\n".join(self.lines()), re.MULTILINE)


class Reader:
    """Follows one section, with `rolecast dev` in one terminal and a shell in another."""

    def __init__(self, lab: Lab, blocks: list[Block]) -> None:
        self.lab = lab
        self.unread = blocks
        self.terminal = Terminal(lab, "shell")
        self.starts = 0
        self.start_dev()

    def start_dev(self, block: Block | None = None) -> None:
        """Runs the block, by default the one at the top of the recipes."""
        self.starts += 1
        self.dev = Terminal(self.lab, f"dev-{self.starts}")
        self.dev.start((block or section(RECIPES, "Recipes")[0]).code)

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
        assert self.unread, f"the section has no further {language} block"
        block = self.unread.pop(0)
        assert block.language == language, f"{block} is no {language} block"
        print(f"at {block}", flush=True)
        return block

    def paste(self) -> None:
        block = self.take("sh")
        self.terminal.run(block.code, block.prints())

    def run_python(self) -> None:
        block = self.take("python")
        Path("example.py").write_text(block.code)
        self.terminal.run("python3 example.py", block.prints())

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


def readme_python(reader: Reader) -> None:
    reader.run_python()


def readme_rust(reader: Reader) -> None:
    """Runs the program that `compile_rust` has built from these two blocks."""
    reader.take("toml")
    reader.terminal.run('"$RUST_EXAMPLE"', reader.take("rust").prints())


def publish_subscribe(reader: Reader) -> None:
    reader.paste()
    reader.run_python()
    eventually(
        lambda: {"3 hats", "5 socks"} <= set(reader.terminal.lines()),
        "both orders at the shell's subscriber",
    )


def request_reply(reader: Reader) -> None:
    reader.paste()
    reader.run_python()
    reader.terminal.run("kill $(jobs -p); wait")
    eventually(lambda: '"upper"' not in call("GET", "/v1/roles")[1], "the holder's exit")
    reader.terminal.run("python3 example.py", ["no holder got the request, so a retry is safe"])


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


def background_jobs(reader: Reader) -> None:
    submit = reader.unread[0].code
    reader.paste()
    reader.stop_dev(signal.SIGKILL)
    reader.start_dev()
    assert waiting_jobs("mail") == 1, "the job did not survive the restart"
    reader.save("python")
    reader.paste()

    # This worker's outage would use up the default of three attempts.
    reader.terminal.run("kill $(jobs -p); wait")
    reader.terminal.run(
        "rolecast work mail --with 'test $ROLECAST_ATTEMPT -gt 3 && printf recovered' &"
    )
    reader.terminal.run(submit)
    reader.terminal.run('rolecast result "$ticket"', ["recovered"])


def deploy(reader: Reader) -> None:
    reader.save("python")
    reader.save("toml")
    reader.stop_dev(signal.SIGTERM)
    reader.start_dev(reader.take("sh"))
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
    # These links stand for `npm install`.
    Path("node_modules").mkdir()
    Path("node_modules/rolecast").symlink_to(TYPESCRIPT)
    for package in ("socket.io", "socket.io-client"):
        Path("node_modules", package).symlink_to(TYPESCRIPT / "node_modules" / package)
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
TESTS: dict[Callable[[Reader], None], tuple[str, str]] = {
    leader_election: (RECIPES, "Leader election"),
    live_notifications: (RECIPES, "Live notifications in a browser"),
    deploy: (RECIPES, "A deploy without downtime"),
    background_jobs: (RECIPES, "Background jobs that survive a restart"),
    cron_job: (RECIPES, "A cron job that runs once"),
    celery: (RECIPES, "Celery"),
    socket_io: (RECIPES, "Socket.IO on several servers"),
    tracing: (RECIPES, "Tracing with OpenTelemetry"),
    request_reply: (RECIPES, "Request/reply"),
    publish_subscribe: (RECIPES, "Publish/subscribe"),
    readme_shell: (README, "From the shell"),
    readme_python: (README, "From Python"),
    readme_rust: (README, "From Rust"),
}


def blocks_without_a_test() -> list[Block]:
    # Every test starts with the first block of the recipes.
    blocks = blocks_of(README) + blocks_of(RECIPES)[1:]
    return [it for it in blocks if (it.page, it.heading) not in TESTS.values()]


def compile_rust(directory: Path) -> Path:
    """Builds the README's program with the crates that its Cargo.toml names."""
    manifest, program = section(*TESTS[readme_rust])
    crates = re.findall(r"^(\w+) = ", manifest.code, re.MULTILINE)
    for path in re.findall(r'path = "\.\./rolecast/(.*?)"', manifest.code):
        assert 'name = "rolecast"' in (ROOT / path / "Cargo.toml").read_text()

    # A crate can have several rlibs in target/, and only cargo knows which belong together.
    cargo = ["cargo", "test", "--workspace", "--no-run", "-q", "--message-format=json"]
    rlibs = {
        message["target"]["name"]: Path(file)
        for line in run(*cargo, cwd=ROOT, within=None).stdout.splitlines()
        for message in [json.loads(line)]
        for file in message.get("filenames", [])
        if file.endswith(".rlib")
    }
    source, binary = directory / "readme.rs", directory / "readme"
    source.write_text(program.code)
    rustc = ["rustc", "--edition=2024", "-Dwarnings", str(source), "-o", str(binary)]
    for crate in crates:
        rustc += ["--extern", f"{crate}={rlibs[crate]}"]
        rustc += ["-L", f"dependency={rlibs[crate].parent}"]
    run(*rustc, cwd=ROOT, within=None)
    return binary


def run_inside(name: str, binary: str, is_posix: bool) -> None:
    """Runs one test in its namespaces."""
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    BIN.mkdir()
    (BIN / "rolecast").symlink_to(binary)
    (HOME / "examples").mkdir(parents=True)
    os.chdir(HOME / "examples")
    test = next(test for test in TESTS if test.__name__ == name)
    with Lab() as lab:
        # The examples use the default socket.
        del lab.env["ROLECAST_ATTACH"]
        if is_posix:
            lab.env["ROLECAST_SYSTEM"] = "posix"
        try:
            reader = Reader(lab, section(*TESTS[test]))
            test(reader)
            assert not reader.unread, f"no test runs {reader.unread[0]}"
        except Exception as error:
            for screen in sorted(HOME.glob("*.stdout")):
                error.add_note(f"-- {screen.name}\n{screen.read_text(errors='replace')[-2000:]}")
            raise


def run_isolated(name: str, binary: str, flags: list[str]) -> None:
    if why := why_not_here():
        raise Skip(why)
    # The caller's ROLECAST_*, XDG_* and proxy variables must not reach the examples.
    env = {
        "PATH": f"{BIN}:{Path(sys.executable).parent}:/usr/bin:/bin:/usr/sbin:/sbin",
        "HOME": str(HOME),
        "NO_COLOR": "1",
        "PYTHONPATH": str(ROOT / "node/clients/python"),
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    with Lab() as lab:
        if name == readme_rust.__name__:
            env["RUST_EXAMPLE"] = str(compile_rust(lab.folder))
        if name == celery.__name__:
            run(ROOT / ".ci/tools", "celery", within=None)
        if name == tracing.__name__:
            run(ROOT / ".ci/tools", "python", within=None)
        if name in (live_notifications.__name__, socket_io.__name__):
            for tool in ("node", "npm") if name == socket_io.__name__ else BROWSER_TOOLS:
                if (path := shutil.which(tool)) is None:
                    raise Skip(f"it needs {tool}")
                env["PATH"] += f":{Path(path).parent}"
            run(ROOT / ".ci/tools", "typescript", within=None)
        lab.env = env
        inside = isolated(sys.executable, os.path.abspath(__file__), binary, name, *flags)
        test = lab.start(*inside, name=name)
        assert test.wait(within=5 * PATIENCE_S) == 0, test.output()


def why_not_here() -> str | None:
    if os.geteuid() != 0:
        return "it needs root"
    for tool in ("unshare", "ip", "pgrep"):
        if not shutil.which(tool, path="/usr/bin:/bin:/usr/sbin:/sbin"):
            return f"it needs {tool}"
    if run(*isolated("true"), code=None).returncode != 0:
        return "it needs permission to create namespaces"
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rolecast", type=os.path.abspath, help="the command to test")
    parser.add_argument("only", nargs="?", default="", help="a part of a test's name")
    parser.add_argument("--no-rust", action="store_true", help="do not run cargo or rustc")
    parser.add_argument("--posix", action="store_true", help="use the command's code for macOS")
    args = parser.parse_args()
    if is_isolated():
        run_inside(args.only, args.rolecast, args.posix)
        return 0

    if untested := blocks_without_a_test():
        sys.exit(f"FAILED: no test runs {', '.join(map(str, untested))}")
    flags = ["--posix"] if args.posix else []
    # Only Linux supervises programs.
    left_out: dict[object, bool] = {readme_rust: args.no_rust, deploy: args.posix}
    tests = {
        test.__name__: partial(run_isolated, test.__name__, args.rolecast, flags)
        for test in TESTS
        if args.only in test.__name__ and not left_out.get(test)
    }
    return run_tests(tests, at_once=3, again=[sys.argv[0], *flags, args.rolecast])


if __name__ == "__main__":
    sys.exit(main())
