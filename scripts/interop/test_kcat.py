"""Debian's kcat, which uses an older librdkafka: metadata, acks, headers, tombstones and offsets by time."""

import base64
import os
import subprocess
import time

import pytest
from brokers import wait_until
from interop import lab
from interop.lab import has, lines

node = lab.node
tools = lab.kafka_tools


def test_metadata(tools):
    tools.create("meta", 3)
    listing = tools.kcat("-L -t meta")
    assert "with 3 partitions" in listing
    assert has(r"partition 2, leader \d+", listing)
    listing = tools.kcat("-L -J")
    assert has(r'"controllerid":\d+', listing)
    assert '"topic":"meta"' in listing


def test_unknown_topic(tools):
    assert "Unknown topic or partition" in tools.kcat("-L -t no-such-topic -X allow.auto.create.topics=false")


@pytest.mark.parametrize("acks", ["0", "1", "all"])
def test_acks(tools, acks):
    topic = f"acks-{acks}"
    tools.create(topic)
    tools.kcat(f"-P -t {topic} -X acks={acks}", input=lines(range(1000)))
    # acks=0 has no response, so the records may arrive after kcat exits.
    wait_until("all records", lambda: tools.read(topic) == lines(range(1000)), 30 if acks == "0" else 0)


def test_headers(tools):
    tools.create("headers")
    tools.kcat("-P -t headers -K : -H a=1 -H a=2 -H empty= -H text=héllo", input="k:v\n")
    assert tools.read("headers", "-f", "%k|%s|%h") == "k|v|a=1,a=2,empty=,text=héllo"


def test_tombstones(tools):
    tools.create("tombstones")
    tools.kcat("-P -t tombstones -K : -Z", input="gone:\nhere:x\n")
    assert tools.read("tombstones", "-f", "%k=%S ") == "gone=-1 here=1 "


def test_offsets_by_time(tools):
    def offset_at(timestamp):
        return int(tools.kcat(f"-Q -t times:1:{timestamp}").split("[1] offset")[1])

    tools.create("times", 2)
    tools.kcat("-P -t times -p 1", input=lines(range(10)))
    time.sleep(1.1)
    now = int(time.time() * 1000)
    tools.kcat("-P -t times -p 1", input=lines(range(10, 20)))
    assert [offset_at(it) for it in (now, -1, -2)] == [10, 20, 0]
    assert offset_at(now + 3_600_000) in (-1, 20)
    assert tools.kcat(f"-C -t times -p 1 -o s@{now} -e -q") == lines(range(10, 20))


def test_ranges_of_offsets(tools):
    tools.create("ranges")
    tools.kcat("-P -t ranges", input=lines(range(100)))
    assert tools.kcat("-C -t ranges -p 0 -o 90 -e -q") == lines(range(90, 100))
    assert tools.kcat("-C -t ranges -p 0 -o -5 -e -q") == lines(range(95, 100))
    assert tools.kcat("-C -t ranges -p 0 -o 7 -c 3 -q") == lines(range(7, 10))


def test_idempotent_producer(tools):
    tools.create("idempotent", 3)
    tools.kcat("-P -t idempotent -X enable.idempotence=true", input=lines(range(5000)))
    assert sorted(map(int, tools.read("idempotent").split())) == list(range(5000))


def test_record_of_900_kb(tools, tmp_path):
    value = base64.b64encode(os.urandom(675_000)).decode()
    (tmp_path / "value").write_text(value)
    tools.create("big")
    tools.kcat("-P -t big", tmp_path / "value")
    is_unchanged = tools.read("big", "-D", "") == value
    assert is_unchanged


def test_consumer_waiting_at_the_end(tools, cleanup):
    """A waiting fetch must complete when a record arrives."""
    tools.create("tail")
    command = f"kcat -b {tools.address} -C -t tail -o end -c 1 -q".split()
    consumer = cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
    cleanup.callback(consumer.kill)

    def has_arrived():
        tools.kcat("-P -t tail", input="now\n")
        return consumer.poll() is not None

    wait_until("the consumer's record", has_arrived, 60)
    assert (consumer.returncode, consumer.stdout.read()) == (0, "now\n")
