"""One node or three of Corelog or Kafka: their processes, and the requests that the runs need."""

import contextlib
import os
import re
import shutil
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import tools
import wire
from brokers import Broker, Cluster, Failure, controller_list, free_port, wait_until
from kafka_server import kafka_command

from . import counters
from .disks import Disk
from .options import Options

# The start of the names of the topics that are deleted after a run.
PREFIX = "sustained"
MAX_WAIT_SECONDS = 600
# The flags of Kafka's own kafka-server-start.sh.
KAFKA_JVM_FLAGS = ["-Xms1g", "-Xmx1g", "-server", "-XX:+UseG1GC", "-XX:MaxGCPauseMillis=20",
                   "-XX:InitiatingHeapOccupancyPercent=35", "-XX:+ExplicitGCInvokesConcurrent"]
# By default, both brokers look for expired segments every five minutes.
RETENTION_SETTINGS = {"log.retention.check.interval.ms": 2000}
KAFKA_SETTINGS = {
    # One JVM serves the cases with and without +retention.
    **RETENTION_SETTINGS,
    # By default, the files of a deleted topic stay for a minute.
    "log.segment.delete.delay.ms": 200,
    "log.initial.task.delay.ms": 1000,
    # By default, every new consumer group waits for three seconds.
    "group.initial.rebalance.delay.ms": 0,
}
# Both brokers then look for logs to compact every second.
COMPACTION_SETTINGS = {"log.cleaner.backoff.ms": 1000, "log.retention.check.interval.ms": 1000}


class Node:
    def __init__(self, number: int, name: str, disk: Disk) -> None:
        self.id = number
        self.folder = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=disk.folders[number - 1]))
        self.data = self.folder / "data"
        self.journal = disk.journal_folders[number - 1] / self.folder.name if disk.journal_folders else None
        self.port = free_port()
        self.tls_port = free_port()
        self.controller_port = free_port()
        self.http_port = free_port()

    def request(self, name: str, version: int, body: dict[str, Any]) -> Any:
        with contextlib.closing(wire.Client(self.port, timeout=MAX_WAIT_SECONDS)) as client:
            return client.request(name, version, body)

    def known_brokers(self) -> int:
        """Counts the unfenced brokers in the node's metadata."""
        return len(self.request("Metadata", 1, {"Topics": []})["Brokers"])

    def http_get(self, path: str) -> str:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{self.http_port}/{path}", timeout=30) as response:
            return response.read().decode()

    def metrics(self, *patterns: str) -> list[float]:
        """Returns the sum of Corelog's series that match each pattern."""
        page = self.http_get("metrics")
        return [sum(map(float, re.findall(rf"^corelog_{it} (\S+)", page, re.M))) for it in patterns]


