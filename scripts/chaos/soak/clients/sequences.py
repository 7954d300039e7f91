"""Idempotent producers, and consumers that read from the log end, from the S3 server and from the mirror."""

import json
import os
import subprocess
import time

from network import MIRROR, bootstrap

from .common import Sequence, counters, run, spawn


def offsets(words, field):
    """Returns {partition: offset} from a `corelog` command. During a fault, partitions can be missing."""
    command = [os.environ["BROKER"], *words.split(), "--json", "-b", bootstrap()]
    result = subprocess.run([*command, "--command-config=tls/client-monitor.properties"], stdout=subprocess.PIPE)
    partitions = json.loads(result.stdout or "{}").get("partitions", [])
    return {it["partition"]: it[field] for it in partitions if it.get(field)}


def read_evicted(events):
    """Verifies each record again once only the store has it."""
    positions = counters("tiering", len(events.sent))
    while not events.is_complete:
        evicted = offsets("remote status", "local_start_offset")
        if ends := {partition: end for partition, end in evicted.items() if end > positions[partition]}:
            events.read_until(positions, ends)
        time.sleep(5)
    events.read(list(positions))


def watch_retention(sequence, starts):
    while not sequence.is_complete:
        for partition, start in offsets(f"topic describe {sequence.topic}", "start_offset").items():
            starts[partition] = start
        time.sleep(10)


def read_idle(idle):
    """Verifies the new records occasionally, and at the end all records since the start of the run."""
    verified = counters("idle-partitions")
    positions = [0] * len(idle.sent)
    while not idle.is_complete:
        time.sleep(10)
        idle.read_until(positions, {it: end for it, end in enumerate(idle.sent) if end > positions[it]})
        verified[0] = sum(positions)
    idle.read([0] * len(idle.sent))


if __name__ == "__main__":
    events = Sequence("events", 4, 2048)
    bulk = Sequence("bulk", 3, 16_384)
    idle = Sequence("idle", 300, 50)
    run(
        spawn(lambda: events.write(150, "lz4", reports_latency=True)),
        spawn(events.read, counters("idempotence", 4)),
        spawn(events.read, counters("mirror", 4), [MIRROR]),
        spawn(read_evicted, events),
        spawn(bulk.write, 40),
        spawn(bulk.read, counters("bulk", 3)),
        spawn(watch_retention, bulk, counters("retention", 3)),
        spawn(watch_retention, events, counters("remote-retention", 4)),
        spawn(idle.write, 1, "gzip"),
        spawn(read_idle, idle),
    )
