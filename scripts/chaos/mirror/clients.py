"""The producers, readers and group members of mirror.sh."""

import collections
import contextlib
import hashlib
import os
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import wire
from brokers import wait_until
from clusters import TIMEOUT_S, Pending, require, same, wait
from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    ConsumerGroupTopicPartitions,
    IsolationLevel,
    KafkaError,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import OffsetSpec

HERE = Path(__file__).resolve().parent
USER_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
CACHE = Path(os.environ.get("MIRROR_CACHE") or USER_CACHE / "corelog-mirror")
Record = collections.namedtuple("Record", "partition offset key value timestamp headers")


def cached(prefix, sources):
    return CACHE / f"{prefix}-{hashlib.sha256(b''.join(it.read_bytes() for it in sources)).hexdigest()[:16]}"


def java_libs(source):
    """Returns a directory with the classes of a Java file, and the jars of the pom.xml beside that file."""
    pom = source.with_name("pom.xml")
    libs = cached("jars", [pom, source])
    if not (libs / ".complete").exists():
        shutil.rmtree(libs, ignore_errors=True)
        download = ["mvn", "-q", "-B", "-f", pom, "dependency:copy-dependencies", f"-DoutputDirectory={libs}"]
        subprocess.run(download, check=True)
        subprocess.run(["javac", "-proc:none", "-d", libs, "-cp", f"{libs}/*", source], check=True)
        (libs / ".complete").touch()
    return libs


