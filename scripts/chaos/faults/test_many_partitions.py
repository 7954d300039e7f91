"""Checks memory, idle CPU, latency and startup with thousands of partitions of one record each."""

import os
import time

import pytest
from chaos.faults.case import LONG, fault_case
from wire import NONE, batch, record

EACH = 1000


@pytest.mark.parametrize(
    "topics", [pytest.param(3, id="3000", marks=pytest.mark.nightly), pytest.param(10, id="10000", marks=LONG)]
)
@fault_case
def test_many_partitions(c, topics):
    broker = c.start(memory=1024, journal=256)
    client = c.client(broker, timeout=120)
    client.create("probe", 2)
    began = time.monotonic()
    for number in range(topics):
        client.create(f"big-{number}", EACH)
    print(f"{topics * EACH} partitions created in {time.monotonic() - began:.1f} s, RSS {broker.memory():.0f} MiB")
    cpu = broker.cpu()
    time.sleep(5)
    idle = 100 * (broker.cpu() - cpu) / 5
    print(f"idle {idle:.1f} % CPU")
    assert idle <= 2, "an idle broker costs 2 % of a core at most"
    with c.others(broker, topics=True) as others:
        time.sleep(3)
        small = batch([record(os.urandom(1000))])
        codes = set()
        for number in range(topics):
            for first in range(0, EACH, 500):
                codes |= set(client.produce(f"big-{number}", [(p, small) for p in range(first, first + 500)]))
        assert codes == {NONE}, f"all records are accepted: codes {codes}"
        # Wait for a checkpoint. The first_checkpoint case covers recovery without one.
        time.sleep(3)
        large = batch([record(os.urandom(900_000))])
        for number in range(500):
            client.produce("probe", [(number % 2, large)])
            # An unthrottled writer would fill the journal before thousands of segments are flushed.
            # That would block all clients.
            time.sleep(0.02)
        time.sleep(3)
        others.evaluate()
    print(f"RSS {broker.memory():.0f} MiB, {broker.descriptors()} descriptors")
    broker.kill()
    broker = c.again(broker)
    status = broker.stop()
    assert status == 0, f"a clean stop: status {status}"
    c.again(broker)