class Deployment:
    """Clients connect to the first of `nodes`. A `with` block starts them, and at its end deletes their data."""

    def __init__(self, name: str, options: Options, disk: Disk, has_retention: bool = False) -> None:
        self.name = name
        self.options = options
        self.rig = disk.rig
        self.is_corelog = name != "kafka"
        self.binary = options.binaries["base" if name == "base" else "new"]
        self.nodes = [Node(number, name, disk) for number in range(1, self.rig.nodes + 1)]
        self.first = self.nodes[0]
        self.certificates = self.first.folder / "certificates"
        self.settings = COMPACTION_SETTINGS if self.rig.compacts else RETENTION_SETTINGS if has_retention else {}
        self.cluster = Cluster()
        self.memory_mib = options.memory_mib
        # The default memory assumes one node per machine, but a comparison of clusters runs six.
        if not self.memory_mib and len(self.nodes) > 1 and counters.CPUS << 30 > counters.MACHINE_MEMORY // 8:
            self.memory_mib = counters.MACHINE_MEMORY // 8 >> 20

    def __enter__(self) -> Deployment:
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            if self.rig.has_tls:
                subprocess.run([self.binary, "cert", self.certificates, "--node", "127.0.0.1"], check=True,
                               stdout=subprocess.DEVNULL)
            command = self.corelog_command if self.is_corelog else self.kafka_command
            for node in self.nodes:
                self.cluster.start(node.id, Broker(command(node), node.folder / "log", start_new_session=True))
            self.wait_until("the start", lambda: all(node.known_brokers() == len(self.nodes) for node in self.nodes))
            on_failure.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.cluster.kill_all()
        for node in self.nodes:
            for folder in filter(None, [node.folder, node.journal]):
                shutil.rmtree(folder, ignore_errors=True)

    def voters(self) -> str:
        return controller_list({node.id: f"127.0.0.1:{node.controller_port}" for node in self.nodes})

    def corelog_command(self, node: Node) -> list[str | Path]:
        words: list[str | Path] = [self.binary, "--data-dir", node.data, "--listen", f"127.0.0.1:{node.port}"]
        words += ["--http", f"127.0.0.1:{node.http_port}"]
        words += [f"--set={key}={value}" for key, value in self.settings.items()]
        if len(self.nodes) > 1:
            words += ["--node-id", str(node.id), "--controllers", self.voters()]
        if self.memory_mib:
            words += ["--memory", f"{self.memory_mib}MiB"]
        if self.rig.has_tls:
            words += ["--listen", f"SSL://127.0.0.1:{node.tls_port}", "--set=ssl.client.auth=none"]
            words += ["--tls-cert", self.certificates / "node-127.0.0.1.pem", "--tls-ca", self.certificates / "ca.pem"]
        if node.journal:
            node.journal.mkdir()
            words += ["--journal-dir", node.journal]
        return words if self.name == "base" else [*words, *self.options.flags]

    def kafka_command(self, node: Node) -> list[str]:
        listeners = f"PLAINTEXT://127.0.0.1:{node.port}"
        settings: dict[str, object] = {**KAFKA_SETTINGS, **self.settings}
        if self.rig.has_tls:
            listeners += f",SSL://127.0.0.1:{node.tls_port}"
            settings |= {"ssl.keystore.type": "PEM", "ssl.keystore.location": self.certificates / "node-127.0.0.1.pem",
                         "ssl.truststore.type": "PEM", "ssl.truststore.location": self.certificates / "ca.pem",
                         "inter.broker.listener.name": "SSL"}
        settings |= {
            "node.id": node.id,
            "listeners": f"{listeners},CONTROLLER://127.0.0.1:{node.controller_port}",
            "advertised.listeners": listeners,
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SSL:SSL,CONTROLLER:PLAINTEXT",
            "controller.quorum.voters": self.voters(),
        }
        return kafka_command(node.data, node.port, [f"{key}={value}" for key, value in settings.items()],
                             jars=tools.kafka_jars(self.options.kafka_version), java_options=KAFKA_JVM_FLAGS)

    def process(self, node: Node) -> subprocess.Popen[bytes]:
        return self.cluster.nodes[node.id].process

    def pids(self) -> list[int]:
        return [self.process(node).pid for node in self.nodes]

    def cache_bytes(self) -> float:
        """Returns the maximum size of Corelog's tail cache, which is half of --memory."""
        default = min(counters.CPUS << 30, counters.MACHINE_MEMORY / 2)
        return (self.memory_mib << 20 if self.memory_mib else default) / 2

    def wait_until(self, description: str, condition: Callable[[], object], interval_s: float = 0.02) -> None:
        """Fails at once if a node exits. A refused connection counts as false."""

        def is_met() -> object:
            self.cluster.check_running()
            return condition()

        wait_until(f"{description} of {self.name}", is_met, MAX_WAIT_SECONDS, interval_s, (OSError, EOFError))

    def partitions(self) -> dict[str, list[Any]]:
        """Returns the metadata of the partitions of each topic that a run has created."""
        topics = self.first.request("Metadata", 1, {"Topics": None})["Topics"]
        return {topic["Name"]: topic["Partitions"] for topic in topics if topic["Name"].startswith(PREFIX)}

    def all_answer(self, topics: dict[str, list[Any]]) -> bool:
        """Whether the leader of every partition reports its log end."""
        asked = [{"Name": name, "Partitions": [{"PartitionIndex": it, "Timestamp": -1} for it in range(len(parts))]}
                 for name, parts in topics.items()]
        answered = {(topic["Name"], part["PartitionIndex"]) for node in self.nodes
                    for topic in node.request("ListOffsets", 1, {"ReplicaId": -1, "Topics": asked})["Topics"]
                    for part in topic["Partitions"] if part["ErrorCode"] == wire.NONE}
        return len(answered) == sum(map(len, topics.values()))

    def restart(self) -> float:
        """Kills all nodes and starts them again. Returns the seconds until every partition answers."""
        topics = self.partitions()
        begun = time.monotonic()
        self.cluster.kill_all()
        for node in self.nodes:
            self.cluster.start(node.id)
        self.wait_until("the restart", lambda: self.all_answer(topics))
        return time.monotonic() - begun

    def spare_node(self) -> Node:
        """Chooses a node that is neither the active controller nor the clients' bootstrap server."""
        topics = [{"TopicName": "__cluster_metadata", "Partitions": [{"PartitionIndex": 0}]}]
        leader = self.first.request("DescribeQuorum", 0, {"Topics": topics})["Topics"][0]["Partitions"][0]["LeaderId"]
        if leader not in [node.id for node in self.nodes]:
            raise Failure(f"DescribeQuorum names the leader {leader}; expected one of the nodes")
        return next(node for node in reversed(self.nodes) if node.id != leader)

    def create_topic(self, topic: str, partitions: int, configs: list[str]) -> None:
        pairs = [dict(zip(("Name", "Value"), config.split("="), strict=True)) for config in configs]
        new_topic = {"Name": topic, "NumPartitions": partitions, "ReplicationFactor": len(self.nodes), "Configs": pairs}
        response = self.first.request("CreateTopics", 7, {"Topics": [new_topic], "timeoutMs": 60_000})
        check(f"create {topic}", response["Topics"][0])

    def delete_topics(self) -> None:
        """Deletes the topics of the runs, and waits until their files are gone."""
        self.first.request("DeleteTopics", 1, {"TopicNames": list(self.partitions()), "TimeoutMs": 60_000})
        self.wait_until_freed(PREFIX)

    def wait_until_freed(self, prefix: str) -> None:
        """Both brokers rename the directory of a deleted partition, and free it later."""
        is_left = lambda name: name.startswith((prefix, "@trash-")) or name.endswith("-delete")
        is_freed = lambda: not any(is_left(name) for node in self.nodes for name in os.listdir(node.data))
        self.wait_until("the deletion of the topics", is_freed, interval_s=0.1)


def check(action: str, result: dict[str, Any]) -> None:
    if result["ErrorCode"] != wire.NONE:
        raise Failure(f"cannot {action}: error {result['ErrorCode']}, {result['ErrorMessage']}")
