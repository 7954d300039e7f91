"""Kafka's own tools: topics, configs, offsets, cluster, API versions, the console and perf producers, and dump-log."""

import base64
import os
import re

import pytest
from brokers import Failure, wait_until
from interop import lab
from interop.lab import checked, has, lines

node = lab.node
tools = lab.kafka_tools


def delete(tools, topic):
    tools.topics(f"--delete --topic {topic}")
    wait_until("the deletion", lambda: topic not in tools.topics("--list").split(), 30)


def test_cluster_id(tools):
    result = tools.attempt("ClusterTool", "cluster-id", "--bootstrap-server", tools.address)
    assert has(r"Cluster ID: [\w-]{22}", checked(result, fails=False))


def test_broker_api_versions(tools):
    versions = tools.run("BrokerApiVersionsCommand", "")
    apis = "Produce(0) Fetch(1) ListOffsets(2) Metadata(3) ApiVersions(18) CreateTopics(19) InitProducerId(22)"
    for api in apis.split():
        assert has(rf"{re.escape(api)}: \d+ to \d+ \[usable: \d+\]", versions)


def test_topics_create_and_describe(tools):
    tools.create("described", 3, "retention.ms=123456")
    description = tools.topics("--describe --topic described")
    assert "PartitionCount: 3" in description
    assert "retention.ms=123456" in description
    assert has(r"TopicId: [\w-]{22}", description)
    assert has(r"Partition: 2.*Leader: \d+.*Replicas: \d+.*Isr: \d+", description)


def test_topics_list(tools):
    tools.create("listed")
    assert "listed" in tools.topics("--list").split()
    external = tools.topics("--list --exclude-internal")
    assert "listed" in external.split()
    assert not has("^__", external)


def test_topics_invalid_requests_are_rejected(tools):
    def refusal(topic, words=""):
        return tools.topics(f"--create --partitions 1 {words} --topic", topic, fails=True)

    tools.create("existing")
    assert "already exists" in refusal("existing")
    tools.topics("--create --if-not-exists --topic existing --partitions 1")
    assert has("InvalidTopic|illegal|invalid", refusal("bad name"))
    assert has("InvalidReplicationFactor|[Rr]eplication factor", refusal("refused", "--replication-factor 9"))
    assert has("InvalidConfiguration|Invalid value", refusal("refused", "--config retention.ms=abc"))
    assert has("InvalidConfiguration|Value must be at least", refusal("refused", "--config segment.bytes=10"))
    assert "refused" not in tools.topics("--list").split()


def test_topics_add_partitions(tools):
    tools.create("grown", 2)
    tools.topics("--alter --topic grown --partitions 5")
    assert "PartitionCount: 5" in tools.topics("--describe --topic grown")
    tools.topics("--alter --topic grown --partitions 3", fails=True)
    tools.kcat("-P -t grown -p 4", input=lines(range(500)))
    assert tools.read("grown", "-p", "4") == lines(range(500))


def test_topics_delete_and_create_again(tools):
    tools.create("deleted", 2)
    tools.kcat("-P -t deleted", input=lines(range(10)))
    delete(tools, "deleted")
    tools.topics("--delete --topic deleted", fails=True)
    wait_until("the new topic", lambda: tools.create("deleted") is None, 30, ignoring=Failure)
    assert tools.offsets("deleted") == {0: 0}


def test_configs_of_a_topic(tools):
    entity = "--entity-type topics --entity-name configured"
    tools.create("configured")
    tools.configs(f"{entity} --alter --add-config max.message.bytes=2000000,segment.bytes=1048576")
    own = tools.configs(f"{entity} --describe")
    assert "max.message.bytes=2000000" in own
    assert "segment.bytes=1048576" in own
    tools.configs(f"{entity} --alter --delete-config segment.bytes")
    own = tools.configs(f"{entity} --describe")
    assert "max.message.bytes=2000000" in own
    assert "segment.bytes=1048576" not in own
    effective = tools.configs(f"{entity} --describe --all")
    # The rest of each line has synonyms, which include the default.
    assert has("^ *compression.type=producer ", effective)
    assert has("^ *segment.bytes=1073741824 ", effective)
    tools.configs(f"{entity} --alter --add-config no.such.config=1", fails=True)


