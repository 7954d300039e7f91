"""Six clients read exactly the produced records of promoted partitions, and wait quietly at a reset marker.

A reader is a consumer of partition 0 of one topic. Its name is CLIENT.TOPIC.START.ISOLATION, and is also its client id.
Each client has a program with the arguments BOOTSTRAP NAME..., which runs these readers and prints these lines:

    record NAME OFFSET VALUE   the application has received a record. VALUE is hexadecimal
    position NAME OFFSET       the client has reached this offset. Only the clients in REPORT_POSITIONS print it
    error NAME TEXT            the client has returned or logged an error
    crash NAME TEXT            the reader has ended with an exception
"""

import collections
import contextlib
import json
import os
import struct
import sys
import time

import pytest
import tools
import wire
from brokers import TIMEOUT_S, eventually
from chaos.mirror.clients import HERE, commit, high_watermark, java_command, send
from chaos.mirror.clusters import (
    Corelog,
    Mirror,
    Proxy,
    lab_fixture,  # noqa: F401
)
from confluent_kafka import Producer

pytestmark = pytest.mark.nightly

KAFKA_PYTHON = "2.0.2"
KAFKAJS = "2.2.4"
ISOLATIONS = ["read_uncommitted", "read_committed"]
# These clients deliver the markers of ordinary transactions on Kafka too, so they do not read the topic `transactions`.
WITHOUT_TRANSACTIONS = ["kafka-go", "kafka-python"]
# Kafka Streams, Connect and `kcat -e` wait until the position of these clients is the end of the partition.
REPORT_POSITIONS = ["java", "librdkafka"]
IDLE_S = 5
# Every reader lets a fetch wait for 500 ms, so an idle reader sends about ten fetches in IDLE_S.
MAX_IDLE_FETCHES = 50
# Once one reader has all its records, the others get this time.
MAX_DELAY_S = 20
RESET_PRODUCER_ID = 2**63 - 1
PRODUCER_ID_AT = 43
# The number of records that each topic has before the promotion. Only `across` gets more before the readers start.
COPIED = {"across": 5, "last": 5, "empty": 0, "transactions": 5}
# This topic was never a copy. A reader that fails on it shows a fault of this check or of the client.
CONTROL = "control"
Written = collections.namedtuple("Written", "offset value is_aborted")


class FetchCounter(Proxy):
    """A proxy that counts the Fetch requests of each client id."""

    def __init__(self, lab):
        self.fetches = collections.Counter()
        super().__init__(lab)

    def forward(self, sender, receiver, is_response):
        if is_response:
            return super().forward(sender, receiver, is_response)
        with contextlib.suppress(OSError, struct.error), sender.makefile("rb") as stream:
            while size := stream.read(4):
                request = stream.read(int.from_bytes(size))
                key, _, _, id_length = struct.unpack_from(">hhih", request)
                if key == wire.APIS["Fetch"].key:
                    self.fetches[request[10 : 10 + id_length].decode()] += 1
                receiver.sendall(size + request)
        self.shut_down([sender, receiver])
        sender.close()


def client_programs(lab):
    """Returns the command and the additional environment of each client."""
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    packages = [f"kafka-python=={KAFKA_PYTHON}", "six"]
    modules = tools.cached("kafka-python", packages, lambda folder: tools.run(*pip, *packages, "--target", folder))
    node_modules = tools.node_modules(f"kafkajs@{KAFKAJS}")
    go = [tools.go_program(HERE / "readers")]
    python = [sys.executable, "-u", HERE / "readers/readers.py"]
    return {
        "kafka-go": (go, {}),
        "kafka-python": (python, {"PYTHONPATH": str(modules)}),
        "sarama": (go, {}),
        "kafkajs": (["node", HERE / "readers/kafkajs.js"], {"NODE_PATH": str(node_modules)}),
        "librdkafka": (python, {}),
        "java": (java_command(lab, HERE / "Readers.java", "-Xmx256m"), {}),
    }


