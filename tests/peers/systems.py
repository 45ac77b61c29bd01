"""The systems that are compared, each on loopback, and the clients that load them."""

import base64
import json
import re
import urllib.request
from collections.abc import Callable, Sequence
from pathlib import Path

from harness import Failure, Json, Process, eventually
from trial import Trial, find_program


class Mesh:
    """Rolecast nodes with the default profile. The first three are the seeds."""

    def __init__(
        self,
        lab: Trial,
        count: int,
        *,
        has_electors: bool = False,
        has_http: bool = False,
        has_stores: bool = False,
    ) -> None:
        self._lab = lab
        self._has_stores = has_stores
        self._has_electors = has_electors
        self._ports = [lab.port() for _ in range(count)]
        self.http_ports = [lab.port() for _ in range(count)] if has_http else []
        self._secret = f"{self._ports[0]}.secret"
        lab.run(lab.rolecast, "secret", "new", "--out", self._secret)
        self.servers = [self._start_node(index) for index in range(count)]
        self._ids = [await_node_id(node) for node in self.servers]

    def start_command(self, port: int, *arguments: str) -> Process:
        """Start a `rolecast` command that joins the mesh from `port`."""
        command = [self._lab.rolecast, *arguments, "--json"]
        command += ["--listen", f"127.0.0.1:{port}"]
        command += ["--secret-file", self._secret]
        command += ["--state-dir", f"state-{port}"]
        seeds = [f"127.0.0.1:{seed}" for seed in self._ports[:3] if seed != port]
        if seeds:
            command += ["--seed", ",".join(seeds)]
        return self._lab.start(*command)

    def restart(self, index: int) -> None:
        """Start a killed elector again, and wait until it takes part."""
        self.servers[index] = self._start_node(index)
        self._ids[index] = await_node_id(self.servers[index])
        self.await_leader(asked=index)

    def await_leader(self, asked: int = 0) -> int:
        """Give the index of the leading elector once the other two vote."""

        def find_leader() -> int | None:
            electors = fetch(self.http_ports[asked], "/v1/electors")["electors"]
            states = [elector["state"] for elector in electors]
            if sorted(states) != ["leads", "votes", "votes"]:
                return None
            return self._ids.index(electors[states.index("leads")]["node"])

        return await_index(find_leader, "three electors to agree")

    def await_members(self) -> None:
        """Wait until every node has seen all others join."""
        for node in self.servers:
            for _ in range(len(self.servers) - 1):
                node.event("joined")

    def await_http(self, index: int) -> int:
        """Give the HTTP port of a node once it responds."""
        port = self.http_ports[index]
        eventually(lambda: fetch(port, "/v1/node"), "the node to serve HTTP", despite=OSError)
        return port

    def _start_node(self, index: int) -> Process:
        port = self._ports[index]
        config = self._lab.write(f"{port}.toml", f'attach = "{port}.sock"\n')
        arguments = ["node", "--config", config.name]
        if self._has_electors:
            arguments += ["--elector", f"{index + 1}/{min(len(self._ports), 3)}"]
        if self._has_stores:
            arguments += ["--store", f"store-{port}"]
        if self.http_ports:
            arguments += ["--http", f"127.0.0.1:{self.http_ports[index]}"]
        return self.start_command(port, *arguments)


