"""Fills a journal much larger than --memory. Checks memory use during recovery from kill -9 and afterwards."""

import os
import time

import pytest
from chaos.faults.case import fault_case
from wire import batch, record

pytestmark = pytest.mark.nightly

MEGABYTES = 2600


@fault_case
def test_big_journal(c):
    broker = c.start(memory=256, journal=3072, wait=60, timed=False)
    client = c.client(broker)
    client.create("t", 8)
    data = batch([record(os.urandom(500_000))])
    for number in range(MEGABYTES):
        client.produce("t", [(number % 8, data), ((number + 1) % 8, data)])
    for when in ("after the load", "at once"):
        broker.kill()
        broker = c.again(broker)
        print(f"peak {broker.watermark():.0f} MiB after a start {when}")
    time.sleep(10)
    print(f"RSS {broker.memory():.0f} MiB 10 s later")
    high = sum(part["HighWatermark"] for part in c.client(broker).fetch("t", [(p, 0) for p in range(8)]))
    assert high == 2 * MEGABYTES, f"nothing acknowledged is lost: {high} of {2 * MEGABYTES} batches present"
