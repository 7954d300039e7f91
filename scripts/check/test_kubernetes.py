"""Tests the Helm chart and the commands of server/docs/kubernetes.md on a real Kubernetes with one worker node.

It runs in the sandbox of lib/sandbox.py, and needs Debian 12 and micromamba.
"""

import contextlib
import itertools
import json
import os
import re
import secrets
import signal
import subprocess
import tempfile
import time
from pathlib import Path

import pytest
import sandbox
import tools
import yaml
from brokers import Broker, wait_until
from checked_producer import IDEMPOTENT, CheckedProducer
from confluent_kafka import KafkaException, Producer
from tools import ROOT

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.timeout(3600)]

CHART = ROOT / "server/deploy/helm"
# Not in /tmp, which may be a tmpfs without direct I/O.
WORK = Path(f"/var/tmp/corelog-kubernetes.{os.getpid()}")
REPOSITORY = "registry.example.org/corelog"
PROGRAMS = ["kubernetes=1.34", "kubernetes-helm=4", "etcd", "coredns"]
TIMEOUT_S = 600
# The sandbox has one worker node, and enforces no limits.
SMALL = {
    "antiAffinity": "preferred",
    "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}},
    # A busy test machine must not degrade a broker.
    "config": {"shards": 1, "memory": "256MiB", "auto.broker.degrade.enable": False},
}
# Keeps a new pod from starting while its volume has the file `hold`.
HOLD = {"name": "hold", "command": ["sh", "-c", "trap exit TERM; while [ -e /data/hold ]; do sleep 1; done"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]}


def run(*words, fails=False, **options):
    """Returns the standard output, or all output of a command that must fail."""
    done = subprocess.run(list(map(str, words)), capture_output=True, text=True, timeout=2 * TIMEOUT_S, **options)
    assert (done.returncode != 0) == fails, f"{words} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout + done.stderr if fails else done.stdout


def wait(description, condition):
    return wait_until(description, condition, TIMEOUT_S, interval_s=3, ignoring=(KeyError, AssertionError))


def documented(words):
    """Returns the one code block of kubernetes.md that contains `words`."""
    page = (ROOT / "server/docs/kubernetes.md").read_text()
    [block] = [it for it in re.findall(r"^```\w+\n(.*?)^```", page, re.MULTILINE | re.DOTALL) if words in it]
    return block


def merged(base, changes):
    if not (isinstance(base, dict) and isinstance(changes, dict)):
        return changes
    return base | {key: merged(base.get(key), value) for key, value in changes.items()}


