"""Runs contrib/kubernetes as docs/operating/kubernetes.md says: `kubernetes.py ROLECAST`, as root.

etcd, the API server, the controllers, the scheduler and kubectl are the real programs.
`Kubelet` stands in for the kubelets, the container runtime and the cluster's DNS: it starts
each pod in namespaces, from the specification that the API server gives it.
The test runs in namespaces of its own, so its processes, links and mounts end with it.
"""

import base64
import http.client
import json
import os
import re
import shlex
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

from harness import PATIENCE_S, Lab, Process, run_tests, step
from machines import ROOT, isolated_lab, retry, shell

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl")
CONTROLLERS = (
    "statefulset",
    "disruption",
    "endpointslice",
    "persistentvolume-binder",
    "serviceaccount",
)
# The address of the bridge, which the pods have as their router.
ROUTER = "10.1.0.1"
API_TOKEN = "the-token-of-the-administrator"
PODS = "/api/v1/namespaces/rolecast/pods"
NAMES = ["rolecast-1", "rolecast-2", "rolecast-3"]
# A cluster's DNS caches its answers, so a pod starts before its name resolves.
DNS_LAG_S = 2
# A guess that allows for a handover and one request that times out, on a busy machine.
PAUSE_S_MAX = 10

Object = dict[str, Any]


def call_api(method: str, path: str, body: Object | None = None) -> tuple[int, Object]:
    context = ssl.create_default_context(cafile="certificates/apiserver.crt")
    kind = "merge-patch+json" if method == "PATCH" else "json"
    fields = {"Authorization": f"Bearer {API_TOKEN}", "Content-Type": f"application/{kind}"}
    connection = http.client.HTTPSConnection(ROUTER, 6443, timeout=PATIENCE_S, context=context)
    with closing(connection):
        connection.request(method, path, json.dumps(body) if body else None, fields)
        response = connection.getresponse()
        return response.status, json.load(response)


def api(method: str, path: str, body: Object | None = None) -> Object:
    status, answer = call_api(method, path, body)
    assert status < 300, f"{method} {path}: {answer}"
    return answer


def call_pod(
    address: str,
    path: str,
    body: str | None = None,
    fields: dict[str, str] | None = None,
    timeout_s: float = 1,
) -> int | None:
    """Returns the status of the answer, if there is one."""
    with closing(http.client.HTTPConnection(address, timeout=timeout_s)) as connection:
        try:
            connection.request("POST" if body else "GET", path, body, fields or {})
            return connection.getresponse().status
        except (OSError, http.client.HTTPException):
            return None


def endpoints(service: str) -> list[str]:
    """The addresses to which Kubernetes sends the clients of a service."""
    path = "/apis/discovery.k8s.io/v1/namespaces/rolecast/endpointslices"
    slices = api("GET", f"{path}?labelSelector=kubernetes.io/service-name={service}")
    return [
        endpoint["addresses"][0]
        for item in slices["items"]
        for endpoint in item["endpoints"] or []
        if endpoint["conditions"]["ready"]
    ]


def start(lab: Lab, name: str, command: list[str]) -> Process:
    """Starts a process whose log continues that of its predecessors with this name."""
    return lab.start(*command, name=name, log=lab.folder / f"{name}.log", stdin=subprocess.DEVNULL)


def start_control_plane(lab: Lab) -> None:
    """Starts a cluster of three machines, with a volume for each."""
    shell(f"""
        ip link add switch type bridge
        ip address add {ROUTER}/24 dev switch
        ip link set switch up
        openssl genrsa -out accounts.key 2048
        echo {API_TOKEN},admin,admin,system:masters > tokens.csv
    """)
    start(lab, "etcd", ["etcd", "--data-dir=etcd"])
    apiserver = f"""kube-apiserver --etcd-servers=http://127.0.0.1:2379
        --advertise-address={ROUTER} --cert-dir=certificates --token-auth-file=tokens.csv
        --service-cluster-ip-range=10.2.0.0/24 --service-account-issuer=test
        --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key
        --disable-admission-plugins=TaintNodesByCondition"""
    start(lab, "kube-apiserver", apiserver.split())
    retry(Path("certificates/apiserver.crt").exists)
    shell(f"""
        kubectl config set-cluster test --server=https://{ROUTER}:6443 --certificate-authority=certificates/apiserver.crt
        kubectl config set-credentials admin --token={API_TOKEN}
        kubectl config set-context test --cluster=test --user=admin
        kubectl config use-context test
    """)
    retry(lambda: shell("kubectl get --raw /readyz"))
    flags = ["--kubeconfig=.kube/config", "--leader-elect=false", "--secure-port=0"]
    controllers = ",".join(f"{name}-controller" for name in CONTROLLERS)
    manager = ["kube-controller-manager", f"--controllers={controllers}"]
    start(lab, "kube-controller-manager", [*manager, *flags])
    start(lab, "kube-scheduler", ["kube-scheduler", *flags])
    for name in ("machine-a", "machine-b", "machine-c"):
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
        status = {"capacity": {"cpu": "2", "memory": "4Gi", "pods": "10"}}
        api("POST", "/api/v1/nodes", {"metadata": metadata, "status": status})
        volume = {
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "hostPath": {"path": str(Path("volumes", name).resolve())},
        }
        Path("volumes", name).mkdir(parents=True)
        body = {"metadata": {"name": name}, "spec": volume}
        api("POST", "/api/v1/persistentvolumes", body)


