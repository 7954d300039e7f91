"""Settings, reports and record values, for all client programs. A violation is an AssertionError."""

import os
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from chaos.soak.network import NODES, bootstrap
from checked_producer import IDEMPOTENT, NOISE
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

LOAD = float(os.environ.get("LOAD") or 1)
SEED = int(os.environ.get("SEED") or 0)
RETRYING_FOREVER = {**IDEMPOTENT, "message.timeout.ms": 0}
# The errors that a consumer may report because of a fault. The consumer then continues by itself.
TRANSIENT = (KafkaError._TRANSPORT, KafkaError._TIMED_OUT, KafkaError._ALL_BROKERS_DOWN)
_progress: dict[str, list[int]] = {}


def say(*words: object) -> None:
    os.write(1, (" ".join(map(str, words)) + "\n").encode())


def counters(feature: str, count: int = 1) -> list[int]:
    """Returns a list of zeros. `run` reports its current values as the progress of `feature`."""
    return _progress.setdefault(feature, [0] * count)


def is_stopping() -> bool:
    return os.path.exists("stop")


def spawn(job: Callable[..., object], *arguments: object) -> threading.Thread:
    """Starts a thread. An exception on the thread ends the program."""

    def guarded() -> None:
        try:
            job(*arguments)
        except BaseException as error:
            traceback.print_exc()
            say("failed", repr(error))
            os._exit(1)

    thread = threading.Thread(target=guarded, daemon=True)
    thread.start()
    return thread


def run(*threads: threading.Thread) -> None:
    """Reports the progress until the threads have ended."""
    is_running = True
    while is_running:
        time.sleep(2)
        is_running = any(it.is_alive() for it in threads)
        for feature, counts in list(_progress.items()):
            say("progress", feature, *counts)


def settings(user: str = "app", nodes: Sequence[int] = NODES, tls: str | Path = "tls") -> dict[str, Any]:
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


def new_producer() -> Producer:
    return Producer(settings() | RETRYING_FOREVER)


def new_consumer(
    topic: str, offsets: Mapping[int, int], nodes: Sequence[int] = NODES, isolation: str = "read_committed"
) -> Consumer:
    """Returns a consumer of {partition: first offset}, for a `with` block."""
    own = {"group.id": "soak-unused", "enable.auto.commit": False, "auto.offset.reset": "error", "check.crcs": True}
    own |= {"isolation.level": isolation, "queued.max.messages.kbytes": 8192, "fetch.queue.backoff.ms": 100}
    consumer = Consumer(settings(nodes=nodes) | own)
    consumer.assign([TopicPartition(topic, partition, offset) for partition, offset in offsets.items()])
    return consumer


def poll(consumer: Consumer) -> Iterator[Message]:
    for message in consumer.consume(1000, 0.25):
        if not (error := message.error()):
            yield message
        elif error.code() not in TRANSIENT:
            raise KafkaException(error)


def rejection(producer: Producer, topic: str) -> int:
    """Writes a record that the broker must reject. Returns the error code, which can also be that of a fault."""
    errors: list[KafkaError | None] = []
    try:
        producer.produce(topic, b"must be rejected", on_delivery=lambda error, _: errors.append(error))
    except KafkaException as error:
        return error.args[0].code()
    producer.flush()
    assert errors[0], f"{topic} has accepted a record that it must reject"
    return errors[0].code()


def value_of(partition: int, number: int, mean_bytes: int) -> bytes:
    """Returns the value of a partition's record with this number. A quarter of the value is compressible."""
    start = (number * 7919 + partition * 104_729) % (len(NOISE) // 2)
    size = start % (2 * mean_bytes)
    return (b"%d %d " % (partition, number) + NOISE[start : start + size * 3 // 4]).ljust(size)
