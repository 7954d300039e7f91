"""Upgrades three nodes of the last release under load, as server/docs/upgrading.md describes.

Kills nodes of both releases, rolls back, finalizes, and restores three copies of the bucket. The load has relaxed
topics, transactions, tiering, mirrors and schemas. A reassignment runs through each phase, and each phase ends with the
same checks. They fail if a record is lost, repeated or reordered, if access changes, or if a feature is idle on a node.
The applications have the client's default timeouts, and treat every error as a failure.
"""

import base64
import collections
import contextlib
import copy
import json
import os
import shutil
import signal
import subprocess
import threading
import time
from http.client import HTTPConnection

import pytest
import tools
from brokers import TIMEOUT_S, UNHEALTHY, Broker, Cluster, Failure, controller_list, eventually, free_port, wait_until
from checked_producer import IDEMPOTENT, CheckedProducer, Reading
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

# The highest corelog.version of each release.
LEVELS = {"old": 3, "new": 4}
PASSWORD = "secret-of-the-upgrade"
# Each topic has this many partitions, so that each node leads one.
PARTITIONS = 3
SMALL_NODE = "--memory 512MiB --journal 64MiB --shards 2"
SETTINGS = [
    "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users=User:admin",
    "auto.create.topics.enable=false",
    "group.initial.rebalance.delay.ms=0",
    f"num.partitions={PARTITIONS}",
    f"offsets.topic.num.partitions={PARTITIONS}",
    f"transaction.state.log.num.partitions={PARTITIONS}",
    "log.cleaner.backoff.ms=1000",
    "log.retention.check.interval.ms=1000",
    "remote.log.manager.task.interval.ms=1000",
    "remote.backup.interval.ms=8000",
]
ALL = range(PARTITIONS)
TIERED = ["remote.storage.enable=true", "segment.ms=12000", "local.retention.ms=1000"]
RELAXED = "durability=relaxed"
COMPACTED = ["cleanup.policy=compact", "segment.ms=8000", "min.cleanable.dirty.ratio=0.01"]
# Each of these counters must grow on each node in each phase.
ACTIVITY = [
    *(f'corelog_requests_total{{api="{api}"}}' for api in ["Produce", "Fetch", "OffsetCommit", "EndTxn"]),
    'corelog_remote_transferred_bytes_total{operation="put"}',
    "corelog_compacted_bytes_total",
    'corelog_mirror_copied_bytes_total{mirror="live"}',
]
# The command line of each release runs these.
COMMANDS = ["cluster status", "topic describe events", "group list", "txn list", "remote status", "mirror status live"]
# Each node answers these with the help of the others.
PAGES = ["cluster", "nodes", "topics", "groups", "lag", "mirrors", "transactions", "clients", "events"]
# The brokers save a change of the metadata, the offsets or the schemas within half of this time.
BACKUP_DELAY_S = 20


def say(text):
    print(f"{time.strftime('%T')}  {text}")


def server_options(variables):
    """Linux divides the CPU among sessions, so the clients cannot starve a server that has its own."""
    environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    return {"env": environment | variables, "start_new_session": True}


class Bucket(Broker):
    """A MinIO server with one bucket."""

    def __init__(self, folder):
        self.folder = folder
        self.port = free_port()
        (folder / "bucket").mkdir(parents=True, exist_ok=True)
        variables = {"MINIO_ROOT_USER": "corelog", "MINIO_ROOT_PASSWORD": PASSWORD}
        variables |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CI_CD": "on"}
        command = ["minio", "server", folder, "--address", f"127.0.0.1:{self.port}"]
        super().__init__(command, folder.with_suffix(".log"), **server_options(variables))

    def copy(self, name):
        """Returns a stopped server with the objects that would remain if the cluster were lost now."""
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)
        folder = shutil.copytree(self.folder, self.folder.with_name(name))
        self.process.send_signal(signal.SIGCONT)
        return Bucket(folder)


