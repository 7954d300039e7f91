"""Producers whose lost and repeated records are counted afterwards. They need neither idempotence nor acks=all."""

import collections
import functools
import threading

from brokers import TIMEOUT_S, wait_until
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition


class CountedWriter:
    """A librdkafka producer that writes the numbers from 0 to its partitions in turn, from `start` until `stop`.

    `connection` has the settings of every client, and `settings` has further ones for the producer.
    """

    def __init__(self, connection, topic, partitions, settings=(), per_second=500, record_bytes=100):
        self.connection = connection
        self.topic = topic
        self.partitions = partitions
        self.settings = dict(settings)
        self.per_second = per_second
        self.record_bytes = record_bytes
        self.sent = 0
        self.acknowledged = set()
        self.errors = []
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)

    def start(self):
        self.open()
        self.thread.start()
        wait_until(f"the first records of {self.topic}", lambda: len(self.acknowledged) > self.partitions)
        return self

    def stop(self):
        self.stopping.set()
        self.thread.join()

    def run(self):
        try:
            while not self.stopping.wait(1 / self.per_second):
                self.sent += 1
                self.send(self.sent - 1)
            self.flush()
        except Exception as error:  # `count` reports it.
            self.errors.append(error)

    def open(self):
        self.producer = Producer(self.connection | self.settings)

    def send(self, number):
        value = str(number).ljust(self.record_bytes)
        callback = functools.partial(self.on_delivery, number)
        self.producer.produce(self.topic, value, partition=number % self.partitions, callback=callback)
        self.producer.poll(0)

    def flush(self):
        self.producer.flush(TIMEOUT_S)
        self.producer = None

    def on_delivery(self, number, error, _message=None):
        if error:
            self.errors.append(error)
        else:
            self.acknowledged.add(number)

    def read(self):
        """Returns how often the topic has each number."""
        stored = collections.Counter()
        unread = set(range(self.partitions))
        # A record with acks=1 is readable only after its replication. These last records wait for all earlier ones.
        producer = Producer(self.connection)
        for partition in unread:
            producer.produce(self.topic, "end", partition=partition)
        producer.flush(TIMEOUT_S)

        def has_read_all():
            for it in filter(lambda it: not it.error(), consumer.consume(10_000, 0.1)):
                if it.value() == b"end":
                    unread.discard(it.partition())
                else:
                    stored[int(it.value())] += 1
            return not unread

        with Consumer(self.connection | {"group.id": self.topic, "enable.auto.commit": False}) as consumer:
            consumer.assign([TopicPartition(self.topic, it, OFFSET_BEGINNING) for it in unread])
            wait_until(f"the last records of {self.topic}", has_read_all)
        return stored

    def count(self):
        """Stops the producer. Returns the counts as text, and whether each record was acknowledged and stored once."""
        self.stop()
        stored = self.read()
        lost = len(self.acknowledged - stored.keys())
        repeated = stored.total() - len(stored)
        failed = self.sent - len(self.acknowledged)
        text = f"{self.topic}: {len(self.acknowledged)} acknowledged, {lost} lost, {repeated} repeated, {failed} failed"
        return text + "".join(f" ({it})" for it in self.errors[:1]), not (lost or repeated or failed or self.errors)
