"""Checks that the broker flushes the device for every acknowledgement, which a kill -9 test cannot show.

A producer sends --count records (200) one at a time with acks=all to a broker on a loop device. The device's flush
count must rise by at least the number of records. As a control, a broker without journal flushes must fail that check.

    FAULTY_BROKER  the binary for the control, which must support CORELOG_FAULT (the broker if it does, else the one of
                   `cargo test`, which is built unless BROKER is set)
"""

import os
from pathlib import Path

import pytest
import tools
from checked_producer import CheckedProducer
from local_cluster import LocalCluster
from loop_disk import loop_disk

pytestmark = [
    pytest.mark.ci,
    pytest.mark.root,
    pytest.mark.measuring,
    pytest.mark.parametrize("backend", ["", "--io epoll"], ids=["default", "epoll"]),
]
# The fixture `corelog` sets the variable later.
IS_BROKER_GIVEN = bool(os.environ.get("BROKER"))


def has_faults(binary):
    return Path(binary).is_file() and b"CORELOG_FAULT" in Path(binary).read_bytes()


@pytest.fixture(scope="module")
def faulty_broker(corelog):
    binary = os.environ.get("FAULTY_BROKER") or (corelog if has_faults(corelog) else tools.TARGET / "debug/corelog")
    if not has_faults(binary) and not IS_BROKER_GIVEN:
        tools.run(os.environ.get("CARGO", "cargo"), *"test --quiet --package corelog --test process --no-run".split())
    assert has_faults(binary), f"{binary} does not support CORELOG_FAULT; set FAULTY_BROKER to a test build"
    return str(binary)


def flushes(disk):
    device = disk.stat().st_dev
    return int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[15])


@pytest.fixture
def disk(tmp_path):
    with loop_disk(tmp_path / "disk", 512) as path:
        before = flushes(path)
        for _ in range(3):
            tools.run("dd", "if=/dev/zero", f"of={path}/probe", *"bs=4096 count=1 oflag=dsync status=none".split())
        assert flushes(path) - before >= 3, "loop devices do not count flushes here"
        yield path


def count_flushes(binary, disk, backend, records, **variables):
    cluster = LocalCluster(binary, disk, f"--memory 64MiB --journal 64MiB {backend}", env=os.environ | variables)
    cluster.nodes[0].log = disk.with_name("node.log")
    with cluster, CheckedProducer(cluster.client, "flushes", 1, clients=[{"acks": "all", "linger.ms": 0}]) as producer:
        # The first record creates the topic. Exclude the flushes that this causes.
        producer.write(1)
        before = flushes(disk)
        for _ in range(records):
            producer.write(1)
        counted = flushes(disk) - before
        producer.verify()
        cluster.stop(0)
        assert cluster.nodes[0].process.returncode == 0
    print(f"{records} acknowledged one at a time, {counted} flushes")
    return counted


@pytest.fixture
def records(count):
    return count or 200


def test_flush_count(corelog, disk, backend, records):
    assert count_flushes(corelog, disk, backend, records) >= records


def test_control(faulty_broker, disk, backend, records):
    assert count_flushes(faulty_broker, disk, backend, records, CORELOG_FAULT="unflushed:durable-write:1+") < records
