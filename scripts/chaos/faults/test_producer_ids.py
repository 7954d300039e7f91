"""Sends 32,766 sequential InitProducerId requests for one transactional id.

With KAFKA=PORT, the same requests go to Apache Kafka in alternation, and Corelog may take at most twice as long.
Otherwise the time is only reported. Corelog makes one durable write per request and Kafka none, so the result depends
on the disk's flush latency.
"""

import os
import time

import pytest
from chaos.faults.case import fault_case
from wire import NONE, Client

pytestmark = pytest.mark.nightly

REQUESTS, TURNS, FACTOR = 32_766, 6, 2
ASK = {"TransactionalId": "x", "TransactionTimeoutMs": 60_000}


def ready(client):
    """Waits for the transaction coordinator. The first lookup creates its topic."""
    until = time.monotonic() + 15
    client.request("FindCoordinator", 1, {"Key": "x", "KeyType": 1})
    while client.request("InitProducerId", 0, ASK)["ErrorCode"] != NONE:
        assert time.monotonic() < until, "there is no transaction coordinator"
        time.sleep(0.05)
    return client


def request(client, codes):
    """Sends one round of requests and returns the elapsed seconds."""
    began = time.monotonic()
    for _ in range(REQUESTS // TURNS):
        codes.add(client.request("InitProducerId", 0, ASK)["ErrorCode"])
    return time.monotonic() - began


@fault_case
def test_producer_ids(c):
    port = os.environ.get("KAFKA")
    client, kafka = ready(c.client(c.start())), ready(Client(int(port))) if port else None
    codes, took, kafka_took = set(), 0.0, 0.0
    for _ in range(TURNS):
        took += request(client, codes)
        kafka_took += request(kafka, set()) if kafka else 0
    assert codes == {NONE}, f"all requests succeed: codes {codes}"
    if not kafka:
        print(f"{took:.1f} s, not compared with Kafka")
        return
    measurements = f"{took:.1f} s, Kafka {kafka_took:.1f} s"
    print(measurements)
    c.check_time(took <= FACTOR * kafka_took, "the requests take at most twice as long as on Kafka")