class Release:
    """The release `corelog` in a namespace. The ordinal of a pod is called its node."""

    def __init__(self, namespace):
        self.namespace = namespace
        self.domain = f"corelog.{namespace}.svc"
        self.folder = Path(tempfile.mkdtemp(dir=WORK))
        (self.folder / "server").symlink_to(ROOT / "server")
        self.login = ["-b", f"{self.domain}:9092", "--command-config", self.folder / "certs/client-admin.properties"]
        self.values = {}
        self.volumes = {}

    def shell(self, script):
        prelude = f"""NAMESPACE={self.namespace} DOMAIN={self.domain}
            corelog() {{ "$BROKER" "$@"; }}
            sudo() {{ "$@"; }}
            """
        return run("bash", "-euo", "pipefail", "-c", prelude + script, cwd=self.folder)

    def kubectl(self, *words, **options):
        return run("kubectl", "-n", self.namespace, *words, **options)

    def helm(self, *words, **options):
        return run("helm", "-n", self.namespace, *words, f"--timeout={TIMEOUT_S}s", cwd=self.folder, **options)

    def corelog(self, command):
        return run(os.environ["BROKER"], *command.split(), *self.login)

    def get(self, *words):
        return json.loads(self.kubectl("get", *words, "--output=json"))

    def write_values(self, values):
        (self.folder / "values.yaml").write_text(yaml.safe_dump(values))

    def upgrade(self, changes):
        """Applies the changes, without waiting for the rollout."""
        self.values = merged(self.values, changes)
        self.write_values(self.values)
        self.helm("upgrade", "corelog", CHART, "--values=values.yaml")

    def expect_refusal(self, changes, *phrases):
        before = self.get("statefulset/corelog")["spec"]
        self.write_values(merged(self.values, changes))
        output = self.helm("upgrade", "corelog", CHART, "--values=values.yaml", fails=True)
        self.write_values(self.values)
        assert all(it in output for it in phrases), output
        assert self.get("statefulset/corelog")["spec"] == before
        print("     ", re.search("Refused.*", output)[0])

    def pods(self):
        pods = self.get("pods", "--selector=app.kubernetes.io/name=corelog")["items"]
        return {int(it["metadata"]["name"].split("-")[-1]): it for it in pods}

    def processes(self, *nodes):
        """Returns a value that changes as soon as the pod of one of the nodes begins to terminate."""
        pods = self.pods()
        return [(it["metadata"]["uid"], it["metadata"].get("deletionTimestamp"),
                 it["status"]["containerStatuses"][0]["restartCount"]) for it in map(pods.__getitem__, nodes)]

    def await_rollout(self):
        self.kubectl("rollout", "status", "statefulset/corelog", f"--timeout={TIMEOUT_S}s")

    def await_ready(self, node):
        wait(f"pod {node} is ready", lambda: self.pods()[node]["status"]["containerStatuses"][0]["ready"])

    def await_name(self, node):
        """Waits until the DNS cache has dropped its answers from before the pod."""
        address = self.pods()[node]["status"]["podIP"]
        name = f"corelog-{node}.{self.domain}"
        wait(f"{name} resolves", lambda: address in run("getent", "ahostsv4", name).split())

    def await_pending(self, node):
        wait(f"pod {node} is pending", lambda: self.pods()[node]["status"]["phase"] == "Pending")

    def await_event(self, node, words):
        def find():
            events = self.get("events", f"--field-selector=involvedObject.uid={self.pods()[node]['metadata']['uid']}")
            return next((it["message"] for it in events["items"] if words in it["message"]), None)

        print("     ", wait(f"pod {node} reports '{words}'", find).strip())

    def provide_volumes(self, *nodes):
        """Stands in for a storage provisioner. A release without a journal volume leaves that one unused."""
        for node, claim in itertools.product(nodes, ["corelog-journal", "data"]):
            self.volumes[node] = Path(tempfile.mkdtemp(dir=self.folder))
            worker = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
            self.kubectl("create", "--validate=false", "--filename=-", input=json.dumps({
                "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"generateName": "volume-"},
                "spec": {"capacity": {"storage": "500Gi"}, "accessModes": ["ReadWriteOnce"],
                         "claimRef": {"namespace": self.namespace, "name": f"{claim}-corelog-{node}"},
                         "local": {"path": str(self.volumes[node])},
                         "nodeAffinity": {"required": {"nodeSelectorTerms": [worker]}}}}))

    def describe(self):
        return self.shell("""kubectl -n $NAMESPACE get pods
            kubectl -n $NAMESPACE events | tail -n 20
            kubectl -n $NAMESPACE logs -l app.kubernetes.io/instance --all-containers --prefix 2>&1 || true""")

    def delete(self):
        self.shell("""helm -n $NAMESPACE uninstall corelog --ignore-not-found
            kubectl -n $NAMESPACE delete jobs,pods,pvc,pv --all --now
            [ $NAMESPACE = default ] || kubectl delete namespace $NAMESPACE --ignore-not-found""")

    @contextlib.contextmanager
    def writing(self, max_delay_s=10):
        """Writes to a new topic during the block. Every record must be acknowledged in time, and be read afterwards."""
        topic = f"numbers-{secrets.token_hex(4)}"
        self.corelog(f"topic create {topic} --partitions 6")
        key = str(self.folder / "certs/client-admin.pem")
        connection = {
            "bootstrap.servers": f"{self.domain}:9092", "security.protocol": "SSL", "log_level": 0,
            "ssl.ca.location": str(self.folder / "certs/ca.pem"), "ssl.key.location": key,
            "ssl.certificate.location": key}
        # After a delay, this log shows whether the client has waited for the old address of a pod.
        client = IDEMPOTENT | {"message.timeout.ms": 1000 * TIMEOUT_S, "debug": "broker", "log_level": 7}
        with CheckedProducer(connection, topic, 6, clients=[client], per_second=10).start() as producer:
            yield
            producer.verify()
            assert producer.latency_s(100) <= max_delay_s


