"""A client load that notices every error, and every lost, duplicated or reordered record."""

import sys
import threading
import time

from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic

TOPIC, PARTITIONS = "orders", 12
RECORDS_PER_SECOND, RECORD_BYTES = 2000, 500
CLIENT_LOG_LEVEL = 2  # Critical. The clients log every lost connection as an error.


def require(condition, message):
    if not condition:
        sys.exit(f"FAILED: {message}")


class Load:
    """An idempotent acks=all producer and a consumer group, with default timeouts. Each partition counts from 0."""

    def __init__(self, bootstrap, replicas):
        self.config = {"bootstrap.servers": bootstrap, "log_level": CLIENT_LOG_LEVEL}
        admin = AdminClient(self.config)
        admin.create_topics([NewTopic(TOPIC, PARTITIONS, replicas)])[TOPIC].result()
        self.sent, self.consumed = [0] * PARTITIONS, [0] * PARTITIONS
        self.errors, self.max_latency = [], 0.0
        self.stop_producing, self.stop_consuming = threading.Event(), threading.Event()
        self.threads = [
            threading.Thread(target=self.guard, args=[it], daemon=True) for it in (self.produce, self.consume)
        ]
        for thread in self.threads:
            thread.start()

    def guard(self, client):
        try:
            client()
        except Exception as error:  # Any exception is an error that the application would see.
            self.errors.append(f"{client.__name__}: {error}")

    def on_delivery(self, error, message):
        if error:
            self.errors.append(f"produce: {error}")
        else:
            self.max_latency = max(self.max_latency, message.latency())

    def produce(self):
        producer = Producer(self.config | {"enable.idempotence": True, "acks": "all"})
        while not self.stop_producing.wait(PARTITIONS / RECORDS_PER_SECOND):
            for partition in range(PARTITIONS):
                value = str(self.sent[partition]).ljust(RECORD_BYTES)
                producer.produce(TOPIC, value, partition=partition, on_delivery=self.on_delivery)
                self.sent[partition] += 1
            producer.poll(0)
        if producer.flush(120):
            self.errors.append("produce: records were still unacknowledged after two minutes")

    def read(self, group, counts, is_done):
        """Reads the topic as a member of `group`. Record n of a partition must have the offset n."""
        consumer = Consumer(self.config | {"group.id": group, "auto.offset.reset": "earliest"})
        consumer.subscribe([TOPIC])
        while not is_done():
            for message in consumer.consume(1000, 0.1):
                if message.error():
                    self.errors.append(f"{group}: {message.error()}")
                    continue
                partition, number = message.partition(), int(message.value())
                # After a rebalance, a group may repeat the records since its last commit.
                if number != message.offset() or number > counts[partition]:
                    self.errors.append(f"{group}: {TOPIC}-{partition} has record {number} at offset {message.offset()}")
                counts[partition] = max(counts[partition], number + 1)
        consumer.close()

    def consume(self):
        self.read("live", self.consumed, self.stop_consuming.is_set)

    def finish(self):
        """Stops the load, and reads the whole topic again."""
        self.stop_producing.set()
        self.threads[0].join()
        again, deadline = [0] * PARTITIONS, time.monotonic() + 180
        self.read("final", again, lambda: again == self.consumed == self.sent or time.monotonic() > deadline)
        self.stop_consuming.set()
        self.threads[1].join()
        require(not self.errors, f"{len(self.errors)} client errors, first: {self.errors[:3]}")
        require(again == self.consumed == self.sent, f"sent {self.sent}, consumed {self.consumed}, stored {again}")
        require(sum(self.sent) > RECORDS_PER_SECOND, "the producer made no progress")
        print(
            f"  {sum(self.sent)} records, no error, none lost; "
            f"the slowest acknowledgement took {self.max_latency:.1f} s"
        )
