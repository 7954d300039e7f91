"""The producers and readers of the checks of mirrors."""

import collections
import contextlib
import math
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import tools
from brokers import TIMEOUT_S, wait_until
from chaos.mirror.clusters import Lab, LabCluster, wait
from checked_producer import UNKNOWN, CheckedProducer, Reading
from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    ConsumerGroupTopicPartitions,
    IsolationLevel,
    KafkaError,
    Message,
    Producer,
    TopicPartition,
)
from confluent_kafka.admin import OffsetSpec  # type: ignore[attr-defined]
from kafka_server import JAVA_OPTIONS, java

HERE = Path(__file__).resolve().parent
Record = collections.namedtuple("Record", "partition offset key value timestamp headers")


def java_command(lab: Lab, source: Path, *options: str) -> list[str]:
    """Returns the command of a Java file, whose libraries are in the pom.xml beside it."""
    class_path = tools.java_class_path(tools.jars(source.with_name("pom.xml")), source)
    return [*java(class_path, [*JAVA_OPTIONS, f"-Djava.io.tmpdir={lab.work}", *options]), source.stem]


def offset(cluster: LabCluster, topic: str, partition: int, spec: OffsetSpec) -> int:
    request = {TopicPartition(topic, partition): spec}
    ask = lambda it: it.list_offsets(request, isolation_level=IsolationLevel.READ_UNCOMMITTED)
    return wait(f"an offset of {topic}-{partition}", lambda: cluster.admin(ask)).offset


def start_offset(cluster: LabCluster, topic: str, partition: int = 0) -> int:
    return offset(cluster, topic, partition, OffsetSpec.earliest())


def high_watermark(cluster: LabCluster, topic: str, partition: int = 0) -> int:
    return offset(cluster, topic, partition, OffsetSpec.latest())


def committed(cluster: LabCluster, group: str, topic: str) -> dict[int, int]:
    """Returns the group's offset for each partition that has one."""
    ask = lambda it: it.list_consumer_group_offsets([ConsumerGroupTopicPartitions(group)])
    offsets = wait(f"the offsets of {group}", lambda: cluster.admin(ask)).topic_partitions
    return {it.partition: it.offset for it in offsets if it.topic == topic and it.offset >= 0}


def commit(cluster: LabCluster, group: str, topic: str, position: int) -> None:
    request = [ConsumerGroupTopicPartitions(group, [TopicPartition(topic, 0, position)])]
    wait(f"a commit of {group}", lambda: cluster.admin(lambda it: it.alter_consumer_group_offsets(request)))
    found = committed(cluster, group, topic)
    assert found == {0: position}, f"{group} has the offsets {found} after a commit of {position}"


def read(cluster: LabCluster, topic: str, isolation: str = "read_committed") -> list[Record]:
    """Returns all records in order. Fails unless the consumer reaches each high watermark."""
    ends = {partition: high_watermark(cluster, topic, partition) for partition in cluster.partitions(topic)}
    settings = cluster.settings(group_id="reader", enable_auto_commit=False, enable_partition_eof=True)
    settings |= {"isolation.level": isolation, "check.crcs": True, "fetch.wait.max.ms": 50}
    records = []
    with contextlib.closing(Consumer(settings)) as consumer:
        consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in ends])

        def has_reached_ends() -> bool:
            for it in consumer.consume(10_000, 0.05):
                if not (error := it.error()):
                    records.append(Record(*(getattr(it, field)() for field in Record._fields)))
                    continue
                assert error.code() == KafkaError._PARTITION_EOF, f"cannot read {topic}: {error}"
                partition = it.partition() or 0
                if (it.offset() or 0) >= ends.get(partition, 0):
                    ends.pop(partition, None)
            return not ends

        wait_until(f"a {isolation} consumer at the end of {topic} on {cluster.name}", has_reached_ends, TIMEOUT_S, 0)
    return sorted(records, key=lambda record: record[:2])


def same_records(description: str, actual: Sequence[object], expected: Sequence[object]) -> None:
    """Requires equal lists, which must not be empty, and reports the first difference."""
    assert expected, f"{description}: there is no record to compare"
    for found, wanted in zip(actual, expected, strict=False):
        assert found == wanted, f"{description}: found {found!r:.500}, expected {wanted!r:.500}"
    assert len(actual) == len(expected), f"{description}: found {len(actual)} records, expected {len(expected)}"


