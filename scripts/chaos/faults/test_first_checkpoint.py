"""Writes 600,000 records to a new topic and kills the broker before its first checkpoint.

Recovery must remove nothing.
"""

import pytest
from chaos.faults.case import fault_case
from wire import NONE, batch, record

pytestmark = pytest.mark.nightly

PARTITIONS, RECORDS = 12, 600_000


@fault_case
def test_first_checkpoint(c):
    broker = c.start(memory=512, journal=512)
    client = c.client(broker)
    client.create("t", PARTITIONS)
    each = 500
    data = batch([record(b"%0100d" % number, number) for number in range(each)])
    for number in range(RECORDS // each):
        assert client.produce("t", [(number % PARTITIONS, data)]) == [NONE]
    broker.kill()
    broker = c.again(broker)
    removals = [line for line in broker.printed().splitlines() if "removing" in line]
    assert not removals, (
        f"recovery logs no removal for an existing topic: {len(removals)} lines, the first: {removals[:1]}"
    )
    high = sum(part["HighWatermark"] for part in c.client(broker).fetch("t", [(p, 0) for p in range(PARTITIONS)]))
    print(f"{high} of {RECORDS} records present")
    assert high == RECORDS, "nothing acknowledged is lost"