class Nodes(Cluster):
    """A cluster with SCRAM and ACLs, which a `with` block starts. `releases` has "old" or "new" for each node."""

    def __init__(self, folder, binaries, release, size=3, bucket=None):
        self.binaries = binaries
        # Ends the applications before the nodes.
        self.applications = contextlib.ExitStack()
        self.folder = folder
        self.bucket = bucket
        self.releases = dict.fromkeys(range(1, size + 1), release)
        self.http_ports = {node: free_port() for node in self.releases}
        self.properties = folder / "admin.properties"
        addresses = {node: f"127.0.0.1:{free_port()}" for node in self.releases}
        login = ["--command-config", self.properties]
        super().__init__(binaries[release], addresses, client_flags=login, command_log=f"{folder}-commands.log")
        (folder / "mirrors").mkdir(parents=True)
        (folder / "users").write_text(f"admin={PASSWORD}\n")
        (folder / "secret").write_text(2 * PASSWORD)
        self.properties.write_text(
            f"bootstrap.servers={self.bootstrap()}\nsecurity.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n"
            f'sasl.jaas.config=ScramLoginModule required username="admin" password="{PASSWORD}";\n'
        )
        settings = [*SETTINGS, f"default.replication.factor={size}", f"min.insync.replicas={size // 2 + 1}"]
        common = [*SMALL_NODE.split(), *(f"--set={setting}" for setting in settings)]
        common += ["--scram-users", folder / "users", "--mirror-dir", folder / "mirrors", "--audit-log=off"]
        if size > 1:
            controllers = controller_list({node: f"127.0.0.1:{free_port()}" for node in addresses})
            common += ["--controllers", controllers, "--cluster-secret", folder / "secret"]
        variables = {}
        if bucket:
            common += ["--remote-store=s3://bucket/some/prefix", f"--remote-endpoint=http://127.0.0.1:{bucket.port}"]
            variables |= {"AWS_ACCESS_KEY_ID": "corelog", "AWS_SECRET_ACCESS_KEY": PASSWORD}
        for node, address in addresses.items():
            command = [self.binary, "--node-id", node, "--data-dir", folder / str(node), *common]
            command += [f"--listen=SASL_PLAINTEXT://{address}", f"--http=127.0.0.1:{self.http_ports[node]}"]
            self.nodes[node] = Broker(command, f"{folder}-{node}.log", **server_options(variables))

    def __enter__(self):
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self.kill_all)
            if self.bucket:
                self.bucket.wait_until_listening(self.bucket.port)
            for node in self.nodes:
                self.start(node)
            for node in self.nodes:
                self.wait_until_in_sync(node)
            self.wait_until_healthy()
            on_failure.pop_all()
        return self

    def __exit__(self, *_):
        self.applications.close()
        self.kill_all()

    def client(self, user="app", **more):
        """Returns the settings of a librdkafka client. An underscore in a name stands for a dot."""
        # The clients would log every lost connection.
        settings = {"bootstrap.servers": self.bootstrap(), "log_level": 0, "reconnect.backoff.max.ms": 1000}
        settings |= {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "SCRAM-SHA-256"}
        settings |= {"sasl.username": user, "sasl.password": PASSWORD}
        return settings | {name.replace("_", "."): value for name, value in more.items()}

    def add_user(self, name):
        self.run(f"user set {name} --mechanism SCRAM-SHA-256 --password-file -", input=PASSWORD)

    def create(self, topic, *configs):
        self.run(" --config ".join([f"topic create {topic}", *configs]))

    def query(self, words):
        return json.loads(self.run(f"{words} --json", statuses=(0, UNHEALTHY)))

    def acls(self):
        """Returns the fields that the command line of every release prints."""
        fields = ["principal", "resource_type", "name", "pattern", "operation", "permission", "host"]
        return [[it[field] for field in fields] for it in self.query("acl list")]

    def http(self, node, path, body=None, user="admin"):
        """Sends a GET, or a POST of `body`. Returns the status and the text of the response."""
        login = base64.b64encode(f"{user}:{PASSWORD}".encode()).decode()
        headers = {"Authorization": f"Basic {login}", "Content-Type": "application/json"}
        with contextlib.closing(HTTPConnection("127.0.0.1", self.http_ports[node], timeout=TIMEOUT_S)) as connection:
            connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def fetch(self, node, path, body=None, user="admin"):
        """Like `http`, but requires success, and returns only the text."""
        # Confluent's clients also repeat a request after this status.
        for _ in range(3):
            status, text = self.http(node, path, body, user)
            if status != 503:
                break
            say(f"  node {node} has answered {path} with 503: {text}")
        assert status == 200, f"{path} on node {node} has the status {status}: {text}"
        return text

    def metrics(self, node):
        lines = [line.rpartition(" ") for line in self.fetch(node, "/metrics").splitlines() if line[:1].isalpha()]
        return collections.Counter({name: float(value) for name, _, value in lines})

    def controller(self):
        return wait_until("a controller", lambda: self.query("cluster status")["controller"], interval_s=1)

    def shards(self, node):
        threads = f"/proc/{self.nodes[node].process.pid}/task"
        names = set()
        for thread in os.listdir(threads):
            with contextlib.suppress(OSError), open(f"{threads}/{thread}/comm") as name:
                names.add(name.read())
        return sum(name.startswith("shard-") for name in names)

    def wait_until_healthy(self):
        wait_until("a healthy cluster", lambda: self.run("cluster status"), interval_s=1, ignoring=Failure)

    def wait_until_in_sync(self, node):
        self.nodes[node].wait_until_started()
        is_in_sync = lambda: self.http(node, "/ready?in-sync=1")[0] == 200
        self.nodes[node].wait_until(f"node {node} to be in sync", is_in_sync, interval_s=0.3)

    def launch(self, node, release):
        self.releases[node] = release
        self.nodes[node].command[0] = self.binaries[release]
        return self.start(node)

    def restart(self, node, release=None, kill=False):
        """Restarts a node, by default with its release, and waits only as long as the guide says."""
        before = self.releases[node]
        shards = self.shards(node)
        if kill:
            self.kill(node)
        else:
            self.stop(node)
            assert self.nodes[node].process.returncode == 0, f"the exit status of node {node}"
        # The node must have records to catch up on.
        time.sleep(1)
        self.launch(node, release or before)
        self.wait_until_in_sync(node)
        assert self.shards(node) == shards, f"the shards of node {node}"
        say(f"  node {node}: {before}, {'killed' if kill else 'stopped'}, {self.releases[node]}")

    def move_controller_to(self, release):
        for _ in range(20):
            if self.releases[controller := self.controller()] == release:
                return
            self.restart(controller)
        raise Failure(f"no node of the {release} release has become the controller")


