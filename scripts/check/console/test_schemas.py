"""Registers schemas in the console, and reads and writes records with them."""

import json
import pty
import re
import subprocess

import pytest
from check.api_client import TIMEOUT_S
from check.console.tab import HOSTILE, HOSTILE_VALUES, SMALL_BROKER, operate
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient
from confluent_kafka.schema_registry.avro import AvroDeserializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf import descriptor_pb2, json_format, message_factory
from local_cluster import LocalCluster
from playwright.sync_api import expect

pytestmark = pytest.mark.ci


def order_schema(*more_fields):
    fields = [{"name": "id", "type": "int"}, {"name": "customer", "type": "string"}, *more_fields]
    return json.dumps({"type": "record", "name": "Order", "fields": fields})


def register_schemas(ui):
    ui.open("/schemas")
    expect(ui.main).to_contain_text(f"{ui.api.origin}/registry")
    ui.view_in_both_themes("no-schemas")
    ui.api.call("POST", "/topics", {"name": "orders", "partitions": 1})
    ui.start("Register schema")
    ui.fill({"Subject": "orders-value", "Schema": order_schema()})
    ui.button("Check").click()
    ui.finish("Register")
    ui.start("Register version")
    ui.fill({"Schema": order_schema({"name": "note", "type": "string"})})
    ui.button("Check").click()
    expect(ui.dialog.get_by_role("alert")).to_contain_text("READER_FIELD_MISSING_DEFAULT_VALUE")
    expect(ui.button("Register")).to_be_disabled()
    ui.view_in_both_themes("register-schema")
    ui.fill({"Schema": order_schema({"name": "note", "type": "string", "default": HOSTILE_VALUES[1]})})
    ui.button("Check").click()
    ui.finish("Register")
    expect(ui.stat("Latest version")).to_have_text("2")
    assert json.loads(ui.run_command(dry_run=False))["fields"][2]["name"] == "note"
    ui.view_in_both_themes("subject")
    forget_lookups(ui)


def forget_lookups(ui):
    """The lookup of a new schema in its subject is "not found"."""
    ui.errors[:] = [it for it in ui.errors if not re.match(r"Failed to load resource: .* 404 .*/subjects/[^/]+$", it)]


def register_nothing_new(ui):
    ui.start("Register version")
    ui.fill({"Schema": order_schema()[:-1]})
    ui.button("Check").click()
    expect(ui.dialog.get_by_role("alert")).to_contain_text("The schema is invalid.")
    expect(ui.dialog).not_to_contain_text("not compatible")
    ui.screenshot("invalid-schema")
    ui.fill({"Schema": order_schema()})
    ui.button("Check").click()
    expect(ui.dialog.get_by_text("This schema is already version 1.")).to_be_in_viewport(ratio=1)
    ui.screenshot("existing-schema")
    ui.finish("Register")
    expect(ui.page.locator(".toast")).to_have_text("The schema is already version 1 of subject orders-value.")


def compare_versions(ui):
    ui.select("Compare with", "Version 1")
    expect(ui.main).to_contain_text("5 lines added, 0 lines removed")
    expect(ui.rows("Differences").filter(has_text='"note"')).to_contain_text("+")
    expect(ui.rows("Differences").filter(has_text=HOSTILE_VALUES[1])).to_be_visible()
    ui.view_in_both_themes("schema-differences")


def find_decoded_record(ui):
    # Avro doubles a number, and also the length before a string. The schema 99 does not exist.
    frame = lambda schema, number, name: bytes([0, 0, 0, 0, schema, 2 * number, 2 * len(name)]) + name
    ui.produce("orders", [{"value": frame(*it)} for it in ((1, 41, b"Ada"), (1, 42, b"Grace"), (99, 43, b"Edsger"))])
    ui.go_to("Schemas", "orders-value", "Show topic", "Records")
    ui.start("Show the record at offset 2 of partition 0")
    expect(ui.dialog.get_by_role("region", name="Value")).to_contain_text(re.compile("Not decoded.*99.*00 00 00 00 63"))
    ui.finish("Close")
    ui.view_in_both_themes("decoded-records")
    ui.fill({"Search for": "id=42"})
    ui.select("In", "JSON field")
    ui.button("Search").click()
    expect(ui.column("Records", "Value")).to_have_text(['Avro {"id":42,"customer":"Grace"}'])
    assert [json.loads(it["value_decoded"]["json"])["customer"] for it in ui.export()] == ["Grace"]
    ui.start("Show the record at offset 1 of partition 0")
    expect(ui.dialog).to_contain_text('"customer": "Grace"')
    ui.view_in_both_themes("decoded-record")
    ui.button("Hex").click()
    expect(ui.dialog).to_contain_text("00 00 00 00 01 54")
    ui.dialog.get_by_role("link", name="Schema id 1").click()
    expect(ui.main.get_by_role("region", name="Version 1")).to_contain_text('"customer"')


