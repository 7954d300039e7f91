"""The faults and their schedule.

A restart hides a leak. One node, the long-lived node, is therefore only paused and partitioned until `finale`.
Only a restart shortens the hold time of a degraded node, so the long-lived node gets one such fault in each round.
"""

import contextlib
import itertools
import random
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from brokers import TIMEOUT_S, Failure
from chaos.soak.checks import GRAY_FAULT_S
from chaos.soak.clients.common import TRANSIENT, settings
from chaos.soak.clients.relaxed import CRASHES
from chaos.soak.cluster import Process, SoakCluster
from chaos.soak.monitor import Monitor
from chaos.soak.network import MIRROR, NODES
from chaos.soak.options import Options
from checked_producer import CheckedProducer
from namespaces import CLIENTS, LARGE_PACKETS, RANDOM_15_PERCENT, both_ways
from slow_nodes import DETECTION_S, hold_s, paused, pausing

# The methods of `Faults` that inject a fault.
GRAY = ("slow_flushes", "stall_disk", "pause_repeatedly", "lose_packets", "drop_large_packets", "narrow_uplink")
OUTAGES = ("pause_node", "isolate_node", "cut_from_peers", "cut_one_way")
OTHERS = (
    "kill_node",
    "kill_majority",
    "rolling_restart",
    "rebalance",
    "kill_store",
    "kill_mirror",
    "kill_streams",
    "planned_moves",
)
ALL = (*GRAY, *OUTAGES, *OTHERS)
# A round takes up to 20 minutes. Two rounds have every gray fault, and fit into an hour despite long hold times.
GRAY_FAULTS_PER_ROUND = 3
# With short gaps, only the start of a run has calm samples, with which the gray faults are compared.
MIN_CALM_START_S = 30
# The soak restarts a degraded node instead of waiting for a longer hold time.
MAX_AWAITED_HOLD_S = 60


@dataclass
class Fault:
    kind: str
    description: str
    start_s: float
    # The time at which the cluster was healthy again.
    end_s: float = float("inf")
    # Whether `corelog explain` has missed the node with a gray fault, or has named another node.
    is_misdiagnosed: bool = False


def peers(node: int) -> list[int]:
    return [it for it in NODES if it != node]


