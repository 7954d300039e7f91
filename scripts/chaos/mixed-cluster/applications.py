"""The applications of mixed-cluster.sh. They have the client's default timeouts, and treat every error as a failure."""

import contextlib
import json
import math
import threading

from brokers import TIMEOUT_S, wait_until
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from nodes import PARTITIONS, require, same

ALL = range(PARTITIONS)
TIERED = ["remote.storage.enable=true", "segment.ms=12000", "local.retention.ms=1000"]
RELAXED = "durability=relaxed"
COMPACTED = ["cleanup.policy=compact", "segment.ms=8000", "min.cleanable.dirty.ratio=0.01"]


def read(cluster, topic, isolation="read_committed", enough=math.inf):
    """Returns the values of each partition, which are JSON, from its start to its end or until it has `enough`."""
    settings = cluster.client(group_id="reader", enable_auto_commit=False, enable_partition_eof=True, check_crcs=True)
    values = [[] for _ in ALL]
    unfinished = set(ALL)
    with contextlib.closing(Consumer(settings | {"isolation.level": isolation, "fetch.wait.max.ms": 50})) as consumer:
        consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in ALL])

        def has_reached_ends():
            for message in consumer.consume(10_000, 0.05):
                if error := message.error():
                    require(error.code() == KafkaError._PARTITION_EOF, f"cannot read {topic}: {error}")
                    unfinished.discard(message.partition())
                else:
                    values[message.partition()].append(json.loads(message.value()))
            return all(len(values[partition]) >= enough for partition in unfinished)

        wait_until(f"the end of {topic}", has_reached_ends, interval_s=0)
    return values


def send(producer, topic, value, partitions=ALL):
    """Writes `value` to each partition. Returns the names of the errors, with None for a success."""
    results = set()
    for partition in partitions:
        producer.produce(topic, value, partition=partition, on_delivery=lambda it, _: results.add(it and it.name()))
    same(f"the unanswered records for {topic}", producer.flush(TIMEOUT_S), 0)
    return results


def committed_offsets(cluster, group, topic):
    with contextlib.closing(Consumer(cluster.client(group_id=group))) as consumer:
        return [it.offset for it in consumer.committed([TopicPartition(topic, it) for it in ALL], TIMEOUT_S)]


def same_sequence(description, found, expected):
    for index, (one, other) in enumerate(zip(found, expected, strict=False)):
        same(f"record {index} of {description}", one, other)
    same(f"the number of records of {description}", len(found), len(expected))


class Loop(threading.Thread):
    """Repeats `step` in the background until `stop`, or until its first exception."""

    def __init__(self, step, pause_s):
        super().__init__(daemon=True)
        self.step = step
        self.pause_s = pause_s
        self.error = None
        self.stopping = threading.Event()
        self.start()

    def run(self):
        try:
            while not self.stopping.wait(self.pause_s):
                self.step()
        except Exception as error:
            self.error = error

    def check(self):
        if self.error:
            raise self.error

    def stop(self):
        self.stopping.set()
        self.join()
        self.check()


