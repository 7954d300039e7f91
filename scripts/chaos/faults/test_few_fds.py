"""Runs with a limit of 1,024 file descriptors. Running out must not be treated as a disk failure.

partitions   700 partitions receive data and need more files than the limit allows
warning      idle connections use up the descriptors; the broker logs a rate-limited warning
connections  the same, and then 700 partitions need their files
soft         the soft limit is 256; the broker raises it and rejects nothing
both         2,000 partitions and 2,000 connections; after kill -9, the broker recovers under the same limit
"""

import collections
import os
import re
import time

import pytest
from chaos.faults.case import fault_case
from wire import NONE, PRODUCE, Client, batch, produce, record

pytestmark = pytest.mark.nightly

# Soft and hard limit.
LIMIT = (1024, 1024)
WARNING = re.compile(r"descriptor|open files|nofile|connections", re.I)


def fill(c, client, partitions, rounds):
    """Produces rounds of 20 kB per partition and awaits each response. Returns the accepted count per partition."""
    data = batch([record(os.urandom(20_000))])
    taken = collections.Counter()
    rejected = collections.Counter()
    for _ in range(rounds):
        for first in range(0, partitions, 50):
            parts = range(first, min(partitions, first + 50))
            for partition, code in zip(parts, client.produce("t", [(p, data) for p in parts]), strict=True):
                (rejected if code else taken)[code or partition] += 1
    print(f"{sum(taken.values())} batches accepted" + (f", rejected {dict(rejected)}" if rejected else ""))
    return taken


def holds(c, broker, partitions, taken):
    """After kill -9 and a restart under the same limit, accepted records must be readable and writes must succeed."""
    client = c.client(broker)
    missing = unread = 0
    for first in range(0, partitions, 50):
        parts = range(first, min(partitions, first + 50))
        for part in client.fetch("t", [(p, 0) for p in parts], max_bytes=100 << 20, partition_max_bytes=30_000):
            missing += part["HighWatermark"] < taken[part["PartitionIndex"]]
            unread += part["ErrorCode"] != NONE or (taken[part["PartitionIndex"]] > 0 and not part["Records"])
    assert not missing and not unread, (
        f"all acknowledged records are readable after a restart: {missing} partitions short, {unread} unread"
    )
    fill(c, client, partitions, 1)
    time.sleep(3)
    assert not broker.ended(), "the broker is alive 3 s later"


def no_broken_disk(c, broker):
    assert "disk has failed" not in broker.printed(), "the log reports no disk failure"


@fault_case
def test_few_fds_partitions(c):
    broker = c.start(memory=512, descriptors=LIMIT)
    client = c.client(broker, timeout=20)
    client.create("t", 700)
    taken = fill(c, client, 700, 15)
    time.sleep(2)
    no_broken_disk(c, broker)
    broker.kill()
    holds(c, c.again(broker), 700, taken)


@fault_case
def test_few_fds_soft(c):
    broker = c.start(memory=512, descriptors=(256, 4096))
    client = c.client(broker, timeout=20)
    client.create("t", 700)
    taken = fill(c, client, 700, 8)
    assert sum(taken.values()) == 8 * 700, f"all batches are accepted: {sum(taken.values())} of {8 * 700}"
    no_broken_disk(c, broker)
    broker.kill()
    holds(c, c.again(broker), 700, taken)


def idle(broker, count):
    """Opens as many idle connections as the broker accepts."""
    clients = []
    while len(clients) < count:
        try:
            clients.append(Client(broker.port, timeout=5))
        except OSError:
            break
    return clients


@fault_case
def test_few_fds_warning(c):
    broker = c.start(memory=512, descriptors=LIMIT)
    before = len(broker.printed())
    flood = idle(broker, 1500)
    time.sleep(5)
    lines = [line for line in broker.printed()[before:].splitlines() if WARNING.search(line)]
    print(f"{len(lines)} lines in about 10 s")
    # The warning at 80 %, the error at the limit, and a failed accept.
    assert 1 <= len(lines) <= 3, f"descriptor exhaustion is logged once per minute: {broker.last_message()}"
    print(f"{len(flood)} idle connections")


@fault_case
def test_few_fds_connections(c):
    broker = c.start(memory=512, descriptors=LIMIT)
    client = c.client(broker, timeout=20)
    client.create("t", 700)
    with c.others(broker) as others:
        flood = idle(broker, 1500)
        print(f"{len(flood)} idle connections")
        taken = fill(c, client, 700, 10)
        others.evaluate()
    no_broken_disk(c, broker)
    for one in flood:
        one.close()
    # A new connection is served once descriptors are free.
    c.client(broker, timeout=10).produce("t", [(0, batch([record(b"x")]))])
    broker.kill()
    holds(c, c.again(broker), 700, taken)


@fault_case
def test_few_fds_both(c):
    broker = c.start(memory=512, descriptors=LIMIT)
    first = c.client(broker, timeout=20)
    first.create("t", 2000)
    taken = fill(c, first, 2000, 3)
    before = len(broker.printed())
    clients = idle(broker, 2000)
    small = batch([record(b"x" * 100)])
    sent = []
    for number, client in enumerate(clients):
        try:
            client.send(*PRODUCE, produce("t", [(number, small)]))
            client.socket.settimeout(0.02)
            sent.append(client)
        except OSError:
            pass
    time.sleep(3)
    served = 0
    for number, client in enumerate(sent):
        try:
            code = client.response(*PRODUCE)["Responses"][0]["PartitionResponses"][0]["ErrorCode"]
            served += 1
            taken[number] += code == NONE
        except (OSError, EOFError):
            pass
    print(f"{served} of 2000 connections served")
    assert served == 2000 or WARNING.search(broker.printed()[before:]), (
        f"rejected connections are logged: {broker.last_message()}"
    )
    no_broken_disk(c, broker)
    broker.kill()
    for client in clients:
        client.close()
    holds(c, c.again(broker), 2000, taken)


@fault_case
def test_conn_flood(c):
    """Connections use up a limit of 1,024 descriptors beside 8 busy partitions. Then 8 more partitions get data."""
    broker = c.start(memory=512, descriptors=LIMIT)
    client = c.client(broker, timeout=15)
    client.create("t", 16)
    data = batch([record(os.urandom(900_000))])
    for number in range(200):
        client.produce("t", [(number % 8, data)])
    with c.others(broker) as others:
        clients = idle(broker, 1200)
        time.sleep(1)
        print(f"{len(clients)} idle connections")
        codes, until = [], time.monotonic() + 10
        while time.monotonic() < until and len(codes) < 600:
            codes += client.produce("t", [(len(codes) % 16, data)])
        rejected = sum(code != NONE for code in codes)
        print(f"{len(codes)} produced, {rejected} rejected")
        assert any(code == NONE for code in codes[-16:]), (
            f"the busy partitions still accept records: codes {codes[-16:]}"
        )
        others.evaluate()
    no_broken_disk(c, broker)
    broker.kill()
    c.again(broker)
    for one in clients:
        one.close()
    time.sleep(3)
