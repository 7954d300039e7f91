"""Idempotent producers, and consumers that read from the log end, from the S3 server and from the mirror."""

import json
import os
import subprocess
import time
from collections.abc import Mapping

from chaos.soak.network import MIRROR, NODES, bootstrap
from checked_producer import CheckedProducer, Reading
from confluent_kafka import KafkaError, Message

from .common import LOAD, RETRYING_FOREVER, TRANSIENT, counters, is_stopping, new_consumer, run, say, settings, spawn

TICK_S = 0.2


class Sequence(CheckedProducer):
    """The only producer of its topic. It retries forever, so record n must have the offset n // partitions.

    An answer or a consumed record can thus be checked at once, and without a history. The producer and its `Cursor`s
    keep none, so their memory does not grow, and retention may delete each record after its check. The methods of
    CheckedProducer that need a history, such as `verdict`, do not apply.
    """

    def __init__(self, topic: str, partitions: int, mean_bytes: int, codec: str = "none") -> None:
        sizes = [it * 7919 % (2 * mean_bytes) for it in range(997)]
        clients = [RETRYING_FOREVER | {"compression.type": codec}]
        super().__init__(settings(), topic, partitions, clients=clients, record_bytes=sizes, tolerated_errors=TRANSIENT)
        self.next_number = 0
        self.is_complete = False
        self.latencies_ms: list[float] = []

    @property
    def sent(self) -> int:
        return self.next_number

    def ends(self) -> list[int]:
        """Returns the offset after the last sent record of each partition."""
        return [len(range(it, self.sent, self.partitions)) for it in range(self.partitions)]

    def _send_next(self) -> None:
        self.next_number += 1
        self.send(self.next_number - 1)

    def on_delivery(self, number: int, error: KafkaError | None, message: Message) -> None:
        record = f"record {number} of {self.topic}"
        assert not error, f"{record} was rejected: {error}"
        # librdkafka infers a record's success from that of a later record, for example at a new leader, and then has
        # no offset. The consumer still verifies the offset.
        offset = message.offset()
        is_inferred = offset is None and number + self.partitions < self.sent
        assert is_inferred or offset == number // self.partitions, f"{record} was acknowledged at offset {offset}"
        self.acknowledged += 1
        self.latencies_ms.append(round((message.latency() or 0) * 1000, 1))

    def send_burst(self, count: int) -> None:
        """Does not wait for the answers."""
        for _ in range(count):
            self._send_next()

    def write_until_stop(self, per_second: float, reports_latency: bool = False) -> None:
        """Writes a burst in each tick. LOAD shortens the ticks."""
        self.open()
        burst = max(1, round(per_second * TICK_S))
        while not is_stopping():
            due = time.monotonic() + burst / (per_second * LOAD)
            self.send_burst(burst)
            while (left := due - time.monotonic()) > 0.001:
                self.producers[0].poll(left)
            if reports_latency and self.latencies_ms:
                say("latency", *self.latencies_ms)
            self.latencies_ms.clear()
        self.producers[0].flush()
        self.is_complete = True


class Cursor(Reading):
    """Verifies the records of a Sequence from `positions` on, and advances that list."""

    producer: Sequence

    def __init__(self, sequence: Sequence, positions: list[int]) -> None:
        super().__init__(sequence)
        self.positions = positions
        self.ends: Mapping[int, int] = {}

    def add(self, partition: int, offset: int, value: bytes) -> None:
        expected = self.positions[partition]
        if expected == self.ends.get(partition):
            return
        place = f"{self.producer.topic}-{partition} at offset {offset}"
        assert offset == expected, f"read {place}, expected offset {expected}"
        number = offset * self.producer.partitions + partition
        assert self.producer.number(value) == number, f"{place} has the value {value!r:.40}, expected record {number}"
        self.positions[partition] += 1

    def read_all(self, nodes: tuple[int, ...] = NODES) -> None:
        """Reads up to the last record that the producer will write."""
        self.ends = {}
        with new_consumer(self.producer.topic, dict(enumerate(self.positions)), nodes) as consumer:
            while not (self.producer.is_complete and self.positions == self.producer.ends()):
                self.poll(consumer)
                self.problems.require_none(self.producer.topic)

    def read_until(self, ends: Mapping[int, int]) -> None:
        """Reads up to {partition: end offset}."""
        self.ends = {partition: end for partition, end in ends.items() if end > self.positions[partition]}
        if not self.ends:
            return
        with new_consumer(self.producer.topic, {it: self.positions[it] for it in self.ends}) as consumer:
            while any(self.positions[partition] < end for partition, end in self.ends.items()):
                self.poll(consumer)
                self.problems.require_none(self.producer.topic)


def offsets(words: str, field: str) -> dict[int, int]:
    """Returns {partition: offset} from a `corelog` command. During a fault, partitions can be missing."""
    command = [os.environ["BROKER"], *words.split(), "--json", "-b", bootstrap()]
    result = subprocess.run([*command, "--command-config=tls/client-monitor.properties"], stdout=subprocess.PIPE)
    partitions = json.loads(result.stdout or "{}").get("partitions", [])
    return {it["partition"]: it[field] for it in partitions if it.get(field)}


def read_evicted(events: Sequence) -> None:
    """Verifies each record again once only the store has it."""
    cursor = Cursor(events, counters("tiering", events.partitions))
    while not events.is_complete:
        cursor.read_until(offsets("remote status", "local_start_offset"))
        time.sleep(5)
    Cursor(events, list(cursor.positions)).read_all()


def watch_retention(sequence: Sequence, starts: list[int]) -> None:
    while not sequence.is_complete:
        for partition, start in offsets(f"topic describe {sequence.topic}", "start_offset").items():
            starts[partition] = start
        time.sleep(10)


def read_idle(idle: Sequence) -> None:
    """Verifies the new records occasionally, and at the end all records since the start of the run."""
    verified = counters("idle-partitions")
    cursor = Cursor(idle, [0] * idle.partitions)
    while not idle.is_complete:
        time.sleep(10)
        cursor.read_until(dict(enumerate(idle.ends())))
        verified[0] = sum(cursor.positions)
    Cursor(idle, [0] * idle.partitions).read_all()


if __name__ == "__main__":
    events = Sequence("events", 4, 2048, "lz4")
    bulk = Sequence("bulk", 3, 16_384)
    idle = Sequence("idle", 300, 50, "gzip")
    run(
        spawn(lambda: events.write_until_stop(150, reports_latency=True)),
        spawn(Cursor(events, counters("idempotence", 4)).read_all),
        spawn(Cursor(events, counters("mirror", 4)).read_all, (MIRROR,)),
        spawn(read_evicted, events),
        spawn(bulk.write_until_stop, 40),
        spawn(Cursor(bulk, counters("bulk", 3)).read_all),
        spawn(watch_retention, bulk, counters("retention", 3)),
        spawn(watch_retention, events, counters("remote-retention", 4)),
        spawn(idle.write_until_stop, 1),
        spawn(read_idle, idle),
    )