class Container:
    """The one container of a pod, with a network, mounts and process ids of its own."""

    def __init__(self, lab: Lab, pod: Object, number: int) -> None:
        self.pod = pod
        self.name: str = pod["metadata"]["name"]
        self.address = f"10.1.0.{number}"
        self.path = Path(f"pod{number}").resolve()
        (self.spec,) = pod["spec"]["containers"]
        self.is_ready: bool | None = None
        self.has_started = False
        self.probed_at = 0.0
        self.failed_probes = 0
        self.kill_at: float | None = None
        self.env = {it["name"]: self.value_of(it) for it in self.spec["env"]}

        network = self.path.name
        shell(f"""
            ip netns add {network}
            ip link add {network} type veth peer name eth0 netns {network}
            ip link set {network} master switch up
            ip -n {network} link set lo up
            ip -n {network} link set eth0 up
            ip -n {network} address add {self.address}/24 dev eth0
            ip -n {network} route add default via {ROUTER}
        """)
        image = (ROOT / "contrib/Containerfile").read_text()
        (entrypoint,) = re.findall(r"^ENTRYPOINT (.+)", image, re.MULTILINE)
        arguments = [
            re.sub(r"\$\((\w+)\)", lambda it: self.env.get(it[1], it[0]), argument)
            for argument in self.spec["args"]
        ]
        command = self.as_its_user([*json.loads(entrypoint), *arguments])
        script = [*self.mounts(), f"exec chroot {self.path}/root {shlex.join(command)}"]
        unshare = ["unshare", "--mount", "--pid", "--fork"]
        self.parent = start(
            lab,
            self.name,
            ["nsenter", f"--net=/run/netns/{network}", *unshare] + ["sh", "-ec", "\n".join(script)],
        )
        children = f"pgrep --parent {self.parent.pid}"
        self.pid = int(retry(lambda: shell(children)))

    def value_of(self, variable: Object) -> str:
        if "value" in variable:
            return str(variable["value"])
        value: Any = self.pod
        path = variable["valueFrom"]["fieldRef"]["fieldPath"]
        for key, field in re.findall(r"\['(.+)'\]|(\w+)", path):
            value = value[key or field]
        return str(value)

    def as_its_user(self, command: list[str]) -> list[str]:
        context = self.pod["spec"]["securityContext"]
        group = context["runAsGroup"]
        return [
            *("setpriv", "--no-new-privs", "--bounding-set=-all"),
            f"--reuid={context['runAsUser']}",
            f"--regid={group}",
            f"--groups={context.get('fsGroup', group)}",
            *("env", "-i", "PATH=/usr/local/bin:/usr/bin:/bin", "HOME=/"),
            f"HOSTNAME={self.name}",
            *(f"{name}={value}" for name, value in self.env.items()),
            *command,
        ]

    def mounts(self) -> Iterator[str]:
        """Yields the commands that build a read-only root from this machine's /usr."""
        root = self.path / "root"
        (root / "etc").mkdir(parents=True)
        (root / "etc/nsswitch.conf").write_text("hosts: files\n")
        (root / "etc/host.conf").write_text("multi on\n")
        (root / "etc/hosts").touch()
        for name in ("bin", "lib", "lib64"):
            (root / name).symlink_to(f"usr/{name}")
        yield f"mount --bind {root} {root}"
        yield f"mount --mkdir -t proc proc {root}/proc"
        yield f"mount --mkdir --rbind /dev {root}/dev"
        yield f"mount --mkdir --bind -o ro /usr {root}/usr"
        yield f"mount --rbind -o ro bin {root}/usr/local/bin"
        yield f"mount --bind -o ro hosts {root}/etc/hosts"
        volumes = {it["name"]: it for it in self.pod["spec"]["volumes"]}
        for mount in self.spec["volumeMounts"]:
            source = self.prepare(volumes[mount["name"]])
            mode = "ro" if mount.get("readOnly") else "rw"
            yield f"mount --mkdir --bind -o {mode} {source} {root}{mount['mountPath']}"
        yield f"mount -o remount,bind,ro {root}"

    def prepare(self, volume: Object) -> Path:
        """Returns a volume's directory, with the owners and modes that a kubelet sets."""
        namespace = "/api/v1/namespaces/rolecast"
        group = self.pod["spec"]["securityContext"].get("fsGroup")
        if claim := volume.get("persistentVolumeClaim"):
            bound = api("GET", f"{namespace}/persistentvolumeclaims/{claim['claimName']}")
            path = Path("volumes", bound["spec"]["volumeName"])
            if group is not None:
                os.chown(path, 0, group)
                path.chmod(0o2775)
            return path
        path = Path(self.path, volume["name"])
        path.mkdir()
        if "emptyDir" in volume:
            path.chmod(0o777)
            return path
        if source := volume.get("secret"):
            data = api("GET", f"{namespace}/secrets/{source['secretName']}")["data"]
            files = {name: base64.b64decode(text) for name, text in data.items()}
        else:
            source = volume["configMap"]
            data = api("GET", f"{namespace}/configmaps/{source['name']}")["data"]
            files = {name: text.encode() for name, text in data.items()}
        (path / "..data").mkdir()
        for name, content in files.items():
            file = path / "..data" / name
            file.write_bytes(content)
            os.chown(file, 0, group or 0)
            file.chmod(source["defaultMode"] | (0 if group is None else 0o440))
            (path / name).symlink_to(f"..data/{name}")
        return path

    def passes(self, name: str) -> bool:
        probe = self.spec[name]
        ports = {port["name"]: port["containerPort"] for port in self.spec["ports"]}
        address = f"{self.address}:{ports[probe['httpGet']['port']]}"
        path, timeout_s = probe["httpGet"]["path"], probe["timeoutSeconds"]
        return call_pod(address, path, timeout_s=timeout_s) == 200

    def probe(self) -> None:
        """Runs the probes that are due, and reports a change to the API server."""
        readiness = self.spec["readinessProbe"]
        if time.monotonic() < self.probed_at + readiness["periodSeconds"]:
            return
        is_ready = False
        self.has_started = self.has_started or self.passes("startupProbe")
        if self.has_started:
            self.probed_at = time.monotonic()
            assert self.passes("livenessProbe"), f"{self.name} is not alive"
            is_ready = self.passes("readinessProbe")
            self.failed_probes = 0 if is_ready else self.failed_probes + 1
            if self.is_ready and self.failed_probes < readiness["failureThreshold"]:
                is_ready = True
        if is_ready != self.is_ready:
            status = {
                "phase": "Running",
                "podIP": self.address,
                "podIPs": [{"ip": self.address}],
                "conditions": [{"type": "Ready", "status": str(is_ready)}],
            }
            api("PATCH", f"{PODS}/{self.name}/status", {"status": status})
            self.is_ready = is_ready

    def stop(self) -> bool:
        """Sends SIGTERM once, and returns whether the container has ended."""
        if self.kill_at is None:
            grace_s = self.pod["spec"]["terminationGracePeriodSeconds"]
            self.kill_at = time.monotonic() + grace_s
            os.kill(self.pid, signal.SIGTERM)
        code = self.parent.code
        if code is None:
            assert time.monotonic() < self.kill_at, f"{self.name} ignores SIGTERM"
            return False
        assert code == 0, f"{self.name} exits with code {code} on SIGTERM"
        shell(f"ip link del {self.path.name}; ip netns del {self.path.name}")
        return True

    def events(self, arguments: str, event: str) -> list[Object]:
        """Runs a command as `kubectl exec` would."""
        enter = ["nsenter", f"--target={self.pid}", "--net", "--mount", "--pid"]
        command = self.as_its_user(["rolecast", "--json", *arguments.split()])
        lines = shell(shlex.join([*enter, "--root", "--wd", *command])).splitlines()
        return [it for it in map(json.loads, lines) if it["event"] == event]