class Stream:
    """An idempotent producer that counts in each partition, and a group that must get each number exactly once."""

    RECORDS_PER_STEP = 20

    def __init__(self, topic, group, protocol="classic", record_bytes=200):
        self.topic = topic
        self.record_bytes = record_bytes
        self.group = group
        self.protocol = protocol
        self.sent = 0
        self.consumed = [0] * PARTITIONS
        self.max_latency_s = 0

    def start(self, cluster, backlog_bytes=0):
        """First writes `backlog_bytes` to each partition."""
        self.producer = Producer(cluster.client(enable_idempotence=True))
        while self.sent * self.record_bytes < backlog_bytes:
            self.produce()
        same(f"the unanswered records for {self.topic}", self.producer.flush(TIMEOUT_S), 0)
        settings = cluster.client(group_id=self.group, group_protocol=self.protocol, auto_offset_reset="earliest")
        self.consumer = Consumer(settings | {"auto.commit.interval.ms": 1000})
        self.consumer.subscribe([self.topic])
        self.loops = [Loop(self.produce, 0.5), Loop(self.consume, 0)]

    def on_delivery(self, error, message):
        require(not error, f"the producer of {self.topic} got {error}")
        self.max_latency_s = max(self.max_latency_s, message.latency())

    def produce(self):
        for _ in range(self.RECORDS_PER_STEP):
            value = str(self.sent).rjust(self.record_bytes)
            for partition in ALL:
                self.producer.produce(self.topic, value, partition=partition, on_delivery=self.on_delivery)
            self.sent += 1
        self.producer.poll(0)

    def consume(self):
        for message in self.consumer.consume(1000, 0.2):
            require(not message.error(), f"the consumer of {self.topic} got {message.error()}")
            partition = message.partition()
            same(f"{self.topic}-{partition} at {message.offset()}", int(message.value()), self.consumed[partition])
            self.consumed[partition] += 1

    def progress(self):
        for loop in self.loops:
            loop.check()
        return min(self.consumed)

    def stop(self):
        self.loops[0].stop()
        same(f"the unanswered records for {self.topic}", self.producer.flush(TIMEOUT_S), 0)
        wait_until(f"the consumer of {self.topic}", lambda: self.progress() == self.sent)
        self.loops[1].stop()
        self.consumer.close()

    def verify(self, cluster, progress):
        """Requires that the stored records count without a gap, at least up to `progress`."""
        for partition, found in enumerate(read(cluster, self.topic, enough=progress)):
            same_sequence(f"{self.topic}-{partition}", found, range(max(progress, len(found))))


class Reassignment:
    """Gives a topic its third replicas back, so slowly that the copying lasts while nodes restart."""

    # A restart can begin with one unthrottled fetch of each partition, so the backlog must outlast several.
    BACKLOG_BYTES = 8 << 20

    def __init__(self, cluster, topic):
        self.cluster = cluster
        self.topic = topic
        self.count = 0

    def operation(self):
        return self.cluster.query("cluster moves")["operations"][0]

    def replica_counts(self):
        return [len(it["replicas"]) for it in self.cluster.query(f"topic describe {self.topic}")["partitions"]]

    def begin(self):
        self.cluster.run(f"topic alter {self.topic} --replicas 2 --yes")
        same(f"the replicas of {self.topic}", self.replica_counts(), [2] * PARTITIONS)
        self.cluster.run(f"topic alter {self.topic} --replicas 3 --throttle 10KiB/s --detach --yes")
        self.id = self.operation()["id"]

    def end(self):
        operation = self.operation()
        same("the reassignment after the restarts", (operation["id"], operation["state"]), (self.id, "running"))
        self.cluster.run(f"cluster moves {self.id} --throttle 100MiB/s --wait")
        same(f"the replicas of {self.topic}", self.replica_counts(), [3] * PARTITIONS)
        self.count += 1


