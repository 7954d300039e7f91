"""The producer of numbered records, and the verdict on what became of them.

    producer = CheckedProducer({"bootstrap.servers": address}, "orders", partitions=6).start()
    producer.follow()
    ...  # faults
    producer.verify()

Record n goes to partition n % partitions, and n determines its value. A record without an acknowledgement may be stored
once or not at all. A verdict has these kinds of problems:

    lost        an acknowledged or consumed record is not stored
    repeated    a record is stored at two offsets
    reordered   a client's records in a partition are not in the order of their numbers
    misplaced   a record is not at the offset of its acknowledgement, or at which a consumer got it
    skipped     a consumer has passed a stored record without getting it, or an offset of a `gapless` topic
    corrupt     a value was never sent to its partition
    failed      the producer got an error or no answer for a record
    error       a client has stopped or has reported another error
"""

import contextlib
import functools
import math
import random
import threading
import time
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Self

from brokers import TIMEOUT_S, Failure, wait_until
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition

Settings = Mapping[str, Any]
IDEMPOTENT: Settings = {"enable.idempotence": True}
UNKNOWN = -1
NOISE = random.Random(0).randbytes(1 << 20)


class Problems(dict[str, list[str]]):
    """The descriptions of each kind of problem that has occurred."""

    def add(self, kind: str, description: str) -> None:
        self.setdefault(kind, []).append(description)

    def merge(self, other: Problems) -> None:
        for kind, descriptions in list(other.items()):
            self.setdefault(kind, []).extend(descriptions)

    def require_none(self, subject: str, allowed: Iterable[str] = ()) -> None:
        found = [f"{len(it)} {kind}, such as {it[:3]}" for kind, it in list(self.items()) if kind not in allowed]
        if found:
            raise Failure(f"{subject}: {'; '.join(found)}")


class Reading:
    """The records that one consumer has got. It takes eight bytes for each record."""

    def __init__(self, producer: CheckedProducer, is_in_group: bool = False) -> None:
        self.producer = producer
        self.is_in_group = is_in_group
        self.problems = Problems()
        self.count = 0
        # The offset after the last record of each partition.
        self.positions = [0] * producer.partitions
        self._offsets = array("q")
        self._last_numbers: dict[tuple[int, int], int] = {}

    def offset(self, number: int) -> int:
        return self._offsets[number] if number < len(self._offsets) else UNKNOWN

    def add(self, partition: int, offset: int, value: bytes) -> None:
        """Takes a delivered record. A consumer group may deliver a record again, with the same offset."""
        place = f"{partition}:{offset}"
        position = self.positions[partition]
        if self.producer.gapless and offset > position:
            self.problems.add("skipped", f"a consumer at offset {position} got {place}")
        elif self.producer.gapless and offset < position and not self.is_in_group:
            self.problems.add("repeated", f"a consumer at offset {position} got {place}")
        number = self.producer.number(value)
        if number is None or (self.producer.chooses_partitions and number % self.producer.partitions != partition):
            self.problems.add("corrupt", f"{place} has {value[:40]!r}")
        elif self.offset(number) == UNKNOWN:
            self._offsets.extend([UNKNOWN] * (number + 1 - len(self._offsets)))
            self._offsets[number] = offset
            self.count += 1
            lane = (partition, self.producer.client_index(number))
            if number < self._last_numbers.get(lane, 0):
                self.problems.add("reordered", f"record {number} at {place} follows record {self._last_numbers[lane]}")
            self._last_numbers[lane] = number
        elif self.offset(number) != offset:
            self.problems.add("repeated", f"record {number} is at offset {self.offset(number)} and at {place}")
        # Last, because another thread may look up the records before a position.
        self.positions[partition] = max(position, offset + 1)

    def poll(self, consumer: Consumer) -> set[int]:
        """Takes the consumer's next records. Returns the partitions whose end it has reported."""
        ended = set()
        for message in consumer.consume(1000, 0.1):
            error = message.error()
            if not error:
                self.add(message.partition() or 0, message.offset() or 0, self.producer.decode(message.value() or b""))
            elif error.code() == KafkaError._PARTITION_EOF:
                ended.add(message.partition() or 0)
            elif error.code() not in self.producer.tolerated_errors:
                self.problems.add("error", f"a consumer got {error}")
        return ended


