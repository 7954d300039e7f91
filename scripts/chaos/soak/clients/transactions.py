"""Transactions that commit, abort or are abandoned, judged by the `check-history` program of engine/checker.

That program keeps a whole history in memory. The work is therefore divided into rounds, each with a topic and a
history of its own. The transactional ids last for the whole run.
"""

import contextlib
import functools
import itertools
import os
import random
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from confluent_kafka import KafkaError, KafkaException, Message, Producer
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

from . import common
from .common import LOAD, SEED, counters, is_stopping, poll, run, say, settings, spawn, value_of

PARTITIONS = range(3)
WRITERS = range(2)
ROUND_S = 20
VALUE_BYTES = 100
# The topic's number in the history.
TOPIC = 1
# The last record of each partition. A read_committed consumer receives it only once all transactions have ended.
END = b"end"
# The offset and the number of each record of a partition.
Records = list[tuple[int, int]]


def check_history(history: str) -> None:
    result = subprocess.run([os.environ["CHECKER"]], input=history, text=True, capture_output=True)
    assert result.returncode == 0, f"check-history: {result.stdout[-1000:]}{result.stderr}"


def verify_reads(live: Records, committed: Records) -> None:
    """Compares two read_committed results of a partition, and checks the order of each writer."""
    assert live == committed, f"two read_committed consumers differ: {sorted(set(live) ^ set(committed))[:5]}"
    for writer in WRITERS:
        numbers = [number for _, number in committed if number % len(WRITERS) == writer]
        assert numbers == sorted(set(numbers)), f"the records of writer {writer} are repeated or reordered"


def retry(request: Callable[[float], None]) -> None:
    while True:
        try:
            return request(10)
        except KafkaException as error:
            if not error.args[0].retriable():
                raise
            time.sleep(0.2)


def raise_error(error: KafkaError | None, _message: Message) -> None:
    if error:
        raise KafkaException(error)


class Round:
    def __init__(self, number: int) -> None:
        self.number = number
        self.topic = f"ledger-{number % 10}"
        self.events = [f"topic {TOPIC}\n"]
        self.transactions = itertools.count(1)
        self.lock = threading.Lock()

    def log(self, *words: object) -> None:
        """Adds an event, before its request is sent or after its response has arrived."""
        self.events.append(" ".join(map(str, words)) + "\n")

    def new_producer(self, writer: int) -> Producer:
        """Returns a producer that has fenced the writer's previous one and ended its transaction."""
        self.log("producer", writer)
        producer = Producer(settings() | {"transactional.id": f"soak-{writer}", "transaction.timeout.ms": 600_000})
        retry(producer.init_transactions)
        # Otherwise the first record would wait for the next periodic metadata request.
        with contextlib.suppress(KafkaException):
            producer.list_topics(self.topic, timeout=2)
        return producer

    def write(self, writer: int) -> None:
        rng = random.Random(f"{SEED} {self.number} {writer}")
        numbers = itertools.count(writer, len(WRITERS))
        end = time.monotonic() + ROUND_S
        producer = self.new_producer(writer)
        while time.monotonic() < end and not is_stopping():
            if not self.transact(producer, writer, rng, numbers):
                producer = self.new_producer(writer)
            time.sleep(rng.uniform(0, 1) / LOAD)

    def placed(self, number: int, error: KafkaError | None, message: Message) -> None:
        # A record has no offset if librdkafka has inferred its success from that of a later record.
        if not error and message.offset() is not None:
            self.log("placed", number, message.offset())

    def transact(self, producer: Producer, writer: int, rng: random.Random, numbers: Iterator[int]) -> bool:
        """Runs one transaction. Returns False if it may still be open. A fatal error is a violation."""
        with self.lock:
            transaction = next(self.transactions)
            self.log("begin", transaction, writer)
        (outcome,) = rng.choices(["commit", "abort", "abandon"], [80, 18, 2])
        producer.begin_transaction()
        try:
            for number in itertools.islice(numbers, rng.randrange(1, 12)):
                partition = rng.choice(PARTITIONS)
                self.log("within", transaction, number, TOPIC, partition)
                value = value_of(partition, number, VALUE_BYTES)
                on_delivery = functools.partial(self.placed, number)
                producer.produce(self.topic, value, partition=partition, on_delivery=on_delivery)
            producer.flush()
            if outcome == "abandon":
                return False
            self.log("ending", transaction, outcome)
            retry(producer.commit_transaction if outcome == "commit" else producer.abort_transaction)
        except KafkaException as error:
            if error.args[0].fatal() or error.args[0].code() == KafkaError._FATAL:
                raise
            say(time.strftime("%T"), "abandoning a transaction after", error)
            return False
        self.log("ended", transaction, outcome)
        counters("transactions", len(WRITERS))[writer] += 1
        return True

    def read(self, isolation: str) -> dict[int, Records]:
        """Reads and logs the whole topic. Returns the records of each partition."""
        found: dict[int, Records] = {partition: [] for partition in PARTITIONS}
        unfinished = set(PARTITIONS)
        with common.new_consumer(self.topic, dict.fromkeys(PARTITIONS, 0), isolation=isolation) as consumer:
            while unfinished:
                for it in poll(consumer):
                    partition = it.partition() or 0
                    offset = it.offset() or 0
                    value = it.value() or b""
                    if value == END:
                        unfinished.remove(partition)
                        continue
                    number = int(value.split()[1])
                    if value != value_of(partition, number, VALUE_BYTES):
                        self.log("garbage", TOPIC, partition, offset)
                    event = "shown" if isolation == "read_committed" else "all"
                    self.log(event, TOPIC, partition, offset, number)
                    found[partition].append((offset, number))
        return found

    def run(self) -> None:
        live: dict[int, Records] = {}
        reader = spawn(lambda: live.update(self.read("read_committed")))
        for writer in [spawn(self.write, it) for it in WRITERS]:
            writer.join()
        producer = common.new_producer()
        for it in PARTITIONS:
            producer.produce(self.topic, END, partition=it, on_delivery=raise_error)
        producer.flush()
        reader.join()

        self.log("sweep")
        stored = self.read("read_uncommitted")
        committed = self.read("read_committed")
        for it in PARTITIONS:
            self.log("hidden", TOPIC, it, *itertools.chain(*sorted(set(stored[it]) - set(committed[it]))))
        self.log("swept", TOPIC)
        history = "".join(self.events)
        Path("logs/last-history").write_text(history)
        check_history(history)
        for it in PARTITIONS:
            verify_reads(live[it], committed[it])


def change_topic(request: Callable[..., Any], topic: str | NewTopic, already_done: int) -> None:
    """Repeats an admin request until it succeeds, possibly in an attempt whose response was lost."""
    while True:
        (future,) = request([topic], request_timeout=10, operation_timeout=8).values()
        if not (error := future.exception()) or error.args[0].code() == already_done:
            return
        say(time.strftime("%T"), "retrying after", error)
        time.sleep(1)


def main() -> None:
    admin = AdminClient(settings())

    def create(number: int) -> None:
        topic = NewTopic(Round(number).topic, len(PARTITIONS))
        change_topic(admin.create_topics, topic, KafkaError.TOPIC_ALREADY_EXISTS)

    rounds = counters("topic-recreation")
    create(0)
    while not is_stopping():
        # A topic is created a round early, so that even a node that is cut off knows the topic when it is used.
        create(rounds[0] + 1)
        current = Round(rounds[0])
        current.run()
        change_topic(admin.delete_topics, current.topic, KafkaError.UNKNOWN_TOPIC_OR_PART)
        rounds[0] += 1


if __name__ == "__main__":
    run(spawn(main))