def read(cluster, topic, isolation="read_committed"):
    """Returns the values of each partition, which are JSON, from its start to its end."""
    settings = cluster.client(group_id="reader", enable_auto_commit=False, enable_partition_eof=True, check_crcs=True)
    values = [[] for _ in ALL]
    unfinished = set(ALL)
    with contextlib.closing(Consumer(settings | {"isolation.level": isolation, "fetch.wait.max.ms": 50})) as consumer:
        consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in ALL])

        def has_reached_ends():
            for message in consumer.consume(10_000, 0.05):
                if error := message.error():
                    assert error.code() == KafkaError._PARTITION_EOF, f"cannot read {topic}: {error}"
                    unfinished.discard(message.partition())
                else:
                    values[message.partition()].append(json.loads(message.value()))
            return not unfinished

        wait_until(f"the end of {topic}", has_reached_ends, interval_s=0)
    return values


def send(producer, topic, value, partitions=ALL):
    """Writes `value` to each partition. Returns the names of the errors, with None for a success."""
    results = set()
    for partition in partitions:
        producer.produce(topic, value, partition=partition, on_delivery=lambda it, _: results.add(it and it.name()))
    assert producer.flush(TIMEOUT_S) == 0, f"the unanswered records for {topic}"
    return results


def committed_offsets(cluster, group, topic):
    with contextlib.closing(Consumer(cluster.client(group_id=group))) as consumer:
        return [it.offset for it in consumer.committed([TopicPartition(topic, it) for it in ALL], TIMEOUT_S)]