def passed(description):
    print(f"  ok  {description}")


def new_setting():
    return {"config": {"log.retention.hours": 100 + secrets.randbelow(100_000)}}


def with_nodes(count):
    addresses = [{"host": "worker", "port": 30090 + node} for node in range(count)]
    return {"nodes": count, "external": {"type": "NodePort", "sasl": True, "addresses": addresses}}


def curl(*words, **options):
    return run("curl", "--silent", "--show-error", "--fail", *words, **options)


@contextlib.contextmanager
def held(release, node):
    marker = release.volumes[node] / "hold"
    marker.touch()
    yield
    marker.unlink()


@pytest.fixture(scope="module")
def kubernetes(corelog, loadgen, last_release):
    """Moves the checks into a sandbox with Kubernetes, which has the image of this build and of the last release."""
    tools.debian("openssl:openssl", "curl:curl")

    def install(folder):
        tools.run("micromamba", "create", "--yes", "--quiet", "-p", folder / "env", "--channel=conda-forge", *PROGRAMS)

    programs = tools.cached("kubernetes", PROGRAMS, install)
    brokers = {yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]: corelog, "released": last_release}
    with contextlib.ExitStack() as stack:
        stack.callback(run, "rm", "-rf", "--one-file-system", WORK)
        for tag, broker in brokers.items():
            run("env", f"BINARY={broker}", f"LOADGEN={loadgen}", f"OUT={WORK / tag}", CHART / "../build.sh", "image")
        init = stack.enter_context(sandbox.sandbox(WORK / "sandbox"))
        os.environ.update(PATH=f"{programs}/env/bin:{os.environ['PATH']}", KUBECONFIG="/run/kubernetes/kubeconfig",
                          KUBECACHEDIR="/run/kubernetes/cache")
        for tag in brokers:
            run("docker", "build", "--quiet", "--tag", f"{REPOSITORY}:{tag}", WORK / tag / "image")
        sandbox.run_inside(init, sandbox.SCRIPTS / "kubernetes.sh", *(f"{REPOSITORY}:{tag}" for tag in brokers))
        yield


@contextlib.contextmanager
def temporary_release(namespace):
    release = Release(namespace)
    try:
        yield release
    finally:
        print(release.describe())
        release.delete()


@pytest.fixture
def empty_release(kubernetes):
    with temporary_release("streaming") as release:
        yield release


def prepare_cluster(release):
    release.shell(documented("corelog cert").replace('.cluster.local"', '.cluster.local,worker"'))
    release.kubectl("label", "namespace", release.namespace, "pod-security.kubernetes.io/enforce=restricted")
    release.provide_volumes(0, 1, 2)


@pytest.fixture
def release(empty_release):
    release = empty_release
    prepare_cluster(release)
    release.values = merged(yaml.safe_load(documented("className")), SMALL)
    release.values |= with_nodes(3) | {"pinnedCores": False, "initContainers": [HOLD]}
    release.values["storage"]["journalSize"] = "10Gi"
    release.write_values(release.values)
    # As Argo CD does before the installation.
    release.shell(documented("preflight.yaml"))
    assert "The cluster is healthy" in release.shell(documented("cluster status"))
    assert release.kubectl("exec", "corelog-0", "--", "find", "/var/lib/corelog-journal", "-name", "*.journal")
    passed("the documented commands install a secure cluster with journal volumes, under the restricted pod policy")
    return release


def password_client(release, address, password=None):
    password = password or (release.folder / "users.txt").read_text().strip().removeprefix("admin=")
    return Producer({
        "bootstrap.servers": address, "security.protocol": "SASL_SSL", "sasl.mechanism": "SCRAM-SHA-512",
        "sasl.username": "admin", "sasl.password": password, "log_level": 0,
        "ssl.ca.location": str(release.folder / "certs/ca.pem"), "ssl.endpoint.identification.algorithm": "https"})


