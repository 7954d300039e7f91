"""Corrupts or removes a file while the broker is stopped. Unaffected partitions must keep working.

gone, truncated  one partition's active segment is missing, or 1 MB short; only that partition may return errors
index            one partition's offset index is missing
checkpoints      the first of the two copies of every checkpoint is missing
"""

import collections
import os
import time

from wire import KAFKA_STORAGE_ERROR, NONE, batch, record


def corruption(how):
    def one_bad_file(c):
        broker = c.start()
        client = c.client(broker)
        client.create("t", 4)
        data = batch([record(os.urandom(600_000))])
        for number in range(40):
            client.produce("t", [(number % 4, data)])
        time.sleep(2)
        c.check("a clean stop", broker.stop() == 0, otherwise=broker.last_message())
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

    return one_bad_file


def serves(c, broker, data, corrupted, incarnation):
    client = c.client(broker, timeout=10)
    codes = collections.defaultdict(set)
    for partition in (1, 2, 3, 0):
        for _ in range(25):
            codes[partition] |= set(client.produce("t", [(partition, data)]))
    time.sleep(3)
    healthy = {p: seen for p, seen in codes.items() if p not in corrupted}
    c.check(
        f"the other partitions accept records, start {incarnation + 1}",
        all(seen == {NONE} for seen in healthy.values()),
        otherwise=f"codes {healthy}",
    )
    for partition in corrupted:
        c.check(
            "the corrupt partition accepts records or returns an error",
            codes[partition] <= {NONE, KAFKA_STORAGE_ERROR, 2},
            f"corrupt partition: codes {codes[partition]}",
        )
    lost = [
        part["PartitionIndex"]
        for part in client.fetch("t", [(p, 0) for p in healthy])
        if part["ErrorCode"] != NONE or part["HighWatermark"] < 10 + 25 * (incarnation + 1) or not part["Records"]
    ]
    c.check("all other partitions are read", not lost, otherwise=f"unreadable: {lost}")


VARIANTS = {how: corruption(how) for how in ("gone", "truncated", "index", "checkpoints")}