class Nats:
    """One NATS server or a cluster.

    With TLS, both ends of every connection show a certificate, as Rolecast's nodes do.
    `jetstream` turns JetStream on, and holds further lines for its configuration.
    `settings` holds further lines for the server's.
    """

    def __init__(
        self,
        lab: Trial,
        count: int,
        *,
        jetstream: str | None = None,
        allows_tls: bool = True,
        settings: str = "",
    ) -> None:
        self._lab = lab
        self._jetstream = jetstream
        self._settings = settings
        self._has_tls = allows_tls and lab.options.has_tls
        if self._has_tls:
            make_certificates(lab)
        self.ports = [lab.port() for _ in range(count)]
        self._route_ports = [lab.port() for _ in range(count)]
        self.servers = [self._start_server(index) for index in range(count)]
        self._api_client: Process | None = None

    def restart(self, index: int) -> None:
        """Start a server again that has exited."""
        self.servers[index] = self._start_server(index)

    def start_client(self, part: str, server: int = 0, **settings: object) -> Process:
        """Start a part of `layers-load` that connects to the server with this index."""
        certs = "." if self._has_tls else ""
        return start_client(self._lab, self.ports[server], part, certs=certs, **settings)

    def call_api(
        self,
        subject: str,
        body: Json | None = None,
        is_expected: Callable[[Json], bool] = lambda _: True,
    ) -> Json:
        """Repeat a request to JetStream's API until it gives the expected reply."""
        if self._api_client is None:
            self._api_client = self.start_client("api")
            self._api_client.expect("ready")
        client = self._api_client

        def request() -> Json:
            client.tell(f"$JS.API.{subject} {json.dumps(body) if body else ''}")
            return client.event()

        return eventually(
            request, subject, until=lambda reply: "error" not in reply and is_expected(reply)
        )

    def create_stream(self, name: str, storage: str, **settings: str) -> int:
        """Create a stream with a replica on each server, and give the index of its leader."""
        count = len(self.servers)

        def is_up_to_date(info: Json) -> bool:
            cluster = info.get("cluster", {})
            current = sum(replica["current"] for replica in cluster.get("replicas", []))
            return bool(cluster.get("leader")) and current == count - 1

        config = {"name": name, "subjects": [name], "storage": storage, "num_replicas": count}
        self.call_api(f"STREAM.CREATE.{name}", {**config, **settings})
        if count == 1:
            return 0
        info = self.call_api(f"STREAM.INFO.{name}", is_expected=is_up_to_date)
        return int(info["cluster"]["leader"].removeprefix("n"))

    def _start_server(self, index: int) -> Process:
        config = self._lab.write(f"{self.ports[index]}.conf", self._config(index))
        server = self._lab.start(find_program("nats-server"), "-c", config)
        server.expect("Server is ready")
        return server

    def _config(self, index: int) -> str:
        port = self.ports[index]
        tls = NATS_TLS if self._has_tls else ""
        lines = [f"server_name: n{index}", f'listen: "127.0.0.1:{port}"', tls, self._settings]
        if len(self.ports) > 1:
            own = self._route_ports[index]
            routes = [f"nats://127.0.0.1:{route}" for route in self._route_ports if route != own]
            lines += [
                "cluster {",
                "name: peers",
                f'listen: "127.0.0.1:{own}"',
                "no_advertise: true",
                f"routes: {json.dumps(routes)}",
                tls,
                "}",
            ]
        if self._jetstream is not None:
            store = self._lab.folder / f"store-{port}"
            lines += ["jetstream {", f'store_dir: "{store}"', self._jetstream, "}"]
        return "\n".join(lines) + "\n"


class Etcd:
    """Three members of etcd, which get `tuning` as further arguments."""

    def __init__(self, lab: Trial, tuning: Sequence[str]) -> None:
        self._lab = lab
        self._tuning = tuning
        self._ports = [lab.port() for _ in range(3)]
        self._client_urls = [f"http://127.0.0.1:{port}" for port in self._ports]
        self._peer_urls = [f"http://127.0.0.1:{lab.port()}" for _ in range(3)]
        self._etcdctl = [find_program("etcdctl"), "--endpoints", ",".join(self._client_urls)]
        self.servers = [self._start_member(index) for index in range(3)]

    def start_command(self, *arguments: str) -> Process:
        """Start an `etcdctl` command that knows all members."""
        return self._lab.start(*self._etcdctl, *arguments)

    def restart(self, index: int) -> None:
        """Start a killed member again, and wait until it takes part."""
        self.servers[index] = self._start_member(index)
        self.await_leader()

    def await_leader(self) -> int:
        """Give the index of the leader once all members name the same one."""
        return await_index(self._find_leader, "three members of etcd to agree")

    def unlock(self, key: str, asked: int) -> None:
        """Release a lock through one member, with a fresh request every 0.1 s."""
        body = {"key": base64.b64encode(key.encode()).decode()}
        port = self._ports[asked]
        eventually(
            lambda: fetch(port, "/v3/lock/unlock", body, timeout_s=0.05),
            "etcd to unlock",
            despite=OSError,
            every=0.05,
        )

    def _find_leader(self) -> int | None:
        arguments = ["endpoint", "status", "-w", "json", "--command-timeout", "1s"]
        try:
            members = json.loads(self._lab.run(*self._etcdctl, *arguments).stdout)
        except Failure:
            return None
        leaders = {member["Status"].get("leader") for member in members}
        for member in members:
            if leaders == {member["Status"]["header"]["member_id"]}:
                return self._client_urls.index(member["Endpoint"])
        return None

    def _start_member(self, index: int) -> Process:
        cluster = [f"e{number}={url}" for number, url in enumerate(self._peer_urls)]
        return self._lab.start(
            find_program("etcd"),
            f"--name=e{index}",
            f"--data-dir=etcd-{index}",
            f"--listen-client-urls={self._client_urls[index]}",
            f"--advertise-client-urls={self._client_urls[index]}",
            f"--listen-peer-urls={self._peer_urls[index]}",
            f"--initial-advertise-peer-urls={self._peer_urls[index]}",
            f"--initial-cluster={','.join(cluster)}",
            *self._tuning,
        )


