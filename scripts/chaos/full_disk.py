"""What bad-disk.sh, which see, does to a broker whose disk runs full.

full_disk.py PORT STATE fill         write until the disk is full, then look
full_disk.py PORT STATE kill PID     the same with many records in flight, and kill the broker under them
full_disk.py PORT STATE look         read all that was acknowledged, and let a group commit
full_disk.py PORT STATE deletion     make room by deleting a topic, and wait until records are taken again
full_disk.py PORT STATE retention    the same by its retention
STATE is the file that keeps what was acknowledged."""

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
PATIENCE = 120


def produce(topic, value, patience_ms):
    """One record; the error if it was not acknowledged."""
    done = []
    producer = Producer({**address, "acks": "all", "linger.ms": 0, "message.timeout.ms": patience_ms})
    producer.produce(topic, value, on_delivery=lambda error, message: done.append((error, message)))
    producer.flush(patience_ms / 1000 + 30)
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


def look():
    """Everything that was acknowledged is there; a group reads and commits."""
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
        assert consumer.committed([position], 30)[0].offset == end, "the group has committed"
        consumer.close()
    print("all acknowledged records are there, and a group commits")


def begin():
    make_topics()
    assert produce("kept", os.urandom(100), 30_000) is None
    look()


def kill():
    """The broker is killed when it has taken nothing for three seconds, while the producer still sends."""
    begin()
    producer = Producer({**address, "enable.idempotence": True, "linger.ms": 0, "log_level": 0})
    known, last = acknowledged.setdefault("filler", {}), time.monotonic() + PATIENCE

    def note(error, message):
        nonlocal last
        if error is None:
            known[str(message.offset())], last = zlib.crc32(message.value()), time.monotonic()

    while time.monotonic() < last + 3:
        while len(producer) < 50:
            producer.produce("filler", os.urandom(100_000), on_delivery=note)
        producer.poll(0.05)
        assert len(known) < 9000, "the disk never runs full"
    os.kill(int(sys.argv[4]), signal.SIGKILL)
    assert known, "something was taken"
    print(f"killed after {len(known)} records of 100 kB, with {len(producer)} in flight")


def fill():
    begin()
    written, error = 0, None
    while error is None:
        error = produce("filler", os.urandom(900_000), 5_000)
        written += 1
        assert written < 1000, "the disk never runs full"
    print(f"refused after {written} records of 900 kB: {error.str()}")


def resume():
    end = time.monotonic() + PATIENCE
    while produce("kept", os.urandom(100), 5_000) is not None:
        assert time.monotonic() < end, "the broker does not take records again"
    print("with room again, records are taken again")


def deletion():
    admin.delete_topics(["filler"])["filler"].result(30)
    del acknowledged["filler"]
    resume()
    look()


def retention():
    short = ConfigEntry("retention.bytes", "20000000", incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource(ResourceType.TOPIC, "filler", incremental_configs=[short])
    admin.incremental_alter_configs([resource])[resource].result(30)
    resume()
    deletion()


def main():
    steps = {"fill": lambda: (fill(), look()), "kill": kill, "look": look, "deletion": deletion, "retention": retention}
    steps[sys.argv[3]]()
    state.write_text(json.dumps(acknowledged))


main()
