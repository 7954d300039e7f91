"""The schemas and records of the check. An order refers to a customer, whose schema has a subject of its own.

Versions 2 and 3 each add an optional field. INCOMPATIBLE is version 3 with another type for the field `id`.
"""

import json

FORMATS = ["AVRO", "PROTOBUF", "JSON"]
VERSIONS = [1, 2, 3]
INCOMPATIBLE = 4
ADDED_FIELDS = ["note", "coupon"]


def added_fields(version):
    return ADDED_FIELDS[: version - 1]


def avro(version):
    customer = {"type": "record", "name": "Customer", "namespace": "shop"}
    customer["fields"] = [{"name": "name", "type": "string"}]
    fields = [
        {"name": "id", "type": "string" if version == INCOMPATIBLE else "int"},
        {"name": "customer", "type": "shop.Customer"},
        *({"name": name, "type": "string", "default": ""} for name in added_fields(version)),
    ]
    order = {"type": "record", "name": "Order", "namespace": "shop", "fields": fields}
    return json.dumps(order), "shop.Customer", json.dumps(customer)


def protobuf(version):
    """Order is the second message of its file, so that records have a message index other than the default."""
    customer = 'syntax = "proto3";\npackage shop;\nmessage Customer { string name = 1; }\n'
    added = " ".join(f"string {name} = {number};" for number, name in enumerate(added_fields(version), 4))
    order = f"""syntax = "proto3";
package shop;
import "shop/customer.proto";
import "google/protobuf/timestamp.proto";
message Shipment {{ map<string, int32> quantities = 1; optional string carrier = 2; }}
message Order {{
  {"string" if version == INCOMPATIBLE else "int32"} id = 1;
  Customer customer = 2;
  google.protobuf.Timestamp placed = 3;
  {added}
}}
"""
    return order, "shop/customer.proto", customer


def json_schema(version):
    """Adding a property is compatible only because the object is closed."""
    closed = {"$schema": "http://json-schema.org/draft-07/schema#", "type": "object", "additionalProperties": False}
    customer = {**closed, "title": "Customer", "properties": {"name": {"type": "string"}}}
    properties = {
        "id": {"type": "string" if version == INCOMPATIBLE else "integer"},
        "customer": {"$ref": "customer.json"},
        **{name: {"type": "string"} for name in added_fields(version)},
    }
    order = {**closed, "title": "Order", "properties": properties, "required": ["id"]}
    return json.dumps(order), "customer.json", json.dumps(customer)


def schema(schema_type, version):
    """Returns the order's schema, and the name and text of its reference. The name is also the reference's subject."""
    text, name, referenced = {"AVRO": avro, "PROTOBUF": protobuf, "JSON": json_schema}[schema_type](version)
    return {"type": schema_type, "text": text, "referenceName": name, "referenceText": referenced}


def record(schema_type, version, number, author):
    order = {"id": str(number) if version == INCOMPATIBLE else number, "customer": {"name": f"Zoë via {author}"}}
    order.update({name: f"{name} {number}" for name in added_fields(version)})
    if schema_type == "PROTOBUF":
        order["placed"] = "2030-01-02T03:04:05Z"
    return order
