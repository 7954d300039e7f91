"""Kills and restarts a broker under idempotent producers, sometimes on other cores, and then verifies every record.

--count sets the number of kills.
"""

import os
import random
import sys
import time

import pytest
from brokers import Broker, Cluster, free_port
from checked_producer import IDEMPOTENT, CheckedProducer
from tools import ROOT

TOPIC = "kill9"
PARTITIONS = 12
CONNECTION = {"reconnect.backoff.ms": 10, "reconnect.backoff.max.ms": 200, "retry.backoff.ms": 20, "log_level": 0}
# The producers retry forever.
PRODUCER = {**IDEMPOTENT, "message.timeout.ms": 0, "queue.buffering.max.messages": 5000}
CLIENTS = [
    PRODUCER | {"compression.type": codec, "linger.ms": index % 3 * 5, "client.id": f"kill9-{index}"}
    for index, codec in enumerate(["none", "lz4", "zstd", "gzip", "snappy"])
]
RECORD_BYTES = [0, 10, 100, 100, 1000, 1000, 10_000] * 228 + [400_000]
EPOLL = ["env", "CORELOG_IO=epoll"]
BUFFERED = ["env", "CORELOG_DIRECT_IO=off"]
WITHOUT_IO_URING = [sys.executable, ROOT / "scripts/check/without-io-uring.py"]


@pytest.mark.parametrize(
    ("wrapper", "end", "kills"),
    [
        pytest.param([], Cluster.kill, 100, id="default", marks=pytest.mark.nightly),
        pytest.param(EPOLL, Cluster.kill, 15, id="epoll", marks=pytest.mark.nightly),
        pytest.param(EPOLL + BUFFERED, Cluster.kill, 15, id="epoll-buffered", marks=pytest.mark.nightly),
        pytest.param(BUFFERED + WITHOUT_IO_URING, Cluster.kill, 4, id="without-io-uring", marks=pytest.mark.ci),
        pytest.param([], Cluster.stop, 100, id="graceful", marks=pytest.mark.manual),
    ],
)
def test_kill9(wrapper, end, kills, corelog, tmp_path, cleanup, seed, count):
    """Select `graceful`, which sends SIGTERM, after a change of the shutdown."""
    rng = random.Random(seed)
    address = f"127.0.0.1:{free_port()}"
    cpus = [str(it) for it in sorted(os.sched_getaffinity(0))]
    core_lists = [cpus[0], ",".join(cpus[:2])]
    command = [*wrapper, corelog, "serve", "--data-dir", tmp_path / "data", "--listen", address, "--http=off"]
    cluster = cleanup.enter_context(Cluster(corelog, {0: address}))
    broker = cluster.start(0, Broker([*command, "--cores", core_lists[0]], tmp_path / "broker.log"))
    broker.wait_until_started()
    cluster.run(f"topic create {TOPIC} --partitions {PARTITIONS} --config segment.bytes={4 << 20}")
    connection = CONNECTION | {"bootstrap.servers": address}
    sizes = rng.sample(RECORD_BYTES, len(RECORD_BYTES))
    producer = CheckedProducer(connection, TOPIC, PARTITIONS, clients=CLIENTS, per_second=2000, record_bytes=sizes)
    cleanup.enter_context(producer).start().follow()
    for kill in range(count or kills):
        # One kill in ten happens during startup. The others wait for an acknowledgement first.
        if kill > 0 and rng.random() < 0.1:
            time.sleep(rng.uniform(0, 0.3))
        else:
            broker.wait_until_started()
            producer.wait_for_progress(timeout_s=120)
            time.sleep(rng.uniform(0, 1))
        broker.check_running()
        end(cluster, 0)
        if rng.random() < 0.5:
            broker.command = [*command, "--cores", rng.choice(core_lists)]
        cluster.start(0)
    broker.wait_until_started()
    # A fatal sequence error, which recovery must prevent, has the kind `error`.
    producer.verify(allowed=["failed"])
    assert not producer.acknowledged_without_offset()