def send(
    producer: Producer, topic: str, records: Iterable[Mapping[str, Any]]
) -> list[tuple[Message, KafkaError | None]]:
    """Sends records, each as the arguments of `produce`, and waits. Returns each message with its error, or None."""
    results: list[tuple[Message, KafkaError | None]] = []
    for record in records:
        producer.produce(topic, **record, on_delivery=lambda error, message: results.append((message, error)))
    assert producer.flush(TIMEOUT_S) == 0, f"records for {topic} are still unacknowledged"
    return results


def write(cluster: LabCluster, topic: str, values: Iterable[bytes], **settings: object) -> None:
    """Writes values to partition 0."""
    producer = Producer(cluster.settings(**{"enable_idempotence": True, **settings}))
    write_with(producer, topic, [{"value": value, "partition": 0} for value in values])


def write_with(producer: Producer, topic: str, records: Iterable[Mapping[str, Any]]) -> None:
    errors = [error for _, error in send(producer, topic, records) if error]
    assert not errors, f"cannot write to {topic}: {errors[:1]}"


@contextlib.contextmanager
def repeating(step: Callable[[], object], interval_s: float = 0.1) -> Iterator[threading.Thread]:
    """Calls `step` in a thread until the block ends or `step` returns False. Its exception fails the block."""
    is_stopping = threading.Event()
    errors = []

    def repeat() -> None:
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


class MovingProducer(CheckedProducer):
    """Writes to a new topic, and moves from cluster to cluster with it. The only tolerated error is that of a fence."""

    def __init__(self, cluster: LabCluster, topic: str, partitions: int = 3) -> None:
        cluster.create(topic, partitions)
        super().__init__(cluster.settings(), topic, partitions, per_second=300, record_bytes=[0])
        cluster.lab.enter_context(self)
        # The numbers that no copy may have: a fence has rejected them, or a failover has left them on the source.
        self.absent: set[int] = set()

    def move(self, cluster: LabCluster) -> None:
        """Restarts the producer on a cluster."""
        self.connection = cluster.settings()
        self.open()

    def on_answer(self, number: int, error: str | None, offset: int = UNKNOWN) -> None:
        if error == "TOPIC_AUTHORIZATION_FAILED":
            self.absent.add(number)
        super().on_answer(number, error, offset)

    def try_write(self, count: int = 10) -> bool:
        """Writes `count` records to each partition. Returns False if a fence has rejected some."""
        goal = self.acknowledged + len(self.absent) + count * self.partitions
        rejected = len(self.absent)
        self.write(count * self.partitions)
        assert self.acknowledged + len(self.absent) == goal, f"cannot write to {self.topic}: {self.problems}"
        return len(self.absent) == rejected

    def write_each(self, count: int = 10) -> None:
        assert self.try_write(count), f"a fence has rejected a write to {self.topic}"

    def strand(self, numbers: Iterable[int]) -> None:
        """Declares that these acknowledged records were not copied. A later copy of one may have any offset."""
        for number in numbers:
            self.absent.add(number)
            self.offsets[number] = UNKNOWN

    def acknowledged_without_offset(self) -> list[int]:
        return [it for it in super().acknowledged_without_offset() if it not in self.absent]

    def lost(self, stored: Reading) -> list[int]:
        return [it for it in super().lost(stored) if it not in self.absent]

    @property
    def counts(self) -> list[int]:
        """The number of acknowledged records that each partition must have."""
        kept = [it for it in range(self.sent) if self.acknowledged_at[it] < math.inf and it not in self.absent]
        return [sum(it % self.partitions == partition for it in kept) for partition in range(self.partitions)]

    def rank(self, partition: int, number: int) -> int:
        """Returns the number of records before a consumed one in its partition. A marker makes its offset higher."""
        is_expected = number % self.partitions == partition and number not in self.absent
        assert is_expected, f"{self.topic}-{partition} must not have record {number}"
        earlier = [it for it in list(self.absent) if it < number and it % self.partitions == partition]
        return number // self.partitions - len(earlier)

    def verify_on(self, cluster: LabCluster) -> None:
        """Requires that the cluster has each record once, in order and at its offset, except for the absent ones."""
        subject = f"{self.topic} on {cluster.name}"
        stored = self.read(cluster.settings())
        self.compare(stored).require_none(subject, allowed=["failed"] if self.absent else [])
        expected = self.sent - len(self.absent)
        assert stored.count == expected > 0, f"{subject} has {stored.count} records, expected {expected}"
