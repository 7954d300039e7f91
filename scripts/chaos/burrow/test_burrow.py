"""Debian's Burrow, a lag monitor, follows __consumer_offsets on three nodes while a group commits offsets.

Burrow is paused for a quarter of the commits, and the group's coordinator is killed halfway. Burrow must stay alive,
and its HTTP API must report the last commit for every partition. --count is the number of commits. With the broker's
setting internal.topic.min.retention.ms=0, Burrow would fetch offsets that are already deleted.

Commit number n sets the offset of partition p to n * PARTITIONS + p, so an offset names its commit and partition.
"""

import contextlib
import json
import signal
import socket
import urllib.request

import pytest
import tools
from brokers import Broker, Cluster, controller_list, free_port, wait_until
from chaos.burrow import proxy
from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from kafka_server import java

pytestmark = pytest.mark.nightly

TOPIC = "events"
GROUP = "readers"
PARTITIONS = 200
TIMEOUT_S = 120
PROXY_HOST = "127.0.0.2"
ZOOKEEPER_JAR = "/usr/share/java/zookeeper.jar"


def offsets_of(commit):
    return [commit * PARTITIONS + partition for partition in range(PARTITIONS)]


class Burrow(Broker):
    """A Burrow process that follows the cluster."""

    def __init__(self, work, zookeeper_port, bootstrap):
        port = free_port()
        self.url = f"http://127.0.0.1:{port}/v3/kafka/local"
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
        super().__init__(["Burrow", "-config-dir", work], work / "burrow.log")

    def offsets(self):
        """Returns the group's latest offset in each partition, or an empty list if Burrow cannot report the group."""
        try:
            with urllib.request.urlopen(f"{self.url}/consumer/{GROUP}", timeout=10) as response:
                partitions = json.load(response)["topics"].get(TOPIC, [])
        except OSError:
            return []
        return [((partition["offsets"] or [None])[-1] or {}).get("offset") for partition in partitions]

    def await_commit(self, commit, before_each_try=lambda: None):
        def is_reported():
            before_each_try()
            assert self.offsets() == offsets_of(commit)
            return True

        wait_until(f"commit {commit} in Burrow", lambda: self.ended() or is_reported(), TIMEOUT_S, 0.5, AssertionError)
        self.check_running()


def retry(operation):
    """Calls the operation until it returns a true value, as a client must while the coordinator moves."""
    return wait_until("an answer of the coordinator", operation, TIMEOUT_S, ignoring=KafkaException)


def commit_offsets(consumer, commit):
    offsets = [TopicPartition(TOPIC, partition, offset) for partition, offset in enumerate(offsets_of(commit))]
    retry(lambda: not any(it.error for it in consumer.commit(offsets=offsets, asynchronous=False)))


@pytest.fixture
def zookeeper_port(tmp_path, cleanup):
    """Burrow 1.2 does not start without ZooKeeper, in which it keeps a lock for its notifiers."""
    tools.debian("Burrow:burrow", "java:default-jre-headless", f"{ZOOKEEPER_JAR}:libzookeeper-java")
    port = free_port()
    config = tmp_path / "zoo.cfg"
    config.write_text(f"dataDir={tmp_path}/zookeeper\nclientPortAddress=127.0.0.1\nclientPort={port}\n")
    command = [*java(ZOOKEEPER_JAR), "-Dzookeeper.admin.enableServer=false"]
    command += ["org.apache.zookeeper.server.ZooKeeperServerMain", config]
    zookeeper = cleanup.enter_context(Broker(command, tmp_path / "zookeeper.log"))

    # ZooKeeper listens before it serves, and Burrow exits if its first connection is closed.
    def is_serving():
        with socket.create_connection(("127.0.0.1", port), 10) as connection, connection.makefile() as answer:
            connection.sendall(b"srvr")
            return "Mode: standalone" in answer.read()

    zookeeper.wait_until("the start of ZooKeeper", is_serving, interval_s=0.2, ignoring=OSError)
    return port


@pytest.fixture
def cluster(corelog, tmp_path, cleanup):
    """Three nodes, each of which advertises the address of its proxy."""
    ports = {node: free_port() for node in range(3)}
    links = {node: f"127.0.0.1:{free_port()}" for node in ports}
    cluster = cleanup.enter_context(Cluster(corelog, {node: f"{PROXY_HOST}:{port}" for node, port in ports.items()}))
    for node, port in ports.items():
        proxy.start((PROXY_HOST, port), ("127.0.0.1", port))
        flags = f"""--node-id {node} --controllers {controller_list(links)} --cluster-listen {links[node]}
            --listen 127.0.0.1:{port} --advertise {cluster.addresses[node]} --http off
            --memory 512MiB --journal 64MiB --network-cores none"""
        command = [corelog, *flags.split(), "--data-dir", tmp_path / f"data-{node}"]
        cluster.start(node, Broker(command, tmp_path / f"node-{node}.log"))
    for broker in cluster.nodes.values():
        broker.wait_until_started()
    return cluster


def test_burrow_reports_the_last_commit(zookeeper_port, cluster, count, tmp_path, cleanup):
    commits = count or 1500
    settings = {"bootstrap.servers": cluster.bootstrap(), "log_level": 0}
    admin = AdminClient(settings)
    admin.create_topics([NewTopic(TOPIC, PARTITIONS, 3)])[TOPIC].result()
    consumer = Consumer({**settings, "group.id": GROUP, "enable.auto.commit": False})
    cleanup.enter_context(contextlib.closing(consumer))

    def coordinator():
        # A new client, because librdkafka caches the coordinator even after that node has failed.
        client = AdminClient(settings)
        return retry(lambda: client.describe_consumer_groups([GROUP])[GROUP].result()).coordinator.id

    # The first commit creates __consumer_offsets, which must exist when Burrow starts.
    commit_offsets(consumer, 0)
    burrow = cleanup.enter_context(Burrow(tmp_path, zookeeper_port, cluster.bootstrap()))
    # Burrow ignores the commits for a topic until it has fetched the topic's end offsets.
    burrow.await_commit(0, before_each_try=lambda: commit_offsets(consumer, 0))
    for commit in range(1, commits + 1):
        # The pause leaves Burrow several snapshots behind the coordinator, whatever the speed of the machine.
        if commit == commits // 8:
            burrow.process.send_signal(signal.SIGSTOP)
        if commit == commits * 3 // 8:
            burrow.process.send_signal(signal.SIGCONT)
        if commit == commits // 2:
            cluster.kill(coordinator())
        commit_offsets(consumer, commit)
        burrow.check_running()
    burrow.await_commit(commits)
    assert coordinator() in cluster.running()
