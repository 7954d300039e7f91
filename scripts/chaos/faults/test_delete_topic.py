"""Deletes a topic with 2,000 partitions on disk. Other clients must not be delayed."""

import os
import time

import pytest
from chaos.faults.case import fault_case
from wire import NONE, batch, record

pytestmark = pytest.mark.nightly

PARTITIONS = 2000


@fault_case
def test_delete_topic(c):
    broker = c.start(memory=512)
    client = c.client(broker, timeout=120)
    client.create("big", PARTITIONS)
    client.create("t", 8)
    data, large = batch([record(os.urandom(20_000))]), batch([record(os.urandom(900_000))])
    for first in range(0, PARTITIONS, 50):
        client.produce("big", [(p, data) for p in range(first, first + 50)])
    for number in range(60):
        client.produce("t", [(number % 8, large)])
    time.sleep(3)
    print(f"{folders(broker)} of {PARTITIONS} partitions have files")
    with c.others(broker, topics=True) as others:
        began = time.monotonic()
        code = client.delete("big")
        print(f"deleted with {code} after {time.monotonic() - began:.2f} s")
        assert code == NONE, "the deletion is accepted"
        others.evaluate()
        until = time.monotonic() + 60
        while folders(broker) and time.monotonic() < until:
            time.sleep(0.1)
        print(f"files gone after {time.monotonic() - began:.1f} s")
        assert not folders(broker), "the files are deleted"
        others.evaluate()


def folders(broker):
    return sum(name.startswith("big-") for name in os.listdir(broker.data))
