"""Many connections at once must not disturb the quorum of three nodes.

Each case has its own network namespace, whose TCP counters show the connection attempts and the overflows of the accept
queues. --count sets the shards of each node in `links`, and the number of clients in `clients`.
"""

import contextlib
import json
import os
import re
import secrets
import socket
import ssl
import struct
import subprocess
import time
import urllib.request
from pathlib import Path

import pytest
from brokers import UNHEALTHY, Broker, Cluster, Failure, controller_list, wait_until

pytestmark = [pytest.mark.nightly, pytest.mark.root, pytest.mark.measuring, pytest.mark.usefixtures("isolated")]

NODES = (1, 2, 3)
MAX_LINKS_PER_SHARD_AND_PEER = 4
QUORUM_LINKS_PER_PEER = 3
MAX_ATTEMPTS_PER_LINK = 2
API_VERSIONS = struct.pack(">ihhih", 10, 18, 0, 1, -1)


def port(node, offset=0):
    """Returns a node's port for clients (offset 0), other nodes (1), HTTP (2) or TLS clients (3)."""
    return 9000 + 10 * node + offset


def tcp_counter(name):
    lines = [line.split() for file in ("snmp", "netstat") for line in Path("/proc/net", file).read_text().splitlines()]
    tables = zip(lines[::2], lines[1::2], strict=True)
    return next(int(values[names.index(name)]) for names, values in tables if name in names)


def incoming_links(node):
    sockets = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return sum(local.endswith(f":{port(node, 1):04X}") and state == "01" for _, local, _, state, *_ in sockets)


class StormCluster(Cluster):
    def __init__(self, binary, directory, shards, flags):
        super().__init__(binary, {node: f"127.0.0.1:{port(node)}" for node in NODES})
        cpus = sorted(os.sched_getaffinity(0))
        secret = directory / "secret"
        secret.touch(0o600)
        secret.write_text(secrets.token_hex(32))
        for node in NODES:
            command = [binary, "--node-id", node, "--data-dir", directory / str(node), "--cluster-secret", secret]
            command += ["--listen", self.addresses[node], "--http", f"127.0.0.1:{port(node, 2)}"]
            command += ["--controllers", controller_list({it: f"127.0.0.1:{port(it, 1)}" for it in NODES})]
            command += ["--cores", ",".join(str(cpus[shard % len(cpus)]) for shard in range(shards))]
            command += ["--memory", f"{max(2048, 64 * shards)}MiB", "--journal", f"{16 * shards}MiB", *flags(node)]
            self.start(node, Broker(command, directory / f"{node}.log"))

    def wait_until_started(self):
        for broker in self.nodes.values():
            broker.wait_until_started()

    def status(self):
        return json.loads(self.run("cluster status --json", statuses=(0, UNHEALTHY)))

    def wait_until_healthy(self):
        wait_until("a healthy cluster", lambda: self.status()["healthy"], interval_s=1, ignoring=Failure)

    def total(self, metric):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        pages = (opener.open(f"http://127.0.0.1:{port(node, 2)}/metrics").read().decode() for node in NODES)
        return sum(float(re.search(rf"^{metric} (\S+)", page, re.M)[1]) for page in pages)

    def controller(self):
        """Returns the active controller and its Raft term."""
        status = self.status()
        return status["controller"], status["controller_epoch"]


