"""The client steps of bad-disk.sh. STATE is a file that lists the acknowledged records.

full_disk.py PORT STATE fill       produce until the disk is full, then verify
full_disk.py PORT STATE kill PID   fill the disk and kill the broker with many records in flight
full_disk.py PORT STATE verify     read all acknowledged records and commit a group offset
full_disk.py PORT STATE deletion   free space by deleting a topic, and wait until records are accepted
full_disk.py PORT STATE retention  the same, but free space through retention
"""

import json
import os
import signal
import sys
import time
import zlib
from pathlib import Path

from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, ResourceType

address = {"bootstrap.servers": f"127.0.0.1:{sys.argv[1]}"}
state = Path(sys.argv[2])
# The checksum of each value, by topic and offset.
acknowledged = json.loads(state.read_text()) if state.exists() else {}
admin = AdminClient(address)
TIMEOUT = 120


def produce(topic, value, max_wait_ms):
    """Produces one record. Returns the error if it was not acknowledged."""
    done = []
    producer = Producer({**address, "acks": "all", "linger.ms": 0, "message.timeout.ms": max_wait_ms})
    producer.produce(topic, value, on_delivery=lambda error, message: done.append((error, message)))
    producer.flush(max_wait_ms / 1000 + 30)
    error, message = done[0]
    if error is None:
        acknowledged.setdefault(topic, {})[str(message.offset())] = zlib.crc32(value)
    return error


def make_topics():
    there = admin.list_topics(timeout=30).topics
    configs = {"filler": {"segment.bytes": "16777216"}, "kept": {}}
    wanted = [NewTopic(name, 1, 1, config=configs[name]) for name in configs if name not in there]
    for future in admin.create_topics(wanted).values() if wanted else []:
        future.result(30)


def verify():
    """Checks that every acknowledged record is readable and that a group can commit."""
    for topic, known in acknowledged.items():
        consumer = Consumer({**address, "group.id": "readers", "enable.auto.commit": False})
        start, end = consumer.get_watermark_offsets(TopicPartition(topic, 0), 30)
        consumer.assign([TopicPartition(topic, 0, start)])
        found = {}
        while len(found) < end - start:
            message = consumer.poll(30)
            assert message is not None and message.error() is None, message and message.error()
            found[str(message.offset())] = zlib.crc32(message.value())
        lost = [offset for offset, value in known.items() if found.get(offset) != value]
        assert not lost, f"{topic}: {len(lost)} of {len(known)} acknowledged records are lost"
        position = TopicPartition(topic, 0, end)
        consumer.commit(offsets=[position], asynchronous=False)
        assert consumer.committed([position], 30)[0].offset == end, "the group's offset was not committed"
        consumer.close()
    print("all acknowledged records are present, and a group can commit")


def begin():
    make_topics()
    assert produce("kept", os.urandom(100), 30_000) is None
    verify()


def kill():
    """Kills the broker once it has accepted nothing for three seconds, while the producer is still sending."""
    begin()
    producer = Producer({**address, "enable.idempotence": True, "linger.ms": 0, "log_level": 0})
    known, last = acknowledged.setdefault("filler", {}), time.monotonic() + TIMEOUT

    def note(error, message):
        nonlocal last
        if error is None:
            known[str(message.offset())], last = zlib.crc32(message.value()), time.monotonic()

    while time.monotonic() < last + 3:
        while len(producer) < 50:
            producer.produce("filler", os.urandom(100_000), on_delivery=note)
        producer.poll(0.05)
        assert len(known) < 9000, "the disk did not fill up"
    os.kill(int(sys.argv[4]), signal.SIGKILL)
    assert known, "no record was acknowledged"
    print(f"killed after {len(known)} records of 100 kB, with {len(producer)} in flight")


def fill():
    begin()
    written, error = 0, None
    while error is None:
        error = produce("filler", os.urandom(900_000), 5_000)
        written += 1
        assert written < 1000, "the disk did not fill up"
    print(f"rejected after {written} records of 900 kB: {error.str()}")


def resume():
    end = time.monotonic() + TIMEOUT
    while produce("kept", os.urandom(100), 5_000) is not None:
        assert time.monotonic() < end, "the broker still rejects records after space was freed"
    print("records are accepted again after space was freed")


def deletion():
    admin.delete_topics(["filler"])["filler"].result(30)
    del acknowledged["filler"]
    resume()
    verify()


def retention():
    short = ConfigEntry("retention.bytes", "20000000", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource(ResourceType.TOPIC, "filler", incremental_configs=[short])
    admin.incremental_alter_configs([resource])[resource].result(30)
    resume()
    deletion()


def main():
    steps = {
        "fill": lambda: (fill(), verify()),
        "kill": kill,
        "verify": verify,
        "deletion": deletion,
        "retention": retention,
    }
    steps[sys.argv[3]]()
    state.write_text(json.dumps(acknowledged))


main()
