"""Three nodes in their own network namespaces, and their producers. A check that uses them must be `isolated`."""

import contextlib
import fcntl
import json
import math
import os
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import wire
from brokers import UNHEALTHY, Broker, Cluster, Failure, controller_list, wait_until
from checked_producer import CheckedProducer, Settings
from namespaces import WITH_PARENT, Network, address
from slow_disk import SlowDisk

NODES = (1, 2, 3)
HEALTHY = (1, 2)
SICK = 3
PORT = 9092
TIMEOUT_S = 60
JAVA = ["java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]

# Takes a partition of a Metadata response.
Condition = Callable[[dict[str, Any]], bool]


class Lab(Cluster):
    """Three nodes with default settings. Their logs are in `out`, and their data is on a tmpfs."""

    def __init__(self, binary: str, out: Path, cleanup: contextlib.ExitStack) -> None:
        addresses = {node: f"{address(node)}:{PORT}" for node in NODES}
        super().__init__(binary, addresses, command_log=out / "commands.log")
        self.out = out
        self.cleanup = cleanup
        self.network = Network(NODES, cleanup)
        self.disk: SlowDisk | None = None
        self.topics: list[str] = []
        self.writers: list[CheckedProducer] = []
        self.data = out / "data"
        self.data.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8G", "lab", self.data], check=True)
        cleanup.callback(lambda: subprocess.run(["umount", "--lazy", self.data], check=True))

    def note(self, event: str) -> None:
        with self.command_log.open("a") as log:
            print(time.strftime("%T"), event, file=log)

    def launch(self, has_slow_disk: bool = False, flags: Sequence[str] = ()) -> None:
        if has_slow_disk:
            self.disk = SlowDisk(self.data / "disk", 4096, self.cleanup)
        self.cleanup.callback(self.kill_all)
        cpus = sorted(os.sched_getaffinity(0))
        for node in NODES:
            parent = self.disk.path if self.disk and node == SICK else self.data
            command = [*WITH_PARENT, *self.network.prefix(node), self.binary, "--node-id", node]
            command += ["--data-dir", parent / str(node), "--listen", self.addresses[node], "--insecure"]
            command += ["--controllers", controller_list({it: f"{address(it)}:{PORT + 1}" for it in NODES})]
            # Threads are pinned, so concurrent cases should choose different CPUs.
            cores = [str(cpus[(os.getpid() + node + shard) % len(cpus)]) for shard in range(2)]
            command += ["--cores", ",".join(cores), "--metadata-cores", cores[0], "--memory=256MiB", "--journal=64MiB"]
            self.nodes[node] = Broker([*command, *flags], self.out / f"node-{node}.log")
        # The start of a cluster needs much CPU, so concurrent cases start in turn.
        with open(__file__) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            for broker in [self.start(node) for node in NODES]:
                broker.wait_until_started(TIMEOUT_S)

    def entry_nodes(self) -> list[int]:
        return self.running()

    def connection(self) -> dict[str, Any]:
        return {"bootstrap.servers": self.bootstrap(), "log_level": 0}

    def controller(self) -> int:
        ask = lambda: json.loads(self.run("cluster status --json", statuses=(0, UNHEALTHY)))["controller"]
        return wait_until("an active controller", ask, TIMEOUT_S, 0.5, ignoring=Failure)

    def restart(self, node: int) -> None:
        self.stop(node, TIMEOUT_S)
        self.start(node).wait_until_started(TIMEOUT_S)

    def place_controller(self, candidates: Sequence[int]) -> int:
        """Restarts nodes until one of `candidates` is the active controller, and returns that node."""
        for _ in range(10):
            if (controller := self.controller()) in candidates:
                return controller
            # A stopped voter cannot be the successor.
            rivals = [it for it in NODES if it != controller and it not in candidates]
            for node in (*rivals, controller):
                self.stop(node, TIMEOUT_S)
            for broker in [self.start(node) for node in (*rivals, controller)]:
                broker.wait_until_started(TIMEOUT_S)
        raise Failure(f"none of the nodes {candidates} has become the controller")

    def request(self, name: str, version: int, body: dict[str, Any]) -> dict[str, Any]:
        with contextlib.closing(wire.Client(PORT, host=address(HEALTHY[0]))) as client:
            return client.request(name, version, body)

    def create(self, topic: str, partitions: int, leaders: Sequence[int], replicas: Sequence[int] = NODES) -> None:
        order = lambda index: sorted(replicas, key=lambda it: it != leaders[index % len(leaders)])
        assignments = [{"PartitionIndex": it, "BrokerIds": order(it)} for it in range(partitions)]
        new = {"Name": topic, "NumPartitions": -1, "ReplicationFactor": -1, "Assignments": assignments}
        result = self.request("CreateTopics", 7, {"Topics": [new], "timeoutMs": 30_000})["Topics"][0]
        if result["ErrorCode"]:
            raise Failure(f"cannot create {topic}: {result['ErrorMessage']}")
        self.topics.append(topic)

    def add_writer(
        self,
        topic: str,
        replicas: Sequence[int],
        partitions: int = 6,
        settings: Settings | None = None,
        kind: Callable[..., CheckedProducer] = CheckedProducer,
        **options: Any,
    ) -> None:
        """Creates a topic that the first replica leads. Its producer has librdkafka's defaults, without idempotence."""
        self.create(topic, partitions, replicas[:1], replicas)
        self.start_writer(kind(self.connection(), topic, partitions, clients=[settings or {}], **options))

    def start_writer(self, writer: CheckedProducer) -> None:
        self.writers.append(self.cleanup.enter_context(writer).start())

    def holds_everywhere(self, condition: Condition, topics: Sequence[str] = ()) -> bool:
        """Whether the metadata of each partition meets `condition`."""
        self.check_running()
        try:
            found = self.request("Metadata", 4, {"Topics": [{"Name": it} for it in topics or self.topics]})["Topics"]
        except EOFError:
            # A broker that was cut off from the controller closes the connection until its metadata is current.
            return False
        return all(it["Partitions"] and all(map(condition, it["Partitions"])) for it in found)

    def wait_for(self, description: str, condition: Condition) -> None:
        wait_until(description, lambda: self.holds_everywhere(condition), TIMEOUT_S)

    def is_in_sync(self, topics: Sequence[str] = ()) -> bool:
        return self.holds_everywhere(lambda it: len(it["IsrNodes"]) == len(it["ReplicaNodes"]), topics)

    def settle(self) -> None:
        """Waits for full ISRs, the preferred leaders and working producers."""

        def has_preferred_leaders() -> bool:
            if not (is_done := self.holds_everywhere(lambda it: it["LeaderId"] == it["ReplicaNodes"][0])):
                self.attempt("cluster elect")
            return is_done

        wait_until("full ISRs", self.is_in_sync, TIMEOUT_S, 0.3)
        wait_until("the preferred leaders", has_preferred_leaders, TIMEOUT_S, 0.3)
        for writer, sent in [(it, it.sent) for it in self.writers]:
            wait_until("acknowledgements", lambda: math.inf not in writer.acknowledged_at[:sent], TIMEOUT_S)

    def verify(self) -> None:
        """Requires that each record is acknowledged and stored once, and that no node has crashed."""
        for writer in self.writers:
            writer.stop()
        for writer in self.writers:
            writer.verify(allowed=[] if writer.clients[0].get("enable.idempotence") else ["reordered"])
        self.check_running()
