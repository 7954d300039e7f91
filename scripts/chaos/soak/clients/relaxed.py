"""An idempotent producer on a relaxed topic, whose losses must be those that server/docs/guarantees.md allows.

Every fault begins with full ISRs, so only a kill of all nodes may lose acknowledged records. It may take the last
200 ms of a partition, and the new leader must log that. The rate is far too low for the window's limit of 4 MiB.
No fault may repeat or reorder a record, or take one that the consumer has read.
"""

import collections
import functools
import re
import time
from pathlib import Path

from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, KafkaError, KafkaException, Message, Producer

from .common import LOAD, counters, is_stopping, new_consumer, new_producer, poll, run, say, spawn, value_of

TOPIC = "clicks"
PARTITIONS = range(3)
PER_SECOND = 50
VALUE_BYTES = 100
WINDOW_MS = 200
# Has a line for each kill of all nodes, with the Unix time in milliseconds at which the last node had exited.
CRASHES = "crashes"


def crash_times_ms() -> list[int]:
    return list(map(int, Path(CRASHES).read_text().split())) if Path(CRASHES).exists() else []


def verify_loss(description: str, appended_ms: list[int | None], next_appended_ms: int, crashes_ms: list[int]) -> None:
    """Checks adjacent lost records, given the times at which they and the next stored record were appended."""
    known = [it for it in appended_ms if it is not None]
    is_suffix = any(max(known, default=0) <= crash < next_appended_ms for crash in crashes_ms)
    assert is_suffix, f"{description} are lost, and were not the last ones before a kill of all nodes"
    span_ms = max(known, default=0) - min(known, default=0)
    assert span_ms <= WINDOW_MS, f"{description} are lost, and span {span_ms} ms; expected at most {WINDOW_MS}"


class Clicks:
    """Numbers the records of each partition. After a loss, the numbers exceed the offsets."""

    def __init__(self) -> None:
        self.sent = [0 for _ in PARTITIONS]
        # The append time of each acknowledged number. It is None if the response to a retry had no time.
        self.acknowledged: list[dict[int, int | None]] = [{} for _ in PARTITIONS]
        # The numbers from here on were not sent by a producer that has failed.
        self.abandoned_below = list(self.sent)
        # The number at each offset that the consumer has read.
        self.log: list[list[int]] = [[] for _ in PARTITIONS]
        self.lost: collections.Counter[int] = collections.Counter()
        self.is_complete = False

    def on_delivery(self, number: int, error: KafkaError | None, message: Message) -> None:
        if error:
            raise KafkaException(error)
        kind, ms = message.timestamp()
        self.acknowledged[message.partition() or 0][number] = ms if kind == TIMESTAMP_LOG_APPEND_TIME else None

    def write_with(self, producer: Producer) -> None:
        while not is_stopping():
            partition = sum(self.sent) % len(PARTITIONS)
            number = self.sent[partition]
            self.sent[partition] += 1
            on_delivery = functools.partial(self.on_delivery, number)
            producer.produce(TOPIC, value_of(partition, number, VALUE_BYTES), None, partition, on_delivery)
            time.sleep(1 / (PER_SECOND * LOAD))
            producer.poll(0)
        producer.flush()
        self.is_complete = True

    def write(self) -> None:
        """A loss can leave a gap in the sequence numbers, which is fatal for a producer of librdkafka."""
        failures = 0
        while not self.is_complete:
            try:
                self.write_with(new_producer())
            except KafkaException as error:
                failures += 1
                assert failures <= len(crash_times_ms()), f"the producer of {TOPIC} has failed with {error}"
                say(time.strftime("%T"), "replacing the producer after", error)
                self.abandoned_below = list(self.sent)

    def next_number(self, partition: int) -> int:
        return self.log[partition][-1] + 1 if self.log[partition] else 0

    def verify(self, partition: int, offset: int, value: bytes, appended_ms: int) -> None:
        log = self.log[partition]
        place = f"{TOPIC}-{partition} at offset {offset}"
        assert offset == len(log), f"read {place}, expected offset {len(log)}"
        number = int(value.split()[1])
        assert value == value_of(partition, number, VALUE_BYTES), f"{place} has the wrong value {value!r:.40}"
        expected = self.next_number(partition)
        assert number >= expected, f"{place} repeats or reorders record {number}; expected {expected}"
        missing = range(expected, number)
        description = f"the records {expected} to {number - 1} of {TOPIC}-{partition}"
        assert all(it in self.acknowledged[partition] or it < self.abandoned_below[partition] for it in missing), (
            f"{description} are missing, although their producer has not failed"
        )
        if lost := [self.acknowledged[partition][it] for it in missing if it in self.acknowledged[partition]]:
            verify_loss(description, lost, appended_ms, crash_times_ms())
            self.lost[partition] += len(lost)
            say("lost", len(lost))
        log.append(number)

    def read(self) -> None:
        verified = counters("relaxed", len(PARTITIONS))
        with new_consumer(TOPIC, dict.fromkeys(PARTITIONS, 0)) as consumer:
            while not (self.is_complete and list(map(self.next_number, PARTITIONS)) == self.sent):
                for it in poll(consumer):
                    partition = it.partition() or 0
                    self.verify(partition, it.offset() or 0, it.value() or b"", it.timestamp()[1])
                    verified[partition] += 1
        self.read_again()
        self.verify_reports("".join(log.read_text(errors="replace") for log in Path("logs").glob("node-*.log")))

    def read_again(self) -> None:
        """Every record that the consumer has read must still be at its offset."""
        counts = [0 for _ in PARTITIONS]
        with new_consumer(TOPIC, dict.fromkeys(PARTITIONS, 0)) as consumer:
            while counts != list(map(len, self.log)):
                for it in poll(consumer):
                    partition = it.partition() or 0
                    expected = value_of(partition, self.log[partition][counts[partition]], VALUE_BYTES)
                    is_same = (it.offset(), it.value()) == (counts[partition], expected)
                    assert is_same, f"{TOPIC}-{partition} has changed at offset {counts[partition]}"
                    counts[partition] += 1

    def verify_reports(self, node_logs: str) -> None:
        assert self.lost or not any(self.abandoned_below), f"the producer of {TOPIC} has failed without a loss"
        for partition in self.lost:
            is_logged = re.search(rf"possible loss.*\b{TOPIC}-{partition}\b", node_logs)
            assert is_logged, f"no node has logged the loss in {TOPIC}-{partition}"


if __name__ == "__main__":
    clicks = Clicks()
    run(spawn(clicks.write), spawn(clicks.read))
