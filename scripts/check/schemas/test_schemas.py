"""Checks the schema registry with Confluent's serializers for Python and JavaScript, and with franz-go's client.

The clients register schemas, and serialize and deserialize records. librdkafka carries all records through the topics.
"""

import contextlib
import itertools
import json
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import tools
from brokers import TIMEOUT_S, free_port, wait_until
from check.schemas import samples
from check.schemas.clients import Program, Python, Refused, from_message, to_message
from check.schemas.samples import FORMATS, INCOMPATIBLE, VERSIONS
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.error import SchemaRegistryError
from httpx2 import TransportError
from local_cluster import LocalCluster

pytestmark = pytest.mark.ci

HERE = Path(__file__).parent
NODE_CLIENT = "@confluentinc/schemaregistry@1.10.1"
# The packages that its serializers import. Its other dependencies are large SDKs of key management services.
NODE_PACKAGES = """@bufbuild/protobuf@2.17.0 @criteria/json-schema@0.10.0 @criteria/json-schema-validation@0.10.0
    @hapi/boom@10.0.1 ajv@8.21.0 async-mutex@0.5.0 avsc@5.7.9 axios@1.23.0 axios-retry@4.5.0
    json-stringify-deterministic@1.0.19 lru-cache@10.4.3 simple-oauth2@5.1.0 uuid@11.1.1 validator@13.15.35""".split()
# Each writer has this many registrations acknowledged before the kill, and as many after it.
REGISTRATIONS = 15
TOPICS = {schema_type: f"orders-{schema_type.lower()}" for schema_type in FORMATS}


def registry_url(node):
    return f"http://{node.http}/registry"


def get(node, path):
    with urllib.request.urlopen(registry_url(node) + path, timeout=TIMEOUT_S) as response:
        return json.load(response)


class RegistryCluster(LocalCluster):
    """Nodes with a topic for each format. `expected` has the records of each topic."""

    def __init__(self, binary, folder, size):
        super().__init__(binary, folder, "--memory 512MiB --journal 32MiB --network-cores none", size=size)
        self.registry_addresses = {number: f"127.0.0.1:{free_port()}" for number in self.nodes}
        for number, address in self.registry_addresses.items():
            self.nodes[number].command += ["--schema-registry", address]

    def wait_for_registries(self):
        for node in map(self.nodes.get, self.running()):
            node.wait_until_ready()
            node.wait_until("the registry", lambda: get(node, "/subjects") is not None, ignoring=OSError)

    def create_topics(self):
        self.wait_for_registries()
        self.admin = AdminClient(self.client)
        self.producer = Producer({**self.client, "enable.idempotence": True, "linger.ms": 0})
        self.expected = {}
        validated = {"confluent.value.schema.validation": "true"}
        topics = [NewTopic(topic, 1, len(self.nodes), config=validated) for topic in TOPICS.values()]
        for created in self.admin.create_topics([*topics, NewTopic("guids", 1, len(self.nodes))]).values():
            created.result()

    def urls(self):
        """Returns an endless sequence, so that consecutive calls of the clients go to different nodes and ports."""
        running = self.running()
        own_port = f"http://{self.registry_addresses[running[0]]}"
        return itertools.cycle([*(registry_url(self.nodes[it]) for it in running), own_port])

    def produce(self, topic, message):
        """Returns the broker's error, or None."""
        results = []
        value, headers = from_message(message)
        self.producer.produce(topic, value, headers=headers, on_delivery=lambda error, _: results.append(error))
        assert self.producer.flush(TIMEOUT_S) == 0
        return results[0]

    def consume(self, topic):
        """Returns the topic's messages, which must be as many as were acknowledged."""
        settings = {**self.client, "group.id": "unused", "enable.auto.commit": False, "fetch.wait.max.ms": 10}
        with contextlib.closing(Consumer(settings)) as consumer:
            consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
            messages = consumer.consume(len(self.expected[topic]), TIMEOUT_S)
            end = consumer.get_watermark_offsets(TopicPartition(topic, 0), TIMEOUT_S)[1]
        assert end == len(self.expected[topic]), f"end offset of {topic}"
        return [to_message(message.value(), message.headers()) for message in messages]

    def leader(self):
        return self.admin.list_topics("_schemas", TIMEOUT_S).topics["_schemas"].partitions[0].leader


