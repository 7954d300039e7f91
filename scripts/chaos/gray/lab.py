"""The cluster of one case, and its producers."""

import contextlib
import functools
import json
import math
import os
import subprocess
import threading
import time
from dataclasses import dataclass

import wire
from brokers import UNHEALTHY, Broker, Cluster, Failure, controller_list, wait_until
from confluent_kafka import Consumer, Producer, TopicPartition
from namespaces import WITH_PARENT, Network, address
from slow_disk import SlowDisk

NODES = (1, 2, 3)
HEALTHY = (1, 2)
SICK = 3
PORT = 9092
RECORD_BYTES = 2000
TIMEOUT_S = 60


@dataclass
class Record:
    sent_at: float
    acknowledged_at: float = math.inf


class Writer:
    """An idempotent acks=all producer that writes to its partitions in turn, so each record has a known offset."""

    def __init__(self, bootstrap, topic, partitions, per_second):
        self.config = {"bootstrap.servers": bootstrap, "log_level": 0}
        self.topic = topic
        self.partitions = partitions
        self.records = []
        self.errors = []
        settings = {"enable.idempotence": True, "linger.ms": 0, "reconnect.backoff.max.ms": 1000}
        self.producer = Producer(self.config | settings)
        # The first record of a partition is no part of any measurement.
        for _ in range(partitions):
            self.send()
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.run, args=[1 / per_second], daemon=True)
        self.thread.start()

    def value(self, number):
        return (b"%d" % number).ljust(RECORD_BYTES)

    def send(self):
        number = len(self.records)
        self.records.append(Record(time.monotonic()))
        callback = functools.partial(self.on_delivery, self.records[number])
        self.producer.produce(self.topic, self.value(number), partition=number % self.partitions, callback=callback)

    def on_delivery(self, record, error, _message):
        if error:
            self.errors.append(error)
        else:
            record.acknowledged_at = time.monotonic()

    def run(self, interval_s):
        due = time.monotonic()
        try:
            while not self.stopping.is_set():
                self.send()
                due += interval_s
                while (left := due - time.monotonic()) > 0:
                    self.producer.poll(left + 0.001)
        except Exception as error:  # `verify` reports it.
            self.errors.append(error)

    def stop(self):
        self.stopping.set()
        self.thread.join()

    def percentile_ms(self, percent, start, end):
        """Covers the records sent between two times. The latency of an unacknowledged record is infinite."""
        latencies = sorted(it.acknowledged_at - it.sent_at for it in self.records if start <= it.sent_at < end)
        if not latencies:
            raise Failure(f"the producer of {self.topic} has sent nothing: {self.errors[:1]}")
        return 1000 * latencies[math.ceil(len(latencies) * percent / 100) - 1]

    def resumed_at(self, start):
        """Returns the time by which each partition had acknowledged a record sent after `start`, or infinity."""
        first = [it.acknowledged_at for it in self.records if it.sent_at > start][: self.partitions]
        return max(first) if len(first) == self.partitions else math.inf

    def verify(self):
        """Requires that every record is acknowledged, and stored once at its offset."""
        if (waiting := self.producer.flush(TIMEOUT_S)) or self.errors:
            raise Failure(f"{self.topic} has {waiting} unacknowledged records, and the errors {self.errors[:1]}")
        missing = set(range(len(self.records)))
        deadline = time.monotonic() + TIMEOUT_S
        with Consumer(self.config | {"group.id": "unused", "enable.auto.commit": False}) as consumer:
            consumer.assign([TopicPartition(self.topic, it, 0) for it in range(self.partitions)])
            while missing and time.monotonic() < deadline:
                for it in filter(lambda it: not it.error(), consumer.consume(1000, 0.1)):
                    number = it.offset() * self.partitions + it.partition()
                    if it.value() != self.value(number):
                        raise Failure(f"{self.topic}-{it.partition()} has a wrong record at offset {it.offset()}")
                    missing.discard(number)
        if missing:
            raise Failure(f"{len(missing)} acknowledged records of {self.topic} are lost or unreadable")