def same_sequence(description, found, expected):
    for index, (one, other) in enumerate(zip(found, expected, strict=False)):
        assert one == other, f"record {index} of {description}"
    assert len(found) == len(expected), f"the number of records of {description}"


class Loop(threading.Thread):
    """Repeats `step` in the background until `stop`, its first exception, or the end of the cluster."""

    def __init__(self, cluster, step, pause_s):
        super().__init__(daemon=True)
        self.step = step
        self.pause_s = pause_s
        self.error = None
        self.stopping = threading.Event()
        cluster.applications.callback(self.join, 10)
        cluster.applications.callback(self.stopping.set)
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


class GaplessReading(Reading):
    """Requires each record exactly once. A `Reading` would allow a group to deliver a record again."""

    def __init__(self, producer):
        super().__init__(producer)
        self.next_numbers = list(ALL)

    def add(self, partition, offset, value):
        assert self.producer.number(value) == self.next_numbers[partition], f"{self.producer.topic} at offset {offset}"
        super().add(partition, offset, value)
        self.next_numbers[partition] += PARTITIONS

    def progress(self):
        """Returns the number of the first record that has not arrived."""
        self.problems.require_none(self.producer.topic)
        return min(self.next_numbers)


class Stream(CheckedProducer):
    """An idempotent producer and a group, which can move to another cluster together."""

    def __init__(self, topic, group, protocol="classic", record_bytes=200):
        clients = [{**IDEMPOTENT, "linger.ms": 500}]
        super().__init__({}, topic, PARTITIONS, clients=clients, per_second=120, record_bytes=[record_bytes])
        self.group = group
        self.protocol = protocol
        self.consumed = GaplessReading(self)
        self.readings.append(self.consumed)

    def start_on(self, cluster, backlog_bytes=0):
        """First writes `backlog_bytes` to each partition."""
        cluster.applications.enter_context(self)
        self.connection = cluster.client()
        self.open()
        self.write(PARTITIONS * backlog_bytes // self.record_bytes[0])
        settings = {"group.id": self.group, "group.protocol": self.protocol, "auto.commit.interval.ms": 1000}
        self.member = self.consumer(settings | {"fetch.wait.max.ms": 500})
        self.loop = Loop(cluster, lambda: self.consumed.poll(self.member), 0)
        self.start()

    def progress(self):
        self.loop.check()
        self.check()
        return self.consumed.progress()

    def drain(self):
        """Stops the producer, and stops the group once it has all records."""
        self.stop()
        wait_until(f"the consumer of {self.topic}", lambda: self.progress() == self.sent)
        self.loop.stop()
        self.member.close()

    def verify_prefix(self, cluster, count):
        """Requires that the cluster stores the first `count` records, while the producer may write more."""
        stored = GaplessReading(self)
        with contextlib.closing(self.consumer(cluster.client())) as consumer:

            def has_read_them():
                stored.poll(consumer)
                return stored.progress() >= count

            wait_until(f"the first {count} records of {self.topic}", has_read_them, interval_s=0)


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
        assert self.replica_counts() == [2] * PARTITIONS, f"the replicas of {self.topic}"
        self.cluster.run(f"topic alter {self.topic} --replicas 3 --throttle 10KiB/s --detach --yes")
        self.id = self.operation()["id"]

    def end(self):
        operation = self.operation()
        assert (operation["id"], operation["state"]) == (self.id, "running"), "the reassignment after the restarts"
        self.cluster.run(f"cluster moves {self.id} --throttle 100MiB/s --wait")
        assert self.replica_counts() == [3] * PARTITIONS, f"the replicas of {self.topic}"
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
        self.loops = [Loop(cluster, lambda writer=writer: self.write(writer), 0.5) for writer in ALL]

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
            assert send(producer, "batches", str(number)) == {None}, "the results of a long transaction"
            offsets = [TopicPartition("batches", partition, number) for partition in ALL]
            producer.send_offsets_to_transaction(offsets, self.group, TIMEOUT_S)

    def end(self):
        numbers = list(range(1, self.count + 1))
        assert read(self.cluster, "batches") == [numbers[:-1]] * PARTITIONS, (
            "the records before a long transaction ends"
        )
        self.producers["committed"].commit_transaction(TIMEOUT_S)
        self.producers["aborted"].abort_transaction(TIMEOUT_S)
        wait_until("the records of a long transaction", lambda: read(self.cluster, "batches") == [numbers] * PARTITIONS)
        assert committed_offsets(self.cluster, "batches", "batches") == [self.count] * PARTITIONS, "its offsets"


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
        self.loop = Loop(cluster, lambda: self.intrude(cluster), 2)

    def intrude(self, cluster):
        # After a denial, a client fails further records without sending them.
        results = send(Producer(cluster.client("guest")), "secrets", "0", [self.denials % PARTITIONS])
        assert results == {"TOPIC_AUTHORIZATION_FAILED"}, "the result of a denied producer"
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
        assert read(self.cluster, "secrets") == [[]] * PARTITIONS, "the records of the denied producer"
        for node in self.cluster.nodes:
            for user, expected in zip(self.users, [200, 403, 401], strict=False):
                status, _ = self.cluster.http(node, "/registry/subjects/typed-value/versions", user=user)
                assert status == expected, f"the status for {user} on node {node}"


class Schemas:
    """Subjects of all formats that evolve through every node, and a topic that validates ids."""

    def __init__(self, cluster):
        cluster.create("typed", "confluent.value.schema.validation=true")
        # The subject and the served form of each id.
        self.known = {}

    def register(self, cluster, node, subject, kind, text):
        body = {"schemaType": kind, "schema": text}
        schema_id = json.loads(cluster.fetch(node, f"/registry/subjects/{subject}/versions", body, "app"))["id"]
        assert schema_id not in self.known, f"node {node} has assigned the id {schema_id} again"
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
                assert self.text_of(cluster, node, schema_id) == body["schema"], f"schema {schema_id} on node {node}"
            for subject, (schema_id, body) in latest.items():
                again = json.loads(cluster.fetch(node, f"/registry/subjects/{subject}/versions", body, "app"))
                assert again["id"] == schema_id, f"the id of a repeated registration on node {node}"
        producer = Producer(cluster.client())
        for subject, result in {"rows-key": "INVALID_RECORD", "typed-value": None}.items():
            value = latest[subject][0].to_bytes(5) + b"\0"
            assert send(producer, "typed", value) == {result}, f"the results for an id of {subject}"


class Upgrade:
    """A cluster with its applications. `source` stays on the old release, and feeds the mirrors."""

    def __init__(self, cluster, source):
        self.cluster = cluster
        self.source = source
        self.level = LEVELS["old"]
        self.compacted = 0
        for it in [cluster, source]:
            it.add_user("app")
            it.run("acl set --user app --producer --consumer --topic * --group * --transactional-id *")
        # Consecutive names have consecutive hashes, so each node coordinates a group.
        orders = Stream("orders", "group-0", protocol="consumer")
        self.events = Stream("events", "group-1")
        promoted = Stream("promoted", "group-2")
        self.live = Stream("live", "group-3")
        # Only one node is down at a time, so the relaxed topics must lose nothing either.
        clicks = Stream("clicks", "group-4")
        moved = Stream("moved", "group-5", record_bytes=1000)
        self.streams = [orders, self.events, promoted, self.live, clicks, moved]
        self.start_mirror(promoted)
        self.promote(promoted)
        self.start_mirror(self.live)
        cluster.create("orders")
        cluster.create("events", *TIERED)
        cluster.create("clicks", *TIERED, RELAXED)
        cluster.create("moved", RELAXED)
        for stream in [orders, self.events, clicks]:
            stream.start_on(cluster)
        moved.start_on(cluster, Reassignment.BACKLOG_BYTES)
        self.reassignment = Reassignment(cluster, "moved")
        self.access = Access(cluster)
        self.schemas = Schemas(cluster)
        self.transactions = Transactions(cluster)
        self.long_transactions = LongTransactions(cluster)

    def start_mirror(self, stream):
        self.source.create(stream.topic)
        stream.start_on(self.source)
        shutil.copy(self.source.properties, self.cluster.folder / f"mirrors/{stream.topic}.properties")
        self.cluster.run(f"mirror create {stream.topic} --topics {stream.topic} --groups {stream.group}")
        wait_until("records on the source", lambda: stream.progress() > 20 * PARTITIONS)

    def promote(self, stream):
        """Moves the stream from the source to the cluster, where its group continues at the copied offsets."""
        stream.drain()
        self.source.run(f"topic alter {stream.topic} --config read.only=true --yes")
        self.cluster.run(f"mirror sync {stream.topic} --timeout {TIMEOUT_S}s")
        self.cluster.run(f"mirror verify {stream.topic}")
        self.cluster.run(f"mirror promote {stream.topic} --yes --timeout {TIMEOUT_S}s")
        stream.start_on(self.cluster)
        moved_at = stream.sent
        wait_until("records after the promotion", lambda: stream.progress() > moved_at)
        say(f"  promoted the mirror `{stream.topic}`")

    def counters(self):
        """Returns the numbers that grow while all features work. Fails if an application or a node has failed."""
        self.cluster.check_running()
        counters = {f"records of {it.topic}": it.progress() for it in self.streams}
        counters |= {"transactions": self.transactions.progress(), "denials": self.access.progress()}
        for node in self.cluster.nodes:
            metrics = self.cluster.metrics(node)
            counters |= {f"{name} on node {node}": metrics[name] for name in ACTIVITY}
        for it in self.cluster.query("remote status")["partitions"]:
            counters[f"evictions of {it['topic']}-{it['partition']}"] = it["local_start_offset"]
        return counters

    def await_activity(self, before):
        def is_active():
            self.cluster.run("cluster elect --yes", statuses=(0, UNHEALTHY))
            now = self.counters()
            idle[:] = [name for name in idle if now.get(name, 0) <= before[name]]
            return not idle

        idle = list(before)
        eventually(is_active, interval_s=2)
        assert idle == [], "the idle features"

    def verify_records(self):
        """Reads all records again, the evicted ones from the bucket."""
        progress = {stream: stream.progress() for stream in self.streams}
        ended = list(self.transactions.ended)
        # A producer's markers are written before its next transaction can end. The present ones may hide `ended`.
        has_markers = lambda: all(now > then + 1 for now, then in zip(self.transactions.ended, ended, strict=True))
        wait_until("further transactions", lambda: self.transactions.progress() and has_markers())
        self.cluster.run(f"mirror sync live --timeout {TIMEOUT_S}s")
        for stream in self.streams:
            stream.verify_prefix(self.cluster, progress[stream])
        self.transactions.verify_tiered(self.cluster, ended)
        compacted = lambda: self.transactions.verify_compacted(self.cluster, ended)
        removed = lambda: max(0, compacted() - self.compacted)
        self.compacted += wait_until("the removal of further records by compaction", removed, interval_s=2)

    def verify_tools(self):
        # The new command line comes last, and stays in use.
        for release in sorted(set(self.cluster.releases.values()), reverse=True):
            self.cluster.binary = self.cluster.binaries[release]
            for command in COMMANDS:
                self.cluster.query(command)
        for node in self.cluster.nodes:
            for page in PAGES:
                self.cluster.fetch(node, f"/api/v1/{page}")

    @contextlib.contextmanager
    def phase(self, title, controller=None):
        """Runs the steps of a phase, and then the checks, for which `controller` names the controller's release."""
        cluster = self.cluster
        say(title)
        self.long_transactions.begin()
        self.reassignment.begin()
        yield
        self.reassignment.end()
        if controller:
            cluster.move_controller_to(controller)
        cluster.wait_until_healthy()
        before = self.counters()
        self.access.change()
        self.long_transactions.end()
        self.schemas.evolve(cluster)
        self.await_activity(before)
        self.verify_records()
        self.schemas.verify(cluster)
        self.access.verify()
        self.verify_tools()
        status = cluster.query("cluster status")
        assert status["version"] == self.level, "the finalized level"
        levels = {node: LEVELS[release] for node, release in cluster.releases.items()}
        assert {it["id"]: it["max_version"] for it in status["nodes"]} == levels, "the levels of the nodes"
        releases = ", ".join(cluster.releases.values())
        say(f"  checked at level {self.level} with the nodes {releases}, and the controller {status['controller']}")

    def refuse_early_finalization(self, old_node):
        result = self.cluster.attempt("cluster upgrade")
        assert result.returncode and f"node {old_node} supports" in result.stderr, f"an early finalization: {result}"

    def refuse_old_release(self, node):
        """Starts the old release on a stopped node. It must exit, and write no file but its metadata log."""
        find = ["find", self.cluster.folder / str(node), "-type", "f", "-printf", r"%P %s %C@\n"]
        files = lambda: set(subprocess.check_output(find, text=True).splitlines())
        before = files()
        broker = self.cluster.launch(node, "old")
        wait_until("the exit of the old release", broker.ended)
        assert broker.process.returncode == 1 and "too old for its cluster" in broker.printed(), broker.ending()
        assert not broker.has_started(), "the old release has served clients"
        assert {it for it in before ^ files() if not it.startswith("@metadata/")} == set(), "the changed files"
        say(f"  node {node}: the old release refuses to start")
        self.cluster.launch(node, "new")
        self.cluster.wait_until_in_sync(node)

    def run(self):
        """Returns the backups that it has taken."""
        cluster = self.cluster
        with self.phase(f"The old release, with {cluster.shards(1)} shards per node"):
            controller = cluster.controller()
            first, second, third = sorted(cluster.nodes, key=lambda node: node == controller)
        backups = [Backup(self, "bucket-of-old-release", restored_by="new")]
        with self.phase("Upgrade one node, and kill a node of each release", controller="old"):
            cluster.restart(first, "new")
            cluster.restart(third, kill=True)
            cluster.restart(first, kill=True)
        with self.phase("Upgrade a second node, and kill the last old one", controller="new"):
            cluster.restart(second, "new")
            cluster.restart(third, kill=True)
            self.refuse_early_finalization(third)
        with self.phase("Kill the new controller, and roll it back"):
            cluster.move_controller_to("new")
            rolled_back = cluster.controller()
            cluster.restart(rolled_back, "old", kill=True)
        with self.phase("Upgrade all nodes, one of them after a kill"):
            cluster.restart(rolled_back, "new")
            cluster.restart(third, "new", kill=True)
        backups.append(Backup(self, "bucket-before-finalizing", restored_by="old"))
        with self.phase("Roll all nodes back"):
            for node in cluster.nodes:
                cluster.restart(node, "old")
        with self.phase("Upgrade all nodes, and finalize while one is stopped"):
            for node in cluster.nodes:
                cluster.restart(node, "new")
            cluster.binary = cluster.binaries["new"]
            for command in ["upgrade", "features upgrade", f"features set corelog.version={LEVELS['new']}"]:
                plan = cluster.query(f"cluster {command} --dry-run")
                assert (plan["new_grants"], plan["partly_relaxed_topics"]) == ([], []), (
                    f"the notes of `cluster {command}`"
                )
            cluster.stop(first)
            say(f"  {cluster.run('cluster upgrade --yes').splitlines()[-1]}")
            self.level = LEVELS["new"]
            self.refuse_old_release(first)
        with self.phase("Restart all nodes at the new level"):
            cluster.restart(first)
            cluster.restart(second)
            cluster.kill(third)
            self.refuse_old_release(third)
        backups.append(Backup(self, "bucket-after-finalizing", restored_by="new"))
        self.promote(self.live)
        self.finish()
        return backups

    def finish(self):
        cluster = self.cluster
        self.access.loop.stop()
        self.transactions.stop(cluster)
        for stream in self.streams:
            stream.drain()
        cluster.run("remote verify")
        # Other replicas lead while a node is stopped.
        for node in cluster.nodes:
            cluster.stop(node)
            cluster.run(f"log verify {cluster.folder / str(node)}", through=[])
            for stream in self.streams:
                stream.verify()
            self.transactions.verify_tiered(cluster, self.transactions.ended)
            self.transactions.verify_compacted(cluster, self.transactions.ended)
            cluster.start(node)
            cluster.wait_until_in_sync(node)
        say(
            f"{sum(it.sent for it in self.streams)} records, {sum(self.transactions.ended)} transactions, "
            f"{self.reassignment.count} reassignments and {len(self.schemas.known)} schemas without an error; "
            f"{self.access.denials} writes denied; "
            f"the slowest acknowledgement took {max(it.latency_s(100) for it in self.streams):.1f} s"
        )


class Backup:
    """A copy of the running cluster's bucket, and the least that a restore must bring back."""

    def __init__(self, upgrade, name, restored_by):
        cluster = upgrade.cluster
        self.upgrade = upgrade
        self.release = restored_by
        self.records = upgrade.events.progress()
        self.ended = list(upgrade.transactions.ended)
        self.schemas = copy.deepcopy(upgrade.schemas)
        self.offsets = committed_offsets(cluster, upgrade.events.group, "events")
        assert min(self.offsets) > 0, f"the group has the offsets {self.offsets}"
        self.acls = cluster.acls()
        self.cluster_id = cluster.query("cluster status")["cluster_id"]
        status = lambda: {(it["topic"], it["partition"]): it for it in cluster.query("remote status")["partitions"]}
        ends = {key: it["remote_end_offset"] + it["local_only_records"] for key, it in status().items()}
        time.sleep(BACKUP_DELAY_S)
        is_uploaded = lambda: all(it["remote_end_offset"] >= ends[key] for key, it in status().items())
        wait_until("the uploads", is_uploaded, interval_s=1)
        self.bucket = cluster.bucket.copy(name)

    def restore(self):
        folder = self.bucket.folder
        binaries = self.upgrade.cluster.binaries
        nodes = Nodes(folder.with_name(f"from-{folder.name}"), binaries, self.release, bucket=self.bucket)
        with self.bucket, nodes as cluster:
            cluster.run(f"remote restore --confirm {self.cluster_id}")
            for user in ["app", "guest"]:
                cluster.add_user(user)
            cluster.wait_until_healthy()
            cluster.run("remote verify")
            assert cluster.acls() == self.acls, "the restored ACLs"
            self.upgrade.access.intrude(cluster)
            self.upgrade.events.verify_prefix(cluster, self.records)
            self.upgrade.transactions.verify_tiered(cluster, self.ended)
            offsets = committed_offsets(cluster, self.upgrade.events.group, "events")
            is_recent = all(now >= then for now, then in zip(offsets, self.offsets, strict=True))
            assert is_recent, f"the restored offsets are {offsets}, expected at least {self.offsets}"
            self.schemas.evolve(cluster)
            self.schemas.verify(cluster)
        say(f"The {self.release} release has restored {folder.name}")


def test_upgrade_rollback_and_restore(corelog, last_release, tmp_path):
    tools.conda("minio", "minio-server")
    binaries = {"old": last_release, "new": corelog}
    with (
        Bucket(tmp_path / "bucket") as bucket,
        Nodes(tmp_path / "source", binaries, "old", size=1) as source,
        Nodes(tmp_path / "cluster", binaries, "old", bucket=bucket) as cluster,
    ):
        backups = Upgrade(cluster, source).run()
    for backup in backups:
        backup.restore()
