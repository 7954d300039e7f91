"""The cases of outages.sh. They use the cluster and the runner of gray.sh."""

import itertools
import os
import re
import shutil
import subprocess
import time
from functools import partial

from brokers import Broker, Failure, eventually, wait_until
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType
from counted_writes import CountedWriter
from lab import HEALTHY, NODES, SICK, TIMEOUT_S, CountingLab
from namespaces import WITH_PARENT, both_ways
from run import main

RECORDS = 100
PARTITIONS = 6
# Keeps batches in flight while a node stops.
SLOW_JOURNAL = ["--journal-iops=50"]
# A replica saves its high watermark within this time.
IDLE_S = 5
READ_TIMEOUT_S = 30
JAVA = [*WITH_PARENT, "java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]


def numbers(count, start=0):
    return [b"%d" % it for it in range(start, start + count)]


def send(producer, topic, values, partitions=1, key=None):
    errors = []
    for partition, value in itertools.product(range(partitions), values):
        producer.produce(topic, value, key or value, partition, callback=lambda error, _: errors.append(error))
    if producer.flush(TIMEOUT_S) or any(errors):
        raise Failure(f"cannot write to {topic}: {[it for it in errors if it][:1]}")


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


def read_with_java(lab, tool, *flags):
    command = [*JAVA, f"org.apache.kafka.tools.consumer.{tool}", "--bootstrap-server", lab.bootstrap(), *flags]
    command += ["--topic", "plain", "--max-messages", str(RECORDS), "--timeout-ms", str(1000 * READ_TIMEOUT_S)]
    return subprocess.run(command, capture_output=True, timeout=2 * TIMEOUT_S).stdout.split()


def read_with_sarama(lab):
    command = [*WITH_PARENT, os.environ["GO_READERS"], lab.addresses[1], "sarama.plain.0.read_uncommitted"]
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


def reads(fault, lab):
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
    for client, values, expected in [
        ("librdkafka", read(lab, "plain", has_all), numbers(RECORDS)),
        ("read_committed", read(lab, "atomic", has_all, isolation="read_committed"), numbers(RECORDS, RECORDS)),
        ("compacted", read(lab, "compacted", lambda it: b"last" in it)[-1:], [b"last"]),
        ("Java", read_with_java(lab, "ConsoleConsumer", "--group", "readers", "--from-beginning"), numbers(RECORDS)),
        ("share group", read_with_java(lab, "ConsoleShareConsumer", "--group", "workers"), numbers(RECORDS)),
        # Sarama first asks for the latest offset, which such a leader cannot report.
        *([] if fault == "uncommitted" else [("Sarama", read_with_sarama(lab), numbers(RECORDS))]),
    ]:
        lab.report(f"{client} read {len(values)} of {len(expected)}", values == expected)


def cut_link(lab):
    lab.launch(flags=["--set=replica.lag.time.max.ms=30000"])
    lab.place_controller([2])
    lab.add_writer(CountedWriter, "acks-1", [SICK, *HEALTHY], partitions=1, settings={"acks": 1}, per_second=100)
    with lab.network.dropping(both_ways(SICK, [1])):
        time.sleep(2)
        began = time.monotonic()
        lab.run(f"node drain {SICK} --yes", through=[2])
        lab.report(f"the drain took {time.monotonic() - began:.1f} s")


def restore(order, lab):
    lab.launch()
    lab.create("orders", PARTITIONS, NODES)
    data = lambda node: lab.out / "data" / str(node)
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
    lab.report(f"the partitions have {[len(it) for it in found]} records", found == [numbers(written)] * PARTITIONS)


def start_writers(lab, replicas):
    lab.add_writer(CountedWriter, "acks-all", replicas, per_second=200)
    lab.add_writer(CountedWriter, "acks-1", replicas, settings={"acks": 1}, per_second=200)


def start_in_turn(lab, nodes, interval_s):
    for node in nodes:
        lab.start(node)
        time.sleep(interval_s)
    for node in nodes:
        lab.nodes[node].wait_until_started(TIMEOUT_S)
    wait_until("full ISRs", lab.is_in_sync, TIMEOUT_S)
    time.sleep(2)


def stops_in_turn(lab):
    lab.launch()
    start_writers(lab, [SICK, *HEALTHY])
    for node in NODES:
        lab.stop(node, TIMEOUT_S)
        time.sleep(1)
    start_in_turn(lab, NODES, 4)


def stops_at_once(lab):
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
    command = [*WITH_PARENT, *lab.network.prefix(1), lab.binary, "--data-dir", lab.mount_data() / "1", "--insecure"]
    command += ["--listen", lab.addresses[1], "--cores", min(os.sched_getaffinity(0)), "--memory=256MiB", *SLOW_JOURNAL]
    lab.cleanup.callback(lab.kill_all)
    lab.start(1, Broker(command, lab.out / "node-1.log")).wait_until_started(TIMEOUT_S)
    start_writers(lab, [1])
    for _ in range(6):
        time.sleep(1.5)
        lab.restart(1)


class TwoTopicWriter(CountedWriter):
    """Also writes large records to the topic `moving`, on the same connection."""

    def send(self, number):
        self.producer.produce("moving", bytes(2000), partition=0)
        super().send(number)


def short_timeout(lab):
    lab.launch()
    lab.create("moving", 1, [SICK], [SICK, 2])
    settings = {"acks": 1, "request.timeout.ms": 2000, "socket.timeout.ms": 2000}
    lab.add_writer(TwoTopicWriter, "staying", [SICK], partitions=1, settings=settings, per_second=100)
    lab.place_controller([1, SICK])
    with lab.network.narrow_downlink(2, 0.6):
        time.sleep(3)
        began = time.monotonic()
        partitions = [{"PartitionIndex": 0, "Replicas": [2]}]
        lab.request("AlterPartitionReassignments", 0, {"Topics": [{"Name": "moving", "Partitions": partitions}]})
        has_moved = lambda: lab.holds_everywhere(lambda it: it["LeaderId"] == 2, ["moving"])
        wait_until("the handover", has_moved, TIMEOUT_S)
        duration_s = time.monotonic() - began
        lab.report(f"the handover took {duration_s:.1f} s", duration_s > 2)


ORDERS = {"".join(map(str, order)): order for order in itertools.permutations(NODES)}
CASES = {
    **{f"reads:{fault}": partial(reads, fault) for fault in ("failover", "restart", "uncommitted")},
    "cut-link": cut_link,
    **{f"restore:{name}": partial(restore, order) for name, order in ORDERS.items()},
    "stops:in-turn": stops_in_turn,
    "stops:at-once": stops_at_once,
    "stops:rolling": rolling,
    "stops:single": single,
    "short-timeout": short_timeout,
}

if __name__ == "__main__":
    main("outages", CASES, CountingLab)
