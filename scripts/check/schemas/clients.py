"""The three clients behind one interface.

`write` registers a schema and serializes a record. `read` deserializes messages with the schemas that they name.
A message is {"value": BASE64, "headers": {NAME: BASE64}}. Every call uses a new registry client, so no call is
answered from a cache.
"""

import base64
import json
import subprocess

from confluent_kafka.schema_registry import Schema, SchemaReference, SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.error import SchemaRegistryError
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, json_format, message_factory


class Refused(Exception):
    """The registry has answered with an error."""

    def __init__(self, status, message):
        super().__init__(f"status {status}: {message}")
        self.status = status


def to_message(value, headers):
    encode = lambda data: base64.b64encode(data).decode()
    return {"value": encode(value), "headers": {name: encode(data) for name, data in headers or []}}


def from_message(message):
    headers = [(name, base64.b64decode(data)) for name, data in message["headers"].items()]
    return base64.b64decode(message["value"]), headers


class Program:
    """A client in another language. It reads a request from each line of its input, and prints one line of reply."""

    def __init__(self, name, *command):
        self.name = name
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def call(self, action, **request):
        print(json.dumps({"action": action, **request}), file=self.process.stdin, flush=True)
        reply = json.loads(self.process.stdout.readline() or '{"error": "the program has exited"}')
        if "error" in reply:
            raise Refused(reply.get("status"), f"{self.name}: {action}: {reply['error']}")
        return reply["result"]

    def write(self, url, topic, schema, record, use_header=False):
        return self.call("write", url=url, topic=topic, schema=schema, record=record, useHeader=use_header)

    def read(self, url, topic, schema, messages):
        return self.call("read", url=url, topic=topic, schema=schema, messages=messages)


def order_class(schema):
    """Returns the class that protoc would generate."""
    files = descriptor_pb2.FileDescriptorSet.FromString(base64.b64decode(schema["descriptors"])).file
    return message_factory.GetMessages(files)["shop.Order"]


class Python:
    name = "Python"

    def write(self, url, topic, schema, record, use_header=False):
        settings = {"schema.id.serializer": header_schema_id_serializer} if use_header else {}
        context = SerializationContext(topic, MessageField.VALUE, [])
        try:
            with SchemaRegistryClient({"url": url}) as registry:
                value = self.serialize(registry, settings, schema, record, context)
        except SchemaRegistryError as error:
            raise Refused(error.http_status_code, f"Python: {error}") from None
        return to_message(value, context.headers)

    def serialize(self, registry, settings, schema, record, context):
        if schema["type"] == "PROTOBUF":
            order = order_class(schema)
            return ProtobufSerializer(order, registry, settings)(json_format.ParseDict(record, order()), context)
        name = schema["referenceName"]
        referenced = registry.register_schema_full_response(name, Schema(schema["referenceText"], schema["type"]))
        order = Schema(schema["text"], schema["type"], [SchemaReference(name, name, referenced.version)])
        if schema["type"] == "AVRO":
            return AvroSerializer(registry, order, conf=settings)(record, context)
        return JSONSerializer(order, registry, conf=settings)(record, context)

    def read(self, url, topic, schema, messages, settings=None):
        with SchemaRegistryClient({"url": url}) as registry:
            if schema["type"] == "PROTOBUF":
                deserializer = ProtobufDeserializer(order_class(schema), settings, registry)
            elif schema["type"] == "AVRO":
                deserializer = AvroDeserializer(registry, conf=settings)
            else:
                deserializer = JSONDeserializer(None, schema_registry_client=registry, conf=settings)
            records = [
                deserializer(value, SerializationContext(topic, MessageField.VALUE, headers))
                for value, headers in map(from_message, messages)
            ]
        return list(map(json_format.MessageToDict, records)) if schema["type"] == "PROTOBUF" else records