class Lab(Cluster):
    """Three nodes with default settings. Their logs are in `out`, and their data is on a tmpfs."""

    def __init__(self, out, cleanup):
        addresses = {node: f"{address(node)}:{PORT}" for node in NODES}
        super().__init__(os.environ["BROKER"], addresses, command_log=out / "commands.log")
        self.out = out
        self.cleanup = cleanup
        self.network = Network(NODES, cleanup)
        self.disk = None
        self.topics = []
        self.writers = []
        self.has_failed = False

    def report(self, text, is_met=True):
        print(text if is_met else f"MISSED: {text}")
        self.has_failed |= not is_met

    def note(self, event):
        with self.command_log.open("a") as log:
            print(time.strftime("%T"), event, file=log)

    def mount_data(self):
        data = self.out / "data"
        data.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8G", "gray", data], check=True)
        return data

    def launch(self, has_slow_disk=False, flags=()):
        data = self.mount_data()
        if has_slow_disk:
            self.disk = SlowDisk(data / "disk", 4096, self.cleanup)
        self.cleanup.callback(self.kill_all)
        cpus = sorted(os.sched_getaffinity(0))
        for node in NODES:
            parent = self.disk.path if self.disk and node == SICK else data
            command = [*WITH_PARENT, *self.network.prefix(node), self.binary, "--node-id", node]
            command += ["--data-dir", parent / str(node), "--listen", self.addresses[node], "--insecure"]
            command += ["--controllers", controller_list({it: f"{address(it)}:{PORT + 1}" for it in NODES})]
            # Threads are pinned, so concurrent cases should choose different CPUs.
            cores = [str(cpus[(os.getpid() + node + shard) % len(cpus)]) for shard in range(2)]
            command += ["--cores", ",".join(cores), "--metadata-cores", cores[0], "--memory=256MiB", "--journal=64MiB"]
            self.start(node, Broker([*command, *flags], self.out / f"node-{node}.log"))
        for broker in self.nodes.values():
            broker.wait_until_started(TIMEOUT_S)

    def entry_nodes(self):
        return self.running()

    def controller(self):
        ask = lambda: json.loads(self.run("cluster status --json", statuses=(0, UNHEALTHY)))["controller"]
        return wait_until("an active controller", ask, TIMEOUT_S, 0.5, ignoring=Failure)

    def restart(self, node):
        self.stop(node, TIMEOUT_S)
        self.start(node).wait_until_started(TIMEOUT_S)

    def place_controller(self, candidates):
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

    def request(self, name, version, body):
        with contextlib.closing(wire.Client(PORT, host=address(HEALTHY[0]))) as client:
            return client.request(name, version, body)

    def create(self, topic, partitions, leaders, replicas=NODES):
        order = lambda index: sorted(replicas, key=lambda it: it != leaders[index % len(leaders)])
        assignments = [{"PartitionIndex": it, "BrokerIds": order(it)} for it in range(partitions)]
        new = {"Name": topic, "NumPartitions": -1, "ReplicationFactor": -1, "Assignments": assignments}
        result = self.request("CreateTopics", 7, {"Topics": [new], "timeoutMs": 30_000})["Topics"][0]
        if result["ErrorCode"]:
            raise Failure(f"cannot create {topic}: {result['ErrorMessage']}")
        self.topics.append(topic)

    def write(self, topic, partitions, leaders, replicas=NODES, per_second=50):
        """Creates a topic and starts its producer."""
        self.create(topic, partitions, leaders, replicas)
        return self.start_writer(topic, partitions, per_second)

    def start_writer(self, topic, partitions, per_second=50):
        writer = Writer(self.bootstrap(), topic, partitions, per_second)
        self.writers.append(writer)
        self.cleanup.callback(self.save_latencies, writer)
        self.cleanup.callback(writer.stop)
        return writer

    def save_latencies(self, writer):
        clock = lambda at: time.strftime("%T", time.localtime(at + time.time() - time.monotonic()))
        lines = [f"{clock(it.sent_at)},{1000 * (it.acknowledged_at - it.sent_at):.1f}\n" for it in writer.records]
        (self.out / f"{writer.topic}.csv").write_text("sent,latency_ms\n" + "".join(lines))

    def holds_everywhere(self, condition, topics=None):
        """Whether the metadata of each partition meets `condition`."""
        self.check_running()
        found = self.request("Metadata", 4, {"Topics": [{"Name": it} for it in topics or self.topics]})["Topics"]
        return all(it["Partitions"] and all(map(condition, it["Partitions"])) for it in found)

    def is_in_sync(self, topics=None):
        return self.holds_everywhere(lambda it: len(it["IsrNodes"]) == len(it["ReplicaNodes"]), topics)

    def settle(self):
        """Waits for full ISRs, the preferred leaders and working producers."""

        def has_preferred_leaders():
            if not (is_done := self.holds_everywhere(lambda it: it["LeaderId"] == it["ReplicaNodes"][0])):
                self.attempt("cluster elect")
            return is_done

        wait_until("full ISRs", self.is_in_sync, TIMEOUT_S, 0.3)
        wait_until("the preferred leaders", has_preferred_leaders, TIMEOUT_S, 0.3)
        for records in [it.records[:] for it in self.writers]:
            wait_until("acknowledgements", lambda: all(it.acknowledged_at < math.inf for it in records), TIMEOUT_S)

    def verify(self):
        for writer in self.writers:
            writer.stop()
        for writer in self.writers:
            writer.verify()
        self.check_running()
        self.report(f"lost 0 of {sum(len(it.records) for it in self.writers)}")


class CountingLab(Lab):
    """Its producers are those of `counted_writes`, which need no idempotence."""

    def connection(self):
        return {"bootstrap.servers": self.bootstrap(), "log_level": 0}

    def add_writer(self, kind, topic, replicas, partitions=6, **options):
        self.create(topic, partitions, replicas[:1], replicas)
        self.writers.append(kind(self.connection(), topic, partitions, **options).start())

    def wait_for(self, description, condition):
        wait_until(description, lambda: self.holds_everywhere(condition), TIMEOUT_S)

    def verify(self):
        for writer in self.writers:
            writer.stopping.set()
        for writer in self.writers:
            self.report(*writer.count())
        self.check_running()