class Transactions:
    """Producers whose transactions interleave in a tiered and in a compacted topic. Each aborts every third one."""

    def __init__(self, cluster):
        cluster.create("payments", *TIERED, RELAXED)
        cluster.create("balances", *COMPACTED)
        # Consecutive names have consecutive hashes, so each node coordinates one producer.
        self.producers = [Producer(cluster.client(transactional_id=f"writer-{it}", linger_ms=300)) for it in ALL]
        self.ended = [0] * PARTITIONS
        for producer in self.producers:
            producer.init_transactions(TIMEOUT_S)
        self.loops = [Loop(lambda writer=writer: self.write(writer), 0.5) for writer in ALL]

    @staticmethod
    def key(number):
        """Some keys occur only once, so no later record can hide their loss."""
        return f"only-{number}" if number % 5 == 0 else f"key-{number % 4}"

    @staticmethod
    def commits(number):
        return number % 3 != 2

    def write(self, writer):
        producer = self.producers[writer]
        number = self.ended[writer]
        producer.begin_transaction()
        for topic in ["payments", "balances"]:
            for partition in ALL:
                producer.produce(topic, json.dumps([writer, number]), f"{writer}-{self.key(number)}", partition)
        # An abort discards unsent records. `flush` would spin until the partitions have joined the transaction.
        while len(producer):
            producer.poll(0.1)
        (producer.commit_transaction if self.commits(number) else producer.abort_transaction)(TIMEOUT_S)
        self.ended[writer] += 1

    def progress(self):
        for loop in self.loops:
            loop.check()
        return min(self.ended)

    def stop(self, cluster):
        for writer, loop in enumerate(self.loops):
            loop.stop()
            # The coordinator acknowledges a commit before it writes the markers, but writes them before the next epoch.
            Producer(cluster.client(transactional_id=f"writer-{writer}")).init_transactions(TIMEOUT_S)

    def histories(self, cluster, topic, ended, isolation="read_committed"):
        """Yields a description, the stored numbers and the written numbers for each partition and producer."""
        for partition, values in enumerate(read(cluster, topic, isolation)):
            for writer in ALL:
                found = [number for author, number in values if author == writer]
                written = range(max(ended[writer], max(found, default=0) + 1))
                yield f"writer {writer} in {topic}-{partition}", found, written

    def verify_tiered(self, cluster, ended):
        for name, found, written in self.histories(cluster, "payments", ended):
            same_sequence(name, found, list(filter(self.commits, written)))
        for name, found, written in self.histories(cluster, "payments", ended, "read_uncommitted"):
            same_sequence(f"{name}, with the aborted ones", found, written)

    def verify_compacted(self, cluster, ended):
        """Returns the fewest committed records of one producer that compaction has removed from one partition."""
        removed = []
        for name, found, written in self.histories(cluster, "balances", ended):
            committed = list(filter(self.commits, written))
            kept = {*found, *{self.key(number): number for number in committed}.values()}
            same_sequence(name, found, [number for number in committed if number in kept])
            removed.append(len(committed) - len(found))
        return min(removed)


class LongTransactions:
    """Two transactions with records and group offsets, which stay open while nodes restart. One of them aborts."""

    def __init__(self, cluster):
        cluster.create("batches")
        self.cluster = cluster
        self.count = 0
        with contextlib.closing(Consumer(cluster.client(group_id="batches"))) as consumer:
            self.group = consumer.consumer_group_metadata()

    def begin(self):
        self.count += 1
        # A producer of librdkafka can hang if it sends offsets again after their coordinator's restart: its issue 5511.
        settings = lambda name: self.cluster.client(transactional_id=name, transaction_timeout_ms=900_000)
        self.producers = {name: Producer(settings(name)) for name in ["committed", "aborted"]}
        for name, producer in self.producers.items():
            number = self.count if name == "committed" else 0
            producer.init_transactions(TIMEOUT_S)
            producer.begin_transaction()
            same("the results of a long transaction", send(producer, "batches", str(number)), {None})
            offsets = [TopicPartition("batches", partition, number) for partition in ALL]
            producer.send_offsets_to_transaction(offsets, self.group, TIMEOUT_S)

    def end(self):
        numbers = list(range(1, self.count + 1))
        same("the records before a long transaction ends", read(self.cluster, "batches"), [numbers[:-1]] * PARTITIONS)
        self.producers["committed"].commit_transaction(TIMEOUT_S)
        self.producers["aborted"].abort_transaction(TIMEOUT_S)
        wait_until("the records of a long transaction", lambda: read(self.cluster, "batches") == [numbers] * PARTITIONS)
        same("its offsets", committed_offsets(self.cluster, "batches", "batches"), [self.count] * PARTITIONS)


