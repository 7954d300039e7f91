"""Client loads that notice every error, and every lost, duplicated or reordered record."""

import sys
import threading
import time

from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Producer, TopicPartition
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


class TransactionalLoad:
    """A producer whose transactions write their number to each partition of a plain and of a compacted topic.

    The producer aborts every third transaction. An error that the client can retry or abort is not a failure.
    """

    PLAIN = "payments"
    COMPACTED = "balances"
    PARTITIONS = 3
    KEYS = 20
    TIMEOUT_S = 120

    def __init__(self, bootstrap, replicas):
        self.config = {"bootstrap.servers": bootstrap, "log_level": CLIENT_LOG_LEVEL}
        compaction = {"cleanup.policy": "compact", "segment.ms": "1000", "min.cleanable.dirty.ratio": "0.01"}
        topics = [NewTopic(self.PLAIN, self.PARTITIONS, replicas)]
        topics += [NewTopic(self.COMPACTED, self.PARTITIONS, replicas, config=compaction)]
        admin = AdminClient(self.config)
        for future in admin.create_topics(topics).values():
            future.result()
        self.committed = []
        self.aborted = 0
        self.error = None
        self.stop_producing = threading.Event()
        self.thread = threading.Thread(target=self.produce, daemon=True)
        self.thread.start()

    def record(self, number):
        """Returns the key and the value. Some keys occur only once, so no later record can hide their loss."""
        key = f"only-{number}" if number % 5 == 0 else f"key-{number % self.KEYS}"
        return key.encode(), str(number).encode()

    def retry(self, request):
        deadline = time.monotonic() + self.TIMEOUT_S
        while True:
            try:
                return request(self.TIMEOUT_S)
            except KafkaException as exception:
                if not exception.args[0].retriable() or time.monotonic() > deadline:
                    raise

    def run_transaction(self, producer, number):
        """Returns whether the transaction has been committed."""
        key, value = self.record(number)
        producer.begin_transaction()
        try:
            for topic in [self.PLAIN, self.COMPACTED]:
                for partition in range(self.PARTITIONS):
                    producer.produce(topic, value, key, partition)
            producer.flush(self.TIMEOUT_S)
            if number % 3 != 2:
                self.retry(producer.commit_transaction)
                return True
        except KafkaException as exception:
            if not exception.args[0].txn_requires_abort():
                raise
        self.retry(producer.abort_transaction)
        return False

    def produce(self):
        try:
            producer = Producer(self.config | {"transactional.id": self.PLAIN})
            self.retry(producer.init_transactions)
            while not self.stop_producing.wait(0.05):
                number = len(self.committed) + self.aborted
                if self.run_transaction(producer, number):
                    self.committed.append(number)
                else:
                    self.aborted += 1
        except Exception as error:
            self.error = error

    def read(self, topic, partition):
        """Returns the keys and values that a read_committed consumer gets. The producer must have stopped."""
        settings = {"group.id": topic, "enable.auto.commit": False, "enable.partition.eof": True}
        consumer = Consumer(self.config | settings | {"isolation.level": "read_committed", "fetch.wait.max.ms": 50})
        consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING)])
        records = []
        while (message := consumer.poll(self.TIMEOUT_S)) is not None and not message.error():
            records.append((message.key(), message.value()))
        require(message is not None, f"the consumer of {topic}-{partition} has stalled after {len(records)} records")
        require(message.error().code() == KafkaError._PARTITION_EOF, f"{topic}-{partition}: {message.error()}")
        consumer.close()
        return records

    def finish(self):
        """Stops the load. Requires each committed transaction once and in order, and no aborted one."""
        self.stop_producing.set()
        self.thread.join()
        require(not self.error, f"the transactional producer has failed: {self.error}")
        require(len(self.committed) > self.KEYS, "the transactional producer made no progress")
        # The coordinator acknowledges a commit before it writes the markers, but writes them before the next epoch.
        self.retry(Producer(self.config | {"transactional.id": self.PLAIN}).init_transactions)
        expected = [self.record(number) for number in self.committed]
        for partition in range(self.PARTITIONS):
            found = self.read(self.PLAIN, partition)
            wrong = sorted(set(found) ^ set(expected))[:5]
            require(found == expected, f"{self.PLAIN}-{partition} has {len(found)} of {len(expected)} records: {wrong}")
            found = self.read(self.COMPACTED, partition)
            name = f"{self.COMPACTED}-{partition}"
            kept = set(found)
            is_subsequence = found == [record for record in expected if record in kept]
            require(is_subsequence, f"{name} has aborted, duplicated or reordered records")
            missing = sorted(dict(expected).items() - dict(found).items())
            require(not missing, f"{name} is missing the latest values {missing[:5]}")
            require(len(found) < len(expected), f"{name} has not been compacted")
        print(f"  {len(self.committed)} committed and {self.aborted} aborted transactions, all read correctly")
