"""After acknowledging 10 MB batches, the broker is killed and restarted with less journal space per core.

flag   --journal 64MiB instead of 512MiB
cores  two cores share the journal space that one core had
"""

import os
import time

import pytest
from chaos.faults.case import CORES, fault_case
from wire import NONE, batch, record

pytestmark = pytest.mark.nightly

SIZE = 10_000_000


def shrink(c, before, after):
    broker = c.start(memory=512, **before)
    client = c.client(broker, timeout=60)
    client.create("t", 4, {"max.message.bytes": "12000000"})
    data = batch([record(os.urandom(SIZE))])
    codes = [code for partition in range(4) for code in client.produce("t", [(partition, data)])]
    assert set(codes) == {NONE}, f"a batch of 10 MB is accepted: codes {codes}"
    time.sleep(0.3)
    broker.kill()
    for incarnation in (after, after, before):
        broker = c.again(broker, **incarnation)
        client = c.client(broker)
        parts = [client.fetch("t", [(p, 0)], partition_max_bytes=SIZE)[0] for p in range(4)]
        intact = [part["HighWatermark"] == 1 and (part["Records"] or b"")[12:] == data[12:] for part in parts]
        assert all(intact), (
            f"each acknowledged batch is read back: intact {intact}, errors {[p['ErrorCode'] for p in parts]}"
        )
        broker.kill()


@fault_case
def test_smaller_journal_flag(c):
    shrink(c, dict(journal=512), dict(journal=64))


@fault_case
def test_smaller_journal_cores(c):
    assert "," in CORES, "this case needs at least two cores"
    shrink(c, dict(journal=256, cores=CORES.split(",")[0]), dict(journal=128, cores=CORES))
