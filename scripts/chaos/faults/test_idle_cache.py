"""Checks the memory of an idle broker after a burst larger than --memory, kill -9 and a restart.

The cache is half of --memory. Eviction must run even when no client writes.
"""

import os
import time

import pytest
from chaos.faults.case import fault_case
from wire import batch, record

pytestmark = pytest.mark.nightly


@fault_case
def test_idle_cache(c):
    broker = c.start(memory=512, journal=3072, wait=60, timed=False)
    client = c.client(broker)
    client.create("t", 8)
    data = batch([record(os.urandom(900_000))])
    for number in range(1500):
        client.produce("t", [(number % 8, data)])
    print(f"RSS {broker.memory():.0f} MiB after 1.3 GB")
    broker.kill()
    broker = c.again(broker)
    print(f"{broker.memory():.0f} MiB after the start")
    time.sleep(12)
    print(f"{broker.memory():.0f} MiB 12 s later")
    assert broker.memory() <= 0.6 * 512 + 32, "an idle broker keeps no more than its cache"
