"""Implements schemas.sh: the registry's load and lookup times, and the cost of validation."""

import http.client
import json
import os
import random
import signal
import statistics
import sys
import time

import bench
import data_path
from bench import PRODUCE, ROUNDS, SECONDS, WARMUP, Corelog
from compare_builds import interval

SCHEMAS = int(os.environ.get("SCHEMAS", 10_000))
VERSIONS_PER_SUBJECT = 5
LOOKUPS = 20_000
MAX_LOAD_S = 2
MAX_LOOKUP_MS = 1
MAX_CPU_RATIO = 1.1
# The same field type in Avro, Protobuf and JSON Schema.
TYPES = [("string", "string", "string"), ("long", "int64", "integer"), ("double", "double", "number")]


class Registry:
    """One connection to a node's registry."""

    def __init__(self, node):
        self.connection = http.client.HTTPConnection("127.0.0.1", node.metrics_port, timeout=120)

    def call(self, path, body=None):
        """Returns the reply, and the time of the request in seconds."""
        data = body and json.dumps(body).encode()
        headers = {"Content-Type": "application/vnd.schemaregistry.v1+json"}
        began = time.perf_counter()
        self.connection.request("POST" if body else "GET", f"/registry{path}", data, headers)
        response = self.connection.getresponse()
        reply = response.read()
        seconds = time.perf_counter() - began
        if response.status != 200:
            sys.exit(f"{path}: status {response.status}: {reply.decode()}")
        return json.loads(reply), seconds

    def register(self, subject, schema):
        reply, seconds = self.call(f"/subjects/{subject}/versions", schema)
        return reply["id"], seconds


def generate(subject, version):
    """Returns a schema of 10 to 35 documented fields. Each version adds one. Three in five subjects use Avro."""
    count = 10 + subject % 21 + version
    fields = [(f"attribute_{number}", TYPES[(subject + number) % 3]) for number in range(count)]
    name = f"Event{subject}"
    doc = lambda field: f"The {field} of the entity when the event took place."
    if subject % 5 == 3:
        lines = [f"  // {doc(field)}\n  {types[1]} {field} = {tag};\n" for tag, (field, types) in enumerate(fields, 1)]
        text = f'syntax = "proto3";\npackage org.example;\nmessage {name} {{\n{"".join(lines)}}}\n'
        return {"schemaType": "PROTOBUF", "schema": text}
    if subject % 5 == 4:
        properties = {field: {"type": types[2], "description": doc(field)} for field, types in fields}
        schema = {"title": name, "type": "object", "properties": properties, "additionalProperties": False}
        return {"schemaType": "JSON", "schema": json.dumps(schema)}
    items = [{"name": field, "type": ["null", types[0]], "default": None, "doc": doc(field)} for field, types in fields]
    return {"schema": json.dumps({"type": "record", "name": name, "namespace": "org.example", "fields": items})}


def lookup():
    """Returns rows of a measurement, its value and its target."""
    node = Corelog("registry")
    with bench.running([node]):
        registry = Registry(node)
        keys = [divmod(number, VERSIONS_PER_SUBJECT) for number in range(SCHEMAS)]
        ids, registrations = zip(
            *(registry.register(f"events-{key[0]}-value", generate(*key)) for key in keys), strict=True
        )
        assert len(set(ids)) == SCHEMAS, "different schemas have the same id"
        node.kill()
        node.launch()
        registry = Registry(node)
        # The last id is at the end of the topic, so its lookup needs the whole topic.
        _, load = registry.call(f"/schemas/ids/{ids[-1]}")
        _, first_registration = registry.register("events-0-value", generate(0, VERSIONS_PER_SUBJECT))
        times = [registry.call(f"/schemas/ids/{chosen}")[1] for chosen in random.Random(1).choices(ids, k=LOOKUPS)]
        status, _ = registry.call("/corelog/status")
    return [
        [f"registration of {SCHEMAS} schemas, median ms", statistics.median(registrations) * 1e3, None],
        ["first lookup after the restart, s", load, MAX_LOAD_S],
        ["first registration after the restart, s", first_registration, None],
        ["lookup by id, median ms", statistics.median(times) * 1e3, MAX_LOOKUP_MS],
        ["lookup by id, p99 ms", statistics.quantiles(times, n=100)[-1] * 1e3, None],
        ["memory of the registry, MiB", status["memory_bytes"] / 2**20, None],
    ]


class FramedLoad(data_path.Load):
    """Registers a schema for each of its topics."""

    def __init__(self, broker):
        self.schema = generate(0, 0)
        schema_id, _ = Registry(broker).register("template", self.schema)
        super().__init__(broker, f"{PRODUCE['mid']} --schema-id {schema_id}")

    def add_topic(self):
        Registry(self.broker).register(f"load-{len(self.topics)}-value", self.schema)
        super().add_topic()


def validation():
    """Both brokers get the same records. They differ only in the topic's config."""
    brokers = [Corelog("off"), Corelog("on")]
    brokers[1].topic_config = "confluent.value.schema.validation=true"
    results = bench.Results()
    print("  ".join(bench.COLUMNS))
    with bench.running(brokers):
        loads = [FramedLoad(broker) for broker in brokers]
        for load in loads:
            load.add_topic()
            load.warm_up()
        for number in range(1, ROUNDS + 1):
            for load in loads if number % 2 else reversed(loads):
                load.make_space()
                options = f"{load.options} --duration {SECONDS} --warmup {WARMUP}"
                load.measure(results, "mid-validation", number, "produce", options)
    results.save()
    ratios = results.ratios("mid-validation", "produce", "cpu_s_per_gb", "on", "off")
    if len(ratios) < ROUNDS:
        sys.exit("a run has failed")
    median, low, high = interval(ratios)
    cpu = lambda name: results.median("mid-validation", name, "cpu_s_per_gb")
    return [
        *([f"CPU s per GB, validation {name}", cpu(name), None] for name in ("off", "on")),
        [f"CPU with validation on to off (90% interval {low:.3f} to {high:.3f})", median, MAX_CPU_RATIO],
    ]


def main():
    parts = {"lookup": lookup, "validation": validation}
    names = sys.argv[1:] or list(parts)
    if unknown := set(names) - set(parts):
        sys.exit(f"unknown parts {sorted(unknown)}; expected some of {list(parts)}")
    bench.prepare(f"{WARMUP} s warm-up and {SECONDS} s measured, on warm brokers")
    rows = [row for name in names for row in parts[name]()]
    verdicts = [target and ("met" if value <= target else "MISSED") for _, value, target in rows]
    table = [[*row, verdict] for row, verdict in zip(rows, verdicts, strict=True)]
    bench.save_table("schemas", [["measurement", "value", "target", "verdict"], *table])
    return "MISSED" not in verdicts


if __name__ == "__main__":
    # Exit normally on a signal, so that the brokers are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    sys.exit(0 if main() else 1)
