"""A planned move of a leader or a follower loses, repeats and fails no record, and forces no election."""

import json
import os
import re
import subprocess
import threading
import time
from pathlib import Path

import pytest
import tools
import wire
from brokers import wait_until
from chaos.lab import HEALTHY, JAVA, NODES, PORT, SICK, TIMEOUT_S, Lab
from checked_producer import IDEMPOTENT, CheckedProducer
from namespaces import WITH_PARENT, address
from slow_nodes import paused

pytestmark = [pytest.mark.nightly, pytest.mark.root]

HERE = Path(__file__).parent
MOVES = 20
# Lets the clients find the new leaders between two moves.
MOVE_INTERVAL_S = 1
# The followers fall behind for this long before a drain or a shutdown. A degradation takes longer.
BACKLOG_S = 6
WAITING = r"The handover of acks-1-\d from node 3 to node [12] waits for nodes? [12].* to copy the last records"
ACCEPT = 1


class ProgramWriter(CheckedProducer):
    """Writes through a program, whose arguments are the bootstrap servers and the topic.

    The program sends each input line as a key and a value. After the delivery, it prints the line and any error.
    """

    chooses_partitions = False

    def __init__(self, *arguments, program, lab, **options):
        super().__init__(*arguments, per_second=200, record_bytes=[0], **options)
        self.program = program
        self.lab = lab

    def open(self):
        command = [*WITH_PARENT, *self.program, self.connection["bootstrap.servers"], self.topic]
        with (self.lab.out / f"{self.topic}.log").open("w") as log:
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log)
        self.lab.cleanup.callback(self.process.kill)
        self.receiver = threading.Thread(target=self.receive, daemon=True)
        self.receiver.start()

    def send(self, number):
        os.write(self.process.stdin.fileno(), b"%d\n" % number)

    def receive(self):
        for line in self.process.stdout:
            number, _, error = line.decode().strip().partition(" ")
            self.on_answer(int(number), error)

    def flush(self):
        self.process.stdin.close()
        self.receiver.join(TIMEOUT_S)


