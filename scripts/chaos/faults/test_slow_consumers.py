"""200 new connections fetch a backlog, and read it over one link of 20 Mbit/s or not at all.

A prompt consumer must get its record within a second. The slow ones must stay connected, and fill 80 % of their link.
The MTU is 1,500, because loopback's own gives each socket a buffer for several whole responses.
"""

import os
import socket
import struct
import subprocess
import threading
import time

import pytest
import tools
from chaos.faults.case import fault_case
from wire import FETCH, NONE, batch, fetch, record

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.root,
    pytest.mark.usefixtures("isolated"),
    pytest.mark.parametrize("batch_bytes", [16_000, 1_000_000]),
]

CONSUMERS = 200
SLOW_ADDRESS = "127.0.0.2"
LINK_MBIT_PER_S = 20


def start_with_backlog(c, batch_bytes):
    for command in (
        "ip link set lo mtu 1500 gso_max_segs 1",
        "tc qdisc add dev lo root handle 1: htb",
        f"tc class add dev lo parent 1: classid 1:1 htb rate {LINK_MBIT_PER_S}mbit quantum 1514",
        "tc qdisc add dev lo parent 1:1 pfifo limit 1000",
        f"tc filter add dev lo parent 1: protocol ip u32 match ip dst {SLOW_ADDRESS} flowid 1:1",
    ):
        tools.run(*command.split())
    c.cleanup.callback(tools.run, *"tc qdisc delete dev lo root".split())
    broker = c.start(memory=128)
    client = c.client(broker)
    client.create("backlog", 1)
    client.create("prompt", 1)
    data = batch([record(os.urandom(batch_bytes))])
    for _ in range(4_000_000 // batch_bytes):
        assert client.produce("backlog", [(0, data)]) == [NONE]
    return broker


def check_prompt_consumers(c, broker, seconds):
    """Every second, a new connection produces a record and fetches it. Then `explain` must name the waiting ones."""
    end = time.monotonic() + seconds
    waits = []
    while time.monotonic() < end:
        time.sleep(1)
        client = c.client(broker)
        assert client.produce("prompt", [(0, batch([record(b"value")]))]) == [NONE]
        began = time.monotonic()
        while not client.fetch("prompt", [(0, len(waits))])[0]["Records"] and time.monotonic() < end + 1:
            pass
        waits.append(time.monotonic() - began)
    print(f"the longest of {len(waits)} waits of a prompt consumer: {max(waits):.3f} s")
    c.check_time(max(waits) <= 1, "a prompt consumer gets its record within a second")
    command = [c.binary, "explain", "-b", f"127.0.0.1:{broker.port}"]
    return subprocess.run(command, capture_output=True, text=True).stdout


@fault_case
def test_stalled_consumers(c, batch_bytes):
    broker = start_with_backlog(c, batch_bytes)
    for _ in range(CONSUMERS):
        c.client(broker).send(*FETCH, fetch("backlog", [(0, 0)], wait_ms=30_000))
    explanation = check_prompt_consumers(c, broker, 8)
    print(explanation)
    assert batch_bytes < 1_000_000 or "waiting for response memory" in explanation


@fault_case
def test_slow_consumers(c, batch_bytes):
    broker = start_with_backlog(c, batch_bytes)
    received = [0] * CONSUMERS
    longest_s = [0.0] * CONSUMERS
    errors = []

    def consume(client, number):
        try:
            while True:
                began = time.monotonic()
                client.send(*FETCH, fetch("backlog", [(0, 0)]))
                (left,) = struct.unpack(">i", client.exactly(4))
                while left:
                    piece = len(client.exactly(min(left, 8192)))
                    received[number] += piece
                    left -= piece
                    longest_s[number] = max(longest_s[number], time.monotonic() - began)
        except (EOFError, OSError) as error:
            errors.append(error)

    began = time.monotonic()
    clients = [c.client(broker, timeout=60, source=SLOW_ADDRESS) for _ in range(CONSUMERS)]
    for number, client in enumerate(clients):
        threading.Thread(target=consume, args=(client, number), daemon=True).start()
    explanation = check_prompt_consumers(c, broker, 45)
    share = sum(received) * 8 / (time.monotonic() - began) / (LINK_MBIT_PER_S * 1e6)
    print(f"the slow consumers got {share:.2f} of their link, and {len(errors)} have failed\n{explanation}")
    print(f"the longest request took {max(longest_s):.0f} s")
    assert not errors, "the slow consumers stay connected"
    assert share >= 0.8, "the slow consumers fill their link"
    assert "waiting for response memory" in explanation
    for client in clients:
        client.socket.shutdown(socket.SHUT_RDWR)