def java_command(lab, source, *properties):
    libs = java_libs(source)
    options = ["-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xmx1g", f"-Djava.io.tmpdir={lab.work}", *properties]
    return ["java", *options, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", f"{libs}:{libs}/*", source.stem]


def python_command(application):
    return [sys.executable, "-u", HERE / "applications.py", application]


def go_command(folder):
    binary = cached(folder.name, sorted([*folder.glob("go.*"), *folder.glob("*.go")]))
    if not binary.exists():
        subprocess.run(["go", "build", "-buildvcs=false", "-o", binary, "."], cwd=folder, check=True)
    return [binary]


def installed(package, command):
    """Returns a directory into which `command`, with that directory as its last argument, has installed a package."""
    folder = CACHE / package
    if not (folder / ".complete").exists():
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        subprocess.run([*command, folder], check=True)
        (folder / ".complete").touch()
    return folder


def offset(cluster, topic, partition, spec):
    request = {TopicPartition(topic, partition): spec}
    ask = lambda it: it.list_offsets(request, isolation_level=IsolationLevel.READ_UNCOMMITTED)
    return wait(f"an offset of {topic}-{partition}", lambda: cluster.admin(ask)).offset


def start_offset(cluster, topic, partition=0):
    return offset(cluster, topic, partition, OffsetSpec.earliest())


def high_watermark(cluster, topic, partition=0):
    return offset(cluster, topic, partition, OffsetSpec.latest())


def committed(cluster, group, topic):
    """Returns the group's offset for each partition that has one."""
    ask = lambda it: it.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)])
    offsets = wait(f"the offsets of {group}", lambda: cluster.admin(ask)).topic_partitions
    return {it.partition: it.offset for it in offsets if it.topic == topic and it.offset >= 0}


def commit(cluster, group, topic, position):
    request = [ConsumerGroupTopicPartitions(group, [TopicPartition(topic, 0, position)])]
    wait(f"a commit of {group}", lambda: cluster.admin(lambda it: it.alter_consumer_group_offsets(request)))
    same(f"the offsets of {group}", committed(cluster, group, topic), {0: position})


def read(cluster, topic, isolation="read_committed"):
    """Returns all records in order. Fails unless the consumer reaches each high watermark."""
    ends = {partition: high_watermark(cluster, topic, partition) for partition in cluster.partitions(topic)}
    settings = cluster.settings(group_id="reader", enable_auto_commit=False, enable_partition_eof=True)
    settings |= {"isolation.level": isolation, "check.crcs": True, "fetch.wait.max.ms": 50}
    records = []
    with contextlib.closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in ends])

        def has_reached_ends():
            for it in consumer.consume(10_000, 0.05):
                if not it.error():
                    records.append(Record(*(getattr(it, field)() for field in Record._fields)))
                    continue
                require(it.error().code() == KafkaError._PARTITION_EOF, f"cannot read {topic}: {it.error()}")
                if it.offset() >= ends.get(it.partition(), 0):
                    ends.pop(it.partition(), None)
            return not ends

        wait_until(f"a {isolation} consumer at the end of {topic} on {cluster.name}", has_reached_ends, TIMEOUT_S, 0)
    return sorted(records, key=lambda record: record[:2])


def same_records(description, actual, expected):
    """Requires equal lists, which must not be empty, and reports the first difference."""
    require(expected, f"{description}: there is no record to compare")
    for found, wanted in zip(actual, expected, strict=False):
        same(description, found, wanted)
    same(f"{description}: the number of records", len(actual), len(expected))


def send(producer, topic, records):
    """Sends records, each as the arguments of `produce`, and waits. Returns each message with its error, or None."""
    results = []
    for record in records:
        producer.produce(topic, **record, on_delivery=lambda error, message: results.append((message, error)))
    require(producer.flush(TIMEOUT_S) == 0, f"records for {topic} are still unacknowledged")
    return results


def write(cluster, topic, values, **settings):
    """Writes values to partition 0."""
    producer = Producer(cluster.settings(**{"enable_idempotence": True, **settings}))
    write_with(producer, topic, [{"value": value, "partition": 0} for value in values])


def write_with(producer, topic, records):
    errors = [error for _, error in send(producer, topic, records) if error]
    require(not errors, f"cannot write to {topic}: {errors[:1]}")


@contextlib.contextmanager
def repeating(step, interval_s=0.1):
    """Calls `step` in a thread until the block ends or `step` returns False. Its exception fails the block."""
    is_stopping = threading.Event()
    errors = []

    def repeat():
        try:
            while step() is not False and not is_stopping.wait(interval_s):
                pass
        except Exception as error:
            errors.append(error)

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield thread
    finally:
        is_stopping.set()
    thread.join()
    if errors:
        raise errors[0]


class Counter:
    """Writes the numbers from 0 to each partition of a new topic. `counts` has the acknowledged numbers."""

    def __init__(self, cluster, topic, partitions=3):
        cluster.create(topic, partitions)
        self.topic = topic
        self.counts = [0] * partitions
        self.move(cluster)

    def move(self, cluster):
        """Restarts the producer on a cluster."""
        self.producer = Producer(cluster.settings(enable_idempotence=True))

    def try_write(self, count=10):
        """Writes `count` numbers to each partition. Returns False if a fence has rejected some."""
        numbers = lambda first: range(first, first + count)
        records = [{"partition": at, "value": str(it)} for at, first in enumerate(self.counts) for it in numbers(first)]
        results = send(self.producer, self.topic, records)
        for message, error in results:
            if error:
                same(f"the error of a write to {self.topic}", error.name(), "TOPIC_AUTHORIZATION_FAILED")
            else:
                self.counts[message.partition()] += 1
        return not any(error for _, error in results)

    def write(self, count=10):
        require(self.try_write(count), f"a write to {self.topic} was rejected")

    def check(self, cluster):
        """Requires that the cluster has each acknowledged number once, in order."""
        expected = [(partition, number) for partition, count in enumerate(self.counts) for number in range(count)]
        found = [(it.partition, int(it.value)) for it in read(cluster, self.topic)]
        same_records(f"{self.topic} on {cluster.name}", found, expected)


class Member:
    """The only member of a group that reads the topic of a Counter.

    The program gets the arguments BOOTSTRAP TOPIC GROUP PROTOCOL. It prints `record PARTITION VALUE` for each record,
    then commits, and prints `committed` if that has succeeded. After `revoked`, a commit covers only the later records.
    All runs append to one log.
    """

    def __init__(self, lab, command, counter, group, protocol="classic"):
        self.lab = lab
        self.command = command
        self.counter = counter
        self.group = group
        self.protocol = protocol
        self.process = None

    def start(self, address):
        command = [*self.command, address, self.counter.topic, self.group, self.protocol]
        self.process = self.lab.start(self.group, command)

    def progress(self):
        """Returns the committed count of each partition, and the number of records that were read twice.

        Fails at a gap, and at the repetition of a committed record. Only a failed commit can repeat other records.
        """
        counts = [0] * len(self.counter.counts)
        positions = list(counts)
        uncommitted = {}
        total = 0
        for line in self.process.log.read_text(errors="replace").split("\n")[:-1]:
            if line == "committed":
                counts = [uncommitted.get(partition, count) for partition, count in enumerate(counts)]
            elif line == "revoked":
                uncommitted.clear()
            elif line.startswith("record "):
                partition, number = map(int, line.split()[1:])
                expected = f"{self.group} has read {number} in partition {partition}, expected {positions[partition]}"
                require(counts[partition] <= number <= positions[partition], expected)
                positions[partition] = uncommitted[partition] = number + 1
                total += 1
        return counts, total - sum(positions)

    def await_counts(self, counts, timeout_s=TIMEOUT_S):
        """Waits until the member has committed at least `counts`."""

        def has_counts():
            require(not self.process.ended(), f"the member of {self.group} has exited with {self.process.ending()}")
            found, _ = self.progress()
            if any(have < want for have, want in zip(found, counts, strict=False)):
                raise Pending(found)
            return True

        wait_until(f"the commit of {counts} by {self.group}", has_counts, timeout_s, 0.2, Pending)

    def await_end(self, timeout_s=TIMEOUT_S):
        self.await_counts(self.counter.counts, timeout_s)


class RawProducers:
    """Sends the requests of many producers over one connection to each broker. A case can choose their ids."""

    # LEADER_NOT_AVAILABLE, NOT_LEADER_OR_FOLLOWER, the coordinator's errors, and CONCURRENT_TRANSACTIONS.
    RETRIABLE = (5, 6, *wire.COORDINATOR_ERRORS, 51)
    TRANSACTIONAL = 0x10

    def __init__(self, cluster):
        self.clients = collections.deque(wire.Client(port, TIMEOUT_S) for port in cluster.ports.values())

    def request(self, name, version, body, result_of=lambda response: response):
        """Tries the brokers in turn until one is the leader or the coordinator."""

        def attempt():
            result = result_of(self.clients[0].request(name, version, body))
            code = result.get("ErrorCode", result.get("PartitionErrorCode"))
            if code in self.RETRIABLE:
                self.clients.rotate()
                raise Pending(code)
            same(f"the error code of {name}", code, wire.NONE)
            return result

        return wait_until(f"a response to {name}", attempt, TIMEOUT_S, 0.01, Pending)

    def init(self, transactional_id=None):
        """Returns a new producer."""
        if transactional_id:
            self.request("FindCoordinator", 1, {"Key": transactional_id, "KeyType": 1})
        body = {"TransactionalId": transactional_id, "TransactionTimeoutMs": 900_000}
        response = self.request("InitProducerId", 1, body)
        return {"TransactionalId": transactional_id} | {it: response[it] for it in ["ProducerId", "ProducerEpoch"]}

    def write_first(self, producer, topic, value):
        """Writes the producer's first batch to partition 0. A transactional producer's transaction stays open."""
        transactional_id = producer["TransactionalId"]
        if transactional_id:
            body = {f"V3AndBelow{name}": it for name, it in producer.items()}
            body["V3AndBelowTopics"] = [{"Name": topic, "Partitions": [0]}]
            result_of = lambda response: response["ResultsByTopicV3AndBelow"][0]["ResultsByPartition"][0]
            self.request("AddPartitionsToTxn", 3, body, result_of)
        attributes = self.TRANSACTIONAL if transactional_id else 0
        batch = wire.batch([wire.record(value)], producer["ProducerId"], producer["ProducerEpoch"], 0, attributes)
        body = wire.produce(topic, [(0, batch)])
        if transactional_id:
            # The body begins with a null transactional id.
            body = wire.text(transactional_id) + body[2:]
        self.request(*wire.PRODUCE, body, lambda response: response["Responses"][0]["PartitionResponses"][0])

    def commit(self, producer):
        self.request("EndTxn", 3, producer | {"Committed": True})
