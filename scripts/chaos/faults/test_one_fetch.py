"""Sends a Fetch that lists one partition 65,000 times, then one that also waits for a record."""

import time

import pytest
from chaos.faults.case import fault_case
from wire import FETCH, batch, fetch, record

pytestmark = pytest.mark.nightly

# With 256 MiB, a request may have 65,536 array elements.
NAMED = 65_000


@fault_case
def test_one_fetch(c):
    broker = c.start()
    client = c.client(broker, timeout=60)
    client.create("t", 8)
    with c.others(broker) as others:
        began = time.monotonic()
        client.send(*FETCH, fetch("t", [(0, 0)] * NAMED, wait_ms=500))
        response = client.response(*FETCH)
        print(f"{NAMED} times one partition: response after {time.monotonic() - began:.2f} s")
        codes = {part["ErrorCode"] for topic in response["Responses"] for part in topic["Partitions"]}
        print(f"codes {codes}")
        client.send(*FETCH, fetch("t", [(0, 0)] * NAMED, wait_ms=5000))
        time.sleep(1)
        c.client(broker).produce("t", [(0, batch([record(b"x")]))])
        client.receive()
        others.evaluate()