class Access:
    """The user `guest` keeps writing to a topic that denies it. Other users come and go."""

    def __init__(self, cluster):
        cluster.create("secrets")
        cluster.add_user("guest")
        cluster.run("acl set --user guest --producer --topic secrets")
        cluster.run("acl set --user guest --deny --operation write --topic secrets")
        self.cluster = cluster
        self.denials = 0
        self.users = []
        self.loop = Loop(lambda: self.intrude(cluster), 2)

    def intrude(self, cluster):
        # After a denial, a client fails further records without sending them.
        results = send(Producer(cluster.client("guest")), "secrets", "0", [self.denials % PARTITIONS])
        same("the result of a denied producer", results, {"TOPIC_AUTHORIZATION_FAILED"})
        self.denials += 1

    def progress(self):
        self.loop.check()
        return self.denials

    def change(self):
        """Admits a new user, takes the ACL from the previous one, and deletes the one before that."""
        self.users.insert(0, f"user-{len(self.users)}")
        self.cluster.add_user(self.users[0])
        self.cluster.run(f"acl set --user {self.users[0]} --operation describe --topic typed")
        for user in self.users[1:2]:
            self.cluster.run(f"acl delete --user {user} --yes")
        for user in self.users[2:3]:
            self.cluster.run(f"user delete {user} --yes")

    def verify(self):
        same("the records of the denied producer", read(self.cluster, "secrets"), [[]] * PARTITIONS)
        for node in self.cluster.nodes:
            for user, expected in zip(self.users, [200, 403, 401], strict=False):
                status, _ = self.cluster.http(node, "/registry/subjects/typed-value/versions", user=user)
                same(f"the status for {user} on node {node}", status, expected)


class Schemas:
    """Subjects of all formats that evolve through every node, and a topic that validates ids."""

    def __init__(self, cluster):
        cluster.create("typed", "confluent.value.schema.validation=true")
        # The subject and the served form of each id.
        self.known = {}

    def register(self, cluster, node, subject, kind, text):
        body = {"schemaType": kind, "schema": text}
        schema_id = json.loads(cluster.fetch(node, f"/registry/subjects/{subject}/versions", body, "app"))["id"]
        require(schema_id not in self.known, f"node {node} has assigned the id {schema_id} again")
        self.known[schema_id] = (subject, body | {"schema": self.text_of(cluster, node, schema_id)})

    @staticmethod
    def text_of(cluster, node, schema_id):
        return json.loads(cluster.fetch(node, f"/registry/schemas/ids/{schema_id}", user="app"))["schema"]

    def evolve(self, cluster):
        for node in cluster.nodes:
            number = len(self.known) + 1
            avro = {"type": "record", "name": "Row", "fields": [{"name": f"f{number}", "type": "int", "default": 0}]}
            protobuf = f'syntax = "proto3"; message Row {{ int32 f{number} = {number}; }}'
            self.register(cluster, node, "typed-value", "AVRO", json.dumps(avro))
            self.register(cluster, node, "rows-value", "PROTOBUF", protobuf)
            self.register(cluster, node, "rows-key", "JSON", json.dumps({"type": "string", "maxLength": number}))

    def verify(self, cluster):
        latest = {subject: (schema_id, body) for schema_id, (subject, body) in self.known.items()}
        for node in cluster.nodes:
            for schema_id, (_, body) in self.known.items():
                same(f"schema {schema_id} on node {node}", self.text_of(cluster, node, schema_id), body["schema"])
            for subject, (schema_id, body) in latest.items():
                again = json.loads(cluster.fetch(node, f"/registry/subjects/{subject}/versions", body, "app"))
                same(f"the id of a repeated registration on node {node}", again["id"], schema_id)
        producer = Producer(cluster.client())
        for subject, result in {"rows-key": "INVALID_RECORD", "typed-value": None}.items():
            value = latest[subject][0].to_bytes(5) + b"\0"
            same(f"the results for an id of {subject}", send(producer, "typed", value), {result})