class Topics:
    """The topics of a case. `written` has the records of each, and `markers` has the offset of its reset marker."""

    def __init__(self):
        self.written = {topic: [] for topic in [*COPIED, CONTROL]}
        self.markers = {}

    def write(self, producer, topic, count, is_aborted=False):
        first = len(self.written[topic])
        records = [{"value": json.dumps({"number": first + it}), "partition": 0} for it in range(count)]
        for message, error in send(producer, topic, records):
            assert not error, f"cannot write to {topic}: {error}"
            self.written[topic].append(Written(message.offset(), message.value(), is_aborted))

    def promote(self, source, target):
        """Writes the topics on the source, and promotes their copies."""
        transactional = Producer(source.settings(transactional_id="writer"))
        transactional.init_transactions(TIMEOUT_S)
        for topic, count in COPIED.items():
            source.create(topic)
            if topic != "transactions":
                self.write(Producer(source.settings()), topic, count)
        for end in [transactional.commit_transaction, transactional.abort_transaction]:
            transactional.begin_transaction()
            self.write(transactional, "transactions", COPIED["transactions"], end == transactional.abort_transaction)
            end(TIMEOUT_S)
        mirror = Mirror(source, target, "--topics .*")
        mirror.sync()
        source.fence(*COPIED)
        mirror.promote()
        self.markers = {topic: high_watermark(source, topic) for topic in COPIED}
        source.kill()
        target.create(CONTROL)
        for topic in ["across", CONTROL]:
            self.write(Producer(target.settings()), topic, 5)


class Reader:
    def __init__(self, client, topic, start, isolation):
        self.client = client
        self.topic = topic
        self.start = start
        self.isolation = isolation
        self.name = f"{client}.{topic}.{start}.{isolation}"
        self.process = None
        self.failure = None

    def lines(self, kind):
        prefix = f"{kind} {self.name} "
        return [it.removeprefix(prefix) for it in self.process.printed().split("\n")[:-1] if it.startswith(prefix)]

    def records(self):
        parts = [line.partition(" ") for line in self.lines("record")]
        return [(int(offset), bytes.fromhex(value)) for offset, _, value in parts]

    def expected(self, topics):
        is_visible = lambda it: it.offset >= self.start and not (it.is_aborted and self.isolation == "read_committed")
        return [(it.offset, it.value) for it in topics.written[self.topic] if is_visible(it)]

    def fail(self, reason):
        """Keeps the first reason."""
        self.failure = self.failure or reason

    def has_ended(self):
        return self.process.ended() or bool(self.lines("crash"))

    def check_records(self, topics):
        if crashes := self.lines("crash"):
            self.fail(f"crashed: {crashes[0]:.200}")
        if self.process.ended():
            self.fail(f"the program has exited with {self.process.ending()}")
        found = self.records()
        expected = self.expected(topics)
        written = {(it.offset, it.value) for it in topics.written[self.topic]}
        if extra := [it for it in found if it not in written]:
            self.fail(f"received records that no producer wrote: {extra!r:.200}")
        if found != expected:
            self.fail(f"received the offsets {[it[0] for it in found]!r:.200}, expected {[it[0] for it in expected]}")


def start_readers(lab, cluster, topics):
    # A reader that starts at a marker is in the position of a consumer that has followed the copy.
    starts = sorted({(topic, 0) for topic in topics.written} | set(topics.markers.items()))
    readers = []
    for client, (command, environment) in client_programs(lab).items():
        isolations = ISOLATIONS[:1] if client == "kafka-python" else ISOLATIONS
        own = [Reader(client, topic, start, isolation) for topic, start in starts for isolation in isolations]
        own = [it for it in own if it.topic != "transactions" or client not in WITHOUT_TRANSACTIONS]
        if client == "kafkajs":
            for reader in own:
                commit(cluster, reader.name, reader.topic, reader.start)
        process = lab.start(client, [*command, cluster.address, *(it.name for it in own)], env=os.environ | environment)
        for reader in own:
            reader.process = process
        readers += own
    return readers


