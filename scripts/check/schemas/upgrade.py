"""Checks that the ids of release 0.1.0 keep their meaning and their producers (schema registry G22)."""

import base64
import itertools
import json
import os
import subprocess

from brokers import TIMEOUT_S
from clients import to_message
from confluent_kafka.admin import NewTopic
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, message_factory

ORDER = """syntax = "proto3";
message Order {
  map<string, string> tags = 1;
  message Paid { int64 paid = 1; }
  message Refunded { int64 refunded = 1; }
}"""
# Release 0.1.0 accepts this namespace and this default.
FLAWED = '{"type":"record","name":"my-db.Row","fields":[{"name":"a","type":"int","default":2147483648}]}'
# Each topic is named after the schema that its subject gets first.
TOPICS = ["file", "descriptor", "flawed"]


class Upgrade:
    """One node, which starts as release 0.1.0. `expected` has the JSON of each topic's records."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.node = cluster.nodes[0]
        self.expected = {topic: [] for topic in TOPICS}
        for created in cluster.admin.create_topics([NewTopic(topic, 1, 1) for topic in TOPICS]).values():
            created.result()
        with SchemaRegistryClient({"url": self.node.url}) as registry:
            schema_id = registry.register_schema("file-value", Schema(ORDER, "PROTOBUF"))
        serialized = base64.b64decode(self.node.get(f"/schemas/ids/{schema_id}?format=serialized")["schema"])
        self.orders = {}
        for topic, package in {"file": None, "descriptor": "other"}.items():
            file = descriptor_pb2.FileDescriptorProto.FromString(serialized)
            if package:
                file.package = package
                file.message_type[0].field[0].type_name = f".{package}.Order.TagsEntry"
            [self.orders[topic]] = message_factory.GetMessages([file]).values()

    def command(self, *words):
        command = [self.node.command[0], *words, "--bootstrap-server", self.node.address]
        return subprocess.check_output(command, text=True, timeout=TIMEOUT_S)

    def write(self, registers):
        """Writes each type of record with a new producer, and returns the ids that the producers got."""
        settings = {"auto.register.schemas": registers}
        context = lambda topic: SerializationContext(topic, MessageField.VALUE)
        with SchemaRegistryClient({"url": self.node.url}) as registry:
            row = {"a": 7}
            records = [("flawed", row, AvroSerializer(registry, FLAWED, conf=settings)(row, context("flawed")))]
            for (topic, order), name in itertools.product(self.orders.items(), ["paid", "refunded"]):
                kind = getattr(order, name.title())
                value = ProtobufSerializer(kind, registry, settings)(kind(**{name: 7}), context(topic))
                records.append((topic, {name: "7"}, value))
        for topic, record, value in records:
            error = self.cluster.produce(topic, to_message(value, None))
            assert error is None, error
            self.expected[topic].append(record)
        return {topic: int.from_bytes(value[1:5], "big") for topic, _, value in records}

    def check_decoding(self):
        for topic, expected in self.expected.items():
            printed = self.command("topic", "consume", topic, "--decode", "--schema-registry-url", self.node.url)
            assert list(map(json.loads, printed.splitlines())) == expected, f"{topic} decodes as {printed}"

    def forms(self, ids):
        queries = ["", "?format=serialized"]
        return [self.node.get(f"/schemas/ids/{it}{query}") for it in ids.values() for query in queries]

    def run(self):
        ids = self.write(registers=True)
        forms = self.forms(ids)
        self.check_decoding()
        self.node.kill()
        self.node.command[0] = os.environ["BROKER"]
        self.node.start().wait_until_ready()
        assert self.write(registers=True) == ids, "an id has changed at level 1"
        self.command("cluster", "upgrade", "--yes")
        assert self.write(registers=False) == ids, "a lookup has found another id at the latest level"
        assert "ambiguous message indexes" in self.node.printed(), "the node has not warned"
        print("pass  the producers of release 0.1.0 find their schemas at both levels")
        changed = {topic for topic, schema_id in self.write(registers=True).items() if schema_id != ids[topic]}
        assert changed == set(self.orders), f"the topics with new ids are {changed}"
        assert self.forms(ids) == forms, "an old id has another text or descriptor"
        self.check_decoding()
        print("pass  registrations get exact versions, and the records of old and new ids decode as they were written")
