"""The clusters of the checks of mirrors, and the `corelog mirror` commands.

A cluster has a plaintext listener for the applications, and a SASL_SSL listener for the mirror of another cluster.
"""

import contextlib
import json
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from brokers import TIMEOUT_S, UNHEALTHY, Broker, Cluster, controller_list, free_port, wait_until
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic
from kafka_server import kafka_command

EVERYTHING = "--topics .* --groups .*"
PASSWORD = "secret-of-the-mirror"
SETTINGS = [
    "group.initial.rebalance.delay.ms=0",
    "offsets.topic.num.partitions=3",
    "transaction.state.log.num.partitions=3",
    "log.retention.check.interval.ms=500",
    "log.cleaner.backoff.ms=500",
    "auto.create.topics.enable=false",
    "sasl.enabled.mechanisms=SCRAM-SHA-512",
]


def wait(description: str, condition: Callable[[], object]) -> Any:
    return wait_until(description, condition, TIMEOUT_S, interval_s=0.3, ignoring=KafkaException)


class Lab(contextlib.ExitStack):
    """The directory, the certificates and the processes of one case. Leaving the `with` block kills the processes."""

    def __init__(self, binary: str, work: Path) -> None:
        super().__init__()
        self.binary = binary
        self.work = work
        self.clusters: list[LabCluster] = []
        self.began = time.monotonic()
        subprocess.run([binary, "cert", work / "tls", "--node", "127.0.0.1"], check=True, capture_output=True)
        self.ca = work / "tls/ca.pem"
        self.certificate = work / "tls/node-127.0.0.1.pem"

    def say(self, text: str) -> None:
        print(f"  {time.monotonic() - self.began:4.0f} s  {text}")

    def start(self, name: str, command: Sequence[object], **options: Any) -> Broker:
        """Starts a process. Its output is appended to NAME.log."""
        return self.enter_context(Broker(command, self.work / f"{name}.log", **options))


@pytest.fixture(name="lab")
def lab_fixture(corelog: str, tmp_path: Path) -> Iterator[Lab]:
    with Lab(corelog, tmp_path) as lab:
        yield lab
        for cluster in lab.clusters:
            cluster.check_running()


class Proxy:
    """An address whose destination can be switched, as that of a load balancer. Counts the bytes of the responses."""

    def __init__(self, lab: Lab, destination: int | None = None) -> None:
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        self.destination = destination
        self.response_bytes = 0
        self.sockets: list[socket.socket] = []
        self.lock = threading.Lock()
        self.listener = socket.create_server(("127.0.0.1", self.port))
        lab.callback(self.listener.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=self.accept, daemon=True).start()

    def switch(self, destination: int | None) -> None:
        """Closes all connections. New ones go to the port `destination`; with None, they are closed at once."""
        with self.lock:
            self.destination = destination
            self.shut_down(self.sockets)
            self.sockets = []

    @staticmethod
    def shut_down(sockets: Iterable[socket.socket]) -> None:
        for connection in sockets:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def accept(self) -> None:
        with contextlib.suppress(OSError), self.listener:
            while True:
                self.connect(self.listener.accept()[0])

    def connect(self, client: socket.socket) -> None:
        with self.lock:
            server = socket.socket()
            if self.destination is None or server.connect_ex(("127.0.0.1", self.destination)) != 0:
                server.close()
                client.close()
                return
            self.sockets += [client, server]
        for arguments in [(client, server, False), (server, client, True)]:
            threading.Thread(target=self.forward, args=arguments, daemon=True).start()

    def forward(self, sender: socket.socket, receiver: socket.socket, is_response: bool) -> None:
        with contextlib.suppress(OSError):
            while data := sender.recv(1 << 16):
                with self.lock:
                    self.response_bytes += len(data) if is_response else 0
                receiver.sendall(data)
        self.shut_down([sender, receiver])
        sender.close()


