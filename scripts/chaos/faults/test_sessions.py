"""60 clients each open a fetch session with 65,000 unknown partitions, then disconnect."""

import struct
import time

import pytest
from chaos.faults.case import fault_case
from wire import text

pytestmark = pytest.mark.nightly

# With 256 MiB, a request may have 65,536 array elements.
PARTITIONS, CLIENTS = 65_000, 60


@fault_case
def test_sessions(c):
    broker = c.start()
    c.client(broker).create("t", 4)
    body = struct.pack(">iiiibiii", -1, 0, 0, 1 << 20, 0, 0, 0, 1) + text("zz") + struct.pack(">i", PARTITIONS)
    body += b"".join(struct.pack(">iqqi", partition, 0, -1, 1 << 20) for partition in range(PARTITIONS)) + struct.pack(
        ">i", 0
    )
    with c.others(broker) as others:
        codes = set()
        for _ in range(CLIENTS):
            client = c.client(broker)
            client.send("Fetch", 7, body)
            # The error code follows the correlation id and the throttle time.
            codes.add(struct.unpack(">h", client.receive()[8:10])[0])
            client.close()
        print(f"{CLIENTS} requests of {len(body) / 1e6:.1f} MB, codes {codes}")
        others.evaluate()
    time.sleep(3)
    print(f"RSS {broker.memory():.0f} MiB")