def write_with_password(release, address):
    """Returns the addresses of the brokers."""
    producer = password_client(release, address)
    errors = []
    producer.produce("logins", address, on_delivery=lambda error, _: errors.append(error))
    producer.flush(120)
    assert errors == [None], (address, errors)
    return sorted(f"{it.host}:{it.port}" for it in producer.list_topics(timeout=60).brokers.values())


def test_development(kubernetes, cleanup):
    release = cleanup.enter_context(temporary_release("default"))
    release.provide_volumes(0)
    release.shell(documented("nodes=1"))
    release.login = ["-b", f"{release.domain}:9092"]
    wait("a topic is created", lambda: release.corelog("topic create kept"))
    curl("--json", json.dumps({"schema": '"string"'}), f"http://{release.domain}:9644/registry/subjects/notes/versions")
    assert "notes" in release.kubectl("exec", "corelog-0", "--", "corelog", "schema", "list")
    with Broker(["kubectl", "port-forward", "service/corelog", "9644"], release.folder / "forward.log"):
        assert "kept" in wait("the port is forwarded", lambda: curl("http://localhost:9644/api/v1/topics"))
        assert "<title>" in curl("http://localhost:9644/")
    passed("the development node serves Kafka, the registry and the console")

    def pinned(cpus):
        return {"pinnedCores": True, "resources": {"requests": {"cpu": cpus}, "limits": {"cpu": cpus}}}

    release.values = json.loads(run("helm", "get", "values", "corelog", "--output=json"))
    # The node has requested up to all CPUs, which leaves none for the hook.
    release.upgrade(pinned(1) | {"safety": {"skipPreflight": True}})
    wait("the pod is refused", lambda: "cpuManagerPolicy" in release.kubectl("logs", "corelog-0", "-c", "prepare"))
    release.shell(documented("seccomp.json"))
    release.upgrade(pinned(len(os.sched_getaffinity(0))) | {"seccomp": {"localhostProfile": "corelog.json"}})
    release.await_rollout()
    assert "io_uring" in release.kubectl("exec", "corelog-0", "--", "ls", "-l", "/proc/1/fd/")
    passed("pinnedCores starts a pod only if it has exactly its CPUs, and the seccomp profile allows io_uring")


def test_access(release):
    release.corelog("topic create logins")
    for name in ("corelog", "corelog.streaming", release.domain, f"{release.domain}.cluster.local"):
        assert write_with_password(release, f"{name}:9095")[2] == f"corelog-2.{release.domain}:9095"
    assert write_with_password(release, "worker:30090") == [f"worker:{30090 + node}" for node in range(3)]
    with contextlib.suppress(KafkaException):
        password_client(release, "corelog:9095", "wrong").list_topics(timeout=5)
        raise AssertionError("a wrong password is accepted")
    with contextlib.suppress(KafkaException):
        Producer({"bootstrap.servers": "corelog:9092", "security.protocol": "SSL", "log_level": 0,
                  "ssl.ca.location": str(release.folder / "certs/ca.pem")}).list_topics(timeout=5)
        raise AssertionError("a client without a certificate is accepted")
    passed("a SCRAM client writes over TLS through each name of the service and through the node ports")

    def secret(reference):
        template = f'{{{{index .data "{reference["key"]}" | base64decode}}}}'
        return release.kubectl("get", "secret", reference["name"], f"--template={template}")

    monitor = release.helm("template", "corelog", CHART, "--set=metrics.podMonitor.enabled=true",
                           "--show-only=templates/pod-monitor.yaml")
    [endpoint] = yaml.safe_load(monitor)["spec"]["podMetricsEndpoints"]
    (release.folder / "ca.pem").write_text(secret(endpoint["tlsConfig"]["ca"]["secret"]))
    token = secret(endpoint["authorization"]["credentials"])
    url = f"{endpoint['scheme']}://{endpoint['tlsConfig']['serverName']}:9644"
    for pod in release.pods().values():
        flags = ["--cacert", release.folder / "ca.pem", "--connect-to", f"::{pod['status']['podIP']}:"]
        assert 'rack="zone-a"' in curl(*flags, "--oauth2-bearer", token, url + endpoint["path"])
        assert all("401" in curl(*flags, url + path, fails=True) for path in ("/metrics", "/preflight?restart"))
    assert release.corelog("cluster status").count("zone-a") == 3
    passed("each pod reports its zone as its rack, and the PodMonitor's settings read the metrics")

    assert "No such file" in release.kubectl("exec", "corelog-0", "--", "ls", "/var/run/secrets", fails=True)
    assert all(isinstance(json.loads(line), dict) for line in release.kubectl("logs", "corelog-0").splitlines())
    passed("the node's container has no Kubernetes token, and logs only JSON")


