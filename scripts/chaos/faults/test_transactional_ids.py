"""Registers 300,000 transactional ids and abandons them.

Kafka keeps such ids in memory for seven days. Corelog must stay within --memory, and may reject new ids to do so.
"""

import collections
import threading
import time

import pytest
from chaos.faults.case import fault_case
from wire import NONE, Client

pytestmark = pytest.mark.nightly

IDS, CONNECTIONS, PIPELINED = 300_000, 16, 64


@fault_case
def test_transactional_ids(c):
    broker = c.start(memory=128)
    client = c.client(broker)
    client.request("FindCoordinator", 1, {"Key": "x", "KeyType": 1})
    until = time.monotonic() + 15
    while client.request("InitProducerId", 0, asking("x"))["ErrorCode"] != NONE:
        assert time.monotonic() < until, "there is no transaction coordinator"
        time.sleep(0.05)
    codes = collections.Counter()

    def producers(first):
        mine = Client(broker.port, timeout=60)
        for start in range(first, IDS, CONNECTIONS * PIPELINED):
            for number in range(start, start + PIPELINED):
                mine.send("InitProducerId", 0, asking(f"application-{number}"))
            for _ in range(PIPELINED):
                codes[mine.response("InitProducerId", 0)["ErrorCode"]] += 1

    with c.others(broker) as others:
        began = time.monotonic()
        threads = [threading.Thread(target=producers, args=(n * PIPELINED,), daemon=True) for n in range(CONNECTIONS)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        print(f"{sum(codes.values())} ids in {time.monotonic() - began:.0f} s, by code {dict(codes)}")
        assert sum(codes.values()) >= IDS, "each id is accepted or rejected with an error code"
        others.evaluate()
    print(f"RSS {broker.memory():.0f} MiB")
    broker.kill()
    c.again(broker)


def asking(transactional_id):
    return {"TransactionalId": transactional_id, "TransactionTimeoutMs": 60_000}