class Faults:
    """Injects one fault at a time. The random choices depend only on the seed, never on the state of the cluster."""

    def __init__(self, cluster: SoakCluster, streams: Process, monitor: Monitor, options: Options) -> None:
        self.cluster = cluster
        self.streams = streams
        self.monitor = monitor
        self.options = options
        self.rng = random.Random(options.seed)
        self.restartable = peers(options.long_lived)
        # The nodes that the next pause or network partition may affect.
        self.targets = self.restartable
        self.times_degraded: Counter[int] = Counter()

    def schedule(self) -> Iterator[tuple[str, list[int]]]:
        """Yields the name of each fault and its possible targets: all faults in a random order, again and again."""
        gray_in_turn = itertools.cycle(self.rng.sample(GRAY, len(GRAY)))
        while True:
            of_long_lived = self.rng.choice(OUTAGES)
            of_round = [*OUTAGES, *OTHERS, *itertools.islice(gray_in_turn, GRAY_FAULTS_PER_ROUND)]
            for name in self.rng.sample(of_round, len(of_round)):
                yield name, [self.options.long_lived] if name == of_long_lived else self.restartable

    def run(self, after_recovery: Callable[[], object]) -> None:
        """Injects faults until the time is up, or until each selected fault has occurred."""
        selected = [(name, self.restartable) for name in self.options.faults]
        self.monitor.sleep(MIN_CALM_START_S - self.options.gap_s)
        for name, targets in selected or self.schedule():
            self.monitor.sleep(self.options.gap_s)
            if not selected and self.monitor.now() >= self.options.seconds:
                return
            # The controller can name a node some seconds after the recovery from the previous fault.
            self.wait_until_healthy()
            self.targets = targets
            getattr(self, name)()
            self.recover()
            after_recovery()

    def finale(self) -> None:
        self.kill_nodes(NODES)
        self.recover()
        self.rolling_restart(NODES)
        self.recover()

    def begin(self, kind: str, description: str) -> None:
        self.monitor.results.faults.append(Fault(kind, description, self.monitor.now()))
        self.monitor.say(description)

    def hold(self) -> None:
        """Lets a fault last. Half of the durations are near the broker's session and replica lag timeouts."""
        self.monitor.sleep(self.rng.uniform(*self.rng.choice([(1, 6), (6, 20)])))

    def wait_until_healthy(self) -> None:
        """Extends the time limit by the hold time of each degraded node, or restarts that node."""
        deadline_s = self.monitor.now() + TIMEOUT_S
        degraded: set[int] = set()
        while not self.cluster.is_healthy():
            for node in set(self.cluster.slow_nodes()) - degraded:
                degraded.add(node)
                seconds = hold_s(self.times_degraded[node])
                self.times_degraded[node] += 1
                if node in self.restartable and seconds > MAX_AWAITED_HOLD_S:
                    self.monitor.say(f"restart node {node}, which is degraded")
                    self.cluster.nodes[node].shut_down()
                    self.cluster.nodes[node].start()
                else:
                    self.monitor.say(f"node {node} is degraded for up to {seconds} s")
                    deadline_s += seconds
            if self.monitor.now() > deadline_s:
                raise Failure(f"the cluster has not recovered: {self.cluster.attempt('explain').stdout[:1000]}")
            self.monitor.sleep(1)

    def recover(self) -> None:
        self.wait_until_healthy()
        self.monitor.results.faults[-1].end_s = self.monitor.now()

    def kill(self, *processes: Process) -> None:
        for process in processes:
            process.crash()
        if all(self.cluster.nodes[node] in processes for node in NODES):
            with (self.cluster.work / CRASHES).open("a") as crashes:
                print(time.time_ns() // 10**6, file=crashes)
        self.hold()
        for process in processes:
            process.start()

    def kill_nodes(self, nodes: Sequence[int]) -> None:
        self.begin("kill", "kill " + " and ".join(f"node {it}" for it in nodes))
        self.kill(*(self.cluster.nodes[it] for it in nodes))

    def kill_node(self) -> None:
        self.kill_nodes([self.rng.choice(self.restartable)])

    def kill_majority(self) -> None:
        self.kill_nodes(self.restartable)

    def kill_store(self) -> None:
        self.begin("other kill", "kill the S3 server")
        self.kill(self.cluster.store)

    def kill_mirror(self) -> None:
        self.begin("other kill", "kill the mirror")
        self.kill(self.cluster.nodes[MIRROR])

    def kill_streams(self) -> None:
        self.begin("other kill", "kill the Streams application and delete its state")
        self.streams.crash()
        shutil.rmtree(self.cluster.data("streams"))
        self.streams.start()

    def pause_node(self) -> None:
        node = self.rng.choice(self.targets)
        self.begin("pause", f"pause node {node}")
        with paused(self.cluster.nodes[node].process):
            self.hold()

    def partition(self, description: str, links: Sequence[tuple[int, int]]) -> None:
        self.begin("network partition", description)
        with self.cluster.network.dropping(links):
            self.hold()

    def isolate_node(self) -> None:
        node = self.rng.choice(self.targets)
        self.partition(f"cut node {node} off from all hosts", both_ways(node, [*peers(node), MIRROR, CLIENTS]))

    def cut_from_peers(self) -> None:
        node = self.rng.choice(self.targets)
        self.partition(f"cut node {node} off from the other nodes", both_ways(node, peers(node)))

    def cut_one_way(self) -> None:
        node = self.rng.choice(self.targets)
        other = self.rng.choice([it for it in self.restartable if it != node])
        sender, receiver = self.rng.sample([node, other], 2)
        self.partition(f"drop the packets from node {sender} to node {receiver}", [(sender, receiver)])

    def gray(
        self, node: int, description: str, fault: contextlib.AbstractContextManager[None], may_be_harmless: bool = False
    ) -> None:
        """Keeps the context manager `fault` active for long enough that the checks can judge the latency."""
        self.begin("gray", description)
        record = self.monitor.results.faults[-1]
        with fault:
            self.monitor.sleep(DETECTION_S)
            named = self.cluster.slow_nodes(peers(node))
            record.is_misdiagnosed = named != [node] if named else not may_be_harmless
            self.monitor.sleep(record.start_s + GRAY_FAULT_S - self.monitor.now())

    def slow_flushes(self) -> None:
        node = self.options.disk_node
        self.gray(node, f"delay each flush of node {node} by 200 ms", self.cluster.disk.slowed(flush_ms=200))

    def stall_disk(self) -> None:
        node = self.options.disk_node
        self.gray(node, f"stall the disk of node {node} for 2 s of 4", pausing(self.cluster.disk.server, 2, 4))

    def pause_repeatedly(self) -> None:
        node = self.rng.choice(self.restartable)
        self.gray(node, f"pause node {node} for 1 s of 2", pausing(self.cluster.nodes[node].process, 1, 2))

    def drop_some(self, packets: str, selection: str) -> None:
        node = self.rng.choice(self.restartable)
        fault = self.cluster.network.dropping(both_ways(node, peers(node)), selection)
        self.gray(node, f"drop {packets} between node {node} and the other nodes", fault)

    def lose_packets(self) -> None:
        self.drop_some("15 % of the packets", RANDOM_15_PERCENT)

    def drop_large_packets(self) -> None:
        self.drop_some("the large packets", LARGE_PACKETS)

    def narrow_uplink(self) -> None:
        """The link suffices for a node that has not got its leaderships back after an earlier fault."""
        node = self.rng.choice(self.restartable)
        mbit_per_s = 3 * self.options.load
        fault = self.cluster.network.narrow_uplink(node, mbit_per_s)
        self.gray(node, f"limit the uplink of node {node} to {mbit_per_s:g} Mbit/s", fault, may_be_harmless=True)

    def rolling_restart(self, nodes: Sequence[int] = ()) -> None:
        nodes = nodes or self.restartable
        self.begin("rolling restart", "restart " + ", then ".join(f"node {it}" for it in nodes))
        for node in nodes:
            self.cluster.run(f"node drain {node} --yes")
            self.cluster.wait_for_success(f"node ok-to-stop {node}")
            self.cluster.nodes[node].shut_down()
            self.cluster.nodes[node].start()
            self.wait_until_healthy()
            self.cluster.run(f"node undrain {node}")

    def rebalance(self) -> None:
        """With a replica on every node, no replica could move. Some topics therefore have two replicas for a while."""
        topics = ["events", "clicks", self.rng.choice(["table", "jobs", "counts"])]
        self.begin("rebalance", f"rebalance with two replicas of {', '.join(topics)}, then with three")
        for replicas in (2, 3):
            for topic in topics:
                self.cluster.run(f"topic alter {topic} --replicas {replicas} --yes")
            self.cluster.run("cluster rebalance --yes")

    def planned_moves(self) -> None:
        """Other faults may lose or repeat the records of these producers, so they write only during this fault."""
        node = self.rng.choice(self.restartable)
        self.begin("moves", f"drain node {node}, elect the preferred leaders, and move followers")
        kinds = itertools.product(("flushed", "relaxed"), ("1", "all"))
        topics = {f"soak-{durability}-acks-{acks}": (durability, acks) for durability, acks in kinds}
        moves = [f"node drain {node} --yes", f"node undrain {node}", "cluster elect --yes"]
        moves += [f"topic alter {topic} --replicas {replicas} --yes" for replicas in (2, 3) for topic in topics]
        connection = settings(tls=self.cluster.work / "tls")
        writers = []
        with contextlib.ExitStack() as running:
            for topic, (durability, acks) in topics.items():
                self.cluster.run(f"topic create {topic} -p 6 --config durability={durability}")
                writer = CheckedProducer(
                    connection, topic, 6, clients=[{"acks": acks}], per_second=250, tolerated_errors=TRANSIENT
                )
                writers.append(running.enter_context(writer).start())
            for move in 2 * moves:
                self.cluster.run(move)
                self.monitor.sleep(0.5)
            for writer in writers:
                writer.stop()
        for writer in writers:
            # Without idempotence, a retry can overtake an earlier one.
            writer.verify(allowed=["reordered"])
            self.cluster.run(f"topic delete {writer.topic} --yes")
