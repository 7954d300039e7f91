"""A release of the chart in the test's Kubernetes, and a client that writes to it. Files go to the current folder."""

import contextlib
import json
import os
import re
import secrets
import subprocess
import tempfile
import threading
import time
from pathlib import Path

import yaml
from brokers import wait_until
from confluent_kafka import Producer

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "server/deploy/helm"
TIMEOUT_S = 600
# The sandbox has one worker node, and enforces no limits.
SMALL = {
    "antiAffinity": "preferred",
    "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}},
    # A busy test machine must not degrade a broker.
    "config": {"shards": 1, "memory": "256MiB", "auto.broker.degrade.enable": False},
}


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
        self.folder = Path(tempfile.mkdtemp(dir=".")).resolve()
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
        """Stands in for a storage provisioner."""
        for node in nodes:
            self.volumes[node] = Path(tempfile.mkdtemp(dir=self.folder))
            worker = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
            self.kubectl("create", "--validate=false", "--filename=-", input=json.dumps({
                "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"generateName": "volume-"},
                "spec": {"capacity": {"storage": "500Gi"}, "accessModes": ["ReadWriteOnce"],
                         "claimRef": {"namespace": self.namespace, "name": f"data-corelog-{node}"},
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
        producer = Producer({
            "bootstrap.servers": f"{self.domain}:9092", "security.protocol": "SSL", "enable.idempotence": True,
            "ssl.ca.location": str(self.folder / "certs/ca.pem"), "ssl.key.location": key,
            "ssl.certificate.location": key, "message.timeout.ms": 1000 * TIMEOUT_S, "log_level": 0})
        reports = []
        is_done = threading.Event()

        def report(error, record):
            reports.append((error, record.latency(), time.strftime("%T", time.gmtime())))

        def write():
            number = 0
            while not is_done.is_set():
                producer.produce(topic, str(number), partition=number % 6, on_delivery=report)
                producer.poll(0)
                number += 1
                time.sleep(0.1)

        writer = threading.Thread(target=write)
        writer.start()
        try:
            wait("the first records are acknowledged", lambda: len(reports) > 6)
            yield
        finally:
            is_done.set()
            writer.join()
        assert producer.flush(TIMEOUT_S) == 0
        assert not [error for error, _, _ in reports if error], reports
        delay, end = max(it[1:] for it in reports)
        print(f"      {len(reports)} records, of which the slowest took {delay:.1f} s, until {end} UTC")
        assert delay <= max_delay_s
        read = wait("the topic is read", lambda: self.corelog(f"topic consume {topic}"))
        assert sorted(map(int, read.split())) == list(range(len(reports)))
