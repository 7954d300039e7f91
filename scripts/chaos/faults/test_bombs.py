"""Sends one request with 200 gzip batches that each expand from 58 kB to 60 MB. Other clients must not be delayed."""

import gzip
import time

import pytest
from chaos.faults.case import fault_case
from wire import PRODUCE, batch, produce, record

pytestmark = pytest.mark.nightly

BATCHES, INSIDE = 200, 60_000_000


@fault_case
def test_bombs(c):
    broker = c.start()
    client = c.client(broker, timeout=120)
    client.create("bomb", BATCHES)
    bomb = batch(gzip.compress(record(bytes(INSIDE)), 6), attributes=1, count=1)
    with c.others(broker) as others:
        began = time.monotonic()
        client.send(*PRODUCE, produce("bomb", [(partition, bomb) for partition in range(BATCHES)]))
        response = client.response(*PRODUCE)
        codes = {part["ErrorCode"] for part in response["Responses"][0]["PartitionResponses"]}
        print(f"{BATCHES} batches of {len(bomb)} bytes: response after {time.monotonic() - began:.1f} s, codes {codes}")
        others.evaluate()
