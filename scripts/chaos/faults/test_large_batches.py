"""Six clients each send two 39 MB batches, a large share of --memory. Measures peak and retained memory."""

import os
import threading
import time

import pytest
from chaos.faults.case import fault_case
from wire import NONE, batch, record

pytestmark = pytest.mark.nightly

SIZE, CLIENTS, BATCHES = 39 << 20, 6, 2


@fault_case
def test_large_batches(c):
    broker = c.start(memory=256, journal=64)
    c.client(broker).create("t", CLIENTS, {"max.message.bytes": str(100 << 20)})
    data, codes = batch([record(os.urandom(SIZE))]), []

    def send(partition):
        client = c.client(broker, timeout=120)
        for _ in range(BATCHES):
            codes.extend(client.produce("t", [(partition, data)]))

    threads = [threading.Thread(target=send, args=(partition,), daemon=True) for partition in range(CLIENTS)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert codes == [NONE] * CLIENTS * BATCHES, f"all batches are accepted: codes {codes}"
    time.sleep(12)
    print(f"RSS {broker.memory():.0f} MiB 12 s later")
    part = c.client(broker).fetch("t", [(0, 1)], partition_max_bytes=1)[0]
    assert (part["Records"] or b"")[12:] == data[12:], f"the batches can be read back: error {part['ErrorCode']}"
