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
from pathlib import Path

from confluent_kafka import KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from . import common
from .common import LOAD, SEED, counters, is_stopping, poll, require, run, say, settings, spawn, value_of

PARTITIONS = range(3)
WRITERS = range(2)
ROUND_S = 20
VALUE_BYTES = 100
# The topic's number in the history.
TOPIC = 1
# The last record of each partition. A read_committed consumer receives it only once all transactions have ended.
END = b"end"


def check_history(history):
    result = subprocess.run([os.environ["CHECKER"]], input=history, text=True, capture_output=True)
    require(result.returncode == 0, f"check-history: {result.stdout[-1000:]}{result.stderr}")


def verify_reads(live, committed):
    """Compares two read_committed results [(offset, number)] of a partition, and checks the order of each writer."""
    require(live == committed, f"two read_committed consumers differ: {sorted(set(live) ^ set(committed))[:5]}")
    for writer in WRITERS:
        numbers = [number for _, number in committed if number % len(WRITERS) == writer]
        require(numbers == sorted(set(numbers)), f"the records of writer {writer} are repeated or reordered")


def retry(request):
    while True:
        try:
            return request(10)
        except KafkaException as error:
            if not error.args[0].retriable():
                raise
            time.sleep(0.2)


class Round:
    def __init__(self, number):
        self.number = number
        self.topic = f"ledger-{number % 10}"
        self.events = [f"topic {TOPIC}\n"]
        self.transactions = itertools.count(1)
        self.lock = threading.Lock()

    def log(self, *words):
        """Adds an event, before its request is sent or after its response has arrived."""
        self.events.append(" ".join(map(str, words)) + "\n")

    def new_producer(self, writer):
        """Returns a producer that has fenced the writer's previous one and ended its transaction."""
        self.log("producer", writer)
        producer = Producer(settings() | {"transactional.id": f"soak-{writer}", "transaction.timeout.ms": 600_000})
        retry(producer.init_transactions)
        # Otherwise the first record would wait for the next periodic metadata request.
        with contextlib.suppress(KafkaException):
            producer.list_topics(self.topic, timeout=2)
        return producer

    def write(self, writer):
        rng = random.Random(f"{SEED} {self.number} {writer}")
        numbers = itertools.count(writer, len(WRITERS))
        end = time.monotonic() + ROUND_S
        producer = self.new_producer(writer)
        while time.monotonic() < end and not is_stopping():
            if not self.transact(producer, writer, rng, numbers):
                producer = self.new_producer(writer)
            time.sleep(rng.uniform(0, 1) / LOAD)

    def placed(self, number, error, message):
        # A record has no offset if librdkafka has inferred its success from that of a later record.
        if not error and message.offset() is not None:
            self.log("placed", number, message.offset())

    def transact(self, producer, writer, rng, numbers):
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

    def read(self, isolation):
        """Reads and logs the whole topic. Returns {partition: [(offset, number)]}."""
        found = {partition: [] for partition in PARTITIONS}
        unfinished = set(PARTITIONS)
        with common.new_consumer(self.topic, dict.fromkeys(PARTITIONS, 0), isolation=isolation) as consumer:
            while unfinished:
                for it in poll(consumer):
                    if it.value() == END:
                        unfinished.remove(it.partition())
                        continue
                    number = int(it.value().split()[1])
                    if it.value() != value_of(it.partition(), number, VALUE_BYTES):
                        self.log("garbage", TOPIC, it.partition(), it.offset())
                    event = "shown" if isolation == "read_committed" else "all"
                    self.log(event, TOPIC, it.partition(), it.offset(), number)
                    found[it.partition()].append((it.offset(), number))
        return found

    def run(self):
        live = {}
        reader = spawn(lambda: live.update(self.read("read_committed")))
        for writer in [spawn(self.write, it) for it in WRITERS]:
            writer.join()
        producer = common.new_producer()
        for it in PARTITIONS:
            producer.produce(self.topic, END, partition=it, on_delivery=lambda error, _: require(not error, error))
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


def change_topic(request, topic, already_done):
    """Repeats an admin request until it succeeds, possibly in an attempt whose response was lost."""
    while True:
        (future,) = request([topic], request_timeout=10, operation_timeout=8).values()
        if not (error := future.exception()) or error.args[0].code() == already_done:
            return
        say(time.strftime("%T"), "retrying after", error)
        time.sleep(1)


def main():
    admin = AdminClient(settings())

    def create(number):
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
