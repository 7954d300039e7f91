"""Checks real clients while replicas are missing, and across stops and restores."""

import itertools
import os
import re
import shutil
import subprocess
import time

import pytest
import tools
from brokers import Broker, Failure, eventually, wait_until
from chaos.lab import HEALTHY, JAVA, NODES, SICK, TIMEOUT_S, Lab
from checked_producer import CheckedProducer
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType
from namespaces import WITH_PARENT, both_ways

pytestmark = [pytest.mark.nightly, pytest.mark.root]

RECORDS = 100
PARTITIONS = 6
# Keeps batches in flight while a node stops.
SLOW_JOURNAL = ["--journal-iops=50"]
# A replica saves its high watermark within this time.
IDLE_S = 5
READ_TIMEOUT_S = 30


@pytest.fixture(scope="module")
def java():
    return [*WITH_PARENT, *JAVA, "-cp", f"{tools.kafka_jars()}/*"]


@pytest.fixture(scope="module")
def go_readers():
    return tools.go_program(tools.ROOT / "scripts/chaos/mirror/readers")


@pytest.fixture
def lab(corelog, tmp_path, isolated, cleanup):
    return Lab(corelog, tmp_path, cleanup)


def numbers(count, start=0):
    return [b"%d" % it for it in range(start, start + count)]


def send(producer, topic, values, partitions=1, key=None):
    errors = []
    for partition, value in itertools.product(range(partitions), values):
        producer.produce(topic, value, key or value, partition, callback=lambda error, _: errors.append(error))
    assert not producer.flush(TIMEOUT_S) and not any(errors), f"cannot write to {topic}: {set(map(str, errors))}"


def read(lab, topic, is_complete, partition=0, isolation="read_uncommitted"):
    """Reads a partition from its start, until its values are complete or the time is up."""
    values = []

    def poll():
        values.extend(it.value() for it in consumer.consume(1000, 0.1) if not it.error())
        return is_complete(values)

    with Consumer(lab.connection() | {"group.id": "unused", "isolation.level": isolation}) as consumer:
        consumer.assign([TopicPartition(topic, partition, 0)])
        eventually(poll, READ_TIMEOUT_S)
    return values


def read_with_java(lab, java, tool, *flags):
    command = [*java, f"org.apache.kafka.tools.consumer.{tool}", "--bootstrap-server", lab.bootstrap(), *flags]
    command += ["--topic", "plain", "--max-messages", str(RECORDS), "--timeout-ms", str(1000 * READ_TIMEOUT_S)]
    return subprocess.run(command, capture_output=True, timeout=2 * TIMEOUT_S).stdout.split()


def read_with_sarama(lab, go_readers):
    command = [*WITH_PARENT, go_readers, lab.addresses[1], "sarama.plain.0.read_uncommitted"]
    with Broker(command, lab.out / "sarama.log") as reader:
        found = lambda: re.findall(r"^record \S+ \d+ (\w+)$", reader.printed(), re.M)
        eventually(lambda: len(found()) == RECORDS or reader.ended(), READ_TIMEOUT_S)
        return [bytes.fromhex(it) for it in found()]


def write_for_readers(lab):
    """Fills three topics. That of the transactions has a committed, an aborted and an open one."""
    producer = Producer(lab.connection())
    send(producer, "plain", numbers(RECORDS))
    versions = itertools.count()

    def is_compacted():
        # Small records would stay in the journal, which is not compacted.
        value = (b"%d" % next(versions)).ljust(300_000)
        send(producer, "compacted", [value], key=b"key")
        return int(read(lab, "compacted", lambda it: value in it)[0]) > 0

    wait_until("the compaction", is_compacted, TIMEOUT_S)
    send(producer, "compacted", [b"last"], key=b"key")
    producer = Producer(lab.connection() | {"transactional.id": "writer", "transaction.timeout.ms": 600_000})
    producer.init_transactions(TIMEOUT_S)
    for index, end in enumerate([producer.abort_transaction, producer.commit_transaction, lambda _: None]):
        producer.begin_transaction()
        send(producer, "atomic", numbers(RECORDS, index * RECORDS))
        end(TIMEOUT_S)
    return producer


