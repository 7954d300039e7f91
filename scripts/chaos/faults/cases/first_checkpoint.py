"""Writes 600,000 records to a new topic and kills the broker before its first checkpoint.

Recovery must remove nothing.
"""

from wire import NONE, batch, record

PARTITIONS, RECORDS = 12, 600_000


def first_checkpoint(c):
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
    c.check(
        "recovery logs no removal for an existing topic",
        not removals,
        otherwise=f"{len(removals)} lines, the first: {removals[:1]}",
    )
    high = sum(part["HighWatermark"] for part in c.client(broker).fetch("t", [(p, 0) for p in range(PARTITIONS)]))
    c.check("nothing acknowledged is lost", high == RECORDS, f"{high} of {RECORDS} records present")


VARIANTS = {"": first_checkpoint}
