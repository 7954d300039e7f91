"""Runs one rolling procedure under load. rolling.sh describes the procedures and sets the environment."""

import json
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic

CLUSTER = Path(__file__).resolve().parents[1] / "cluster.sh"
NEW, OLD = os.environ["BROKER"], os.environ["OLD"]
NODES = (0, 1, 2)
TOPIC, PARTITIONS = "rolling", 12
RECORDS_PER_SECOND, RECORD_BYTES = 2000, 500
CLIENT_LOG_LEVEL = 2  # Critical. The clients log every lost connection as an error.


def cluster(*words, **environment):
    """Runs cluster.sh and returns its output."""
    command = [CLUSTER, *map(str, words)]
    return subprocess.run(command, env=os.environ | environment, check=True, stdout=subprocess.PIPE, text=True).stdout


def corelog(*words):
    command = [NEW, "cluster", *words, "-b", cluster("bootstrap").strip()]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def require(condition, message):
    if not condition:
        sys.exit(f"FAILED: {message}")


class Load:
    """An idempotent acks=all producer and a consumer group, with default timeouts. Each partition counts from 0."""

    def __init__(self):
        self.config = {"bootstrap.servers": cluster("bootstrap").strip(), "log_level": CLIENT_LOG_LEVEL}
        admin = AdminClient(self.config)
        admin.create_topics([NewTopic(TOPIC, PARTITIONS, 3)])[TOPIC].result()
        self.sent, self.consumed = [0] * PARTITIONS, [0] * PARTITIONS
        self.errors, self.max_latency = [], 0.0
        self.stop_producing, self.stop_consuming = threading.Event(), threading.Event()
        self.threads = [threading.Thread(target=self.guard, args=[it], daemon=True) for it in (self.produce, self.consume)]
        for thread in self.threads:
            thread.start()

    def guard(self, client):
        try:
            client()
        except Exception as error:  # Any exception is an error that the application would see.
            self.errors.append(f"{client.__name__}: {error}")

    def on_delivery(self, error, message):
        if error:
            self.errors.append(f"produce: {error}")
        else:
            self.max_latency = max(self.max_latency, message.latency())

    def produce(self):
        producer = Producer(self.config | {"enable.idempotence": True, "acks": "all"})
        while not self.stop_producing.wait(PARTITIONS / RECORDS_PER_SECOND):
            for partition in range(PARTITIONS):
                value = str(self.sent[partition]).ljust(RECORD_BYTES)
                producer.produce(TOPIC, value, partition=partition, on_delivery=self.on_delivery)
                self.sent[partition] += 1
            producer.poll(0)
        if producer.flush(120):
            self.errors.append("produce: records were still unacknowledged after two minutes")

    def read(self, group, counts, is_done):
        """Reads the topic as a member of `group`. Record n of a partition must have the offset n."""
        consumer = Consumer(self.config | {"group.id": group, "auto.offset.reset": "earliest"})
        consumer.subscribe([TOPIC])
        while not is_done():
            for message in consumer.consume(1000, 0.1):
                if message.error():
                    self.errors.append(f"{group}: {message.error()}")
                    continue
                partition, number = message.partition(), int(message.value())
                # After a rebalance, a group may repeat the records since its last commit.
                if number != message.offset() or number > counts[partition]:
                    self.errors.append(f"{group}: {TOPIC}-{partition} has record {number} at offset {message.offset()}")
                counts[partition] = max(counts[partition], number + 1)
        consumer.close()

    def consume(self):
        self.read("live", self.consumed, self.stop_consuming.is_set)

    def finish(self):
        """Stops the load, and reads the whole topic again."""
        self.stop_producing.set()
        self.threads[0].join()
        again, deadline = [0] * PARTITIONS, time.monotonic() + 180
        self.read("final", again, lambda: again == self.consumed == self.sent or time.monotonic() > deadline)
        self.stop_consuming.set()
        self.threads[1].join()
        require(not self.errors, f"{len(self.errors)} client errors, first: {self.errors[:3]}")
        require(again == self.consumed == self.sent, f"sent {self.sent}, consumed {self.consumed}, stored {again}")
        require(sum(self.sent) > RECORDS_PER_SECOND, "the producer made no progress")
        print(f"  {sum(self.sent)} records, no error, none lost; the slowest acknowledgement took {self.max_latency:.1f} s")


def wait_until_healthy():
    """Waits for `cluster status`, for builds that do not have the in-sync probe."""
    deadline = time.monotonic() + 180
    while (status := corelog("status")).returncode != 0:
        require(time.monotonic() < deadline, f"the cluster did not become healthy:\n{status.stdout}{status.stderr}")
        time.sleep(0.5)


def roll(node, binary=NEW, empty_disk=False):
    """Restarts one node, leaving it down long enough to fall behind."""
    cluster("stop", node)
    time.sleep(2)
    cluster("binary", node, binary)
    if empty_disk:
        cluster("empty", node)
    began = time.monotonic()
    cluster("launch", node)
    cluster("in-sync", node)
    if binary != NEW:
        wait_until_healthy()
    build = "new" if binary == NEW else "old"
    print(f"  node {node} is in sync after {time.monotonic() - began:.1f} s ({build} build)", flush=True)


def restart():
    cluster("start", 3)
    load = Load()
    for node in NODES:
        roll(node)
    load.finish()


def replace_disks():
    cluster("start", 3, CLUSTER_SET="controller.auto.replace.disk=true")
    load = Load()
    time.sleep(10)
    for node in NODES:
        roll(node, empty_disk=True)
    load.finish()
    wait_until_healthy()


def finalized_version():
    return json.loads(corelog("status", "--json").stdout)["version"]


def upgrade():
    cluster("start", 3, BROKER=OLD)
    load = Load()
    roll(0)
    roll(1)
    before = finalized_version()
    if command := os.environ.get("MIXED_TEST"):
        require(subprocess.run(command, shell=True, check=False).returncode == 0, "MIXED_TEST failed")
        wait_until_healthy()
    early = corelog("upgrade")
    has_new_level = early.returncode != 0
    require("node 2 supports" in early.stderr if has_new_level else "already" in early.stdout, f"unexpected: {early}")
    roll(1, OLD)
    roll(1)
    roll(2)
    require(finalized_version() == before, "the version changed without `corelog cluster upgrade`")
    result = corelog("upgrade")
    require(result.returncode == 0, result.stderr)
    print(f"  {result.stdout.strip()}")
    if has_new_level:
        cluster("stop", 2)
        cluster("binary", 2, OLD)
        subprocess.run([CLUSTER, "restart", "2"], capture_output=True, check=False)
        last_line = cluster("log", 2, 1).strip()
        require("2" not in cluster("alive").split() and "corelog.version" in last_line, f"old build: {last_line}")
        print(f"  the old build exits: {last_line}")
        roll(2)
    load.finish()


def main():
    procedures = {"restart": restart, "replace-disks": replace_disks, "upgrade": upgrade}
    require(len(sys.argv) == 2 and sys.argv[1] in procedures, f"expected one of: {', '.join(procedures)}")
    print(f"{sys.argv[1]}:", flush=True)
    procedures[sys.argv[1]]()
    print(f"{sys.argv[1]}: passed")


if __name__ == "__main__":
    main()
