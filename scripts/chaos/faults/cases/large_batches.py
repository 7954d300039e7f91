"""Six clients each send two 39 MB batches, a large share of --memory. Measures peak and retained memory."""

import os
import threading
import time

from wire import NONE, batch, record

SIZE, CLIENTS, BATCHES = 39 << 20, 6, 2


def large_batches(c):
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
    c.check("all batches are accepted", codes == [NONE] * CLIENTS * BATCHES, otherwise=f"codes {codes}")
    time.sleep(12)
    c.note(f"RSS {broker.memory():.0f} MiB 12 s later")
    part = c.client(broker).fetch("t", [(0, 1)], partition_max_bytes=1)[0]
    c.check(
        "the batches can be read back",
        (part["Records"] or b"")[12:] == data[12:],
        otherwise=f"error {part['ErrorCode']}",
    )


VARIANTS = {"": large_batches}
