"""Runs the broker on a read-only disk, a full disk and a filesystem with no free inodes.

The broker must report a clear error, keep every acknowledged record, and accept writes again without a restart once
space is freed. --count is the number of times that the disk is filled (2).
"""

import contextlib
import errno
import itertools
import re
import shutil
import subprocess
import time

import pytest
import tools
from brokers import TIMEOUT_S, wait_until
from checked_producer import CheckedProducer
from confluent_kafka import Consumer, TopicPartition
from local_cluster import LocalCluster
from loop_disk import loop_disk

pytestmark = [pytest.mark.ci, pytest.mark.root]
IMPATIENT = {"acks": "all", "linger.ms": 0, "message.timeout.ms": 5_000}
MAX_WAIT_S = 120


@pytest.fixture
def disk(tmp_path):
    with loop_disk(tmp_path / "disk", 256) as path:
        yield path


@pytest.fixture
def cluster(corelog, disk):
    """A single node that has not started yet."""
    cluster = LocalCluster(corelog, disk, "--memory 64MiB --journal 32MiB --set log.retention.check.interval.ms=1000")
    cluster.nodes[0].log = disk.with_name("node.log")
    return cluster


def stop_cleanly(cluster):
    cluster.stop(0)
    assert cluster.nodes[0].process.returncode == 0


def expect_refusal_on_read_only(disk, node, pattern):
    remount = lambda: tools.run("mount", "-o", "remount,ro", disk) == ""
    wait_until("a disk without open files", remount, ignoring=subprocess.CalledProcessError)
    with node:
        wait_until("the broker's exit", lambda: node.ended() or node.has_started())
        assert not node.has_started()
    assert re.search(f"^corelog: .*{pattern}", node.printed(), re.MULTILINE)


def test_read_only_disk(disk, cluster):
    node = cluster.nodes[0]
    expect_refusal_on_read_only(disk, node, f"{re.escape(str(node.data))}.*Read-only file system")


def test_directory_that_becomes_read_only(disk, cluster):
    with cluster:
        stop_cleanly(cluster)
    expect_refusal_on_read_only(disk, cluster.nodes[0], "Read-only file system.*must be writable")


def write_until_accepted(producer, timeout_s):
    def is_accepted():
        before = producer.acknowledged
        producer.open()
        producer.write(1)
        return producer.acknowledged > before

    wait_until(f"an acknowledgement in {producer.topic}", is_accepted, timeout_s)


def verify(*producers):
    """Checks that every acknowledged record is readable and that a group can commit."""
    for producer in producers:
        producer.verify(allowed=["failed"])
        position = TopicPartition(producer.topic, 0, max(producer.offsets) + 1)
        with contextlib.closing(Consumer(producer.connection | {"group.id": "readers"})) as consumer:
            consumer.commit(offsets=[position], asynchronous=False)
            assert consumer.committed([position], TIMEOUT_S)[0].offset == position.offset


@pytest.fixture
def kept(cluster):
    """Starts the node. The producer of a small topic that outlasts the faults."""
    with cluster, CheckedProducer(cluster.client, "kept", 1, clients=[IMPATIENT]) as producer:
        cluster.run("topic create kept --partitions 1")
        write_until_accepted(producer, 30)
        verify(producer)
        yield producer


def fill(cluster):
    with CheckedProducer(cluster.client, "filler", 1, clients=[IMPATIENT], record_bytes=[900_000]) as filler:
        while filler.acknowledged == filler.sent:
            assert filler.sent < 1000, "the disk did not fill up"
            filler.write(1)
    return filler


class Flood(CheckedProducer):
    def write_until_stalled(self):
        """Keeps 50 records in flight, until the broker has accepted nothing for three seconds."""
        self.open()
        deadline = time.monotonic() + MAX_WAIT_S
        while time.monotonic() < deadline:
            before = self.acknowledged
            while len(self.producers[0]) < 50:
                self._send_next()
            self.producers[0].poll(0.05)
            assert self.acknowledged < 9000, "the disk did not fill up"
            if self.acknowledged > before:
                deadline = time.monotonic() + 3


def fill_and_crash(cluster):
    client = {"enable.idempotence": True, "linger.ms": 0}
    with Flood(cluster.client, "filler", 1, clients=[client], record_bytes=[100_000]) as filler:
        filler.write_until_stalled()
        cluster.kill(0)
    cluster.start(0).wait_until_started()
    return filler


def test_full_disk(cluster, kept, count):
    """Frees the space by deletion and by retention in turn. Each round after the first restarts on the full disk."""
    for number in range(count or 2):
        cluster.run("topic create filler --partitions 1 --config segment.bytes=16777216")
        verify(kept, fill_and_crash(cluster) if number else fill(cluster))
        if number % 2:
            cluster.run("topic alter filler --config retention.bytes=20000000 --yes")
            write_until_accepted(kept, MAX_WAIT_S)
        cluster.run("topic delete filler --yes")
        write_until_accepted(kept, MAX_WAIT_S)
        verify(kept)


def test_no_free_inodes(disk, cluster, kept):
    cluster.kill(0)
    (disk / "others").mkdir()
    with pytest.raises(OSError) as refusal:
        for number in itertools.count():
            open(f"{disk}/others/{number}", "x").close()
    assert refusal.value.errno == errno.ENOSPC
    cluster.start(0).wait_until_started()
    verify(kept)
    shutil.rmtree(disk / "others")
    stop_cleanly(cluster)