class LabCluster(Cluster):
    """The common part of Kafka and Corelog. `nodes`, `ports` and `secure_ports` are indexed by node id."""

    def __init__(self, lab: Lab, name: str, size: int) -> None:
        self.lab = lab
        # The TLS and SASL settings of the librdkafka clients.
        self.login: dict[str, str] = {}
        self.ports = {node: free_port() for node in range(1, size + 1)}
        self.secure_ports = {node: free_port() for node in self.ports}
        addresses = {node: f"127.0.0.1:{port}" for node, port in self.ports.items()}
        command_log = lab.work / "commands.log"
        super().__init__(lab.binary, addresses, name=name, command_log=command_log, timeout=TIMEOUT_S + 60)
        self.address = self.bootstrap()
        self.secure_address = ",".join(f"127.0.0.1:{port}" for port in self.secure_ports.values())
        lab.clusters.append(lab.enter_context(self))

    def settings(self, **more: object) -> dict[str, Any]:
        """Returns the settings of a librdkafka client. An underscore in a name stands for a dot."""
        # The clients would log every lost connection.
        settings = {"bootstrap.servers": self.address, "log_level": 2, "reconnect.backoff.max.ms": 500}
        return settings | self.login | {name.replace("_", "."): value for name, value in more.items()}

    def admin(self, request: Callable[[AdminClient], Mapping[Any, Any]]) -> Any:
        """Returns the result of the only future that `request` gets from a new admin client."""
        client = AdminClient(self.settings())
        (future,) = request(client).values()
        return future.result(TIMEOUT_S)

    def attempt(
        self, words: str, through: Sequence[int] | None = None, input: str | None = None
    ) -> subprocess.CompletedProcess[str]:
        self.check_running()
        return super().attempt(words, through, input)

    def partitions(self, topic: str) -> dict[int, Any]:
        return AdminClient(self.settings()).list_topics(topic, timeout=10).topics[topic].partitions

    def create(
        self, topic: str, partitions: int = 1, configs: Mapping[str, object] | None = None, replicas: Sequence[int] = ()
    ) -> None:
        """Creates a topic and waits for its leaders. `replicas` places a single partition on these nodes."""
        placement: dict[str, Any] = {"replica_assignment": [replicas]} if replicas else {}
        texts = {name: str(value) for name, value in (configs or {}).items()}
        self.admin(lambda it: it.create_topics([NewTopic(topic, partitions, config=texts, **placement)]))
        has_leaders = lambda: sum(it.leader >= 0 for it in self.partitions(topic).values()) == partitions
        wait(f"the leaders of {topic}", has_leaders)

    def kill(self, node: int = 1) -> None:
        super().kill(node)

    def await_ready(self, node: int) -> None:
        """Waits for a node of Corelog, and for its cluster."""
        self.nodes[node].wait_until_started()
        wait(f"a healthy cluster {self.name}", lambda: self.attempt("cluster status").returncode == 0)

    def restart(self, node: int = 1) -> None:
        self.start(node)
        self.await_ready(node)

    def crash(self, node: int = 1) -> None:
        self.kill(node)
        self.restart(node)
        self.lab.say(f"killed and restarted node {node} of {self.name}")