def test_upgrade(release, loadgen):
    before = release.processes(0, 1, 2)
    command = [loadgen, "run", *release.login, "--rate=100", "--warmup=1s", f"--duration={TIMEOUT_S}s",
               "--timeout=90s", f"--json={release.folder}/load.json", "--quiet"]
    with release.writing(), Broker(command, release.folder / "loadgen.log") as load:
        wait("loadgen has created its topic", lambda: "loadgen" in release.corelog("topic list"))
        release.upgrade(new_setting())
        release.await_rollout()
        time.sleep(10)
        load.check_running()
        load.process.send_signal(signal.SIGINT)
        load.process.wait(TIMEOUT_S)
    print(load.printed())
    # A run that has failed exits with status 1, also after the signal.
    assert load.process.returncode == 130
    assert not set(before) & set(release.processes(0, 1, 2))
    passed("a healthy upgrade replaces all pods under loadgen, without an error")

    before = release.processes(0, 1)
    with release.writing():
        release.helm("upgrade", "corelog", CHART, "--values=values.yaml", "--set=config.memory=plenty")
        wait("the first pod crashes", lambda: "plenty" in release.kubectl("logs", "corelog-2"))
        release.helm("rollback", "corelog")
        release.await_rollout()
    assert release.processes(0, 1) == before
    passed("a setting that crashes the first pod is rolled back, and no other pod restarts")


def test_pending(release):
    with release.writing():
        release.kubectl("delete", "pvc/data-corelog-0", "pvc/corelog-journal-corelog-0", "pod/corelog-0")
        release.await_pending(0)
        before = release.processes(1, 2)
        release.expect_refusal(new_setting(), "corelog-0 is not in sync", "safety.allowUnhealthy")
        release.upgrade({"metrics": {"dashboard": {"enabled": True}}})
        release.upgrade(new_setting() | {"updateStrategy": "OnDelete"})
        release.kubectl("delete", "pod/corelog-0")
        release.provide_volumes(0)
        release.await_ready(0)
        assert release.processes(1, 2) == before
        release.upgrade({"updateStrategy": "RollingUpdate"})
        release.await_rollout()
    passed("with a pending pod, a restart is refused, and OnDelete repairs that pod; no write is interrupted")

    with held(release, 0):
        release.kubectl("delete", "pod/corelog-0")
        before = release.processes(1)
        release.upgrade(new_setting() | {"safety": {"allowUnhealthy": True}})
        wait("the second pod is replaced", lambda: release.processes(1) != before)
    release.await_rollout()
    release.upgrade({"safety": {"allowUnhealthy": False}})
    passed("allowUnhealthy overrides both checks")


def test_failure(release):
    for restarting, failing, spared in ((2, 0, 1), (2, 1, 0), (1, 2, 0)):
        before = release.processes(spared)
        # Two pods are down for a moment, so writes wait.
        with release.writing(max_delay_s=TIMEOUT_S):
            with contextlib.ExitStack() as failed:
                with held(release, restarting):
                    release.upgrade(new_setting())
                    release.await_pending(restarting)
                    failed.enter_context(held(release, failing))
                    release.kubectl("delete", f"pod/corelog-{failing}", "--now")
                url = f"https://corelog-{restarting}.{release.domain}:9644/ready?in-sync=1"
                wait("the restarted node is in sync", lambda: curl("--insecure", "--max-time", 3, "--head", url))
                release.await_event(restarting, f"corelog-{failing} is not in sync")
                time.sleep(15)
                assert release.processes(spared) == before
            release.await_rollout()
        assert release.processes(spared) != before
        passed(f"pod {failing} fails while pod {restarting} restarts; the rollout halts until the repair")


