"""After a clean shutdown, another process fills the disk. The broker must then start twice."""

import os

import pytest
from chaos.faults.case import fault_case
from wire import batch, record

pytestmark = [pytest.mark.nightly, pytest.mark.root]


@fault_case
def test_full_then_start(c):
    disk = c.disk("512M")
    broker = c.start(data=disk / "data")
    client = c.client(broker)
    client.create("t", 4)
    data = batch([record(os.urandom(300_000))])
    for number in range(300):
        client.produce("t", [(number % 4, data)])
    status = broker.stop()
    assert status == 0, f"a clean stop: status {status}"
    with open(disk / "other", "wb", buffering=0) as other:
        try:
            while True:
                other.write(bytes(1 << 20))
        except OSError:
            os.fsync(other)
    for _ in range(2):
        broker = c.again(broker, wait=15)
        high = sum(part["HighWatermark"] for part in c.client(broker).fetch("t", [(p, 0) for p in range(4)]))
        assert high == 300, f"all records are served: {high} of 300 batches"
        broker.kill()
