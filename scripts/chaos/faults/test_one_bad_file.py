"""Corrupts or removes a file while the broker is stopped. Unaffected partitions must keep working.

gone, truncated  one partition's active segment is missing, or 1 MB short; only that partition may return errors
index            one partition's offset index is missing
checkpoints      the first of the two copies of every checkpoint is missing
"""

import collections
import os
import time

import pytest
from chaos.faults.case import fault_case
from wire import KAFKA_STORAGE_ERROR, NONE, batch, record

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("how", ["gone", "truncated", "index", "checkpoints"])
@fault_case
def test_one_bad_file(c, how):
    broker = c.start()
    client = c.client(broker)
    client.create("t", 4)
    data = batch([record(os.urandom(600_000))])
    for number in range(40):
        client.produce("t", [(number % 4, data)])
    time.sleep(2)
    assert broker.stop() == 0, f"a clean stop: {broker.last_message()}"
    segment = sorted((broker.data / "t-0").glob("*.log"))[-1]
    if how == "gone":
        segment.unlink()
    elif how == "truncated":
        os.truncate(segment, segment.stat().st_size - 1_000_000)
    elif how == "index":
        segment.with_suffix(".index").unlink()
    else:
        for copy in broker.data.glob("@journal/*/checkpoint-*-a"):
            copy.unlink()
    corrupted = {0} if how in ("gone", "truncated") else set()
    for incarnation in range(3):
        broker = c.again(broker)
        serves(c, broker, data, corrupted, incarnation)
        broker.kill()


def serves(c, broker, data, corrupted, incarnation):
    client = c.client(broker, timeout=10)
    codes = collections.defaultdict(set)
    for partition in (1, 2, 3, 0):
        for _ in range(25):
            codes[partition] |= set(client.produce("t", [(partition, data)]))
    time.sleep(3)
    healthy = {p: seen for p, seen in codes.items() if p not in corrupted}
    assert all(seen == {NONE} for seen in healthy.values()), (
        f"the other partitions accept records, start {incarnation + 1}: codes {healthy}"
    )
    for partition in corrupted:
        print(f"corrupt partition: codes {codes[partition]}")
        assert codes[partition] <= {NONE, KAFKA_STORAGE_ERROR, 2}, (
            "the corrupt partition accepts records or returns an error"
        )
    lost = [
        part["PartitionIndex"]
        for part in client.fetch("t", [(p, 0) for p in healthy])
        if part["ErrorCode"] != NONE or part["HighWatermark"] < 10 + 25 * (incarnation + 1) or not part["Records"]
    ]
    assert not lost, f"all other partitions are read: unreadable: {lost}"
