"""Load for compaction and retention: a compacted topic (the table) and a topic with a size limit (the ring)."""

import collections
import itertools
import random
import time

from confluent_kafka import KafkaError, TopicPartition
from confluent_kafka.admin import NewTopic

from values import number_of, value_of

TABLE, TABLE_PARTITIONS, KEYS = "table", 4, 1000
RING = "ring"
RING_BYTES, SEGMENT_BYTES = 4 << 20, 1 << 20
# Once this many bytes are written, the broker must have cleaned the topic.
MUCH = 16 << 20
VERSION = "version"


class Key:
    """Tracks the numbered values written for one key."""

    def __init__(self):
        self.sent, self.acked, self.last_tombstone = 0, 0, 0


class Maintenance:
    def __init__(self, clients):
        self.clients, self.log = clients, clients.log
        self.keys = collections.defaultdict(Key)
        # The ring's value numbers, by offset.
        self.ring_acked = {}
        self.written = collections.Counter()

    def prepare(self):
        common = {"segment.bytes": str(SEGMENT_BYTES)}
        table = common | {"cleanup.policy": "compact", "delete.retention.ms": "5000", "min.cleanable.dirty.ratio": "0.2"}
        topics = [NewTopic(TABLE, TABLE_PARTITIONS, 1, config=table),
                  NewTopic(RING, 1, 1, config=common | {"retention.bytes": str(RING_BYTES)})]
        for response in self.clients.admin.create_topics(topics).values():
            response.result(60)

    # --- writers ---

    def write(self, what, produce):
        """Produces small bursts until the clients stop."""
        producer = self.clients.producer(**{"compression.type": "none"})
        while not self.clients.stop.is_set():
            for _ in range(50):
                try:
                    produce(producer)
                except BufferError:
                    break
            producer.poll(0)
            self.clients.stop.wait(0.1)
        self.clients.flush(producer, what)

    def write_table(self):
        rng = random.Random(self.clients.seed * 100 + 50)

        def produce(producer):
            name = rng.randrange(KEYS)
            key = self.keys[name]
            number, is_tombstone = key.sent + 1, rng.random() < 0.05
            value = None if is_tombstone else value_of(number, rng.choice((100, 400)))

            def delivered(error, _message):
                if error is None:
                    key.acked = max(key.acked, number)

            producer.produce(TABLE, value, str(name), partition=name % TABLE_PARTITIONS, headers={VERSION: str(number)},
                             on_delivery=delivered)
            key.sent = number
            key.last_tombstone = number if is_tombstone else key.last_tombstone
            self.written[TABLE] += len(value or b"")

        self.write("the table", produce)

    def write_ring(self):
        numbers = itertools.count(1)

        def produce(producer):
            number = next(numbers)

            def delivered(error, message):
                if error is None:
                    self.ring_acked[message.offset()] = number

            value = value_of(number, 500)
            producer.produce(RING, value, partition=0, on_delivery=delivered)
            self.written[RING] += len(value)

        self.write("the ring", produce)

    # --- final checks ---

    def check(self):
        self.check_table()
        self.check_ring()

    def check_table(self):
        found, count = collections.defaultdict(int), 0
        for message in self.read([TopicPartition(TABLE, p, 0) for p in range(TABLE_PARTITIONS)]):
            name, number = int(message.key()), int(dict(message.headers())[VERSION])
            if message.value() is not None and number_of(message.value()) != number:
                self.log.broken("Corrupt", TABLE, message.partition(), message.offset())
            if number <= found[name]:
                self.log.broken("Order", TABLE, "key", name, "has value", number, "after", found[name])
            found[name] = number
            count += 1
        for name, key in self.keys.items():
            # A key may be absent only if a tombstone followed its last acknowledged value.
            is_gone = found[name] == 0 and key.last_tombstone >= key.acked
            if found[name] < key.acked and not is_gone:
                self.log.broken("Lost", TABLE, "key", name, "has value", found[name], "and", key.acked, "was acknowledged")
        sent = sum(key.sent for key in self.keys.values())
        if self.written[TABLE] > MUCH and count > sent * 0.9:
            self.log.broken("Stuck", TABLE, "holds", count, "of", sent, "records: it was not compacted")
        print(f"the table: {count} of {sent} records are left, for {KEYS} keys")

    def check_ring(self):
        found = {m.offset(): number_of(m.value()) for m in self.read([TopicPartition(RING, 0, 0)])}
        start = min(found, default=0)
        wrong = [offset for offset, number in self.ring_acked.items() if offset >= start and found.get(offset) != number]
        if wrong:
            self.log.broken("Lost", RING, len(wrong), "records from offset", min(wrong), "on, and it begins at", start)
        if self.written[RING] > MUCH and start == 0:
            self.log.broken("Stuck", RING, "holds all of", self.written[RING], "bytes")
        print(f"the ring: {len(found)} records are left, from offset {start} on")

    def read(self, parts):
        """Reads all records from the log start offsets."""
        reader = self.clients.reader(**{"enable.partition.eof": True, "auto.offset.reset": "earliest"})
        for part in parts:
            part.offset = reader.get_watermark_offsets(part, 60)[0]
        reader.assign(parts)
        left, end = len(parts), time.monotonic() + 120
        while left and time.monotonic() < end:
            for message in reader.consume(2000, 0.2):
                if message.error() is None:
                    yield message
                elif message.error().code() == KafkaError._PARTITION_EOF:
                    left -= 1
        if left:
            self.log.broken("Stuck", parts[0].topic, "could not be read to the end")
        reader.close()
