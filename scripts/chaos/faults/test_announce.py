"""Clients announce large requests and send them slowly. Other clients must not be delayed.

many   140 requests of 2 MiB at 25 kB/s each, while other clients send small requests
large  8 requests of 100 MB at 64 kB/s each, while other clients also send 3 MB requests
"""

import os
import struct
import threading
import time

import pytest
from chaos.faults.case import fault_case
from chaos.faults.others import TOPIC
from wire import NONE, batch, record

pytestmark = pytest.mark.nightly

LARGE_TIMEOUT = 5


def begin(c, broker, uploads, size, rate):
    """Starts concurrent uploads of `size` bytes, each at `rate` bytes per second."""
    slow = [c.client(broker) for _ in range(uploads)]
    for client in slow:
        client.socket.sendall(struct.pack(">i", size) + client.frame("Produce", 7, b"")[4:])

    ended = threading.Event()
    c.cleanup.callback(ended.set)

    def trickle():
        while not ended.wait(1):
            for client in slow:
                try:
                    client.socket.sendall(bytes(rate))
                except OSError:
                    pass

    threading.Thread(target=trickle, daemon=True).start()
    time.sleep(1)


@fault_case
def test_announce_many(c):
    broker = c.start(memory=1024, journal=None)
    with c.others(broker) as others:
        begin(c, broker, 140, 2 << 20, 25_000)
        took = [first_produce(c.client(broker, timeout=5), partition) for partition in range(4)]
        print(f"a new connection at worst {max(took) * 1e3:.0f} ms")
        c.check_time(max(took) <= 1, "a new connection does not wait over 1 s")
        time.sleep(10)
        others.evaluate()


@fault_case
def test_announce_large(c):
    broker = c.start(memory=1024, journal=None)
    c.client(broker).create("t", 8, {"max.message.bytes": "10000000"})
    with c.others(broker) as others:
        begin(c, broker, 8, 100_000_000, 64_000)
        data = batch([record(os.urandom(3_000_000))])
        took, codes = [], set()
        # New connections are spread over the cores.
        for partition in range(4):
            client = c.client(broker, timeout=2 * LARGE_TIMEOUT)
            began = time.monotonic()
            try:
                codes |= set(client.produce("t", [(partition, data)]))
            except TimeoutError:
                codes.add("no response")
            took.append(time.monotonic() - began)
        print(f"3 MB at worst {max(took):.1f} s, codes {codes}")
        c.check_time(
            max(took) <= LARGE_TIMEOUT and codes == {NONE}, f"requests of 3 MB are accepted within {LARGE_TIMEOUT} s"
        )
        others.evaluate()


def first_produce(client, partition):
    """Returns the seconds until a new connection gets its first response or fails."""
    began = time.monotonic()
    try:
        client.produce(TOPIC, [(partition, batch([record(b"x")]))])
    except TimeoutError:
        pass
    return time.monotonic() - began
