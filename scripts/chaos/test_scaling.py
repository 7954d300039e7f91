"""Runs the procedures of server/docs/scaling.md under load.

Grows one node to three and then five, rebalances, decommissions a running node and a dead one, and restarts every node.
"""

import json
import os
import random
import subprocess
import time
import urllib.request

import pytest
from brokers import UNHEALTHY, Broker, Cluster, controller_list, free_port, wait_until
from chaos.checked_load import TOPIC, checked_load
from confluent_kafka import Producer

pytestmark = pytest.mark.ci

TIMEOUT = 120
# A second topic holds most of the bytes, in partitions of 0.5 to 4 MiB.
ARCHIVE, ARCHIVE_PARTITIONS = "archive", 24


def free_addresses():
    return {node: f"127.0.0.1:{free_port()}" for node in range(5)}


def step(text):
    print(time.strftime("%T"), text)


class ScalingCluster(Cluster):
    """Up to five nodes, which join and leave."""

    def __init__(self, binary, directory):
        super().__init__(binary, free_addresses(), timeout=TIMEOUT)
        self.cluster_addresses = free_addresses()
        self.http_addresses = free_addresses()
        self.directory = directory

    def start_ready(self, node, controllers):
        command = [self.binary, "--node-id", str(node), "--data-dir", self.directory / str(node)]
        command += ["--listen", self.addresses[node], "--http", self.http_addresses[node]]
        cpus = sorted(os.sched_getaffinity(0))
        command += ["--cores", str(cpus[node % len(cpus)]), "--memory", "256MiB", "--journal", "32MiB"]
        if controllers:
            command += ["--controllers", controller_list({it: self.cluster_addresses[it] for it in controllers})]
            command += ["--cluster-listen", self.cluster_addresses[node]]
        self.start(node, Broker(command, self.directory / f"{node}.log"))
        wait_until(f"node {node} to be ready", lambda: self.probe(node, "/ready"))

    def probe(self, node, path):
        self.nodes[node].check_running()
        try:
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            return opener.open(f"http://{self.http_addresses[node]}{path}", timeout=5).status == 200
        except OSError:
            return False

    def entry_nodes(self):
        """The tool gets a single address, so it has to find the other nodes by itself."""
        return self.running()[:1]

    def show(self, words, through=None):
        """Runs a command that must succeed, and shows it with its output."""
        step(f"corelog {words}")
        result = self.attempt(words, through)
        print("".join(f"    {line}\n" for line in (result.stdout + result.stderr).splitlines()), end="")
        assert result.returncode == 0, f"the exit status is {result.returncode}"
        return result.stdout

    def query(self, words):
        return json.loads(self.run(f"{words} --json", statuses=(0, UNHEALTHY)))

    def wait_until_healthy(self):
        def healthy_status():
            status = self.query("cluster status")
            return status["healthy"] and [it["id"] for it in status["nodes"]] == self.running() and status

        return wait_until("a healthy cluster of the running nodes", healthy_status)

    def voters(self):
        return [it["id"] for it in self.query("cluster status")["nodes"] if "controller" in it["roles"]]


def fill_archive(cluster):
    cluster.show(f"topic create {ARCHIVE} --partitions {ARCHIVE_PARTITIONS}")
    producer = Producer({"bootstrap.servers": cluster.addresses[0], "enable.idempotence": True})
    sizes = random.Random(1)
    for partition in range(ARCHIVE_PARTITIONS):
        for _ in range(sizes.randint(8, 64)):
            producer.produce(ARCHIVE, os.urandom(64 << 10), partition=partition)
    assert producer.flush(TIMEOUT) == 0, "the archive was not written"


def grow_to_three(cluster):
    step("restart node 0 as a cluster of one, and start nodes 1 and 2")
    cluster.stop(0, TIMEOUT)
    for node in (0, 1, 2):
        cluster.start_ready(node, controllers=[0])
    for node in (1, 2):
        cluster.show(f"cluster add-controller {node}")
    for topic in (TOPIC, ARCHIVE):
        cluster.show(f"topic alter {topic} --replicas 3 --yes")
    cluster.show("cluster rebalance --yes")
    is_replicated = lambda status: all(it["replicas"] == status["partitions"] for it in status["nodes"])
    wait_until("the internal topics to gain their replicas", lambda: is_replicated(cluster.wait_until_healthy()))


