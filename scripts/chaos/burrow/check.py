"""The workload and the checks of burrow.sh, which starts the cluster and ZooKeeper.

Usage: check.py WORK_DIR HTTP_PORT ZOOKEEPER_PORT OFFSETS

Commit number n sets the offset of partition p to n * PARTITIONS + p, so an offset names its commit and partition.
"""
import json
import os
import pathlib
import signal
import subprocess
import sys
import time
import urllib.request

import proxy
from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

TOPIC = "events"
GROUP = "readers"
PARTITIONS = 200
TIMEOUT_SECONDS = 120


def cluster(*arguments):
    script = pathlib.Path(__file__).parents[2] / "cluster.sh"
    return subprocess.run([script, *map(str, arguments)], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def offsets_of(commit):
    return [commit * PARTITIONS + partition for partition in range(PARTITIONS)]


class Burrow:
    """A Burrow process that follows the cluster."""

    def __init__(self, work, port, zookeeper_port, bootstrap):
        self.url = f"http://127.0.0.1:{port}/v3/kafka/local"
        self.log = work / "burrow.log"
        servers = json.dumps(bootstrap.split(","))
        (work / "burrow.toml").write_text(f"""
            [general]
            pidfile = "{work}/burrow.pid"
            [zookeeper]
            servers = ["127.0.0.1:{zookeeper_port}"]
            [httpserver.default]
            address = "127.0.0.1:{port}"
            [client-profile.default]
            kafka-version = "2.0.0"
            [cluster.local]
            class-name = "kafka"
            client-profile = "default"
            servers = {servers}
            offset-refresh = 1
            [consumer.local]
            class-name = "kafka"
            client-profile = "default"
            cluster = "local"
            servers = {servers}
            """)
        with self.log.open("w") as log:
            self.process = subprocess.Popen(["Burrow", "-config-dir", work], stdout=log, stderr=log)

    def check_alive(self):
        if self.process.poll() is not None:
            panics = [line for line in self.log.read_text().splitlines() if line.startswith("panic")]
            sys.exit(f"FAIL  Burrow exited with status {self.process.returncode}: {' '.join(panics)}")

    def offsets(self):
        """Returns the group's latest offset in each partition, or an empty list if Burrow cannot report the group."""
        try:
            with urllib.request.urlopen(f"{self.url}/consumer/{GROUP}", timeout=10) as response:
                partitions = json.load(response)["topics"].get(TOPIC, [])
        except OSError:
            return []
        return [((partition["offsets"] or [None])[-1] or {}).get("offset") for partition in partitions]

    def await_commit(self, commit, before_each_try=lambda: None):
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while (found := self.offsets()) != offsets_of(commit):
            self.check_alive()
            if time.monotonic() > deadline:
                sys.exit(f"FAIL  Burrow reports {found}; expected consecutive offsets from {offsets_of(commit)[0]}")
            before_each_try()
            time.sleep(0.5)
        self.check_alive()


def retry(operation):
    """Calls the operation until it succeeds, as a client must while the coordinator moves."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            return operation()
        except KafkaException:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def commit_offsets(consumer, commit):
    offsets = [TopicPartition(TOPIC, partition, offset) for partition, offset in enumerate(offsets_of(commit))]

    def attempt():
        for result in consumer.commit(offsets=offsets, asynchronous=False):
            if result.error:
                raise KafkaException(result.error)

    retry(attempt)


def start_proxies():
    """Starts a proxy at the advertised address of each node, and returns these addresses as bootstrap servers."""
    advertised_host = os.environ["CLUSTER_HOST"]
    addresses = []
    for address in cluster("bootstrap").split(","):
        host, port = address.split(":")
        proxy.start((advertised_host, int(port)), (host, int(port)))
        addresses.append(f"{advertised_host}:{port}")
    return ",".join(addresses)


def main():
    work, port, zookeeper_port = pathlib.Path(sys.argv[1]), sys.argv[2], sys.argv[3]
    commits = int(sys.argv[4]) // PARTITIONS
    bootstrap = start_proxies()
    settings = {"bootstrap.servers": bootstrap, "log_level": 0}
    admin = AdminClient(settings)
    admin.create_topics([NewTopic(TOPIC, PARTITIONS, 3)])[TOPIC].result()
    consumer = Consumer({**settings, "group.id": GROUP, "enable.auto.commit": False})

    def coordinator():
        # A new client, because librdkafka caches the coordinator even after that node has failed.
        client = AdminClient(settings)
        return retry(lambda: client.describe_consumer_groups([GROUP])[GROUP].result().coordinator.id)

    # The first commit creates __consumer_offsets, which must exist when Burrow starts.
    commit_offsets(consumer, 0)
    burrow = Burrow(work, port, zookeeper_port, bootstrap)
    try:
        # Burrow ignores the commits for a topic until it has fetched the topic's end offsets.
        burrow.await_commit(0, before_each_try=lambda: commit_offsets(consumer, 0))
        for commit in range(1, commits + 1):
            # The pause leaves Burrow several snapshots behind the coordinator, whatever the speed of the machine.
            if commit == commits // 8:
                burrow.process.send_signal(signal.SIGSTOP)
            if commit == commits * 3 // 8:
                burrow.process.send_signal(signal.SIGCONT)
            if commit == commits // 2:
                killed = coordinator()
                cluster("kill", killed)
            commit_offsets(consumer, commit)
            burrow.check_alive()
        burrow.await_commit(commits)
        print(f"pass  Burrow reports the last of {commits * PARTITIONS} offsets in all {PARTITIONS} partitions; "
              f"the coordinator moved from node {killed} to node {coordinator()}")
    finally:
        burrow.process.kill()
        burrow.process.wait()
        consumer.close()


if __name__ == "__main__":
    main()