def hostile_subject(ui):
    ui.go_to("Schemas")
    ui.start("Register schema")
    ui.fill({"Subject": HOSTILE, "Schema": '"string"'})
    ui.button("Check").click()
    ui.finish("Register")
    ui.expect_title(HOSTILE)
    forget_lookups(ui)
    ui.start("Change level")
    ui.select("Level", "FULL")
    assert "FULL" in ui.run_command()
    ui.finish("Apply")
    expect(ui.stat("Compatibility")).to_have_text("FULL")
    ui.start("Delete")
    assert HOSTILE in ui.run_command()
    ui.finish("Delete")
    expect(ui.stat("Versions")).to_have_text("0")
    ui.go_to("Schemas")
    # A subject without live versions is "not found".
    ui.errors = [it for it in ui.errors if not re.match(r"Failed to load resource: .* 404 .*/versions$", it)]
    expect(ui.column("Subjects", "Subject")).to_have_text(["orders-value"])
    expect(ui.column("Subjects", "Latest version")).to_have_text(["2"])
    ui.view_in_both_themes("schemas")
    ui.sort_by_every_column()


def order_class():
    """Returns the class that protoc would generate for the message Order."""
    file = descriptor_pb2.FileDescriptorProto(name="order.proto", syntax="proto3")
    order = file.message_type.add(name="Order")
    order.field.add(name="id", number=1, type="TYPE_INT32")
    order.field.add(name="customer", number=2, type="TYPE_STRING")
    return message_factory.GetMessages([file])["Order"]


def consume_in_terminal(ui, topic):
    reader, terminal = pty.openpty()
    command = ui.cluster.command(f"topic consume {topic}")
    with open(reader, "rb", buffering=0) as screen, open(terminal, "wb") as output:
        subprocess.run(command, stdout=output, stderr=output, check=True, timeout=TIMEOUT_S)
        return screen.readline()


def produce_with_schemas(ui):
    """Confluent's deserializers read the record of the dialog, and that of its equivalent command."""
    registry = SchemaRegistryClient({"url": f"{ui.api.origin}/registry"})
    # A client caches the text that it registers, but the Protobuf deserializer needs a descriptor.
    author = SchemaRegistryClient({"url": f"{ui.api.origin}/registry"})
    proto = 'syntax = "proto3"; message Other {} message Order { int32 id = 1; string customer = 2; }'
    json_schema = json.dumps({"type": "object", "properties": {"id": {"type": "integer"}}})
    read_avro = AvroDeserializer(registry)
    read_protobuf = ProtobufDeserializer(order_class(), schema_registry_client=registry)
    order = {"id": 7, "customer": "from the console"}
    consumer = Consumer({**ui.cluster.client, "group.id": "deserializers", "enable.auto.commit": False})
    for topic, schema, field, read in (
        ("avro", order_schema(), "Order.id", read_avro),
        ("protobuf", proto, "Order.id", lambda *args: json_format.MessageToDict(read_protobuf(*args))),
        ("json", json_schema, "field /id", JSONDeserializer(None, schema_registry_client=registry)),
    ):
        ui.api.call("POST", "/topics", {"name": topic, "partitions": 1})
        author.register_schema(f"{topic}-key", Schema('"long"', "AVRO"))
        author.register_schema(f"{topic}-value", Schema(schema, topic.upper()))
        ui.go_to("Topics", topic, "Records")
        ui.start("Produce")
        ui.fill({"Key": "5", "Value": json.dumps({**order, "id": "seven"})})
        if topic == "protobuf":
            ui.fill({"Value message": "Order"})
        with ui.failing_request(400, f"/topics/{topic}/records"):
            ui.button("Produce").click()
        expect(ui.dialog.get_by_role("alert")).to_contain_text(field)
        ui.screenshot(f"produce-{topic}")
        ui.fill({"Value": json.dumps(order, indent=2)})
        ui.run_command(dry_run=False)
        ui.finish("Produce")
        consumer.assign([TopicPartition(topic, 0, 0)])
        for _ in range(2):
            record = consumer.poll(TIMEOUT_S)
            assert read_avro(record.key(), SerializationContext(topic, MessageField.KEY)) == 5
            assert read(record.value(), SerializationContext(topic, MessageField.VALUE)) == order
        assert json.loads(consume_in_terminal(ui, topic)) == order
    consumer.close()
    ui.start("Produce")
    ui.select("Value format", "Text")
    expect(ui.dialog).to_contain_text("may fail on a value without the schema")
    ui.screenshot("produce-plain")
    ui.finish("Cancel")


def show_integers(ui):
    ui.api.call("POST", "/topics", {"name": "counts", "partitions": 1})
    ui.produce("counts", [{"key": it.to_bytes(4, "big"), "value": it.to_bytes(8, "big")} for it in (255, 256)])
    ui.go_to("Topics", "counts", "Records")
    expect(ui.column("Records", "Key")).to_have_text(["int32 256", "int32 255"])
    expect(ui.column("Records", "Value")).to_have_text(["int64 256", "int64 255"])
    ui.screenshot("integers")


def test_schemas(corelog, tmp_path):
    with LocalCluster(corelog, tmp_path, SMALL_BROKER) as cluster:
        operate(
            cluster,
            register_schemas,
            register_nothing_new,
            compare_versions,
            find_decoded_record,
            hostile_subject,
            produce_with_schemas,
            show_integers,
        )
