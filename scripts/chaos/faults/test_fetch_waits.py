"""A waiting fetch must release its resources when it completes or its client disconnects.

two   20 consumers read one busy and seven idle partitions; a 10-minute fetch wait must cost no more than a 20 ms wait
gone  clients fetch from an empty partition with an unlimited wait, then disconnect
many  1,500 clients wait for an unreachable fetch.min.bytes while others send small requests, then all disconnect
"""

import multiprocessing
import re
import threading
import time
import urllib.request

import pytest
from brokers import free_port
from chaos.faults.case import fault_case
from wire import FETCH, Client, batch, fetch, record

pytestmark = pytest.mark.nightly

CONSUMERS, SECONDS = 20, 12


def consume(port, wait_ms, counts, ended):
    """Runs consumer threads and a producer in a separate process."""
    small = batch([record(b"x" * 100)])

    def consumer(index):
        client, offset = Client(port, timeout=60), 0
        while not ended.is_set():
            client.send(*FETCH, fetch("t", [(0, offset)] + [(p, 0) for p in range(1, 8)], wait_ms=wait_ms))
            response = client.receive()
            # Read the high watermark of the busy partition, which is first in the response. It follows the correlation
            # id, throttle time, topic count, name, partition count, index and error code.
            offset = int.from_bytes(response[25:33], "big")
            counts[index] += 1

    for index in range(CONSUMERS):
        threading.Thread(target=consumer, args=(index,), daemon=True).start()
    producer = Client(port)
    while not ended.is_set():
        producer.produce("t", [(0, small)])


def measure(c, broker, wait_ms):
    """Returns the fetch count and the CPU microseconds per fetch, for each quarter of the run."""
    fork = multiprocessing.get_context("fork")
    counts, ended = fork.Array("q", CONSUMERS, lock=False), fork.Event()
    process = fork.Process(target=consume, args=(broker.port, wait_ms, counts, ended), daemon=True)
    process.start()
    time.sleep(1)
    quarters = []
    for _ in range(4):
        before, cpu = sum(counts), broker.cpu()
        time.sleep(SECONDS / 4)
        fetches = max(1, sum(counts) - before)
        quarters.append((fetches, (broker.cpu() - cpu) * 1e6 / fetches))
    ended.set()
    process.join(1)
    process.kill()
    return quarters


@fault_case
def test_fetch_waits_two(c):
    http = f"127.0.0.1:{free_port()}"
    broker = c.start(flags=("--http", http))
    # Exclude the tail cache, which is expected to keep newly produced records.
    kept = lambda: broker.memory() - memory_used(http, "tail_cache")
    c.client(broker).create("t", 8)
    short = measure(c, broker, 20)
    before = kept()
    long = measure(c, broker, 600_000)
    shown = "/".join(f"{cost:.0f}" for _, cost in short), "/".join(f"{cost:.0f}" for _, cost in long)
    cheapest = min(cost for _, cost in short)
    print(f"us per fetch by quarter: wait 20 ms {shown[0]}, 10 min {shown[1]}")
    print(f"{long[-1][0] / (SECONDS / 4):.0f} fetches/s at the end")
    print(f"{long[-1][1]:.0f} us against {cheapest:.0f} us")
    c.check_time(long[-1][1] <= 1.6 * cheapest, "a long wait costs no more than a short one")
    left = kept() - before
    print(f"grew by {left:.0f} MiB")
    assert left <= 16, "waiters are cancelled when their fetch ends"


@fault_case
def test_fetch_waits_gone(c):
    http = f"127.0.0.1:{free_port()}"
    broker = c.start(flags=("--http", http))
    # Exclude the tail cache, which is expected to keep the other clients' records.
    kept = lambda: broker.memory() - memory_used(http, "tail_cache")
    client = c.client(broker)
    client.create("t", 8)
    with c.others(broker) as others:
        base = kept()
        # Few clients with many partitions each, then many with few.
        for partitions, clients, pause in ((2000, 400, 0.004), (8, 20_000, 0)):
            for _ in range(clients):
                reader = Client(broker.port)
                reader.send(*FETCH, fetch("t", [(p % 8, 0) for p in range(partitions)], wait_ms=2**31 - 1))
                time.sleep(pause)
                reader.close()
        # On a busy machine, the broker may notice the disconnects late.
        until = time.monotonic() + 20
        while (left := kept() - base) > 32 and time.monotonic() < until:
            time.sleep(0.5)
        print(f"{left:.0f} MiB retained after 20,400 disconnects")
        assert left <= 32, "memory of disconnected clients is released"
        began = time.monotonic()
        client.produce("t", [(p, batch([record(b"x")])) for p in range(8)])
        took = time.monotonic() - began
        print(f"produce {took * 1e3:.0f} ms")
        c.check_time(took <= 1, "abandoned fetches do not delay a produce")
        others.evaluate()


@fault_case
def test_fetch_waits_many(c):
    broker = c.start(memory=64)
    client = c.client(broker)
    client.create("t", 8)
    for _ in range(20):
        client.produce("t", [(p, batch([record(b"x" * 500)])) for p in range(8)])
    with c.others(broker) as others:
        readers = [Client(broker.port) for _ in range(1500)]
        others.reset()
        for reader in readers:
            reader.send(*FETCH, fetch("t", [(p, 0) for p in range(8)], wait_ms=30_000, min_bytes=2**30))
        time.sleep(5)
        for reader in readers:
            reader.close()
        time.sleep(3)
        others.evaluate()


def memory_used(http, memory_class):
    """Returns the broker's reported memory use for one class, in MiB."""
    with urllib.request.urlopen(f"http://{http}/metrics", timeout=10) as response:
        found = re.search(
            rf'^corelog_memory_used_bytes{{class="{memory_class}"}} (\d+)$', response.read().decode(), re.MULTILINE
        )
    return int(found[1]) / 2**20