class Kafka(LabCluster):
    """Apache Kafka. Node 1 is the only controller. Each of `proxies` is the advertised address of a further listener.

    The applications are not super users, so a fence rejects them. The constructor does not wait for the nodes.
    """

    def __init__(
        self,
        lab: Lab,
        size: int = 1,
        proxies: Iterable[Proxy] = (),
        jars: Path | None = None,
        settings: Iterable[str] = (),
    ) -> None:
        super().__init__(lab, "kafka", size)
        self.controller_port = free_port()
        for node, port in self.ports.items():
            ports = {"PLAINTEXT": port, "SASL_SSL": self.secure_ports[node]}
            ports |= {"CONTROLLER": self.controller_port} if node == 1 else {}
            advertised = dict(ports)
            for number, proxy in enumerate(proxies):
                ports[f"PROXY{number}"] = free_port()
                proxy.switch(ports[f"PROXY{number}"])
                advertised[f"PROXY{number}"] = proxy.port
            listeners = lambda ports: ",".join(f"{name}://127.0.0.1:{port}" for name, port in ports.items())
            protocols = {name: "PLAINTEXT" for name in [*ports, "CONTROLLER"]} | {"SASL_SSL": "SASL_SSL"}
            own = [
                f"node.id={node}",
                "process.roles=broker,controller" if node == 1 else "process.roles=broker",
                f"listeners={listeners(ports)}",
                f"advertised.listeners={listeners(advertised)}",
                "listener.security.protocol.map=" + ",".join(map(":".join, protocols.items())),
                "listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config="
                "org.apache.kafka.common.security.scram.ScramLoginModule required;",
                "ssl.keystore.type=PEM",
                f"ssl.keystore.location={lab.certificate}",
                "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
                "allow.everyone.if.no.acl.found=true",
                # A killed broker can register again only after its session has expired.
                "broker.session.timeout.ms=6000",
                "broker.heartbeat.interval.ms=500",
                "log.initial.task.delay.ms=500",
                "transaction.abort.timed.out.transaction.cleanup.interval.ms=1000",
                *SETTINGS,
                *settings,
            ]
            data = lab.work / f"kafka-{node}"
            command = kafka_command(data, port, own, controller_port=self.controller_port, jars=jars)
            self.start(node, Broker(command, lab.work / f"kafka-{node}.log"))

    def await_ready(self, node: int) -> None:
        self.nodes[node].wait_until_listening(self.ports[node])
        has_node = lambda: node in AdminClient(self.settings()).list_topics(timeout=5).brokers
        self.nodes[node].wait_until(f"the start of Kafka's node {node}", has_node, TIMEOUT_S, 0.3, KafkaException)

    def prepare(self) -> None:
        """Waits for the nodes, and creates the mirror's user. Every resource then has an ACL."""
        for node in self.nodes:
            self.await_ready(node)
        self.run("acl set --user ANONYMOUS --operation all --cluster --topic * --group * --transactional-id *")
        self.run("acl set --user mirror --operation read,describe-configs --topic *")
        self.run("acl set --user mirror --operation describe --cluster --group *")
        self.run("user set mirror --mechanism SCRAM-SHA-512 --password-file -", input=PASSWORD)
        self.lab.say("Kafka has started")

    def fence(self, *topics: str) -> None:
        self.run("acl set --deny --user * --operation write " + " ".join(f"--topic {topic}" for topic in topics))


class Corelog(LabCluster):
    """Corelog, with a replica of each partition on every node.

    Node 1 advertises `proxy` for SASL_SSL, and `plaintext_proxy` for PLAINTEXT.
    """

    def __init__(
        self,
        lab: Lab,
        size: int = 3,
        name: str = "corelog",
        proxy: Proxy | None = None,
        plaintext_proxy: Proxy | None = None,
        memory: str = "512MiB",
    ) -> None:
        super().__init__(lab, name, size)
        self.mirror_dir = lab.work / f"{name}-mirrors"
        self.mirror_dir.mkdir()
        users = lab.work / "users"
        users.write_text(f"mirror={PASSWORD}\n")
        secret = lab.work / "cluster-secret"
        secret.write_text(PASSWORD * 2)
        controllers = controller_list({node: f"127.0.0.1:{free_port()}" for node in self.ports})
        settings = [*SETTINGS, f"default.replication.factor={size}", f"min.insync.replicas={size // 2 + 1}"]
        for node, port in self.ports.items():
            command: list[object] = [lab.binary, "--data-dir", lab.work / f"{name}-{node}"]
            command += ["--mirror-dir", self.mirror_dir]
            command += ["--http=off", f"--memory={memory}", "--journal=64MiB", "--shards=2", "--audit-log=off"]
            command += [f"--listen=PLAINTEXT://127.0.0.1:{port}", "--scram-users", users]
            command += [f"--listen=SASL_SSL://127.0.0.1:{self.secure_ports[node]}", "--tls-cert", lab.certificate]
            command += [f"--set={setting}" for setting in settings]
            if size > 1:
                command += ["--node-id", node, "--controllers", controllers, "--cluster-secret", secret]
            if proxy and node == 1:
                proxy.switch(self.secure_ports[node])
                command += [f"--advertise=SASL_SSL://{proxy.address}"]
            if plaintext_proxy and node == 1:
                plaintext_proxy.switch(port)
                command += [f"--advertise=PLAINTEXT://{plaintext_proxy.address}"]
            self.start(node, Broker(command, lab.work / f"{name}-{node}.log"))
        for node in self.nodes:
            self.await_ready(node)

    def fence(self, *topics: str) -> None:
        for topic in topics:
            self.run(f"topic alter {topic} --config read.only=true --yes")


