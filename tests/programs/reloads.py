"""What a reload changes besides programs, and the readiness of a durable consumer."""

import http.client
import json
import os
import signal
import ssl
import sys
from collections.abc import Callable, Sequence
from functools import partial

from harness import eventually
from machine import Machine

CONSUMER = f"""#!{sys.executable}
from pathlib import Path
from rolecast import Mesh

Mesh().work("orders", lambda job: Path("billed").write_text(job.text), kept_as="billing")
"""
HTTPS = """http = "127.0.0.1:{port}"
http-token-file = "admin.token"
http-tokens = "tokens.toml"
http-cert = "cert.pem"
http-key = "key.pem"
"""


def test_a_durable_consumer_becomes_ready(machine: Machine) -> None:
    machine.install("billing", CONSUMER)
    machine.configure("""elector = "1/1"
store = "kept"
[program.billing]
command = ["./billing"]
roles = ["orders"]
""")
    machine.start_daemon()
    machine.ready("billing")
    assert not machine.status("billing").get("last_exit")
    machine.ok("send", "orders", "17 shoes", "--keep", "1h", "--wait", "60s")
    billed = machine.folder / "billed"
    eventually(lambda: billed.exists() and billed.read_text() == "17 shoes")


def write_certificate(machine: Machine, before: Sequence[str] = ()) -> str:
    """Writes a certificate and its key, and returns the certificate."""
    command = """openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes
        -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -keyout key.pem -out cert.pem"""
    machine.run(*before, *command.split())
    return (machine.folder / "cert.pem").read_text()


def write_tokens(machine: Machine, generation: object) -> list[str]:
    """Writes the operator's token and a limited one, and returns both."""
    admin = f"admin-{generation}-" * 4
    shop = f"shop-{generation}-" * 4
    machine.install("admin.token", admin, "600")
    machine.install("tokens.toml", f'[shop]\ntoken = "{shop}"\nsend = ["a"]\n', "600")
    return [admin, shop]


def statuses_at(
    port: int, certificate: str, tokens: list[str], path: str = "/v1/node"
) -> set[int | str]:
    def status(token: str) -> int | str:
        context = ssl.create_default_context(cadata=certificate)
        link = http.client.HTTPSConnection("127.0.0.1", port, context=context)
        try:
            link.request("GET", path, None, {"Authorization": f"Bearer {token}"})
            return link.getresponse().status
        except ssl.SSLCertVerificationError:
            return "another certificate"
        except ConnectionRefusedError:
            return "no node"
        finally:
            link.close()

    return set(map(status, tokens))


def test_a_reload_applies_tokens_and_certificates_and_names_other_keys(machine: Machine) -> None:
    port = machine.port()
    statuses = partial(statuses_at, port)
    first = write_certificate(machine)
    old = write_tokens(machine, "old")
    machine.configure(HTTPS.format(port=port))
    machine.start_daemon()
    assert statuses(first, old) == {200}

    second = write_certificate(machine)
    new = write_tokens(machine, "new")
    ended = machine.attempt("reload")
    assert ended.returncode == 0, ended
    assert statuses(second, new) == {200} and statuses(second, old) == {401}
    assert "restart" not in ended.stderr, ended
    assert "has applied the tokens and the certificate" in ended.stdout, ended
    machine.daemon.expect("has applied the tokens and the certificate")
    applied = {"event": "reloaded", "applied": ["tokens", "certificate"]}
    assert json.loads(machine.ok("reload", "--json")) == applied

    for name in ("admin.token", "tokens.toml"):
        refused = write_tokens(machine, "refused")
        machine.install(name, "broken", "600")
        machine.fails(name, "reload")
        assert statuses(second, new) == {200} and statuses(second, refused) == {401}

    # No other broken file keeps a token in use.
    for name in ("cert.pem", "key.pem", "node.toml"):
        good = (machine.folder / name).read_text()
        old, new = new, write_tokens(machine, name)
        machine.install(name, "broken", "600")
        machine.fails("applied all the same: the tokens", "reload")
        assert statuses(second, new) == {200} and statuses(second, old) == {401}
        machine.install(name, good, "600")

    machine.install("tokens.toml", f'[shop]\ntoken = "{new[0]}"\n', "600")
    machine.fails("shop has the token of `http-token-file`", "reload")
    assert statuses(second, new[:1], "/v1/clients") == {200}
    machine.restart_daemon()
    assert statuses(second, new[:1], "/v1/clients") == {200}
    new = write_tokens(machine, "new")

    for when, problem in [("+10 days", "not valid yet"), ("-99 days", "has expired")]:
        write_certificate(machine, before=["faketime", when])
        machine.fails(problem, "reload")
        assert statuses(second, new) == {200}
    eventually(lambda: "has expired" in machine.attempt("doctor").stdout)
    assert statuses(second, new, "/readyz?restart=true") == {503}

    third = write_certificate(machine)
    eventually(lambda: statuses(third, new) == {200})
    machine.ok("doctor")

    machine.configure(HTTPS.format(port=machine.port()) + "http-control = true\n")
    ended = machine.attempt("reload")
    assert ended.returncode == 0, ended
    assert "need a restart of the daemon: http, http-control\n" in ended.stderr, ended
    assert statuses(third, new) == {200}


