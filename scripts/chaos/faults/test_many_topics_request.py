"""Sends a validate-only CreateTopics with 65,000 names. Other clients must still get topics and producer ids."""

import struct
import time

import pytest
from chaos.faults.case import fault_case
from wire import text

pytestmark = pytest.mark.nightly

# With 256 MiB, a request may have 65,536 array elements.
NAMES = 65_000


@fault_case
def test_many_topics_request(c):
    broker = c.start()
    client = c.client(broker, timeout=120)
    one = struct.pack(">ihii", 1, 1, 0, 0)
    body = (
        struct.pack(">i", NAMES)
        + b"".join(text(f"n{n:08d}") + one for n in range(NAMES))
        + struct.pack(">ib", 30000, 1)
    )
    with c.others(broker, topics=True) as others:
        began = time.monotonic()
        codes = {topic["ErrorCode"] for topic in client.request("CreateTopics", 2, body)["Topics"]}
        print(
            f"{NAMES} names in {len(body) / 1e6:.1f} MB: response after {time.monotonic() - began:.2f} s, codes {codes}"
        )
        others.evaluate()