def start_clusters(lab: Lab, target_size: int = 3, **kafka_options: Any) -> tuple[Kafka, Corelog]:
    source = Kafka(lab, **kafka_options)
    target = Corelog(lab, target_size)
    source.prepare()
    return source, target


class Mirror:
    """A mirror on the cluster `target`. The constructor creates it with the `flags` of `corelog mirror create`.

    By default, a mirror has the name of its source.
    """

    def __init__(self, source: LabCluster, target: Corelog, flags: str, name: str | None = None) -> None:
        self.name = name or source.name
        self.target = target
        (target.mirror_dir / f"{self.name}.properties").write_text(
            f"bootstrap.servers={source.secure_address}\n"
            "security.protocol=SASL_SSL\n"
            "sasl.mechanism=SCRAM-SHA-512\n"
            f'sasl.jaas.config=ScramLoginModule required username="mirror" password="{PASSWORD}";\n'
            "ssl.truststore.type=PEM\n"
            f"ssl.truststore.location={source.lab.ca}\n"
        )
        self.run("create", flags)
        if "--dry-run" not in flags:
            target.lab.say(f"created the mirror {self.name}")

    def run(self, command: str, flags: str = "", statuses: Sequence[int] = (0,)) -> str:
        return self.target.run(f"mirror {command} {self.name} {flags}", statuses=statuses)

    def status(self) -> dict[str, Any]:
        return json.loads(self.run("status", "--json", (0, UNHEALTHY)))

    def partitions(self, topic: str) -> list[dict[str, Any]]:
        """Returns the status of each partition of a topic."""
        return [part for it in self.status()["topic_details"] if it["name"] == topic for part in it["partitions"]]

    def sync(self) -> None:
        self.run("sync", f"--timeout {TIMEOUT_S}s")

    def verify(self, topics: Sequence[str]) -> None:
        """Requires that `verify` finds no difference, and compares some offsets of exactly these topics."""
        report = json.loads(self.run("verify", "--json"))
        compared = {it["topic"] for it in report["partitions"] if it["compared"]["end"] > it["compared"]["start"]}
        assert compared == set(topics), f"`verify` has compared {sorted(compared)}, expected {topics}"

    def promote(self) -> None:
        self.run("promote", "--yes --no-wait")
        self.await_writable()

    def await_writable(self) -> None:
        def is_writable() -> bool:
            status = self.status()
            assert not status["some_stopped"], f"partitions have stopped: {status['some_stopped']}"
            if not status["is_finished"] or sum(status["partitions"].values()) != status["partitions"]["writable"]:
                raise Pending(status["partitions"], status["promotion_wait"], status["problems"])
            return True

        wait_until("the end of the promotion", is_writable, TIMEOUT_S, interval_s=0.5, ignoring=Pending)
        self.target.lab.say("the copies are writable")


class Pending(Exception):
    """The reason for a wait, which its timeout reports."""
