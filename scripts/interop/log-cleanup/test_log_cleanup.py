"""Retention and compaction must keep the same records in Corelog as in Apache Kafka.

Both brokers receive the same input: all codecs, keys, tombstones, headers, and committed and aborted transactions. The
topics use compaction, retention by size or time, or both. After cleanup and a restart, Kafka's consumer must read the
same records at the same offsets from both. DumpLogSegments must accept Corelog's segments.
"""

import contextlib
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import tools
from interop.lab import Node, has
from kafka_server import java

pytestmark = pytest.mark.nightly

# Both brokers check retention and compaction twice per second.
SETTINGS = ["log.retention.check.interval.ms=500", "log.cleaner.backoff.ms=500"]
HALF_AN_HOUR_MS = 1_800_000


def jvm():
    return java(tools.java_class_path(tools.kafka_jars(), Path(__file__).with_name("LogCleanup.java")))


def client(command, node, *configs):
    return tools.run(*jvm(), "LogCleanup", command, node.address, *configs)


def settled(node):
    """Reads the records until they are unchanged for ten seconds."""
    before = None
    while (records := client("read", node)) != before:
        before = records
        time.sleep(10)
    return records.splitlines()


@pytest.fixture(scope="module")
def cleaned(corelog, tmp_path_factory):
    """The output of DumpLogSegments for Corelog's segments, and the records of each broker after its restart."""
    work = tmp_path_factory.mktemp("log-cleanup")
    with contextlib.ExitStack() as stack:
        ours = stack.enter_context(Node(work, corelog, SETTINGS, ["--memory=256MiB"]))
        kafka = stack.enter_context(Node(work, None, [*SETTINGS, "log.segment.delete.delay.ms=100"]))
        nodes = [ours, kafka]
        # Corelog measures a record's age from its arrival by default. retention.time=record selects Kafka's rule.
        client("write", ours, "retention.time=record")
        client("write", kafka)
        for node in nodes:
            client("age", node)
        for node in nodes:
            settled(node)
        for node in nodes:
            assert node.stop() is not None
        segments = ",".join(str(it) for it in ours.data.glob("*-[0-9]*/*.log") if it.stat().st_size)
        command = [*jvm(), "org.apache.kafka.tools.DumpLogSegments", "--files", segments]
        dump = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True).stdout
        for node in nodes:
            node.launch()
        return SimpleNamespace(dump=dump, ours=settled(ours), kafka=settled(kafka))


def test_kafkas_tool_reads_all_segments(cleaned):
    assert "isvalid: true" in cleaned.dump
    assert [it for it in cleaned.dump.splitlines() if not has("^Dumping|^Log starting offset|isvalid: true$", it)] == []


@pytest.mark.parametrize("isolation", ["read_uncommitted", "read_committed"])
@pytest.mark.parametrize("topic", ["compacted", "both", "by-size", "by-time"])
def test_same_records_at_the_same_offsets(cleaned, topic, isolation):
    def selected(lines):
        rows = [it.split() for it in lines if it.startswith(f"{isolation} {topic}-")]
        if topic == "both":
            # Retention races with compaction here, so only the unexpired records are compared.
            return [it for it in rows if it[2] != "from" and int(it[3]) >= HALF_AN_HOUR_MS]
        return rows

    assert selected(cleaned.kafka)
    assert selected(cleaned.ours) == selected(cleaned.kafka)
