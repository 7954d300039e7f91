"""Clients send requests but delay reading the responses. Memory must stay within the limit, and responses intact.

fetch     2,000 lagging consumers with four fetches each
metadata  10 clients that list one topic 500,000 times in a Metadata request
names     10 clients that list 300,000 unknown topics in a Metadata request
configs   60 clients that request all configs of 2,500 topics
"""

import os
import struct
import threading
import time

import pytest
from chaos.faults.case import fault_case
from wire import FETCH, batch, fetch, record, text

pytestmark = pytest.mark.nightly

READERS = 20


def read_pending(c, clients, responses):
    """Reads on all clients concurrently. The broker may have closed connections that stopped reading."""
    done, closed = [], []

    def drain(client):
        client.socket.settimeout(60)
        try:
            for _ in range(responses):
                client.receive()
            done.append(client)
        except (EOFError, ConnectionError):
            closed.append(client)
        except OSError:
            pass

    threads = [threading.Thread(target=drain, args=(client,), daemon=True) for client in clients]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(90)
    print(f"{len(done)} of {len(clients)} got all, {len(closed)} were closed")
    assert len(done) + len(closed) == len(clients), "each client receives all responses or is disconnected"


@fault_case
def test_responses_fetch(c):
    broker = c.start()
    client = c.client(broker)
    client.create("t", 8)
    data = batch([record(os.urandom(900_000))])
    for number in range(160):
        client.produce("t", [(number % 8, data)])
    time.sleep(2)
    # After a restart, the requested records are no longer cached.
    broker.kill()
    broker = c.again(broker)
    with c.others(broker) as others:
        clients = []
        for number in range(2000):
            client = c.client(broker, receive_buffer=4096)
            for _ in range(4):
                client.send(*FETCH, fetch("t", [(number % 8, 0)], partition_max_bytes=50 << 20))
            clients.append(client)
        time.sleep(8)
        others.evaluate()
        print(f"RSS {broker.memory():.0f} MiB with 2000 clients that do not read")
        for client in clients[READERS:]:
            client.close()
        read_pending(c, clients[:READERS], 4)


@fault_case
def test_responses_metadata(c):
    named(c, 1, struct.pack(">i", 500_000) + text("t") * 500_000)


@fault_case
def test_responses_names(c):
    body = struct.pack(">i", 300_000) + b"".join(text(f"n{number}") for number in range(300_000))
    named(c, 4, body + b"\0")


def named(c, version, body):
    broker = c.start()
    c.client(broker).create("t", 8)
    ask_and_wait(c, broker, 10, "Metadata", version, body)


@fault_case
def test_responses_configs(c):
    broker = c.start()
    topics = [f"t{number}" for number in range(2500)]
    new = [{"Name": topic, "NumPartitions": 1, "ReplicationFactor": 1} for topic in topics]
    c.client(broker).request("CreateTopics", 7, {"Topics": new, "timeoutMs": 30000})
    asked = [{"ResourceType": 2, "ResourceName": topic, "ConfigurationKeys": None} for topic in topics]
    body = {"Resources": asked, "IncludeSynonyms": True, "IncludeDocumentation": True}
    ask_and_wait(c, broker, 60, "DescribeConfigs", 4, body)


def ask_and_wait(c, broker, count, api, version, body):
    with c.others(broker) as others:
        clients = [c.client(broker, receive_buffer=4096) for _ in range(count)]
        for client in clients:
            client.send(api, version, body)
        time.sleep(8)
        others.evaluate()
        print(f"RSS {broker.memory():.0f} MiB with {count} clients that do not read")
        read_pending(c, clients, 1)
