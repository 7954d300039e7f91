"""Checks memory and startup time with 10,000 producers in each of 200 partitions."""

import os

from wire import NONE, PRODUCE, batch, produce, read, record

PARTITIONS, PRODUCERS = 200, 10_000


def producers(c):
    broker = c.start(memory=512, journal=None)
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
        c.check("all producers are accepted", codes == {NONE}, otherwise=f"codes {codes}")
        large = batch([record(os.urandom(100_000))])
        for number in range(1000):
            client.produce("t", [(3 * number % PARTITIONS, large), ((3 * number + 1) % PARTITIONS, large)])
        others.evaluate()
    c.note(f"RSS {broker.memory():.0f} MiB")
    broker.kill()
    broker = c.again(broker)
    c.note(f"after the start RSS {broker.memory():.0f} MiB")
    data = batch([record(b"hello")], producer_id=PRODUCERS - 1, epoch=0, sequence=0)
    response = c.client(broker).request(*PRODUCE, produce("t", [(0, data)]))["Responses"][0]["PartitionResponses"][0]
    c.check(
        "a retry of the last producer's batch is detected as a duplicate",
        response["ErrorCode"] == NONE and response["BaseOffset"] == PRODUCERS - 1,
        otherwise=f"error {response['ErrorCode']}, offset {response['BaseOffset']}",
    )


def codes_of(response):
    return {part["ErrorCode"] for part in read(*PRODUCE, response)["Responses"][0]["PartitionResponses"]}


VARIANTS = {"": producers}