def test_degraded(release):
    with release.writing():
        before = release.processes(0, 1)
        with held(release, 2):
            release.upgrade(new_setting())
            release.await_pending(2)
            release.corelog("node drain 0 --leave-isr --yes")
        release.await_event(2, "safety.allowDegraded")
        release.expect_refusal(new_setting(), "corelog-0", "safety.allowDegraded")
        assert release.processes(0, 1) == before
        release.upgrade({"safety": {"allowDegraded": True}})
        release.await_rollout()
    passed("a degraded broker halts a rollout with a reason, and allowDegraded completes it")
    release.corelog("node undrain 0")
    release.upgrade({"safety": {"allowDegraded": False}})
    release.await_rollout()


def test_scaling(release):
    before = release.processes(0, 1, 2)
    release.upgrade(with_nodes(4))
    release.await_pending(3)
    release.upgrade(with_nodes(3))
    passed("a pod that has never joined can be removed")
    release.provide_volumes(3)
    release.upgrade(with_nodes(4))
    release.await_rollout()
    assert release.processes(0, 1, 2) == before
    passed("a further broker with an external address restarts no other")

    release.upgrade(with_nodes(3) | {"safety": {"allowRemoval": True}})
    release.expect_refusal(new_setting(), "corelog-3 does not exist", "decommission 3")
    release.upgrade(with_nodes(4) | {"safety": {"allowRemoval": False}})
    release.await_rollout()
    passed("no pod restarts while a node that was not decommissioned has no pod")

    release.await_name(3)
    release.corelog("topic create one --partitions 4 --replicas 1")
    with release.writing():
        release.expect_refusal(new_setting(), "(one)", "safety.allowUnreplicated")
        release.expect_refusal(with_nodes(3), "node 3 has", "decommission 3", "safety.allowRemoval")
        overrides = {"safety": {"allowRemoval": True, "allowUnreplicated": True}}
        release.write_values(merged(release.values, with_nodes(3) | new_setting() | overrides))
        release.shell(documented("preflight.yaml"))
        release.corelog("node decommission 3 --yes")
        release.upgrade(with_nodes(3))
        wait("pod 3 is removed", lambda: 3 not in release.pods())
        release.corelog("cluster health --wait 1m")
    assert release.processes(0, 1, 2) == before
    release.corelog("topic delete one --yes")
    passed("scaling from four nodes to three is refused before a decommission, and succeeds after it")


def test_cold_start(release):
    with release.writing(max_delay_s=TIMEOUT_S):
        with held(release, 0):
            release.kubectl("delete", "pods", "--all", "--now")
            release.await_pending(0)
            wait("pod 2 has started", lambda: release.pods()[2]["status"]["containerStatuses"][0]["started"])
        release.await_rollout()
    passed("the cluster returns after all pods were deleted, and no pod is held outside a rollout")


def test_from_last_release(empty_release):
    release = empty_release

    def claims():
        return [(it["metadata"]["uid"], it["spec"]["volumeName"]) for it in release.get("pvc")["items"]]

    prepare_cluster(release)
    image = {"repository": REPOSITORY, "tag": "released"}
    release.write_values(SMALL | {"image": image, "config": {"shards": 1, "memory": "256MiB"}})
    commit = run(ROOT / "scripts/saved-build.sh", "--commit", tools.LAST_RELEASE).strip()
    run("git", "archive", "--prefix=old/", f"--output={WORK}/chart.tgz", f"{commit}:server/deploy/helm", cwd=ROOT)
    release.helm("install", "corelog", WORK / "chart.tgz", "--values=values.yaml", "--wait")
    before = claims()
    with release.writing():
        release.helm("upgrade", "corelog", CHART, "--reuse-values", "--wait",
                     "--set=image.tag=,sasl.secretName=corelog-users,rack.nodeLabel=topology.kubernetes.io/zone")
    assert claims() == before
    assert "from corelog.version 3" in release.corelog("cluster upgrade --yes")
    release.corelog("topic create logins")
    write_with_password(release, "corelog:9095")
    passed("an installation of the last release upgrades under load, keeps its volumes and records, and gains SASL")