class Kubelet:
    """Runs the pods that the scheduler has placed. No address is used twice."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.containers: dict[str, Container] = {}
        self.numbers = iter(range(2, 255))
        # The pods that are not started, as if their images could not be pulled.
        self.held: set[str] = set()
        self.resolved_at = 0.0
        self.seed_addresses: list[str] = []
        self.is_over = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def close(self) -> None:
        """Ends the kubelet, which would take the end of its containers for a failure."""
        self.is_over.set()
        self.thread.join()

    def run(self) -> None:
        try:
            while not self.is_over.wait(0.2):
                for pod in api("GET", PODS)["items"]:
                    self.synchronise(pod)
                self.publish_names()
        except Exception:  # noqa: BLE001
            print(f"{self.lab.report()}\n{traceback.format_exc()}FAILED: the kubelet", flush=True)
            os._exit(1)

    def synchronise(self, pod: Object) -> None:
        name = pod["metadata"]["name"]
        container = self.containers.get(name)
        if "deletionTimestamp" in pod["metadata"]:
            if container is None or container.stop():
                self.containers.pop(name, None)
                only_this = {"uid": pod["metadata"]["uid"]}
                options = {"gracePeriodSeconds": 0, "preconditions": only_this}
                call_api("DELETE", f"{PODS}/{name}", options)
        elif container is not None:
            assert container.parent.code is None, f"{name} has exited"
            container.probe()
        elif "nodeName" in pod["spec"] and name not in self.held:
            self.containers[name] = Container(self.lab, pod, next(self.numbers))

    def publish_names(self) -> None:
        if time.monotonic() < self.resolved_at + DNS_LAG_S:
            return
        self.resolved_at = time.monotonic()
        lines = [f"{it} rolecast rolecast.rolecast\n" for it in self.seed_addresses]
        with Path("hosts").open("r+") as hosts:
            # In place and with a fixed length, so that no reader sees an empty file.
            hosts.write("".join(lines).ljust(1000))
        self.seed_addresses = endpoints("rolecast")

    def addresses(self) -> set[str]:
        return {container.address for container in list(self.containers.values())}


class Orders:
    """A client of the service `rolecast-http` that sends numbered kept messages."""

    def __init__(self, role: str) -> None:
        self.role = role
        self.stored: list[str] = []
        self.pause_s_max = 0.0
        self.address = ""

    def send(self) -> None:
        order = f"{self.role}-{len(self.stored)}"
        token = Path("admin.token").read_text().strip()
        fields = {"Authorization": f"Bearer {token}", "Idempotency-Key": order}

        def is_stored() -> bool:
            ready = endpoints("rolecast-http")
            assert ready, "the service has no pod"
            if self.address not in ready:
                self.address = max(ready)
            path = f"/v1/roles/{self.role}/messages?keep=1h"
            return call_pod(f"{self.address}:7480", path, order, fields, 3) == 200

        began = time.monotonic()
        retry(is_stored)
        self.pause_s_max = max(self.pause_s_max, time.monotonic() - began)
        self.stored.append(order)


def await_healthy(kubelet: Kubelet, orders: Orders) -> None:
    """Waits for three ready pods whose electors vote, and whose store has every order."""

    def is_healthy() -> bool:
        assert sorted(kubelet.containers) == NAMES, "a pod is not running"
        assert set(endpoints("rolecast-http")) == kubelet.addresses(), "not all are ready"
        container = kubelet.containers[NAMES[0]]
        states = sorted(it["state"] for it in container.events("electors", "elector"))
        assert states == ["leads", "votes", "votes"], states
        return True

    retry(is_healthy)
    orders.send()
    kept = kubelet.containers[NAMES[2]].events("kept read orders", "message")
    assert [it["payload"] for it in kept] == orders.stored, kept


def start_for_the_first_time(kubelet: Kubelet, orders: Orders) -> None:
    section = (ROOT / "docs/operating/kubernetes.md").read_text().split("\n## Install\n")[1]
    shell(section.split("```console\n")[1].split("```")[0])
    await_healthy(kubelet, orders)
    machines = {it.pod["spec"]["nodeName"] for it in kubelet.containers.values()}
    assert len(machines) == 3, machines
    # The API server warns of each pod that violates the standard.
    label = "pod-security.kubernetes.io/enforce=restricted"
    shell(f"kubectl label namespace rolecast {label} --warnings-as-errors")
    for name in NAMES:
        log = Path(f"{name}.log").read_text()
        assert "can read the secret" not in log, log


def evict(name: str, query: str = "") -> int:
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
    return call_api("POST", f"{PODS}/{name}/eviction{query}", eviction)[0]


def drain_a_machine(kubelet: Kubelet, orders: Orders) -> None:
    """While one pod is away, the store works, and nothing stops a second pod."""
    kubelet.held.add(NAMES[0])
    retry(lambda: evict(NAMES[0]) == 201)
    retry(lambda: NAMES[0] not in kubelet.containers)
    assert evict(NAMES[1], "?dryRun=All") == 429, "a second pod may be evicted"
    orders.send()

    # Only its standard output is of interest.
    rollout = kubelet.lab.start("contrib/kubernetes/rollout.sh", stderr=None)
    line = rollout.expect("")
    rollout.kill()
    assert line.startswith("waiting for"), f"the rollout does not wait: {line}"
    kubelet.held.clear()
    await_healthy(kubelet, orders)


def roll_out_under_load(kubelet: Kubelet, orders: Orders) -> None:
    before = kubelet.addresses()
    # Finished messages leave the store, so the worker has a role of its own.
    load = Orders("load")
    load.send()
    done = Path("done")
    done.touch()
    work = """rolecast work load --kept --with 'echo "$(cat)" >> done'"""
    joining = "--seed rolecast.rolecast:7400 --secret-file mesh.secret"
    worker = start(kubelet.lab, "worker", shlex.split(f"{work} {joining}"))

    def has_done_all() -> bool:
        return set(done.read_text().split()) == set(load.stored)

    retry(has_done_all)
    shell("kubectl -n rolecast set env statefulset/rolecast REVISION=2")
    with ThreadPoolExecutor() as pool:
        rollout = pool.submit(shell, "contrib/kubernetes/rollout.sh >rollout.log")
        while not rollout.done():
            load.send()
            time.sleep(0.1)
        rollout.result()
    await_healthy(kubelet, orders)
    assert not before & kubelet.addresses(), "a pod was not replaced"
    assert all(it.env["REVISION"] == "2" for it in kubelet.containers.values())
    retry(has_done_all)
    worker.stop()
    print(f"{len(load.stored)} orders; the slowest took {load.pause_s_max:.1f} s")
    assert load.pause_s_max < PAUSE_S_MAX, "the rollout has stopped the store"


def replace_all_pods(kubelet: Kubelet, orders: Orders) -> None:
    before = kubelet.addresses()
    kubelet.held.update(NAMES)
    shell("kubectl -n rolecast delete pods --all")
    kubelet.held.clear()
    await_healthy(kubelet, orders)
    assert not before & kubelet.addresses(), "a pod was not replaced"


def follow_the_page(lab: Lab) -> None:
    shutil.copytree(ROOT / "contrib", "contrib")
    shell(f"""
        mount -t tmpfs tmpfs /run
        mkdir bin
        touch bin/rolecast hosts
        mount --bind {shlex.quote(lab.rolecast)} bin/rolecast
    """)
    start_control_plane(lab)
    shell("mount --bind hosts /etc/hosts")
    orders = Orders("orders")
    steps = (start_for_the_first_time, roll_out_under_load, replace_all_pods, drain_a_machine)
    with closing(Kubelet(lab)) as kubelet:
        for function in steps:
            with step(function.__name__):
                function(kubelet, orders)


def main() -> int:
    if len(sys.argv) != 2 or os.geteuid() != 0:
        sys.exit(__doc__)
    path = f"{os.environ['PATH']}:/usr/sbin:{ROOT}/target/kubernetes/bin"
    tools = ("unshare", "nsenter", "setpriv", "ip", "pgrep", "openssl", *PROGRAMS)
    with isolated_lab(path, tools) as lab:
        os.environ["PATH"] = lab.env["PATH"] = f"{lab.folder}/bin:{path}"
        os.umask(0o022)
        if code := run_tests({"kubernetes": lambda: follow_the_page(lab)}):
            print(lab.report())
        return code


if __name__ == "__main__":
    sys.exit(main())