def add_node(cluster, node, rebalance):
    """Starts a node and calls `rebalance`. The load must become even, with little more copying than necessary."""
    step(f"start node {node}")
    cluster.start_ready(node, controllers=[0, 1, 2])
    is_reported = lambda: "corelog cluster rebalance" in cluster.attempt("cluster status").stdout
    wait_until("the advice to rebalance", is_reported)
    cluster.show("cluster status")
    before = placement(cluster)
    rebalance(cluster)
    cluster.wait_until_healthy()
    after = placement(cluster)
    sizes = {name: it["size_bytes"] for name, it in after.items()}

    nodes = cluster.running()
    held = lambda replicas: [sum(sizes[it] for it in sizes if id in replicas[it]["replicas"]) for id in nodes]
    leaders = [sum(it["leader"] == id for it in after.values()) for id in nodes]
    deviation = lambda values: max(abs(it * len(values) / sum(values) - 1) for it in values)
    moved = sum(sizes[it] * len(set(after[it]["replicas"]) - set(before[it]["replicas"])) for it in sizes)
    minimum = sum(max(0, sum(held(before)) / len(nodes) - it) for it in held(before))
    result = f"bytes within {deviation(held(after)):.1%} of the mean, leaders within {deviation(leaders):.1%}"
    result += f", {moved / minimum:.2f} times the minimum moved"
    step(result)
    assert max(deviation(held(after)), deviation(leaders)) <= 0.15 and moved <= 1.3 * minimum, result
    assert cluster.query("cluster rebalance --dry-run")["plan"]["move_count"] == 0, "a second rebalance has moves"


def placement(cluster):
    """Returns the replicas, the leader and the size of each partition."""
    topics = [cluster.query(f"topic describe {name}") for name in (TOPIC, ARCHIVE, "__consumer_offsets")]
    return {(topic["name"], it["partition"]): it for topic in topics for it in topic["partitions"]}


def rebalance(cluster):
    cluster.show("cluster rebalance --yes")


def rebalance_with_killed_tool(cluster):
    step("corelog cluster rebalance --yes --throttle 1MiB/s, killed midway")
    tool = subprocess.Popen(cluster.command("cluster rebalance --yes --throttle 1MiB/s"), stdout=subprocess.DEVNULL)
    newest = lambda: cluster.query("cluster moves")["operations"][0]
    try:
        wait_until("the first bytes", lambda: (it := newest())["state"] == "running" and it["bytes_done"] > 0)
    finally:
        tool.kill()
        tool.wait()
    assert "running" in cluster.show("cluster moves"), "the rebalance has ended with the tool"
    cluster.show(f"cluster moves {newest()['id']} --throttle 100MiB/s --wait")


def decommission_running(cluster):
    """Removes the active controller, which is also the only node that the tool is given."""
    node = cluster.query("cluster status")["controller"]
    cluster.show(f"node decommission {node} --yes", through=[node])
    step(f"node {node} exits with status {cluster.nodes[node].process.wait(TIMEOUT)}")
    cluster.stopped.add(node)
    cluster.wait_until_healthy()


def decommission_dead(cluster):
    node = cluster.voters()[0]
    step(f"kill node {node}")
    cluster.kill(node)
    is_down = lambda it: it["id"] == node and it["state"] == "down"
    wait_until("the node to be down", lambda: any(map(is_down, cluster.query("cluster status")["nodes"])))
    cluster.show(f"node decommission {node} --yes")
    status = cluster.wait_until_healthy()
    assert all(it["replicas"] == status["partitions"] for it in status["nodes"]), f"not three replicas: {status}"
    assert cluster.voters() == cluster.running(), "the votes have not moved to the remaining nodes"


def restart_each(cluster):
    nodes = cluster.running()
    leads = lambda node: next(it["leads"] for it in cluster.query("cluster status")["nodes"] if it["id"] == node)
    for node in nodes:
        cluster.show(f"node drain {node} --yes")
        wait_until(
            f"node {node} to be safe to stop", lambda: cluster.attempt(f"node ok-to-stop {node}").returncode == 0
        )
        wait_until("the drained node to lead nothing", lambda: leads(node) == 0)
        step(f"restart node {node}")
        cluster.stop(node, TIMEOUT)
        cluster.start_ready(node, controllers=nodes)
        wait_until(f"node {node} to be in sync", lambda: cluster.probe(node, "/ready?in-sync=1"))
        assert leads(node) == 0, "the drain has not survived the restart"
        cluster.show(f"node undrain {node}")
        wait_until("the leaders to return", lambda: leads(node) > 0)


def test_scaling(corelog, tmp_path, cleanup):
    cluster = cleanup.enter_context(ScalingCluster(corelog, tmp_path))
    cluster.start_ready(0, controllers=[])
    fill_archive(cluster)
    with checked_load(cluster.bootstrap(range(5)), replicas=1):
        grow_to_three(cluster)
        add_node(cluster, 3, rebalance)
        add_node(cluster, 4, rebalance_with_killed_tool)
        decommission_running(cluster)
        decommission_dead(cluster)
        restart_each(cluster)
    cluster.wait_until_healthy()
    cluster.show("cluster status")
