"""Sends one request with 200 gzip batches that each expand from 58 kB to 60 MB. Other clients must not be delayed."""

import gzip
import time

from wire import PRODUCE, batch, produce, record

BATCHES, INSIDE = 200, 60_000_000


def bombs(c):
    broker = c.start()
    client = c.client(broker, timeout=120)
    client.create("bomb", BATCHES)
    bomb = batch(gzip.compress(record(bytes(INSIDE)), 6), attributes=1, count=1)
    with c.others(broker) as others:
        began = time.monotonic()
        client.send(*PRODUCE, produce("bomb", [(partition, bomb) for partition in range(BATCHES)]))
        response = client.response(*PRODUCE)
        codes = {part["ErrorCode"] for part in response["Responses"][0]["PartitionResponses"]}
        c.note(
            f"{BATCHES} batches of {len(bomb)} bytes: response after {time.monotonic() - began:.1f} s, codes {codes}"
        )
        others.evaluate()


VARIANTS = {"": bombs}