class RefusedWriter(CheckedProducer):
    """Also sends about five records per second that are too large for the topic `small`. Each raises the epoch."""

    def send(self, number):
        super().send(number)
        if number % (self.per_second // 5) == 0:
            self.producers[0].produce("small", bytes(2000), callback=self.on_refusal)

    def on_refusal(self, error, _message):
        if not error:
            self.problems.add("error", "the broker has accepted a record that is too large")


class MovesLab(Lab):
    """Its topics share one assignment, and move together."""

    def reassign(self, replicas):
        self.note(f"reassign to {replicas}")
        topics = self.request("Metadata", 4, {"Topics": [{"Name": it} for it in self.topics]})["Topics"]
        for topic in topics:
            topic["Partitions"] = [it | {"Replicas": replicas} for it in topic["Partitions"]]
        self.request("AlterPartitionReassignments", 0, {"Topics": topics})
        self.wait_for(f"the replicas {replicas}", lambda it: it["ReplicaNodes"] == replicas)

    def elect(self, leader):
        self.reassign(sorted(NODES, key=lambda it: it != leader))
        wait_until("full ISRs", self.is_in_sync, TIMEOUT_S)
        self.run("cluster elect --yes")
        self.wait_for(f"the leader {leader}", lambda it: it["LeaderId"] == leader)

    def forced_elections(self, node):
        """Returns the node's count for each reason."""
        page = self.network.run(node, "curl --silent --fail --noproxy * http://127.0.0.1:9644/metrics")
        return [float(it) for it in re.findall(r"^corelog_forced_elections_total\{reason=.*\} (.+)", page, re.M)]

    def verify(self):
        super().verify()
        assert sum(sum(self.forced_elections(node)) for node in self.running()) == 0


@pytest.fixture(scope="module", autouse=True)
def packages():
    tools.debian("curl:curl")


@pytest.fixture(scope="module")
def programs():
    """The Go modules of the mirror's checks provide the versions of the clients."""
    return {
        "franz-go": [tools.go_program(HERE.parent / "mirror/franz", HERE / "franz.go")],
        "sarama": [tools.go_program(HERE.parent / "mirror/readers", HERE / "sarama.go")],
        "java": [*JAVA, "-cp", tools.java_class_path(tools.kafka_jars(), HERE / "Writer.java"), "Writer"],
    }


@pytest.fixture
def lab(corelog, tmp_path, isolated, cleanup):
    return MovesLab(corelog, tmp_path, cleanup)


def test_paused_follower(lab):
    """A reassignment removes a paused follower while acks=all records wait for it."""
    lab.launch()
    lab.place_controller(HEALTHY)
    lab.add_writer("librdkafka", NODES, partitions=1)
    with paused(lab.nodes[SICK].process):
        time.sleep(0.2)
        lab.reassign([1, 2])
    lab.verify()


class ShareMember:
    """A share session with node 1 for the only partition of `jobs`."""

    def __init__(self, name):
        self.client = wire.Client(PORT, host=address(1))
        self.topic_id = self.client.request("Metadata", 12, {"Topics": [{"Name": "jobs"}]})["Topics"][0]["TopicId"]
        self.session = {"GroupId": "workers", "MemberId": name.ljust(22, "A"), "ShareSessionEpoch": 0}
        join = self.session | {"SubscribedTopicNames": ["jobs"]}
        self.client.request("FindCoordinator", 0, {"Key": "workers"})
        nodes = [wire.Client(PORT, host=address(it)) for it in NODES]
        has_joined = lambda: any(not it.request("ShareGroupHeartbeat", 1, join)["ErrorCode"] for it in nodes)
        wait_until("the group's coordinator", has_joined, TIMEOUT_S)

    def request(self, name, partition, **fields):
        topics = [{"TopicId": self.topic_id, "Partitions": [partition]}]
        response = self.client.request(name, 1, self.session | fields | {"Topics": topics})
        assert not response["ErrorCode"], f"{name} has failed: {response}"
        self.session["ShareSessionEpoch"] += 1
        return [it for topic in response["Responses"] for it in topic["Partitions"]]

    def acquire(self):
        """Returns the number of records that one fetch has acquired."""
        found = self.request("ShareFetch", {}, MaxWaitMs=500, MinBytes=1, MaxRecords=10, BatchSize=10)
        return sum(it["LastOffset"] - it["FirstOffset"] + 1 for part in found for it in part["AcquiredRecords"])

    def accept(self, count):
        """Accepts the first `count` records, and returns the error code."""
        batch = {"FirstOffset": 0, "LastOffset": count - 1, "AcknowledgeTypes": [ACCEPT]}
        return self.request("ShareAcknowledge", {"AcknowledgementBatches": [batch]})[0]["ErrorCode"]


def test_share_locks(lab):
    """A member of a share group keeps its five records while a follower moves."""
    lab.launch()
    lab.create("jobs", 1, [1], [1, 2])
    earliest = {"Name": "share.auto.offset.reset", "Value": "earliest"}
    group = {"ResourceType": 32, "ResourceName": "workers", "Configs": [earliest]}
    lab.request("IncrementalAlterConfigs", 1, {"Resources": [group]})
    lab.run("topic produce jobs", input="job\n" * 5)
    first = ShareMember("first")
    second = ShareMember("second")
    held = wait_until("the first member's records", first.acquire, TIMEOUT_S)
    lab.reassign([1, 3])
    assert sum(second.acquire() for _ in range(4)) == 0
    assert first.accept(held) == wire.NONE
    lab.verify()


def degradation(lab):
    """The controller moves the leaders by itself."""


def shutdown(lab):
    lab.stop(SICK, TIMEOUT_S)


def drain(lab):
    lab.run(f"node drain {SICK} --yes --detach")
    summaries = []

    def has_moved():
        findings = json.loads(lab.attempt("explain --json").stdout or "{}").get("findings", [])
        summaries.extend(it["summary"] for it in findings if it["cause"] == "handover_waiting")
        return lab.holds_everywhere(lambda it: it["LeaderId"] != SICK)

    wait_until("the end of the drain", has_moved, TIMEOUT_S, 0.3)
    assert any(re.match(WAITING, it) for it in summaries), f"explain does not name the handover: {summaries}"
    assert lab.forced_elections(HEALTHY[0]), "forced elections have no counter"


@pytest.mark.parametrize("move", [degradation, drain, shutdown])
def test_narrow(move, lab):
    """A leader receives 100 kB/s with acks=1, and its uplink has 1 Mbit/s."""
    lab.launch()
    lab.place_controller(HEALTHY)
    options = {"settings": {"acks": 1}, "per_second": 50, "record_bytes": [2000]}
    lab.add_writer("acks-1", [SICK, *HEALTHY], partitions=2, **options)
    with lab.network.narrow_uplink(SICK, 1):
        time.sleep(BACKLOG_S)
        move(lab)
        lab.wait_for("new leaders", lambda it: it["LeaderId"] in HEALTHY)
        time.sleep(MOVE_INTERVAL_S)
    lab.verify()


def start_clients(lab, programs, replicas):
    """All clients have their default settings, except for the one that keeps raising its epoch."""
    lab.launch()
    lab.run("topic create small --replicas 3 --config max.message.bytes=1000")
    for name, program in programs.items():
        lab.add_writer(name, replicas, kind=ProgramWriter, program=program, lab=lab)
    lab.add_writer("librdkafka", replicas)
    lab.add_writer("idempotent", replicas, settings=IDEMPOTENT, kind=RefusedWriter)


def test_clients_follower_moves(lab, programs, count):
    start_clients(lab, programs, [1, 2])
    for move in range(count or MOVES):
        lab.reassign([1, 3 - move % 2])
        time.sleep(MOVE_INTERVAL_S)
    lab.verify()


def test_clients_elections(lab, programs, count):
    start_clients(lab, programs, NODES)
    for move in range(count or MOVES):
        lab.elect(NODES[(move + 1) % len(NODES)])
        time.sleep(MOVE_INTERVAL_S)
    lab.verify()


def test_clients_restarts(lab, programs):
    """Each node leads all partitions when it stops."""
    start_clients(lab, programs, NODES)
    for node in 3 * NODES:
        lab.elect(node)
        time.sleep(MOVE_INTERVAL_S)
        lab.note(f"restart node {node}")
        lab.restart(node)
        time.sleep(MOVE_INTERVAL_S)
    lab.verify()