@pytest.mark.parametrize("fault", ["failover", "restart", "uncommitted"])
def test_reads(fault, lab, java, go_readers):
    """Below the minimum ISR, clients read the committed records. `uncommitted` is a restart with such records."""
    lab.launch(flags=["--set=log.cleaner.backoff.ms=100", "--set=log.retention.check.interval.ms=100"])
    for topic in ("plain", "atomic", "compacted"):
        lab.create(topic, 1, [SICK], [SICK, 2])
        lab.run(f"topic alter {topic} --config min.insync.replicas=2")
    compaction = ["cleanup.policy=compact", "segment.ms=100", "min.cleanable.dirty.ratio=0.01"]
    lab.run("topic alter compacted --yes " + " ".join(f"--config {it}" for it in compaction))
    earliest = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
    admin = AdminClient(lab.connection())
    group = ConfigResource(ResourceType.GROUP, "workers", incremental_configs=[earliest])
    admin.incremental_alter_configs([group])[group].result(TIMEOUT_S)
    _open_transaction = write_for_readers(lab)
    time.sleep(IDLE_S)
    lab.kill(SICK)
    lab.wait_for("the failover", lambda it: it["LeaderId"] == 2)
    if fault == "uncommitted":
        # The next leader epoch then begins above the high watermark, as after a failover under load.
        for topic in lab.topics:
            send(Producer(lab.connection() | {"acks": 1}), topic, [b"uncommitted"])
    if fault != "failover":
        lab.kill(2)
        lab.start(2).wait_until_started(TIMEOUT_S)
    has_all = lambda values: len(values) >= RECORDS
    committed = numbers(RECORDS)
    assert read(lab, "plain", has_all) == committed
    assert read(lab, "atomic", has_all, isolation="read_committed") == numbers(RECORDS, RECORDS)
    assert read(lab, "compacted", lambda it: b"last" in it)[-1:] == [b"last"]
    assert read_with_java(lab, java, "ConsoleConsumer", "--group", "readers", "--from-beginning") == committed
    assert read_with_java(lab, java, "ConsoleShareConsumer", "--group", "workers") == committed
    # Sarama first asks for the latest offset, which a leader with uncommitted records cannot report.
    if fault != "uncommitted":
        assert read_with_sarama(lab, go_readers) == committed
    lab.verify()


def test_cut_link(lab):
    """With Kafka's lag time, a leader is drained while its first follower is cut off."""
    lab.launch(flags=["--set=replica.lag.time.max.ms=30000"])
    lab.place_controller([2])
    lab.add_writer("acks-1", [SICK, *HEALTHY], partitions=1, settings={"acks": 1}, per_second=100)
    with lab.network.dropping(both_ways(SICK, [1])):
        time.sleep(2)
        began = time.monotonic()
        lab.run(f"node drain {SICK} --yes", through=[2])
        print(f"the drain took {time.monotonic() - began:.1f} s")
    lab.verify()


@pytest.mark.parametrize("order", list(itertools.permutations(NODES)), ids=lambda it: "".join(map(str, it)))
def test_restore(order, lab):
    """The nodes are copied in this order, and restored as server/docs/troubleshooting.md says."""
    lab.launch()
    lab.create("orders", PARTITIONS, NODES)
    data = lambda node: lab.data / str(node)
    written = 0
    for node, count in zip(order, (RECORDS, 10, 10), strict=True):
        wait_until("full ISRs", lab.is_in_sync, TIMEOUT_S)
        send(Producer(lab.connection()), "orders", numbers(count, written), PARTITIONS)
        written += count
        lab.stop(node, TIMEOUT_S)
        shutil.copytree(data(node), f"{data(node)}-copy")
        lab.start(node).wait_until_started(TIMEOUT_S)
    lab.kill_all()
    offsets = {}
    for node in NODES:
        shutil.rmtree(data(node))
        os.rename(f"{data(node)}-copy", data(node))
        shown = lab.attempt(f"metadata force-standalone {data(node)}", through=[], input="\n")
        cluster_id, offset = re.search(r"cluster (\S+) up to offset (\d+)", shown.stdout + shown.stderr).groups()
        offsets[node] = int(offset)
    newest = max(offsets, key=offsets.get)
    lab.run(f"metadata force-standalone {data(newest)}", through=[], input=f"{cluster_id}\n")
    lab.start(newest).wait_until_started(TIMEOUT_S)
    for node in sorted(set(NODES) - {newest}):
        broker = lab.start(node)
        wait_until("the exit of a node from the old cluster", broker.ended, TIMEOUT_S)
        lab.start(node).wait_until_started(TIMEOUT_S)
        wait_until("the vote", lambda: lab.run(f"cluster add-controller {node}"), TIMEOUT_S, 0.5, ignoring=Failure)
    wait_until("full ISRs", lab.is_in_sync, TIMEOUT_S)
    found = [read(lab, "orders", lambda it: len(it) >= written, partition) for partition in range(PARTITIONS)]
    assert found == [numbers(written)] * PARTITIONS
    lab.verify()


