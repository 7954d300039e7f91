"""Loads that fill several classes of memory at once, each below its limit. The peak must stay within --memory itself.

consumers  5,600 consumers that have each produced 30 kB
producers  9,000 idle producers
mixed      96 producers of 900 kB, 150 slow consumers, and scrapes of the metrics
saturated  loadgen at full speed with 1,000 or 2,000 partitions, beside up to 5,800 idle producers
"""

import concurrent.futures
import os
import socket
import subprocess
import time
import urllib.request

import pytest
from brokers import free_port, status_mib
from chaos.faults.case import fault_case
from wire import FETCH, NONE, PRODUCE, batch, fetch, produce, record

pytestmark = pytest.mark.nightly

PARTITIONS = 8
# The code's share of the budget; see server/src/resident_code.rs. A test build maps more, which the kernel can reclaim.
CODE_MIB = 32
SATURATING_WORKLOAD = """\
partitionsPerTopic: {partitions}
messageSize: 1KiB
producersPerTopic: 3
producerRate: 0
consumerPerSubscription: 3
"""


def fill_caches(c, broker):
    """Writes twice as much as the broker's memory to the new topic `t`, and reads it."""
    client = c.client(broker)
    client.create("t", PARTITIONS)
    data = batch([record(os.urandom(900_000))])
    numbers = range(2 * broker.setup.memory)
    for number in numbers:
        assert client.produce("t", [(number % PARTITIONS, data)]) == [NONE]
    for number in numbers:
        assert client.fetch("t", [(number % PARTITIONS, number // PARTITIONS)])[0]["Records"]


def connect_producers(c, broker, count, value_bytes):
    """Returns `count` connections that have each produced one batch."""
    request = produce("t", [(0, batch([record(os.urandom(value_bytes))]))])
    clients = []
    while len(clients) < count:
        group = [c.client(broker) for _ in range(100)]
        for client in group:
            client.send(*PRODUCE, request)
        for client in group:
            assert client.response(*PRODUCE)["Responses"][0]["PartitionResponses"][0]["ErrorCode"] == NONE
        clients += group
    return clients


def check_peak(broker):
    peak_mib = broker.watermark() - max(0, status_mib(broker.process.pid, "RssFile") - CODE_MIB)
    print(f"RSS with a peak of {broker.watermark():.0f} MiB, or {peak_mib:.0f} with {CODE_MIB} MiB of code")
    assert peak_mib <= broker.setup.memory, "the peak stays within --memory"


@fault_case
def test_crowds_consumers(c):
    broker = c.start(memory=128, journal=None)
    fill_caches(c, broker)
    c.client(broker).create("quiet", 1)
    clients = connect_producers(c, broker, 5600, 30_000)
    for _ in range(5):
        for client in clients:
            client.send(*FETCH, fetch("quiet", [(0, 0)], wait_ms=1000))
        for client in clients:
            client.receive()
    check_peak(broker)


@pytest.mark.parametrize("value_bytes", [100, 30_000])
@fault_case
def test_crowds_producers(c, value_bytes):
    broker = c.start(memory=200, journal=None)
    fill_caches(c, broker)
    connect_producers(c, broker, 9000, value_bytes)
    time.sleep(2)
    check_peak(broker)


@pytest.mark.parametrize(("idle", "partitions"), [(1000, 1000), (5800, 2000)])
@fault_case
def test_crowds_saturated(c, idle, partitions, loadgen):
    broker = c.start(memory=128, journal=None)
    c.client(broker).create("t", 1)
    connect_producers(c, broker, idle, 100)
    workload = c.work / "workload.yaml"
    workload.write_text(SATURATING_WORKLOAD.format(partitions=partitions))
    command = [loadgen, "run", workload, "-b", f"127.0.0.1:{broker.port}", "-d", "20s", "--max-bytes", "2GB"]
    subprocess.run(command, check=True, timeout=300)
    check_peak(broker)


@fault_case
def test_crowds_mixed(c):
    http = f"127.0.0.1:{free_port()}"
    broker = c.start(memory=128, journal=None, flags=["--http", http])
    fill_caches(c, broker)
    data = batch([record(os.urandom(900_000))])
    end = time.monotonic() + 8

    def write(client, number):
        request = client.frame(*PRODUCE, produce("t", [(number % PARTITIONS, data)]))
        # The limit keeps the data below 2 GB.
        for _ in range(20):
            client.socket.sendall(request)
            assert client.response(*PRODUCE)["Responses"][0]["PartitionResponses"][0]["ErrorCode"] == NONE

    def read_slowly(client, number):
        # The requests are pipelined, because the socket buffers of loopback take a few whole responses.
        for offset in range(8):
            client.send(*FETCH, fetch("t", [(number % PARTITIONS, offset)], wait_ms=10_000))
        while time.monotonic() < end and client.socket.recv(32 << 10, socket.MSG_WAITALL):
            time.sleep(0.05)

    def scrape():
        while time.monotonic() < end:
            with urllib.request.urlopen(f"http://{http}/metrics", timeout=30) as page:
                page.read()
            time.sleep(0.05)

    with concurrent.futures.ThreadPoolExecutor(250) as pool:
        tasks = [pool.submit(read_slowly, c.client(broker, timeout=60), number) for number in range(150)]
        tasks += [pool.submit(write, c.client(broker, timeout=60), number) for number in range(96)]
        tasks += [pool.submit(scrape) for _ in range(4)]
        for task in tasks:
            task.result()
    check_peak(broker)