def test_links(corelog, tmp_path, count):
    """With a cluster secret and many shards on this machine's CPUs, topics are created, and a node is restarted."""
    shards = count or 40
    with StormCluster(corelog, tmp_path, shards, lambda _: []) as cluster:
        cluster.wait_until_started()
        cluster.wait_until_healthy()
        controller = cluster.controller()
        for topic in ("first", "second"):
            cluster.run(f"topic create {topic} --partitions {15 * shards} --replicas 3")
        cluster.wait_until_healthy()
        links = max(map(incoming_links, NODES))
        limit = 2 * (MAX_LINKS_PER_SHARD_AND_PEER * shards + QUORUM_LINKS_PER_PEER)
        assert 2 * shards <= links <= limit, f"{links} links into a node, of at most {limit}"
        victim = next(node for node in NODES if node != controller[0])
        cluster.kill(victim)
        # The failover opens new links between the other nodes.
        time.sleep(5)
        before = tcp_counter("ActiveOpens")
        cluster.start(victim).wait_until_started()
        cluster.run("cluster health --wait 2m")
        cluster.run("cluster elect")
        cluster.wait_until_healthy()
        attempts = tcp_counter("ActiveOpens") - before
        limit = MAX_ATTEMPTS_PER_LINK * 2 * links
        assert attempts <= limit, f"{attempts} connection attempts since the restart, of at most {limit}"
        assert tcp_counter("ListenOverflows") == 0, "an accept queue has overflowed"
        assert cluster.controller() == controller, "there was an election"


class TlsClient:
    """A client whose first message is ready in advance, so that thousands can send theirs at once."""

    def __init__(self, context, number):
        self.address = "127.0.0.1", port(NODES[number % len(NODES)], 3)
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        self.tls = context.wrap_bio(self.incoming, self.outgoing, server_hostname="127.0.0.1")
        with contextlib.suppress(ssl.SSLWantReadError):
            self.tls.do_handshake()

    def connect(self, stack):
        self.socket = stack.enter_context(socket.create_connection(self.address, timeout=30))
        self.socket.sendall(self.outgoing.read())
        return self

    def complete(self, step):
        while True:
            with contextlib.suppress(ssl.SSLWantReadError):
                return step()
            self.socket.sendall(self.outgoing.read())
            if not (received := self.socket.recv(1 << 14)):
                raise ConnectionResetError
            self.incoming.write(received)

    def is_served(self):
        try:
            self.complete(self.tls.do_handshake)
            self.tls.write(API_VERSIONS)
            return bool(self.complete(self.tls.read))
        except OSError:
            return False


def connect_all(context, clients):
    """Begins every TLS handshake before it completes the first. Returns the number of clients that were served."""
    everyone = [TlsClient(context, number) for number in range(clients)]
    with contextlib.ExitStack() as stack:
        for client in everyone:
            client.connect(stack)
        # This single thread may be too slow for the brokers' timeout. Real clients then try again.
        late = [number for number, client in enumerate(everyone) if not client.is_served()]
        return clients - sum(not TlsClient(context, number).connect(stack).is_served() for number in late)


def test_clients(corelog, tmp_path, cleanup, count):
    """Thousands of TLS clients connect at once, three times."""
    clients = count or 5000
    subprocess.run([corelog, "cert", tmp_path, "--node", "127.0.0.1"], check=True, capture_output=True)
    certificate = tmp_path / "node-127.0.0.1.pem"
    context = ssl.create_default_context(cafile=tmp_path / "ca.pem")
    flags = lambda node: ["--listen", f"SSL://127.0.0.1:{port(node, 3)}", "--tls-cert", certificate]
    with StormCluster(corelog, tmp_path, 2, flags) as cluster:
        cluster.wait_until_started()
        cluster.run("topic create busy --partitions 12 --replicas 3")
        cluster.wait_until_healthy()
        controller = cluster.controller()
        overflows = tcp_counter("ListenOverflows")
        # Only a partition with appends can lose an ISR member for being slow.
        source = subprocess.Popen("while echo record; do sleep 0.02; done", shell=True, stdout=subprocess.PIPE)
        producer = subprocess.Popen(cluster.command("topic produce busy"), stdin=source.stdout)
        cleanup.callback(producer.kill)
        try:
            for _ in range(3):
                began = time.monotonic()
                assert connect_all(context, clients) == clients
                print(f"{clients} clients served in {time.monotonic() - began:.1f} s")
        finally:
            source.kill()
        assert producer.wait(60) == 0, "the producer has failed"
        assert tcp_counter("ListenOverflows") == overflows, "an accept queue has overflowed"
        assert cluster.total("corelog_isr_shrinks_total") == 0, "an ISR has shrunk"
        assert cluster.controller() == controller, "there was an election"