class CheckedProducer:
    """Writes to an existing topic that has no other records: `write` a number of records, or `start` a steady load.

    `connection` has the librdkafka settings of all clients. Each entry of `clients` has those of one producer, and the
    producers take turns. The values take their sizes from `record_bytes` in turn; with 0, a value is only its number.
    A consumer ignores the error codes in `tolerated_errors`. With `gapless`, it must get every offset in turn.

    A subclass can send through another client (`open`, `send`, `flush`), or wrap the values (`encode`, `decode`).
    """

    # False in a subclass whose client partitions the records by itself. Such a subclass cannot use `follow`.
    chooses_partitions = True

    def __init__(
        self,
        connection: Settings,
        topic: str,
        partitions: int,
        *,
        clients: Sequence[Settings] = (IDEMPOTENT,),
        per_second: float = 500,
        record_bytes: Sequence[int] = (100,),
        tolerated_errors: Iterable[int] = (),
        gapless: bool = False,
    ) -> None:
        self.connection = dict(connection)
        self.topic = topic
        self.partitions = partitions
        self.clients = clients
        self.per_second = per_second
        self.record_bytes = record_bytes
        self.tolerated_errors = set(tolerated_errors)
        self.gapless = gapless
        self.problems = Problems()
        self.acknowledged = 0
        # These three have an entry for each record. The times are from time.monotonic().
        self.sent_at = array("d")
        self.acknowledged_at = array("d")
        self.offsets = array("q")
        self.readings: list[Reading] = []
        self.producers: list[Producer] = []
        self._failed: set[int] = set()
        self._is_closed = False
        self._writing = contextlib.ExitStack()
        self._following = contextlib.ExitStack()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        """Stops all clients, and does not wait for answers."""
        self._is_closed = True
        self._writing.close()
        self._following.close()
        self.producers = []

    @property
    def sent(self) -> int:
        return len(self.sent_at)

    def value(self, number: int) -> bytes:
        """Returns the record's number, and a padding of which a quarter is compressible."""
        size = self.record_bytes[number % len(self.record_bytes)]
        start = number * 7919 % (len(NOISE) // 2)
        return (b"%d " % number + NOISE[start : start + size * 3 // 4]).ljust(size) if size else b"%d" % number

    def number(self, value: bytes) -> int | None:
        """Returns the number of the sent record with this value."""
        digits = value[:20].partition(b" ")[0]
        is_sent = digits.isdigit() and int(digits) < self.sent and value == self.value(int(digits))
        return int(digits) if is_sent else None

    def client_index(self, number: int) -> int:
        return number // self.partitions % len(self.clients)

    def encode(self, value: bytes) -> bytes:
        return value

    def decode(self, value: bytes) -> bytes:
        return value

    def open(self) -> None:
        """Starts new clients on `connection`."""
        self.producers = [Producer({**self.connection, **it}) for it in self.clients]

    def send(self, number: int) -> None:
        """Leads to a call of `on_answer`. Waits while the client's queue is full."""
        producer = self.producers[self.client_index(number)]
        value = self.encode(self.value(number))
        callback = functools.partial(self.on_delivery, number)
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            with contextlib.suppress(BufferError):
                return producer.produce(self.topic, value, partition=number % self.partitions, on_delivery=callback)
            if self._is_closed:
                return None
            producer.poll(0.05)
        raise Failure(f"the producer's queue was full for {TIMEOUT_S} s")

    def flush(self) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        for producer in self.producers:
            try:
                producer.flush(max(0, deadline - time.monotonic()))
            except (KafkaException, SystemError) as error:
                # After a fatal error, the client calls `on_delivery` with that exception pending: a SystemError.
                self.problems.add("error", repr(error.__cause__ or error))

    def on_delivery(self, number: int, error: KafkaError | None, message: Message) -> None:
        # librdkafka has no offset if it infers a record's success from that of a later record.
        offset = message.offset()
        self.on_answer(number, error.name() if error else None, UNKNOWN if offset is None else offset)

    def on_answer(self, number: int, error: str | None, offset: int = UNKNOWN) -> None:
        if error:
            self._failed.add(number)
            self.problems.add("failed", f"record {number}: {error}")
        else:
            self.offsets[number] = max(offset, UNKNOWN)
            self.acknowledged_at[number] = time.monotonic()
            self.acknowledged += 1

    def _send_next(self) -> None:
        self.offsets.append(UNKNOWN)
        self.acknowledged_at.append(math.inf)
        self.sent_at.append(time.monotonic())
        self.send(self.sent - 1)

    def write(self, count: int) -> None:
        """Sends `count` records at once, and waits for the answers."""
        if not self.producers:
            self.open()
        for _ in range(count):
            self._send_next()
        self.flush()

    def start(self) -> Self:
        """Sends `per_second` records until `stop`. Returns once there are as many acknowledgements as partitions."""
        due = time.monotonic()

        def send_when_due() -> None:
            nonlocal due
            self._send_next()
            due = max(due + 1 / self.per_second, time.monotonic() - 1)
            for producer in self.producers:
                producer.poll(0)
            while (left := due - time.monotonic()) > 0:
                if self.producers:
                    self.producers[0].poll(left + 0.001)
                else:
                    time.sleep(left)

        if not self.producers:
            self.open()
        self._repeat(send_when_due, self._writing)
        self.wait_for_progress(self.partitions)
        return self

    def stop(self) -> None:
        """Ends the load of `start`, and waits for the answers."""
        self._writing.close()
        self.flush()

    def _repeat(self, step: Callable[[], object], lifetime: contextlib.ExitStack) -> None:
        stopping = threading.Event()

        def run() -> None:
            try:
                while not stopping.is_set():
                    step()
            except Exception as error:
                self.problems.add("error", repr(error))

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        lifetime.callback(thread.join)
        lifetime.callback(stopping.set)

    def wait_for_progress(self, count: int = 1, timeout_s: float = TIMEOUT_S) -> None:
        """Waits for `count` further acknowledgements."""
        goal = self.acknowledged + count

        def has_progressed() -> bool:
            self.check(allowed=["failed", "repeated", "reordered"])
            return self.acknowledged >= goal

        wait_until(f"{count} acknowledgements in {self.topic}", has_progressed, timeout_s, 0.01)

    def latency_s(self, percent: float, start: float = 0, end: float = math.inf) -> float:
        """Returns a percentile over the records sent between two times. Without an acknowledgement, one is infinite."""
        pairs = zip(self.sent_at, self.acknowledged_at, strict=False)
        latencies = sorted(answered - sent for sent, answered in pairs if start <= sent < end)
        if not latencies:
            raise Failure(f"the producer of {self.topic} has sent nothing in that time: {self.problems}")
        return latencies[math.ceil(len(latencies) * percent / 100) - 1]

    def consumer(self, settings: Settings | None = None) -> Consumer:
        """Returns a consumer of all partitions from their start. With a `group.id`, it is a member of that group."""
        own = {**self.connection, "check.crcs": True, "fetch.wait.max.ms": 100, **(settings or {})}
        if "group.id" in own:
            consumer = Consumer({"auto.offset.reset": "earliest"} | own)
            consumer.subscribe([self.topic])
        else:
            # A truncated log must not be read again silently.
            consumer = Consumer({"group.id": "unused", "enable.auto.commit": False, "auto.offset.reset": "error"} | own)
            consumer.assign([TopicPartition(self.topic, it, OFFSET_BEGINNING) for it in range(self.partitions)])
        return consumer

    def follow(self, settings: Settings | None = None) -> Reading:
        """Consumes until `verdict`. All that this consumer gets must stay at its offset."""
        reading = Reading(self, "group.id" in (settings or {}))
        consumer = self._following.enter_context(contextlib.closing(self.consumer(settings)))
        self._repeat(lambda: reading.poll(consumer), self._following)
        self.readings.append(reading)
        return reading

    def read(self, settings: Settings | None = None, timeout_s: float = 60) -> Reading:
        """Reads the whole topic. Waits for acknowledged records, because acks=1 does not wait for the replicas."""
        reading = Reading(self, "group.id" in (settings or {}))
        without_offset = self.acknowledged_without_offset()
        ends = [max(self.offsets[it :: self.partitions], default=UNKNOWN) + 1 for it in range(self.partitions)]
        unread = set(range(self.partitions))
        deadline = time.monotonic() + timeout_s
        with contextlib.closing(self.consumer({**(settings or {}), "enable.partition.eof": True})) as consumer:
            while (unread or UNKNOWN in map(reading.offset, without_offset)) and time.monotonic() < deadline:
                count = reading.count
                unread -= {it for it in reading.poll(consumer) if reading.positions[it] >= ends[it]}
                if reading.count > count:
                    deadline = time.monotonic() + timeout_s
        if unread:
            reading.problems.add("lost", f"the partitions {sorted(unread)} could not be read to their end")
        return reading

    def check(self, allowed: Iterable[str] = ()) -> None:
        """Fails if a client has already noticed a problem."""
        for problems in [self.problems, *(it.problems for it in self.readings)]:
            problems.require_none(self.topic, allowed)

    def acknowledged_without_offset(self) -> list[int]:
        return [it for it, at in enumerate(self.acknowledged_at) if at < math.inf and self.offsets[it] == UNKNOWN]

    def lost(self, stored: Reading) -> list[int]:
        """Returns the numbers of the acknowledged records that are missing from `stored`."""
        return [it for it, at in enumerate(self.acknowledged_at) if at < math.inf and stored.offset(it) == UNKNOWN]

    def compare(self, stored: Reading) -> Problems:
        """Compares the acknowledgements and the readings of `follow` with a reading of the whole topic."""
        found = Problems()
        for problems in [self.problems, *(it.problems for it in {stored, *self.readings})]:
            found.merge(problems)
        for number in self.lost(stored):
            found.add("lost", f"record {number}, acknowledged at offset {self.offsets[number]}")
        for number in range(self.sent):
            offset = stored.offset(number)
            if self.acknowledged_at[number] == math.inf and number not in self._failed:
                found.add("failed", f"record {number}: no answer")
            if offset != UNKNOWN and self.offsets[number] not in (UNKNOWN, offset):
                found.add("misplaced", f"record {number} at offset {offset}, acknowledged at {self.offsets[number]}")
            for reading in self.readings:
                if reading.offset(number) not in (UNKNOWN, offset):
                    kind = "lost" if offset == UNKNOWN else "misplaced"
                    found.add(kind, f"record {number}, consumed at offset {reading.offset(number)}")
                elif reading.offset(number) != offset and offset < reading.positions[number % self.partitions]:
                    found.add("skipped", f"record {number} at offset {offset}")
        return found

    def verdict(self, stored: Reading | None = None) -> Problems:
        """Stops the load, reads the topic unless `stored` is given, and lets the consumers of `follow` catch up."""
        self.stop()
        whole = stored or self.read()

        def has_caught_up(reading: Reading) -> bool:
            return all(own >= end for own, end in zip(reading.positions, whole.positions, strict=True))

        with self._following:
            if not whole.problems:
                wait_until("the consumers", lambda: all(it.problems or has_caught_up(it) for it in self.readings))
        return self.compare(whole)

    def verify(self, allowed: Iterable[str] = ()) -> None:
        """Fails if the verdict has a problem whose kind is not `allowed`, or if nothing was acknowledged."""
        self.verdict().require_none(self.topic, allowed)
        if not self.acknowledged:
            raise Failure(f"{self.topic}: no record was acknowledged")
        print(f"{self.topic}: {self.acknowledged} of {self.sent} records acknowledged")
