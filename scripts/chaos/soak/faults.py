"""The faults and their schedule.

A restart hides a leak. One node, the long-lived node, is therefore only paused and partitioned until `finale`.
"""

import random
import shutil
import signal
from dataclasses import dataclass

from network import CLIENTS, MIRROR, NODES


@dataclass
class Fault:
    kind: str
    description: str
    start_s: float
    # The time at which the cluster was healthy again.
    end_s: float = float("inf")


def both_ways(host, others):
    return [link for other in others for link in ((host, other), (other, host))]


def peers(node):
    return [it for it in NODES if it != node]


class Faults:
    """Injects one fault at a time. The random choices depend only on the seed, never on the state of the cluster."""

    def __init__(self, cluster, streams, monitor, options):
        self.cluster = cluster
        self.streams = streams
        self.monitor = monitor
        self.options = options
        self.rng = random.Random(options.seed)
        self.restartable = peers(options.long_lived)

    def run(self, after_recovery):
        """Injects all faults in a random order, again and again, until the time is up."""
        faults = [self.kill_node, self.kill_majority, self.pause_node, self.isolate_node, self.cut_from_peers]
        faults += [self.cut_one_way, self.rolling_restart, self.rebalance]
        faults += [self.kill_store, self.kill_mirror, self.kill_streams]
        while True:
            for fault in self.rng.sample(faults, len(faults)):
                self.monitor.sleep(self.options.gap_s)
                if self.monitor.now() >= self.options.seconds:
                    return
                fault()
                self.recover()
                after_recovery()

    def finale(self):
        self.kill_nodes(NODES)
        self.recover()
        self.rolling_restart(NODES)
        self.recover()

    def begin(self, kind, description):
        self.monitor.results.faults.append(Fault(kind, description, self.monitor.now()))
        self.monitor.say(description)

    def hold(self):
        """Lets a fault last. Half of the durations are near the broker's session and replica lag timeouts."""
        self.monitor.sleep(self.rng.uniform(*self.rng.choice([(1, 6), (6, 20)])))

    def recover(self):
        self.cluster.wait_until_healthy()
        self.monitor.results.faults[-1].end_s = self.monitor.now()

    def kill(self, *processes):
        for process in processes:
            process.crash()
        self.hold()
        for process in processes:
            process.start()

    def kill_nodes(self, nodes):
        self.begin("kill", "kill " + " and ".join(f"node {it}" for it in nodes))
        self.kill(*(self.cluster.nodes[it] for it in nodes))

    def kill_node(self):
        self.kill_nodes([self.rng.choice(self.restartable)])

    def kill_majority(self):
        self.kill_nodes(self.restartable)

    def kill_store(self):
        self.begin("other kill", "kill the S3 server")
        self.kill(self.cluster.store)

    def kill_mirror(self):
        self.begin("other kill", "kill the mirror")
        self.kill(self.cluster.nodes[MIRROR])

    def kill_streams(self):
        self.begin("other kill", "kill the Streams application and delete its state")
        self.streams.crash()
        shutil.rmtree(self.cluster.data("streams"))
        self.streams.start()

    def pause_node(self):
        node = self.rng.choice(NODES)
        self.begin("pause", f"pause node {node}")
        self.cluster.nodes[node].process.send_signal(signal.SIGSTOP)
        self.hold()
        self.cluster.nodes[node].process.send_signal(signal.SIGCONT)

    def partition(self, description, links):
        self.begin("network partition", description)
        with self.cluster.network.dropping(links):
            self.hold()

    def isolate_node(self):
        node = self.rng.choice(NODES)
        self.partition(f"cut node {node} off from all hosts", both_ways(node, [*peers(node), MIRROR, CLIENTS]))

    def cut_from_peers(self):
        node = self.rng.choice(NODES)
        self.partition(f"cut node {node} off from the other nodes", both_ways(node, peers(node)))

    def cut_one_way(self):
        sender, receiver = self.rng.sample(NODES, 2)
        self.partition(f"drop the packets from node {sender} to node {receiver}", [(sender, receiver)])

    def rolling_restart(self, nodes=None):
        nodes = nodes or self.restartable
        self.begin("rolling restart", "restart " + ", then ".join(f"node {it}" for it in nodes))
        for node in nodes:
            self.cluster.run(f"node drain {node} --yes")
            self.cluster.wait_for_success(f"node ok-to-stop {node}")
            self.cluster.nodes[node].shut_down()
            self.cluster.nodes[node].start()
            self.cluster.wait_until_healthy()
            self.cluster.run(f"node undrain {node}")

    def rebalance(self):
        """With a replica on every node, no replica could move. Two topics therefore have two replicas for a while."""
        topics = ["events", self.rng.choice(["table", "jobs", "counts"])]
        self.begin("rebalance", f"rebalance with two replicas of {' and '.join(topics)}, then with three")
        for replicas in (2, 3):
            for topic in topics:
                self.cluster.run(f"topic alter {topic} --replicas {replicas} --yes")
            self.cluster.run("cluster rebalance --yes")