class Clients:
    def __init__(self, javascript, franz):
        self.python = Python()
        self.all = [self.python, javascript, franz]
        self.schemas = {key: samples.schema(*key) for key in itertools.product(FORMATS, [*VERSIONS, INCOMPATIBLE])}
        for schema in self.schemas.values():
            if schema["type"] == "PROTOBUF":
                schema["descriptors"] = franz.call("compile", schema=schema)

    def send(self, cluster, client, url, topic, schema_type, version, **options):
        expected = cluster.expected.setdefault(topic, [])
        record = samples.record(schema_type, version, len(expected) + 1, client.name)
        message = client.write(url, topic, self.schemas[schema_type, version], record, **options)
        assert cluster.produce(topic, message) is None, f"error for a record of {client.name} in {topic}"
        expected.append(record)

    def write(self, cluster, version):
        """Each version is first registered by another client. The others must then get the same version."""
        urls = cluster.urls()
        for schema_type, topic in TOPICS.items():
            for client in self.all[version - 1 :] + self.all[: version - 1]:
                self.send(cluster, client, next(urls), topic, schema_type, version)
            for node in cluster.running():
                assert get(cluster.nodes[node], f"/subjects/{topic}-value/versions") == VERSIONS[:version]

    def read(self, cluster):
        urls = cluster.urls()
        for schema_type, topic in TOPICS.items():
            messages = cluster.consume(topic)
            for client in self.all:
                records = client.read(next(urls), topic, self.schemas[schema_type, VERSIONS[-1]], messages)
                assert records == cluster.expected[topic], f"records that {client.name} reads from {topic}"

    def read_as_latest(self, cluster):
        topic = TOPICS["AVRO"]
        settings = {"use.latest.version": True}
        url = registry_url(cluster.nodes[0])
        records = self.python.read(url, topic, {"type": "AVRO"}, cluster.consume(topic), settings)
        defaults = dict.fromkeys(samples.ADDED_FIELDS, "")
        assert records == [{**defaults, **record} for record in cluster.expected[topic]]

    def refuse_incompatible(self, cluster):
        urls = cluster.urls()
        for (schema_type, topic), client in itertools.product(TOPICS.items(), self.all):
            with pytest.raises(Refused) as refusal:
                self.send(cluster, client, next(urls), topic, schema_type, INCOMPATIBLE)
            assert refusal.value.status == 409

    def use_guids(self, cluster):
        """Only Confluent's serializers can put the schema's GUID into a header."""
        url = registry_url(cluster.nodes[0])
        for client in self.all[:2]:
            self.send(cluster, client, url, "guids", "AVRO", 1, use_header=True)
        messages = cluster.consume("guids")
        assert [list(message["headers"]) for message in messages] == [["__value_schema_id"]] * 2
        for client in self.all[:2]:
            records = client.read(url, "guids", {"type": "AVRO"}, messages)
            assert records == cluster.expected["guids"], f"records that {client.name} reads by GUID"


def reject_wrong_ids(cluster):
    other_id = get(cluster.nodes[0], f"/subjects/{TOPICS['JSON']}-value/versions/latest")["id"]
    frame = lambda schema_id: b"\0" + schema_id.to_bytes(4, "big")
    # A rejected record must not disturb the sequence numbers of the cluster's idempotent producer.
    producer = Producer({**cluster.client, "linger.ms": 0})
    for name, value in {"another subject's id": frame(other_id), "an unknown id": frame(10**9), "no id": b"{}"}.items():
        errors = []
        producer.produce(TOPICS["AVRO"], value, on_delivery=lambda error, _: errors.append(error and error.code()))
        producer.flush(TIMEOUT_S)
        assert errors == [KafkaError.INVALID_RECORD], f"error for a record with {name}"


class Writer:
    """Adds versions to its own subject through one node, and through the next node after a failure.

    Every second schema is the same for all writers, so they race for its id.
    """

    def __init__(self, nodes, number):
        self.nodes = nodes[number:] + nodes[:number]
        self.subject = f"writer-{number}"
        self.acknowledged = []

    def run(self, stop):
        settings = {"max.retries": 0, "timeout": TIMEOUT_S}
        registries = itertools.cycle(SchemaRegistryClient({"url": registry_url(it), **settings}) for it in self.nodes)
        registry = next(registries)
        while not stop.is_set():
            count = len(self.acknowledged)
            doc = f"{count} of {self.subject if count % 2 else 'all writers'}"
            text = json.dumps({"type": "record", "name": "Counter", "doc": doc, "fields": []})
            try:
                registered = registry.register_schema_full_response(self.subject, Schema(text, "AVRO"))
            except (SchemaRegistryError, TransportError) as error:
                if isinstance(error, SchemaRegistryError) and error.http_status_code < 500:
                    raise
                registry = next(registries)
                stop.wait(0.05)
                continue
            self.acknowledged.append((registered.version, registered.schema_id, json.loads(text)))
            stop.wait(0.005)