def run_bench(lab: Trial, benchmark: str, **settings: object) -> Json:
    """Run `rolecast bench` with these settings as its options, and give its result."""
    return _measure(lab, [lab.rolecast, "bench", benchmark, "--json"], settings)


def run_bare_quic(lab: Trial, benchmark: str, **settings: object) -> Json:
    """Run a benchmark of `rolecast bench` over bare QUIC, and give its result."""
    return _measure(lab, [Path(lab.rolecast).with_name("bare-quic"), benchmark], settings)


def _measure(lab: Trial, command: list[object], settings: dict[str, object]) -> Json:
    flags = [f"--{setting}" for setting in as_assignments(settings)]
    process = lab.start(*command, *flags)
    result = process.event(within=BENCH_TIMEOUT_S)
    if process.wait():
        raise process.failure("bench has failed")
    if result["lost"]:
        raise process.failure(f"bench has lost {result['lost']} messages")
    return result


def start_client(lab: Trial, port: int, part: str, **settings: object) -> Process:
    """Start a part of `layers-load` that connects to the server at `port`."""
    program = find_program("layers-load")
    return lab.start(program, part, f"addr=127.0.0.1:{port}", *as_assignments(settings))


def run_clients(clients: Sequence[Process]) -> list[Json]:
    """Let clients that are ready begin together, and give their results."""
    for client in clients:
        client.tell("go")
    return [client.event() for client in clients]


def per_second(result: Json) -> float:
    """Give the rate in a result of `layers-load`."""
    return float(result["count"] * 1e9 / (result["ended_ns"] - result["began_ns"]))


def nats_version(lab: Trial) -> tuple[int, int]:
    """Give the major and the minor version of nats-server."""
    output = lab.run(find_program("nats-server"), "--version").stdout
    version = re.search(r"(\d+)\.(\d+)", output)
    if version is None:
        raise Failure(f"nats-server prints no version: {output}")
    return int(version[1]), int(version[2])


def as_assignments(settings: dict[str, object]) -> list[str]:
    return [f"{name.replace('_', '-')}={value}" for name, value in settings.items()]


def await_node_id(node: Process) -> str:
    return str(node.event("started")["node"])


def await_index(find: Callable[[], int | None], what: str) -> int:
    """Wait until `find` gives the index of a server, which may be 0."""
    index = eventually(find, what, until=lambda index: index is not None, despite=OSError)
    assert index is not None
    return index


def fetch(port: int, path: str, body: Json | None = None, timeout_s: float = 2) -> Json:
    """GET from a port of loopback, or POST if there is a body."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    data = None if body is None else json.dumps(body).encode()
    with opener.open(f"http://127.0.0.1:{port}{path}", data, timeout_s) as response:
        reply: Json = json.load(response)
    return reply


def make_certificates(lab: Trial) -> None:
    """Make one CA, and one certificate for all NATS servers and clients of the run."""
    if (lab.folder / "node.pem").exists():
        return
    lab.write("names", "subjectAltName=IP:127.0.0.1")
    request = "req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
    signing = "x509 -req -days 1 -CA ca.pem -CAkey ca.key -CAcreateserial"
    for arguments in (
        f"{request} -x509 -days 1 -subj /CN=ca -keyout ca.key -out ca.pem",
        f"{request} -subj /CN=node -keyout node.key -out node.csr",
        f"{signing} -in node.csr -extfile names -out node.pem",
    ):
        lab.run(find_program("openssl"), *arguments.split())


NATS_TLS = 'tls { cert_file: "node.pem", key_file: "node.key", ca_file: "ca.pem", verify: true }'
# The longest benchmark is the queue's, with about half a minute on two slow cores.
BENCH_TIMEOUT_S = 180
