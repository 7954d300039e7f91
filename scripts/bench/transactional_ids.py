#!/usr/bin/env python3
"""Measures the memory and load time of idle transactional ids, as Flink's exactly-once sink leaves them.

Starts three nodes with --memory 512MiB each, and one coordinator for all ids. Registers the ids, kills that
coordinator, and later restarts all nodes. After each step, a sample of the ids must still fence their previous
producers.

Usage: [BROKER=path] scripts/bench/transactional_ids.py [IDS]   (the release-lto build, 500000)
"""

import os
import re
import struct
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "lib"))
import binaries
from wire import Client, text

SCRIPTS = Path(__file__).resolve().parents[1]
IDS = int(sys.argv[1]) if len(sys.argv) > 1 else 500_000
PORT = int(os.environ.setdefault("CLUSTER_PORT", "24600"))
CONNECTIONS, PIPELINED = 200, 10
PRODUCER_FENCED = 90


def cluster(*arguments):
    subprocess.run([SCRIPTS / "cluster.sh", *map(str, arguments)], check=True, stdout=subprocess.DEVNULL)


def name(number):
    return f"sink-{number % 8}-{number // 8}"


def send_init(client, number):
    client.send("InitProducerId", 0, text(name(number)) + struct.pack(">i", 60_000))


def receive_init(client):
    """Returns the error code, producer id and epoch."""
    return struct.unpack(">hqh", client.receive()[8:])


def memory(node):
    """Returns the bytes that the node accounts to transactions, and its resident memory."""
    page = urllib.request.urlopen(f"http://127.0.0.1:{PORT + 10 * node + 2}/metrics").read().decode()
    patterns = r'corelog_memory_used_bytes\{[^}]*"transactions"[^}]*\}', "process_resident_memory_bytes"
    return [sum(map(int, re.findall(rf"^{pattern} (\d+)", page, re.M))) for pattern in patterns]


def wait_for_coordinator(nodes):
    """Returns the first of `nodes` that serves transactions, and the seconds for which it was loading."""
    until, loading_since = time.monotonic() + 120, None
    while time.monotonic() < until:
        for node in nodes:
            client = Client(PORT + 10 * node)
            client.request("FindCoordinator", 1, {"Key": "probe", "KeyType": 1})
            client.send("InitProducerId", 0, text("probe") + struct.pack(">i", 60_000))
            error = receive_init(client)[0]
            client.close()
            if error == 0:
                return node, time.monotonic() - (loading_since or time.monotonic())
            if error == 14:  # COORDINATOR_LOAD_IN_PROGRESS
                loading_since = loading_since or time.monotonic()
        time.sleep(0.02)
    sys.exit("no node became the transaction coordinator")


def check_fencing(node, producers):
    client = Client(PORT + 10 * node)
    for number in range(0, IDS, 997):
        producer_id, epoch = producers[number]
        send_init(client, number)
        assert receive_init(client) == (0, producer_id, epoch + 1), f"{name(number)} was forgotten"
        commit = {"TransactionalId": name(number), "ProducerId": producer_id, "ProducerEpoch": epoch, "Committed": True}
        assert client.request("EndTxn", 2, commit)["ErrorCode"] == PRODUCER_FENCED, f"{name(number)} does not fence"
        producers[number] = producer_id, epoch + 1


def main():
    # With one partition, a single coordinator holds and loads all ids, which is the worst case.
    os.environ.update(CLUSTER_FLAGS="--memory 512MiB", CLUSTER_SET="transaction.state.log.num.partitions=1")
    cluster("start", 3)
    node, _ = wait_for_coordinator(range(3))
    clients, producers = [Client(PORT + 10 * node) for _ in range(CONNECTIONS)], []
    for first in range(0, IDS, CONNECTIONS * PIPELINED):
        numbers = range(first, min(IDS, first + CONNECTIONS * PIPELINED))
        for number in numbers:
            send_init(clients[number % CONNECTIONS], number)
        for number in numbers:
            error, *producer = receive_init(clients[number % CONNECTIONS])
            assert error == 0, f"{name(number)} was rejected with error {error}"
            producers.append(producer)
    time.sleep(2)
    used, resident = memory(node)
    print(f"{IDS} ids: {used / IDS:.1f} bytes per id, {resident >> 20} MiB resident")

    cluster("kill", node)
    successor, seconds = wait_for_coordinator([other for other in range(3) if other != node])
    check_fencing(successor, producers)
    print(f"failover: loaded in {seconds:.2f} s, old producers are fenced")

    for other in range(3):
        if other != node:
            cluster("kill", other)
    for other in range(3):
        cluster("restart" if other == 2 else "launch", other)
    node, seconds = wait_for_coordinator(range(3))
    check_fencing(node, producers)
    print(f"restart: loaded in {seconds:.2f} s after the last node was ready, old producers are fenced")


binaries.require(binaries.BROKER)
os.environ["BROKER"] = str(binaries.BROKER)
try:
    main()
finally:
    cluster("wipe")
