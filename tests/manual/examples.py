"""Runs the examples of README.md and docs/recipes.md: `examples.py ROLECAST`, as root.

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
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
import traceback
import tty
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

sys.path.append(str(Path(__file__).resolve().parents[1] / "browser"))

from harness import Browser

ROOT = Path(__file__).resolve().parents[2]
TYPESCRIPT = ROOT / "node/clients/typescript"
BROWSER_TOOLS = ("node", "npm", "chromium", "chromedriver")
README = "README.md"
RECIPES = "docs/recipes.md"
UNSHARE = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
BIN = Path("/run/bin")
HOME = Path("/run/home")
PATIENCE_S = 60

T = TypeVar("T")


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


def eventually(what: str, read: Callable[[], T | None]) -> T:
    """Repeats `read` until it returns a true value."""
    deadline = time.monotonic() + PATIENCE_S
    while not (value := read()):
        assert time.monotonic() < deadline, f"waited {PATIENCE_S} s for {what}"
        time.sleep(0.05)
    return value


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
    command = ["rolecast", "--json", *arguments]
    output = subprocess.check_output(command, timeout=PATIENCE_S)
    return [json.loads(line) for line in output.splitlines()]


class Terminal:
    """A shell whose stdout is a terminal. It exits when a command fails."""

    def __init__(self, name: str) -> None:
        self.screen = HOME / f"{name}.stdout"
        self.stderr = HOME / f"{name}.stderr"
        self.status = HOME / f"{name}.status"
        self.screen.touch()
        master, slave = pty.openpty()
        tty.setraw(slave)
        with self.stderr.open("ab") as stderr:
            self.shell = subprocess.Popen(
                ["bash", "-euo", "pipefail"],
                stdin=subprocess.PIPE,
                stdout=slave,
                stderr=stderr,
                text=True,
                start_new_session=True,
            )
        threading.Thread(target=self.record, args=(master,), daemon=True).start()

    def record(self, master: int) -> None:
        with self.screen.open("ab", buffering=0) as screen:
            while True:
                screen.write(os.read(master, 4096))

    def lines(self) -> list[str]:
        return self.screen.read_text(errors="replace").split("\n")[:-1]

    def start(self, script: str) -> None:
        """Types a script, without waiting for its end."""
        assert self.shell.stdin
        self.status.unlink(missing_ok=True)
        # Without the redirection, a command could read the rest of the script.
        self.shell.stdin.write(f"{{\n{script}\n}} </dev/null; : >{self.status}\n")
        self.shell.stdin.flush()

    def is_idle(self) -> bool:
        code = self.shell.poll()
        assert code is None, f"a command failed with exit code {code}"
        return self.status.exists()

    def run(self, script: str, prints: list[str] | None = None) -> None:
        """Runs a script, and waits until it has printed these lines in this order."""
        before = len(self.lines())

        def has_printed() -> bool:
            lines = iter(self.lines()[before:])
            return all(expected in lines for expected in prints or [])

        self.start(script)
        eventually(f"the end of {script!r}", self.is_idle)
        eventually(f"the lines {prints}", has_printed)

    def matches(self, pattern: str) -> list[Any]:
        return re.findall(pattern, "\n".join(self.lines()), re.MULTILINE)


class Reader:
    """Follows one section, with `rolecast dev` in one terminal and a shell in another."""

    def __init__(self, blocks: list[Block]) -> None:
        self.unread = blocks
        self.terminal = Terminal("shell")
        self.starts = 0
        self.start_dev()

    def start_dev(self, block: Block | None = None) -> None:
        """Runs the block, by default the one at the top of the recipes."""
        self.starts += 1
        self.dev = Terminal(f"dev-{self.starts}")
        self.dev.start((block or section(RECIPES, "Recipes")[0]).code)

        def is_running() -> bool:
            assert not self.dev.is_idle(), "`rolecast dev` has exited"
            return bool(self.dev.matches(r"http://127\.0\.0\.1:7480/"))

        eventually("the address of the live page", is_running)

    def stop_dev(self, how: signal.Signals) -> None:
        shell = self.dev.shell.pid
        children = subprocess.check_output(["pgrep", "--parent", str(shell)])
        os.kill(int(children), how)
        eventually(
            "the exit of `rolecast dev`",
            lambda: self.dev.shell.poll() is not None or self.dev.status.exists(),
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
        "the subscriber's message", lambda: reader.terminal.matches(r"orders:new.* 17 shoes$")
    )
    assert "warning:" not in reader.terminal.stderr.read_text(), "the example warns"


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
        "both orders at the shell's subscriber",
        lambda: {"3 hats", "5 socks"} <= set(reader.terminal.lines()),
    )


def request_reply(reader: Reader) -> None:
    reader.paste()
    reader.run_python()
    reader.terminal.run("kill $(jobs -p); wait")
    eventually("the holder's exit", lambda: '"upper"' not in call("GET", "/v1/roles")[1])
    reader.terminal.run("python3 example.py", ["no holder got the request, so a retry is safe"])


def leader_election(reader: Reader) -> None:
    terminal = reader.terminal
    reader.paste()
    reader.paste()

    def has_standby() -> bool:
        assert "B leads" not in terminal.lines(), "there are two leaders"
        return any(owner["waiting"] for owner in rolecast("owners"))

    eventually("a standby", has_standby)
    reader.paste()
    # Only the command of B may be running.
    terminal.run("test $(pgrep --count --exact sleep) -le 1")

    def reports() -> list[tuple[int, int]]:
        lines = terminal.matches(r"^process (\d+) leads with fence (\d+)$")
        return [(int(pid), int(fence)) for pid, fence in lines]

    def candidates() -> set[str]:
        clients = json.loads(call("GET", "/v1/clients")[1])["clients"]
        return {it["agent"] for it in clients if "unique" in str(it["last_request"])}

    file = reader.save("python")
    terminal.run(f"python3 {file} & python3 {file} &")
    eventually("two candidates in Python", lambda: len(candidates()) == 2)
    # A second leader would have reported by the time that the first has reported twice more.
    seen = len(reports())
    eventually("a leader in Python", lambda: len(reports()) >= seen + 2)
    assert len(set(reports())) == 1, "there are two leaders"
    first, first_fence = reports()[0]
    os.kill(first, signal.SIGKILL)
    _, fence = eventually("the failover", lambda: [it for it in reports() if it[0] != first])[0]
    assert fence > first_fence, "the fence has not risen"


def cron_job(reader: Reader) -> None:
    # It is noon in the first time zone, so the date does not change during the test.
    # The second has another date.
    west_h = time.gmtime().tm_hour - 12
    today = f"UTC{west_h:+}"
    another_day = f"UTC{west_h + (14 if west_h < 0 else -14):+}"

    reader.terminal.run(f"export TZ={today}")
    reader.paste()
    reader.paste()

    crontab = reader.take("crontab").code
    subprocess.run(["mount", "--bind", BIN, "/usr/local/bin"], check=True)
    # Two machines start together, and a third after the job has finished.
    for machines in (2, 1):
        for job in [start_as_cron(crontab, another_day) for _ in range(machines)]:
            mail = job.communicate(timeout=PATIENCE_S)[0]
            assert (job.returncode, mail) == (0, b""), f"cron would mail {mail!r}"
        eventually("the job's end", lambda: not waiting_jobs("report"))
    dates = [
        subprocess.check_output(["date", "+%F"], env={"TZ": zone}, text=True).strip()
        for zone in (today, another_day)
    ]
    runs = Path("report.log").read_text().splitlines()
    assert runs == [f"report for {date}" for date in dates], runs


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

    eventually("the first version", lambda: greet() == old)
    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(keep_asking) for _ in range(2)]
        try:
            eventually("the first reply", lambda: replies)
            reader.paste()
            eventually("a reply of the new version", lambda: new in replies)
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

    with ExitStack() as stack:
        browser = Browser("chromium", HOME, stack)
        browser.open("http://localhost:3000/")
        browser.shows("p", "Listening")
        reader.paste()
        shown = ["Listening", "Your order has shipped"]
        eventually("the notification", lambda: browser.texts("p") == shown)

        terminal.run("kill -9 $node; wait $node || true")
        terminal.run(start_node)

        def is_notified_again() -> bool:
            terminal.run(order)
            return browser.texts("p")[:3] == [*shown, shown[1]]

        eventually("a notification after the restart", is_notified_again)


def waiting_jobs(queue: str) -> int:
    """Counts the kept jobs that have not finished."""
    events = rolecast("kept", queue)
    return sum(event["waiting"] for event in events if event["event"] == "kept")


def start_as_cron(crontab: str, zone: str) -> "subprocess.Popen[bytes]":
    """Starts the one job of a crontab as crontab(5) describes it."""
    *variables, job = crontab.splitlines()
    env = {"HOME": str(HOME), "PATH": "/usr/bin:/bin", "TZ": zone}
    for variable in variables:
        name, value = variable.split("=", 1)
        env[name] = value
    command = re.split(r"(?<!\\)%", job.split(maxsplit=5)[5])[0].replace(r"\%", "%")
    return subprocess.Popen(
        ["/bin/sh", "-c", command],
        cwd=HOME,
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )


# The longest tests come first.
TESTS: dict[Callable[[Reader], None], tuple[str, str]] = {
    leader_election: (RECIPES, "Leader election"),
    live_notifications: (RECIPES, "Live notifications in a browser"),
    deploy: (RECIPES, "A deploy without downtime"),
    background_jobs: (RECIPES, "Background jobs that survive a restart"),
    cron_job: (RECIPES, "A cron job that runs once"),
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
        for line in subprocess.check_output(cargo, cwd=ROOT).splitlines()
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
    subprocess.run(rustc, cwd=ROOT, check=True)
    return binary


def run_inside(name: str, binary: str) -> int:
    """Runs one test, as process 1 of its namespaces."""
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/run"], check=True)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    BIN.mkdir()
    (BIN / "rolecast").symlink_to(binary)
    (HOME / "examples").mkdir(parents=True)
    os.chdir(HOME / "examples")
    test = next(test for test in TESTS if test.__name__ == name)
    try:
        reader = Reader(section(*TESTS[test]))
        test(reader)
        assert not reader.unread, f"no test runs {reader.unread[0]}"
    except Exception:  # noqa: BLE001
        print(traceback.format_exc())
        for log in sorted(HOME.glob("*.std*")):
            print(f"-- {log.name}\n{log.read_text(errors='replace')[-2000:]}")
        return 1
    return 0


def run_isolated(name: str, binary: str, directory: Path) -> bool:
    began = time.monotonic()
    # The caller's ROLECAST_*, XDG_* and proxy variables must not reach the examples.
    env = {
        "PATH": f"{BIN}:{Path(sys.executable).parent}:/usr/bin:/bin:/usr/sbin:/sbin",
        "HOME": str(HOME),
        "NO_COLOR": "1",
        "PYTHONPATH": str(ROOT / "node/clients/python"),
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    try:
        if name == readme_rust.__name__:
            env["RUST_EXAMPLE"] = str(compile_rust(directory))
        if name == live_notifications.__name__:
            build = [str(ROOT / ".ci/typescript"), "--build"]
            subprocess.run(build, stdout=subprocess.PIPE, text=True, check=True)
            for tool in filter(None, map(shutil.which, BROWSER_TOOLS)):
                env["PATH"] += f":{Path(tool).parent}"
        subprocess.run(
            [*UNSHARE, sys.executable, os.path.abspath(__file__), "--inside", binary, name],
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=5 * PATIENCE_S,
            check=True,
        )
    except subprocess.SubprocessError as error:
        output = getattr(error, "output", None) or error
        print(f"{output}\nFAILED {name}: python3 {__file__} {binary} {name}", flush=True)
        return False
    print(f"ok {name}: {time.monotonic() - began:.0f} s", flush=True)
    return True


def why_not_here() -> str | None:
    if os.geteuid() != 0:
        return "it needs root"
    for tool in ("unshare", "ip", "pgrep"):
        if not shutil.which(tool, path="/usr/bin:/bin:/usr/sbin:/sbin"):
            return f"it needs {tool}"
    if subprocess.run([*UNSHARE, "true"], check=False).returncode != 0:
        return "it needs permission to create namespaces"
    return None


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rolecast", type=os.path.abspath, help="the command to test")
    parser.add_argument("only", nargs="?", default="", help="a part of a test's name")
    parser.add_argument("--no-rust", action="store_true", help="do not run cargo or rustc")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.inside:
        assert os.getpid() == 1, "--inside needs namespaces of its own"
        return run_inside(args.only, args.rolecast)

    if untested := blocks_without_a_test():
        sys.exit(f"FAILED: no test runs {', '.join(map(str, untested))}")
    if why := why_not_here():
        print(f"SKIPPED {Path(__file__).name}: {why}")
        return int("NO_SKIPS" in os.environ)
    names = [
        test.__name__
        for test in TESTS
        if args.only in test.__name__ and not (args.no_rust and test is readme_rust)
    ]
    if not names:
        parser.error("no test is selected")
    missing = [tool for tool in BROWSER_TOOLS if not shutil.which(tool)]
    if missing and live_notifications.__name__ in names:
        print(f"SKIPPED live_notifications: it needs {' and '.join(missing)}")
        if "NO_SKIPS" in os.environ:
            return 1
        names.remove(live_notifications.__name__)
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(3) as pool:
        runs = [pool.submit(run_isolated, name, args.rolecast, Path(directory)) for name in names]
        return 0 if all(run.result() for run in runs) else 1


if __name__ == "__main__":
    sys.exit(main())
