"""Small requests that need much more memory than their size suggests.

ranges   250 consumers fetch one byte of a 1 MB batch on disk
batches  60 consumers fetch 1 MiB of a 10 MB batch
search   40 clients search by timestamp in a zstd batch with a 16 MiB window
headers  compaction processes an 8 kB batch whose record has millions of headers
"""

import gzip
import os
import time

import pytest
from chaos.faults.case import fault_case
from wire import FETCH, NONE, batch, fetch, record, zigzag

pytestmark = pytest.mark.nightly


def plain(size):
    return batch([record(bytes(size))])


def wide():
    """Encodes a record of zeros as a zstd frame (RFC 8878): one raw block, followed by RLE blocks."""
    block = lambda kind, size, content, is_last=0: (size << 3 | kind << 1 | is_last).to_bytes(3, "little") + content
    head = record(bytes(16 << 20))[: -(16 << 20)]
    blocks = block(0, len(head), head) + block(1, 128 << 10, b"\0") * 128 + block(0, 0, b"", is_last=1)
    return batch(b"\x28\xb5\x2f\xfd\0" + bytes([(24 - 10) << 3]) + blocks, count=1, attributes=4)


def concurrent_requests(c, data, count, api, version, body):
    """Sends the same request from many clients at once, for a batch that is on disk and not cached."""
    broker = c.start(memory=128)
    client = c.client(broker)
    client.create("t", 1, {"max.message.bytes": "20000000"})
    assert client.produce("t", [(0, data)]) == [NONE], "the batch is accepted"
    broker.stop()
    broker = c.again(broker)
    clients = [c.client(broker) for _ in range(count)]
    time.sleep(1)
    for client in clients:
        client.send(api, version, body)
    for client in clients:
        client.receive()


@fault_case
def test_unforeseen_search(c):
    topic = {"Name": "t", "Partitions": [{"PartitionIndex": 0, "Timestamp": 5}]}
    concurrent_requests(c, wide(), 40, "ListOffsets", 2, {"ReplicaId": -1, "Topics": [topic]})


@fault_case
def test_unforeseen_headers(c):
    broker = c.start(memory=64, settings=["log.cleaner.backoff.ms=200", "log.retention.check.interval.ms=200"])
    client = c.client(broker)
    client.create("t", 1, {"cleanup.policy": "compact", "segment.bytes": "1048576"})
    # The key "k", the value "v", and headers of two bytes.
    fields = b"\0\0\0\2k\2v" + zigzag(3_900_000) + bytes(2 * 3_900_000)
    many = batch(gzip.compress(zigzag(len(fields)) + fields), count=1, attributes=1)
    large = batch([record(os.urandom(600_000), key=b"other")])
    assert all(client.produce("t", [(0, data)]) == [NONE] for data in [many, large, large, large]), (
        "the batches are accepted"
    )
    time.sleep(5)
    first = client.fetch("t", [(0, 1)])[0]["Records"][:8]
    assert int.from_bytes(first, "big") == 2, "the log is compacted"


@fault_case
def test_unforeseen_ranges(c):
    concurrent_requests(c, plain(1_000_000), 250, *FETCH, fetch("t", [(0, 0)], 0, 1, 1, 1))


@fault_case
def test_unforeseen_batches(c):
    concurrent_requests(c, plain(10_000_000), 60, *FETCH, fetch("t", [(0, 0)]))