def test_a_refused_reload_forbids_a_restart_until_the_file_is_repaired(machine: Machine) -> None:
    port = machine.port()
    config = HTTPS.format(port=port) + '[program.app]\ncommand = ["sleep", "600"]\n'
    certificate = write_certificate(machine)
    admin, _ = write_tokens(machine, 1)
    machine.configure(config)
    machine.start_daemon()
    check = partial(statuses_at, port, certificate, [admin], "/readyz?restart=true")
    eventually(lambda: check() == {200})
    for name in ("node.toml", "tokens.toml"):
        machine.install(name, "[broken", "600")
        machine.fails(name, "reload")
        assert check() == {503}
        machine.configure(config)
        write_tokens(machine, 1)
        machine.ok("reload")
        assert check() == {200}
    # No reload has to see a file with which the node could not start.
    for mistake in ("[broken", 'store = "store"', 'elector = "4/3"', 'roles = ["a b"]'):
        machine.configure(f"{mistake}\n{config}")
        assert check() == {503}, mistake
    unreadable = machine.folder / "node.toml"
    unreadable.unlink()
    unreadable.mkdir()
    assert check() == {503}
    unreadable.rmdir()
    machine.configure(config)
    assert check() == {200}


def test_sighup_reloads_a_node_without_a_terminal(machine: Machine) -> None:
    port = machine.port()
    certificate = write_certificate(machine)
    machine.configure(HTTPS.format(port=port))
    # Without `attach`, a node is no daemon.
    plain = (machine.folder / "node.toml").read_text().replace("attach =", "# attach =")
    machine.install("plain.toml", plain, "600")

    def accepts(generation: str) -> Callable[[], bool]:
        tokens = write_tokens(machine, generation)
        return lambda: statuses_at(port, certificate, tokens) == {200}

    for config in ("node.toml", "plain.toml"):
        has_started = accepts("first")
        node = machine.start("env", "--default-signal=HUP", "rolecast", "node", "--config", config)
        eventually(has_started)
        has_reloaded = accepts("second")
        node.send_signal(signal.SIGHUP)
        eventually(has_reloaded)
        assert node.code is None
        node.stop()


def test_a_node_ends_with_its_terminal(machine: Machine) -> None:
    machine.configure("")
    window, terminal = os.openpty()
    command = "env --default-signal=HUP setsid --wait --ctty rolecast node --config node.toml"
    node = machine.start(*command.split(), stdin=terminal, stdout=terminal, stderr=terminal)
    os.close(terminal)
    eventually(lambda: machine.attempt("programs").returncode == 0)
    os.close(window)
    node.wait()
