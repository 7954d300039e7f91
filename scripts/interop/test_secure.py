"""Three nodes with TLS: Kafka's tools with a client certificate, the five clients over SASL_SSL, and a TLS scanner.

These checks use Corelog's flags and commands, so --kafka does not apply to them.
"""

import contextlib
import os

import pytest
from brokers import Broker, Cluster, Failure, controller_list, free_port, wait_until
from interop import lab, programs
from interop.lab import has, lines
from interop.test_python_clients import KafkaPython, Librdkafka, check_atomic_offset_commit
from tools import debian, run

HOSTS = {node: f"127.0.9.{node}" for node in (1, 2, 3)}
PASSWORD = "Secret-of-the-check"
OFFSET_COMMIT = "transactions: atomic offset commit"


@pytest.fixture(scope="module", params=lab.BACKENDS)
def cluster(request, corelog, tmp_path_factory):
    work = tmp_path_factory.mktemp("secure")
    run(corelog, "cert", work, *(f"--node={it}" for it in HOSTS.values()), "--client=admin")
    (work / "users").write_text(f"interop={PASSWORD}\n")
    ports = {name: free_port() for name in ("nodes", "SSL", "SASL_SSL")}
    addresses = lambda name: {node: f"{host}:{ports[name]}" for node, host in HOSTS.items()}
    as_admin = ["--command-config", work / "client-admin.properties"]
    with Cluster(corelog, addresses("SSL"), client_flags=as_admin) as cluster:
        cluster.work = work
        cluster.sasl_address = addresses("SASL_SSL")[1]
        for node, host in HOSTS.items():
            flags = f"""--node-id {node} --controllers {controller_list(addresses("nodes"))} --data-dir {node}
                --listen SSL://{addresses("SSL")[node]} --tls-cert node-{host}.pem --tls-ca ca.pem
                --listen SASL_SSL://{addresses("SASL_SSL")[node]} --scram-users users
                --memory 256MiB --journal 32MiB --http off --network-cores none
                --set sasl.enabled.mechanisms=SCRAM-SHA-512 --set default.replication.factor=3
                --set group.initial.rebalance.delay.ms=0"""
            environment = os.environ | request.param
            cluster.start(node, Broker([corelog, *flags.split()], work / f"{node}.log", cwd=work, env=environment))
        for broker in cluster.nodes.values():
            broker.wait_until_started()
        yield cluster


def test_tools_and_kcat_with_a_client_certificate(cluster, cleanup, tmp_path):
    tools = cleanup.enter_context(contextlib.closing(lab.Tools(tmp_path, cluster.addresses[1])))
    tools.topics("--create --topic secure", *cluster.client_flags)
    status = wait_until("a healthy cluster", lambda: cluster.run("cluster status", [1]), 60, ignoring=Failure)
    assert cluster.addresses[3] in status
    own = cluster.work / "client-admin.pem"
    tls = ["-Xsecurity.protocol=ssl", f"-Xssl.ca.location={cluster.work}/ca.pem"]
    tls += [f"-Xssl.certificate.location={own}", f"-Xssl.key.location={own}"]
    tools.kcat("-P -t secure", *tls, input=lines(range(200_000)))
    assert list(map(int, tools.read("secure", *tls).split())) == list(range(200_000))
    event = '"api":"CreateTopics".*"secure".*"principal":"User:CN=admin"'
    wait_until("the audit event", lambda: any(has(event, it.printed()) for it in cluster.nodes.values()), 60)


def test_sslscan_finds_no_weak_protocol_or_cipher(cluster):
    debian("sslscan:sslscan")
    report = run("sslscan", "--no-colour", cluster.sasl_address)
    assert has("TLSv1.3 +enabled", report)
    assert has("TLSv1.2 +enabled", report)
    assert not has(r"(SSLv.|TLSv1.[01]) +enabled|Compression enabled|Insecure session reneg|\d vulnerable", report)
    ciphers = [it for it in report.splitlines() if it.startswith(("Preferred", "Accepted"))]
    assert ciphers
    assert [it for it in ciphers if not has(r" (TLS_|ECDHE-)\S*(GCM|CHACHA20)", it)] == []


@pytest.mark.parametrize("program", ["java", "kafkajs", "franz-go"])
def test_atomic_offset_commit_over_sasl_ssl(cluster, program):
    name = OFFSET_COMMIT if program == "kafkajs" else f"{OFFSET_COMMIT}, group classic"
    login = {"INTEROP_CA": str(cluster.work / "ca.pem"), "INTEROP_PASSWORD": PASSWORD}
    programs.require_pass(programs.run(program, cluster.sasl_address, INTEROP_ONLY=f"{name}$", **login), name, [name])


@pytest.mark.parametrize("kind", [Librdkafka, KafkaPython])
def test_atomic_offset_commit_from_python_over_sasl_ssl(cluster, cleanup, kind):
    check_atomic_offset_commit(kind(cleanup, cluster.sasl_address, (str(cluster.work / "ca.pem"), PASSWORD)), "classic")
