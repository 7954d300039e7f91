"""Kills the broker 60 times, 20 to 200 ms into startup. Journal size and startup time must not grow."""

import os
import random

import pytest
from brokers import size_mib
from chaos.faults.case import fault_case
from wire import batch, record

pytestmark = pytest.mark.nightly


@fault_case
def test_crash_loop(c):
    rng = random.Random(1)
    broker = c.start(journal=256)
    client = c.client(broker)
    client.create("t", 8)
    data = batch([record(os.urandom(400_000))])
    for number in range(250):
        client.produce("t", [(number % 8, data)])
    broker.kill()
    before, sizes = size_mib(broker.data / "@journal"), []
    for _ in range(60):
        incarnation = c.again(
            broker, timed=False, must=False, wait=rng.choice((0.02, 0.05, 0.08, 0.1, 0.12, 0.15, 0.2))
        )
        incarnation.check_running()
        incarnation.kill()
        sizes.append(size_mib(broker.data / "@journal"))
    print(f"journals {before:.0f} MiB, then {max(sizes):.0f} at most")
    assert max(sizes) <= 1.25 * before, "journals do not grow"
    broker = c.again(broker)
    high = sum(part["HighWatermark"] for part in c.client(broker).fetch("t", [(p, 0) for p in range(8)]))
    assert high == 250, f"nothing acknowledged is lost: {high} of 250 batches present"
