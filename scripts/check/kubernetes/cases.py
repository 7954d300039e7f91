"""The cases of kubernetes.sh, which runs this file in its sandbox. Arguments: [CASE...]"""

import contextlib
import json
import os
import secrets
import signal
import sys
import time
import traceback
from pathlib import Path

import yaml
from brokers import Broker
from confluent_kafka import KafkaException, Producer
from release import CHART, SMALL, TIMEOUT_S, Release, documented, merged, run, wait

# Keeps a new pod from starting while its volume has the file `hold`.
HOLD = {"name": "hold", "command": ["sh", "-c", "trap exit TERM; while [ -e /data/hold ]; do sleep 1; done"],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}]}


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


def prepare_cluster(release):
    release.shell(documented("corelog cert").replace('.cluster.local"', '.cluster.local,worker"'))
    release.kubectl("label", "namespace", release.namespace, "pod-security.kubernetes.io/enforce=restricted")
    release.provide_volumes(0, 1, 2)


def install_cluster(release):
    prepare_cluster(release)
    release.values = merged(yaml.safe_load(documented("className")), SMALL)
    release.values |= with_nodes(3) | {"pinnedCores": False, "initContainers": [HOLD]}
    release.write_values(release.values)
    # As Argo CD does before the installation.
    release.shell(documented("preflight.yaml"))
    assert "The cluster is healthy" in release.shell(documented("cluster status"))
    passed("the documented commands install a secure cluster, under the restricted pod policy")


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


def development(release):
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


def access(release):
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
    Path("ca.pem").write_text(secret(endpoint["tlsConfig"]["ca"]["secret"]))
    token = secret(endpoint["authorization"]["credentials"])
    url = f"{endpoint['scheme']}://{endpoint['tlsConfig']['serverName']}:9644"
    for pod in release.pods().values():
        flags = ["--cacert", "ca.pem", "--connect-to", f"::{pod['status']['podIP']}:"]
        assert 'rack="zone-a"' in curl(*flags, "--oauth2-bearer", token, url + endpoint["path"])
        assert all("401" in curl(*flags, url + path, fails=True) for path in ("/metrics", "/preflight?restart"))
    assert release.corelog("cluster status").count("zone-a") == 3
    passed("each pod reports its zone as its rack, and the PodMonitor's settings read the metrics")

    assert "No such file" in release.kubectl("exec", "corelog-0", "--", "ls", "/var/run/secrets", fails=True)
    assert all(isinstance(json.loads(line), dict) for line in release.kubectl("logs", "corelog-0").splitlines())
    passed("the node's container has no Kubernetes token, and logs only JSON")


def upgrade(release):
    before = release.processes(0, 1, 2)
    command = [os.environ["LOADGEN"], "run", *release.login, "--rate=100", "--warmup=1s", f"--duration={TIMEOUT_S}s",
               "--timeout=90s", "--json=load.json", "--quiet"]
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


def pending(release):
    with release.writing():
        release.kubectl("delete", "pvc/data-corelog-0", "pod/corelog-0")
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


def failure(release):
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


def degraded(release):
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


def scaling(release):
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


def cold_start(release):
    with release.writing(max_delay_s=TIMEOUT_S):
        with held(release, 0):
            release.kubectl("delete", "pods", "--all", "--now")
            release.await_pending(0)
            wait("pod 2 has started", lambda: release.pods()[2]["status"]["containerStatuses"][0]["started"])
        release.await_rollout()
    passed("the cluster returns after all pods were deleted, and no pod is held outside a rollout")


def from_0_1_0(release):
    def claims():
        return [(it["metadata"]["uid"], it["spec"]["volumeName"]) for it in release.get("pvc")["items"]]

    prepare_cluster(release)
    image = {"repository": "registry.example.org/corelog", "tag": "released"}
    release.write_values(SMALL | {"image": image, "config": {"shards": 1, "memory": "256MiB"}})
    release.helm("install", "corelog", Path("chart-0.1.0").resolve(), "--values=values.yaml", "--wait")
    before = claims()
    with release.writing():
        release.helm("upgrade", "corelog", CHART, "--reuse-values", "--wait",
                     "--set=image.tag=,sasl.secretName=corelog-users,rack.nodeLabel=topology.kubernetes.io/zone")
    assert claims() == before
    assert "from corelog.version 1" in release.corelog("cluster upgrade --yes")
    release.corelog("topic create logins")
    write_with_password(release, "corelog:9095")
    passed("an installation of 0.1.0 upgrades under load, keeps its volumes and records, and gains SASL")


CASES = {"development": development, "access": access, "upgrade": upgrade, "pending": pending, "failure": failure,
         "degraded": degraded, "scaling": scaling, "cold-start": cold_start, "from-0.1.0": from_0_1_0}


def main():
    sys.stdout.reconfigure(line_buffering=True)
    selected = sys.argv[1:] or list(CASES)
    if unknown := set(selected) - set(CASES):
        sys.exit(f"unknown case {', '.join(unknown)}; expected one of: {', '.join(CASES)}")
    failed = []
    release = None
    is_reusable = False
    for name in selected:
        print(name)
        case = CASES[name]
        uses_cluster = case not in (development, from_0_1_0)
        try:
            if not (uses_cluster and is_reusable):
                if release:
                    release.delete()
                release = Release("default" if case is development else "streaming")
                if uses_cluster:
                    install_cluster(release)
            case(release)
            is_reusable = uses_cluster
        except Exception:
            failed.append(name)
            is_reusable = False
            print(traceback.format_exc(), release.describe())
    print(f"kubernetes: FAILED: {', '.join(failed)}" if failed else "kubernetes: passed")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