def kill_leader_during_registrations(cluster):
    """Returns the killed node and the writers."""
    writers = [Writer(list(cluster.nodes.values()), number) for number in cluster.nodes]
    stop = threading.Event()

    def wait_for_registrations(runs):
        targets = [len(writer.acknowledged) + REGISTRATIONS for writer in writers]
        is_done = lambda: all(
            len(writer.acknowledged) >= target for writer, target in zip(writers, targets, strict=True)
        )
        wait_until("registrations by every writer", lambda: is_done() or any(run.done() for run in runs))

    with ThreadPoolExecutor(len(writers)) as pool:
        runs = [pool.submit(writer.run, stop) for writer in writers]
        try:
            wait_for_registrations(runs)
            leader = cluster.leader()
            cluster.kill(leader)
            wait_for_registrations(runs)
        finally:
            stop.set()
        for run in runs:
            run.result()
    return leader, writers


def check_registrations(cluster, writers):
    schemas = {}
    for writer in writers:
        # A retry after an unknown outcome must not add a second version.
        versions = [version for version, _, _ in writer.acknowledged]
        assert versions == list(range(1, len(versions) + 1)), f"acknowledged versions of {writer.subject}"
        for _, schema_id, schema in writer.acknowledged:
            assert schemas.setdefault(schema_id, schema) == schema, f"schema of id {schema_id}"
    assert len(set(map(json.dumps, schemas.values()))) == len(schemas)
    for node in cluster.nodes.values():
        stored = {(entry["subject"], entry["version"]): entry["id"] for entry in get(node, "/schemas")}
        for writer in writers:
            for version, schema_id, _ in writer.acknowledged:
                assert stored.get((writer.subject, version)) == schema_id, f"id of {writer.subject} version {version}"
        for schema_id, schema in schemas.items():
            assert json.loads(get(node, f"/schemas/ids/{schema_id}")["schema"]) == schema, f"schema of id {schema_id}"


def unpack_node_client(folder):
    target = folder / NODE_CLIENT.rpartition("@")[0]
    target.mkdir(parents=True)
    archive = tools.run("npm", "pack", "--silent", NODE_CLIENT, cwd=folder).strip()
    tools.run("tar", "-xzf", archive, "-C", target, "--strip-components", "1", cwd=folder)


@pytest.fixture(scope="module")
def clients():
    packages = tools.node_modules(*NODE_PACKAGES)
    node_path = f"NODE_PATH={tools.cached('node-registry', [NODE_CLIENT], unpack_node_client)}:{packages}"
    with (
        Program("JavaScript", "env", node_path, "node", HERE / "client.js") as javascript,
        Program("franz-go", tools.go_program(HERE / "franz")) as franz,
    ):
        yield Clients(javascript, franz)


def test_single(corelog, clients, tmp_path):
    """Each client registers, writes and reads evolving schemas with references, in all three formats."""
    with RegistryCluster(corelog, tmp_path, 1) as cluster:
        cluster.create_topics()
        for version in VERSIONS:
            clients.write(cluster, version)
        clients.refuse_incompatible(cluster)
        reject_wrong_ids(cluster)
        clients.read(cluster)
        clients.read_as_latest(cluster)
        clients.use_guids(cluster)


def test_cluster(corelog, clients, tmp_path):
    """The same on three nodes, through a kill -9 of the leader of _schemas during registrations."""
    with RegistryCluster(corelog, tmp_path, 3) as cluster:
        cluster.create_topics()
        clients.write(cluster, 1)
        killed, writers = kill_leader_during_registrations(cluster)
        cluster.wait_for_registries()
        clients.write(cluster, 2)
        cluster.start(killed)
        cluster.wait_for_registries()
        clients.write(cluster, 3)
        clients.refuse_incompatible(cluster)
        reject_wrong_ids(cluster)
        clients.read(cluster)
        check_registrations(cluster, writers)
