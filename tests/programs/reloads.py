"""What a reload changes besides programs, and the readiness of a durable consumer."""

import http.client
import ssl
import subprocess
import sys

from machine import eventually, free_port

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


def test_a_durable_consumer_becomes_ready(machine):
    machine.write("billing", CONSUMER)
    machine.configure("""elector = "1/1"
store = "kept"
[program.billing]
command = ["./billing"]
roles = ["orders"]
""")
    machine.start()
    machine.ready("billing")
    assert not machine.status("billing").get("last_exit")
    machine.ok("send", "orders", "17 shoes", "--keep", "1h", "--wait", "60s")
    billed = machine.path / "billed"
    eventually(lambda: billed.exists() and billed.read_text() == "17 shoes")


def write_certificate(machine):
    """Writes a certificate and its key, and returns the certificate."""
    command = """openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes
        -subj /CN=test -addext subjectAltName=IP:127.0.0.1 -keyout key.pem -out cert.pem"""
    subprocess.run(command.split(), cwd=machine.path, capture_output=True, check=True)
    return (machine.path / "cert.pem").read_text()


def write_tokens(machine, generation):
    """Writes the operator's token and a limited one, and returns both."""
    admin = f"admin-{generation}-" * 4
    shop = f"shop-{generation}-" * 4
    machine.write("admin.token", admin, "600")
    machine.write("tokens.toml", f'[shop]\ntoken = "{shop}"\nsend = ["a"]\n', "600")
    return [admin, shop]


def test_a_reload_applies_tokens_and_certificates_and_names_other_keys(machine):
    port = free_port()

    def status(certificate, token):
        context = ssl.create_default_context(cadata=certificate)
        link = http.client.HTTPSConnection("127.0.0.1", port, context=context)
        try:
            link.request("GET", "/v1/node", None, {"Authorization": f"Bearer {token}"})
            return link.getresponse().status
        except ssl.SSLCertVerificationError:
            return "another certificate"
        finally:
            link.close()

    def statuses(certificate, tokens):
        return {status(certificate, token) for token in tokens}

    first = write_certificate(machine)
    old = write_tokens(machine, "old")
    machine.configure(HTTPS.format(port=port))
    machine.start()
    assert statuses(first, old) == {200}

    second = write_certificate(machine)
    new = write_tokens(machine, "new")
    ended = machine.run("reload")
    assert ended.returncode == 0, ended
    assert statuses(second, new) == {200} and statuses(second, old) == {401}
    assert "restart" not in ended.stderr, ended

    for name in ("admin.token", "tokens.toml", "cert.pem", "key.pem"):
        good = (machine.path / name).read_text()
        refused = write_tokens(machine, "refused")
        machine.write(name, "broken", "600")
        machine.fails(name, "reload")
        assert statuses(second, new) == {200} and statuses(second, refused) == {401}
        machine.write(name, good, "600")

    write_tokens(machine, "new")
    third = write_certificate(machine)
    eventually(lambda: statuses(third, new) == {200})

    machine.configure(HTTPS.format(port=free_port()) + "http-control = true\n")
    ended = machine.run("reload")
    assert ended.returncode == 0, ended
    assert "need a restart of the daemon: http, http-control\n" in ended.stderr, ended
    assert statuses(third, new) == {200}
