"""Settings, reports and numbered records, for all client programs."""

import functools
import os
import random
import threading
import time
import traceback

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from network import NODES, bootstrap

LOAD = float(os.environ.get("LOAD") or 1)
SEED = int(os.environ.get("SEED") or 0)
TICK_S = 0.2
NOISE = random.Random(0).randbytes(1 << 20)
# The errors that a consumer may report because of a fault. The consumer then continues by itself.
TRANSIENT = (KafkaError._TRANSPORT, KafkaError._TIMED_OUT, KafkaError._ALL_BROKERS_DOWN)
_progress = {}


class Violation(Exception):
    """The broker has broken a guarantee."""


def require(condition, message):
    if not condition:
        raise Violation(message)


def say(*words):
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


def counters(feature, count=1):
    """Returns a list of zeros. `run` reports its current values as the progress of `feature`."""
    return _progress.setdefault(feature, [0] * count)


def is_stopping():
    return os.path.exists("stop")


def spawn(job, *arguments):
    """Starts a thread. An exception on the thread ends the program."""

    def guarded():
        try:
            job(*arguments)
        except BaseException as error:
            traceback.print_exc()
            say("failed", repr(error))
            os._exit(1)

    thread = threading.Thread(target=guarded, daemon=True)
    thread.start()
    return thread


def run(*threads):
    """Reports the progress until the threads have ended."""
    is_running = True
    while is_running:
        time.sleep(2)
        is_running = any(it.is_alive() for it in threads)
        for feature, counts in list(_progress.items()):
            say("progress", feature, *counts)


def settings(user="app", nodes=NODES, tls="tls"):
    return {
        "bootstrap.servers": bootstrap(nodes),
        "security.protocol": "SSL",
        "ssl.ca.location": f"{tls}/ca.pem",
        "ssl.certificate.location": f"{tls}/client-{user}.pem",
        "ssl.key.location": f"{tls}/client-{user}.pem",
        "reconnect.backoff.max.ms": 1000,
        # Without these, a client would outwait most pauses and network partitions, and never retry on a new leader.
        "socket.timeout.ms": 10_000,
        "socket.connection.setup.timeout.ms": 5000,
        "topic.metadata.refresh.interval.ms": 10_000,
        "metadata.max.age.ms": 900_000,
        "log_level": 4,
    }


def new_producer(codec="none"):
    """Returns an idempotent producer that retries forever."""
    return Producer(settings() | {"enable.idempotence": True, "message.timeout.ms": 0, "compression.type": codec})


def new_consumer(topic, offsets, nodes=NODES, isolation="read_committed"):
    """Returns a consumer of {partition: first offset}, for a `with` block."""
    own = {"group.id": "soak-unused", "enable.auto.commit": False, "auto.offset.reset": "error", "check.crcs": True}
    own |= {"isolation.level": isolation, "queued.max.messages.kbytes": 8192, "fetch.queue.backoff.ms": 100}
    consumer = Consumer(settings(nodes=nodes) | own)
    consumer.assign([TopicPartition(topic, partition, offset) for partition, offset in offsets.items()])
    return consumer


def poll(consumer):
    for message in consumer.consume(1000, 0.25):
        if not message.error():
            yield message
        elif message.error().code() not in TRANSIENT:
            raise KafkaException(message.error())


def rejection(producer, topic):
    """Writes a record that the broker must reject. Returns the error code, which can also be that of a fault."""
    errors = []
    try:
        producer.produce(topic, b"must be rejected", on_delivery=lambda error, _: errors.append(error))
    except KafkaException as error:
        return error.args[0].code()
    producer.flush()
    require(errors[0], f"{topic} has accepted a record that it must reject")
    return errors[0].code()


def value_of(partition, number, mean_bytes):
    """Returns the value of a partition's record with this number. A quarter of the value is compressible."""
    start = (number * 7919 + partition * 104_729) % (len(NOISE) // 2)
    size = start % (2 * mean_bytes)
    return (b"%d %d " % (partition, number) + NOISE[start : start + size * 3 // 4]).ljust(size)


class Sequence:
    """A topic with one producer, so that record n of a partition must have the offset n.

    The number determines the value. A consumer thus needs only its position to detect a lost, repeated, reordered or
    changed record.
    """

    def __init__(self, topic, partitions, mean_bytes):
        self.topic = topic
        self.mean_bytes = mean_bytes
        self.sent = [0] * partitions
        self.is_complete = False
        self.latencies_ms = []

    def encode(self, partition, number):
        return value_of(partition, number, self.mean_bytes)

    def decode(self, value):
        return value

    def send(self, producer, partition, value, key=None):
        on_delivery = functools.partial(self.acknowledged, self.sent[partition])
        producer.produce(self.topic, value, key, partition=partition, on_delivery=on_delivery)
        self.sent[partition] += 1

    def acknowledged(self, number, error, message):
        record = f"record {number} of {self.topic}-{message.partition()}"
        require(not error, f"{record} was rejected: {error}")
        # librdkafka infers a record's success from that of a later record, for example at a new leader, and then has
        # no offset. The consumer still verifies the offset.
        is_inferred = message.offset() is None and number + 1 < self.sent[message.partition()]
        require(is_inferred or message.offset() == number, f"{record} was acknowledged at offset {message.offset()}")
        self.latencies_ms.append(round(message.latency() * 1000, 1))

    def write(self, per_second, codec="none", reports_latency=False):
        """Writes a burst to the next partition in each tick, until the soak stops. LOAD shortens the ticks."""
        producer = new_producer(codec)
        burst = max(1, round(per_second * TICK_S))
        partition = 0
        while not is_stopping():
            due = time.monotonic() + burst / (per_second * LOAD)
            for _ in range(burst):
                self.send(producer, partition, self.encode(partition, self.sent[partition]))
            partition = (partition + 1) % len(self.sent)
            while (left := due - time.monotonic()) > 0.001:
                producer.poll(left)
            if reports_latency and self.latencies_ms:
                say("latency", *self.latencies_ms)
            self.latencies_ms.clear()
        producer.flush()
        self.is_complete = True

    def verify(self, positions, partition, offset, value):
        place = f"{self.topic}-{partition} at offset {offset}"
        require(offset == positions[partition], f"read {place}, expected offset {positions[partition]}")
        if self.decode(value) != value_of(partition, offset, self.mean_bytes):
            raise Violation(f"{place} has the wrong value {value!r:.40}")
        positions[partition] += 1

    def read(self, positions, nodes=NODES):
        """Verifies all records from `positions` to the last one that the producer will write."""
        with new_consumer(self.topic, dict(enumerate(positions)), nodes) as consumer:
            while not (self.is_complete and positions == self.sent):
                for it in poll(consumer):
                    self.verify(positions, it.partition(), it.offset(), it.value())

    def read_until(self, positions, ends):
        """Verifies the records from `positions` to {partition: end offset}."""
        with new_consumer(self.topic, {partition: positions[partition] for partition in ends}) as consumer:
            while any(positions[partition] < end for partition, end in ends.items()):
                for it in poll(consumer):
                    if positions[it.partition()] < ends[it.partition()]:
                        self.verify(positions, it.partition(), it.offset(), it.value())