def await_records(readers, topics, proxy):
    def is_done(reader):
        has_records = proxy.fetches[reader.name] and set(reader.expected(topics)) <= set(reader.records())
        return reader.failure or has_records or reader.has_ended()

    eventually(lambda: all(is_done(it) for it in readers if it.topic == CONTROL), TIMEOUT_S, 0.5)
    eventually(lambda: all(map(is_done, readers)), MAX_DELAY_S, 0.5)


def check_idle(readers, topics, proxy, cluster):
    """Requires that each reader has exactly its records, and waits without errors and without a busy loop."""
    errors = {it: len(it.lines("error")) for it in readers}
    fetches = dict(proxy.fetches)
    time.sleep(IDLE_S)
    fetches = {it: proxy.fetches[it.name] - fetches.get(it.name, 0) for it in readers}
    ends = {topic: high_watermark(cluster, topic) for topic in topics.written}
    for reader in readers:
        reader.check_records(topics)
        if fetches[reader] > MAX_IDLE_FETCHES:
            reader.fail(f"sent {fetches[reader]} fetches in {IDLE_S} idle seconds, expected at most {MAX_IDLE_FETCHES}")
        # A busy machine can cause a single timeout.
        if len(new_errors := reader.lines("error")[errors[reader] :]) > 1:
            reader.fail(f"reported {len(new_errors)} errors in {IDLE_S} idle seconds: {new_errors[-1]:.200}")
        position = reader.lines("position")[-1:]
        if reader.client in REPORT_POSITIONS and position != [str(ends[reader.topic])]:
            reader.fail(f"has the position {position}, expected the end offset {ends[reader.topic]}")


def check_readers(lab, cluster, topics, proxy):
    """Runs all readers before and after a later record, and prints the results. Returns the clients that failed."""
    readers = start_readers(lab, cluster, topics)
    await_records(readers, topics, proxy)
    check_idle(readers, topics, proxy, cluster)
    for topic in topics.written:
        topics.write(Producer(cluster.settings()), topic, 1)
    await_records(readers, topics, proxy)
    check_idle(readers, topics, proxy, cluster)
    for client in dict.fromkeys(it.client for it in readers):
        own = [it for it in readers if it.client == client]
        own[0].process.kill()
        lab.say(f"{client}: {sum(not it.failure for it in own)} of {len(own)} readers passed")
        for reader in own:
            if reader.failure:
                print(f"          {reader.name}: {reader.failure}")
    return sorted({it.client for it in readers if it.failure})


def stored_marker(lab, topic):
    """Returns the offset of the only reset marker in the segments of the stopped target."""
    markers = []
    for segment in (lab.work / f"target-1/{topic}-0").glob("*.log"):
        rest = segment.read_bytes()
        # A segment can end with zeros.
        while length := int.from_bytes(rest[8:12]):
            if int.from_bytes(rest[PRODUCER_ID_AT : PRODUCER_ID_AT + 8]) == RESET_PRODUCER_ID:
                markers.append(int.from_bytes(rest[:8]))
            rest = rest[12 + length :]
    assert len(markers) == 1, f"the number of stored reset markers in {topic}"
    return markers[0]


def test_promoted(lab):
    client_programs(lab)
    proxy = FetchCounter(lab)
    source = Corelog(lab, 1, "source")
    target = Corelog(lab, 1, "target", plaintext_proxy=proxy)
    topics = Topics()
    topics.promote(source, target)
    failed = check_readers(lab, target, topics, proxy)
    target.stop(1)
    target.run(f"log verify {lab.work / 'target-1'}", through=[])
    markers = {topic: stored_marker(lab, topic) for topic in topics.markers}
    assert markers == topics.markers, "the offsets of the stored reset markers"
    assert failed == [], "the clients that have failed"