def test_max_message_bytes_is_enforced(tools):
    tools.create("limited", 1, "max.message.bytes=1000")
    assert has("too large|size", tools.kcat("-P -t limited", input="a" * 5000, fails=True))
    tools.configs("--entity-type topics --entity-name limited --alter --add-config max.message.bytes=10000")
    tools.kcat("-P -t limited", input="a" * 5000)
    assert tools.read("limited", "-f", "%S") == "5000"


def test_get_offsets(tools):
    tools.create("offsets", 2)
    tools.kcat("-P -t offsets -p 0", input=lines(range(10)))
    tools.kcat("-P -t offsets -p 1", input=lines(range(3)))
    assert tools.offsets("offsets", -1) == {0: 10, 1: 3}
    assert tools.offsets("offsets", -2) == {0: 0, 1: 0}
    assert tools.offsets("offsets", -3)[0] in range(10)
    assert tools.run("GetOffsetShell", "--topic-partitions offsets:1") == "offsets:1:3\n"


def test_console_producer_idempotent(tools):
    """The console producer is idempotent by default."""
    tools.create("idempotent", 3)
    tools.produce("--topic idempotent", lines(range(20_000)))
    assert sorted(map(int, tools.read("idempotent").split())) == list(range(20_000))


def test_console_producer_headers(tools):
    tools.create("headers")
    parsing = "--reader-property parse.headers=true --reader-property parse.key=true"
    tools.produce(f"--topic headers {parsing}", "h1:a,h2:b\tkey\tvalue\n")
    record = tools.consume("headers", 0, 1, "headers", "key", "timestamp")
    assert has(r"^CreateTime:\d{13}\th1:a,h2:b\tkey\tvalue$", record)


def test_console_producer_tombstone(tools):
    tools.create("tombstone", 1, "cleanup.policy=compact")
    tools.produce("--topic tombstone --reader-property parse.key=true --reader-property null.marker=NONE", "k\tNONE\n")
    assert tools.read("tombstone", "-f", "%k=%S") == "k=-1"


def test_log_append_time(tools):
    tools.create("appended", 1, "message.timestamp.type=LogAppendTime")
    tools.kcat("-P -t appended", input=lines(range(3)))
    assert len(re.findall(r"(?m)^LogAppendTime:\d{13}", tools.consume("appended", 0, 3, "timestamp"))) == 3


def test_compression_type_zstd(tools):
    """The broker compresses the records again."""
    tools.create("recompressed", 1, "compression.type=zstd")
    tools.kcat("-P -t recompressed -z gzip", input=lines(range(1000)))
    assert tools.read("recompressed") == lines(range(1000))


@pytest.mark.parametrize(("acks", "codec"), [("all", "none"), ("1", "lz4")])
def test_producer_perf_test(tools, acks, codec):
    tools.create("perf", 4)
    load = "--topic perf --num-records 20000 --record-size 200 --throughput -1"
    report = tools.run("ProducerPerformance", f"{load} --command-property acks={acks} compression.type={codec}")
    assert has("^20000 records sent", report)
    assert sum(tools.offsets("perf").values()) == 20_000
    delete(tools, "perf")


def test_dump_log_of_a_sealed_segment(node, tools):
    values = [base64.b64encode(os.urandom(750)).decode() for _ in range(8000)]
    tools.create("dumped", 1, "segment.bytes=1048576")
    tools.kcat("-P -t dumped", input=lines(values))
    segments = lambda: sorted(node.data.glob("dumped-0/*.log"))
    # Segments are written after the acknowledgement.
    wait_until("a sealed segment", lambda: len(segments()) >= 3, 60)
    first, second = segments()[:2]
    assert first.name == "00000000000000000000.log"
    dump = checked(tools.attempt("DumpLogSegments", "--files", first, "--print-data-log"), fails=False)
    assert re.findall("payload: (.*)", dump) == values[: int(second.stem)]
    dump = re.sub("payload: .*", "", dump)
    assert not has("isvalid: false|corrupt|Mismatch|non-consecutive|bytes remaining|truncat|Exception|invalid", dump)
    assert "Log starting offset: 0" in dump
    assert int(re.findall(r"lastOffset: (\d+)", dump)[-1]) == int(second.stem) - 1