def start_writers(lab, replicas):
    lab.add_writer("acks-all", replicas, per_second=200)
    lab.add_writer("acks-1", replicas, settings={"acks": 1}, per_second=200)


def start_in_turn(lab, nodes, interval_s):
    for node in nodes:
        lab.start(node)
        time.sleep(interval_s)
    for node in nodes:
        lab.nodes[node].wait_until_started(TIMEOUT_S)
    wait_until("full ISRs", lab.is_in_sync, TIMEOUT_S)
    time.sleep(2)


def in_turn(lab):
    lab.launch()
    start_writers(lab, [SICK, *HEALTHY])
    for node in NODES:
        lab.stop(node, TIMEOUT_S)
        time.sleep(1)
    start_in_turn(lab, NODES, 4)


def at_once(lab):
    lab.launch(flags=SLOW_JOURNAL)
    start_writers(lab, NODES)
    for _ in range(3):
        for broker in lab.nodes.values():
            broker.process.terminate()
        wait_until("the exits", lambda: all(it.ended() for it in lab.nodes.values()), TIMEOUT_S)
        start_in_turn(lab, NODES, 0)


def rolling(lab):
    lab.launch(flags=[*SLOW_JOURNAL, "--set=min.insync.replicas=2"])
    start_writers(lab, [2, SICK])
    for node in (SICK, 2) * 2:
        lab.stop(node, TIMEOUT_S)
        start_in_turn(lab, [node], 0)


def single(lab):
    command = [*WITH_PARENT, *lab.network.prefix(1), lab.binary, "--data-dir", lab.data / "1", "--insecure"]
    command += ["--listen", lab.addresses[1], "--cores", min(os.sched_getaffinity(0)), "--memory=256MiB", *SLOW_JOURNAL]
    lab.cleanup.callback(lab.kill_all)
    lab.start(1, Broker(command, lab.out / "node-1.log")).wait_until_started(TIMEOUT_S)
    start_writers(lab, [1])
    for _ in range(6):
        time.sleep(1.5)
        lab.restart(1)


@pytest.mark.parametrize("stops", [in_turn, at_once, rolling, single], ids=lambda it: it.__name__.replace("_", "-"))
def test_stops(stops, lab):
    """Producers without idempotence lose and repeat nothing. `rolling` restarts the nodes at the minimum ISR."""
    stops(lab)
    lab.verify()


class TwoTopicWriter(CheckedProducer):
    """Also writes large records to the topic `moving`, on the same connection."""

    def send(self, number):
        self.producers[0].produce("moving", bytes(2000), partition=0)
        super().send(number)


def test_short_timeout(lab):
    """A slow handover makes a producer with a timeout of two seconds repeat no record of another topic."""
    lab.launch()
    lab.create("moving", 1, [SICK], [SICK, 2])
    settings = {"acks": 1, "request.timeout.ms": 2000, "socket.timeout.ms": 2000}
    lab.add_writer("staying", [SICK], partitions=1, settings=settings, kind=TwoTopicWriter, per_second=100)
    lab.place_controller([1, SICK])
    with lab.network.narrow_downlink(2, 0.6):
        time.sleep(3)
        began = time.monotonic()
        partitions = [{"PartitionIndex": 0, "Replicas": [2]}]
        lab.request("AlterPartitionReassignments", 0, {"Topics": [{"Name": "moving", "Partitions": partitions}]})
        has_moved = lambda: lab.holds_everywhere(lambda it: it["LeaderId"] == 2, ["moving"])
        wait_until("the handover", has_moved, TIMEOUT_S)
        duration_s = time.monotonic() - began
        assert duration_s > 2, "the handover was too fast to test the timeout"
    lab.verify()
