"""Writes and reads Avro records on a topic with validation, while their schema gains versions."""

import itertools
import json
import time
from collections.abc import Callable, Iterable
from typing import Any

import httpx2
from chaos.soak.network import NODES, http_url
from confluent_kafka import KafkaError, Producer
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.error import SchemaRegistryError
from confluent_kafka.serialization import MessageField, SerializationContext

from .common import counters, is_stopping, rejection, run, say, settings, spawn
from .sequences import Cursor, Sequence

TOPIC = "orders"
SUBJECT = f"{TOPIC}-value"
CONTEXT = SerializationContext(TOPIC, MessageField.VALUE)
NAMING = {"subject.name.strategy.type": "TOPIC"}


def schema_of(version: int) -> Schema:
    fields = [{"name": "payload", "type": "bytes"}, {"name": f"field{version}", "type": "int", "default": 0}]
    return Schema(json.dumps({"type": "record", "name": "Order", "fields": fields}), "AVRO")


def new_registry(nodes: Iterable[int] = NODES) -> SchemaRegistryClient:
    urls = ",".join(f"{http_url(node)}/registry" for node in nodes)
    login = {name: value for name, value in settings().items() if name.startswith("ssl.")}
    return SchemaRegistryClient(login | {"url": urls, "timeout": 15, "max.retries": 0})


def retry(request: Callable[..., Any], *arguments: object) -> Any:
    """Repeats a request while the registry is unreachable or unavailable."""
    while True:
        try:
            return request(*arguments)
        except (httpx2.TransportError, OSError, SchemaRegistryError) as error:
            if isinstance(error, SchemaRegistryError) and 400 <= error.http_status_code < 500:
                raise
            say(time.strftime("%T"), "retrying after", repr(error))
            time.sleep(1)


def verify_versions(ids: list[int], versions: list[int]) -> None:
    assert len(set(ids)) == len(ids), f"the registry has assigned the id {ids[-1]} twice"
    assert versions == list(range(1, len(ids) + 1)), f"found the versions {versions}, expected 1 to {len(ids)}"


class Orders(Sequence):
    def __init__(self) -> None:
        super().__init__(TOPIC, 3, 100, "snappy")
        self.registry = new_registry()
        self.deserializer = AvroDeserializer(new_registry(NODES[::-1]), conf=NAMING)
        self.ids: list[int] = []
        self.add_version()

    def encode(self, value: bytes) -> bytes:
        return retry(self.serializer, {"payload": value}, CONTEXT)

    def decode(self, value: bytes) -> bytes:
        return retry(self.deserializer, value, CONTEXT)["payload"]

    def add_version(self) -> None:
        schema = schema_of(len(self.ids) + 1)
        self.ids.append(retry(self.registry.register_schema, SUBJECT, schema))
        self.serializer = AvroSerializer(self.registry, schema, conf=NAMING)

    def evolve(self) -> None:
        """Adds versions, each of which must be visible on any node at once. Finally verifies the id of each."""
        nodes = itertools.cycle(NODES)
        while not is_stopping():
            self.add_version()
            with new_registry([next(nodes)]) as registry:
                verify_versions(self.ids, retry(registry.get_versions, SUBJECT))
            counters("schema-versions")[0] = len(self.ids)
            time.sleep(10)
        with new_registry() as registry:
            for version, schema_id in enumerate(self.ids, 1):
                text = retry(registry.get_schema, schema_id).schema_str
                assert f'"field{version}"' in text, f"the id {schema_id} of version {version} now names {text}"


def write_invalid() -> None:
    producer = Producer(settings() | {"message.timeout.ms": 10_000})
    while not is_stopping():
        counters("schema-validation")[0] += rejection(producer, TOPIC) == KafkaError.INVALID_RECORD
        time.sleep(3)


if __name__ == "__main__":
    orders = Orders()
    run(
        spawn(orders.evolve),
        spawn(orders.write_until_stop, 2),
        spawn(Cursor(orders, counters("schema-records", 3)).read_all),
        spawn(write_invalid),
    )
