"""Checks memory and startup time with 10,000 producers in each of 200 partitions.

Their state does not fit. By default, the broker keeps the first producers and refuses the others. If producers may
expire at once, it accepts all and keeps the last.
"""

import os

import pytest
from chaos.faults.case import fault_case
from wire import NONE, PRODUCE, batch, produce, read, record

pytestmark = pytest.mark.nightly

PARTITIONS, PRODUCERS = 200, 10_000
NOT_ENOUGH_REPLICAS = 19


@pytest.mark.parametrize(
    ("settings", "expected_codes", "kept_producer"),
    [
        pytest.param([], {NONE, NOT_ENOUGH_REPLICAS}, 0, id="refused"),
        pytest.param(["producer.id.expiration.min.ms=1"], {NONE}, PRODUCERS - 1, id="expired"),
    ],
)
@fault_case
def test_producers(c, settings, expected_codes, kept_producer):
    broker = c.start(memory=512, journal=None, settings=settings)
    client = c.client(broker, timeout=120)
    client.create("t", PARTITIONS)
    codes = set()
    with c.others(broker) as others:
        for producer in range(PRODUCERS):
            data = batch([record(b"hello")], producer_id=producer, epoch=0, sequence=0)
            client.send(*PRODUCE, produce("t", [(partition, data) for partition in range(PARTITIONS)]))
            response = client.receive()
            if producer % 100 == 0:
                codes |= codes_of(response)
        assert codes == expected_codes, f"the error codes are {expected_codes}: codes {codes}"
        large = batch([record(os.urandom(100_000))])
        for number in range(1000):
            client.produce("t", [(3 * number % PARTITIONS, large), ((3 * number + 1) % PARTITIONS, large)])
        others.evaluate()
    print(f"RSS {broker.memory():.0f} MiB")
    broker.kill()
    broker = c.again(broker)
    print(f"after the start RSS {broker.memory():.0f} MiB")
    data = batch([record(b"hello")], producer_id=kept_producer, epoch=0, sequence=0)
    response = c.client(broker).request(*PRODUCE, produce("t", [(0, data)]))["Responses"][0]["PartitionResponses"][0]
    assert response["ErrorCode"] == NONE and response["BaseOffset"] == kept_producer, (
        f"a retry of a kept producer's batch is detected as a duplicate: {response}"
    )


def codes_of(response):
    return {part["ErrorCode"] for part in read(*PRODUCE, response)["Responses"][0]["PartitionResponses"]}
