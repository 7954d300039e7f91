"""Consumers of a low-rate topic stall. Their small responses must not pin buffers shared with busy partitions."""

import os
import time

import pytest
from chaos.faults.case import fault_case
from wire import FETCH, batch, fetch, record

pytestmark = pytest.mark.nightly

CONSUMERS = 24


@fault_case
def test_pinned(c):
    broker = c.start(journal=128)
    client = c.client(broker)
    client.create("t", 8)
    hot, small = batch([record(os.urandom(250_000))]), batch([record(b"x" * 50)])
    offset = 0
    with c.others(broker) as others:
        for _ in range(CONSUMERS):
            began = offset
            for _ in range(30):
                client.produce("t", [(p, hot) for p in range(1, 8)] + [(0, small)])
                offset += 1
            stalled = c.client(broker, receive_buffer=4096)
            for _ in range(3):
                stalled.send(*FETCH, fetch("t", [(1, max(0, offset - 20))], wait_ms=100, partition_max_bytes=8 << 20))
            stalled.send(*FETCH, fetch("t", [(0, began)], wait_ms=100))
        others.evaluate()
    print(f"RSS {broker.memory():.0f} MiB with {CONSUMERS} stalled consumers")
    for stalled in c.clients[1:]:
        stalled.close()
    time.sleep(2)
    print(f"{broker.memory():.0f} MiB after they disconnect")
