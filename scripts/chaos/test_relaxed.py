"""Kills three nodes, each with its own slow disk, under load on a relaxed topic. All of this must hold:

  - A round that kills one node, or all nodes further apart than the window, loses no acknowledged record.
  - Every other loss is a suffix of what the partition acknowledged before the kill, within 200 ms and 4 MiB.
  - A node logs a "possible loss" for that partition in that round.
  - Every record that the consumer has read is still at its offset at the end.
  - Every partition gets a leader and a full ISR without an operator.

Offsets are assigned again after a loss, so each record has a unique number. The producer never retries, so no retry
can replace a lost record. The topic has LogAppendTime, so the times of a loss are those of the leader's clock.

A kill is no power cut. The kernel completes the writes that a node has submitted, and the disks keep them. Only the
records that still wait in a node's memory are lost.

--count sets the rounds for each gap between kills, and a third of the rounds that kill one node. -s shows the table of
the losses. The data is in memory, and takes about 6 GiB. Needs FUSE and loop devices.
"""

import collections
import contextlib
import math
import os
import random
import re
import signal
import time

import pytest
import slow_disk
import tools
import wire
from brokers import Broker, Cluster, Failure, controller_list, eventually, free_port, wait_until
from checked_producer import UNKNOWN, CheckedProducer
from namespaces import WITH_PARENT

NODES = (1, 2, 3)
TOPIC = "orders"
PARTITIONS = 6
GAPS_MS = (0, 5, 500)
DISK = {"size_mib": 1536, "iops": 3000, "latency_us": 20_000, "mb_per_s": 125}
WINDOW_MS = 200
WINDOW_BYTES = 4 << 20
TIMEOUT_S = 60
# So many rounds of simultaneous kills without any loss mean that the run has not tested early acknowledgements.
MIN_ROUNDS_FOR_LOSS = 10
CONNECTION = {
    "log_level": 0,
    "reconnect.backoff.ms": 20,
    "reconnect.backoff.max.ms": 100,
    "retry.backoff.ms": 20,
    "retry.backoff.max.ms": 100,
    "topic.metadata.refresh.interval.ms": 500,
}
# The producer has neither retries nor idempotence.
ALLOWED = ("failed", "reordered")

# The times are in milliseconds since the Unix epoch.
Ack = collections.namedtuple("Ack", "number offset size appended_ms")
Loss = collections.namedtuple("Loss", "partition records ms bytes")


def find_loss(partition, acks, offset_of, dead_ms):
    """Returns a partition's Loss or None, and the violations. `offset_of` takes the number of a record.

    The killed nodes appended the records up to the time `dead_ms`.
    """
    lost = {ack for ack in acks if offset_of(ack.number) != ack.offset}
    if not lost:
        return None, []
    times = [ack.appended_ms for ack in lost]
    loss = Loss(partition, len(lost), max(times) - min(times), sum(ack.size for ack in lost))
    first = min(ack.offset for ack in lost)
    violations = {
        "is no suffix": lost != {ack for ack in acks if ack.offset >= first and ack.appended_ms <= dead_ms},
        "exceeds the window": loss.ms > WINDOW_MS or loss.bytes > WINDOW_BYTES,
    }
    return loss, [name for name, is_found in violations.items() if is_found]


@pytest.mark.nightly
def test_find_loss():
    """The restarted nodes have given offset 2 to record 9. Each planted violation must be reported."""
    log = lambda *numbers: {number: offset for offset, number in enumerate(numbers)}.get
    acks = [Ack(number, number, 100, 100 * number) for number in range(4)] + [Ack(9, 2, 100, 900)]
    assert find_loss(0, acks, log(0, 1, 9, 10), 300) == (Loss(0, 2, 100, 200), [])
    assert find_loss(0, acks, log(0, 8, 9, 3), 300)[1] == ["is no suffix"]
    assert find_loss(0, acks, log(0, 1, 8, 10), 300)[1] == ["is no suffix", "exceeds the window"]
    assert find_loss(0, acks, log(7, 8, 9, 10), 300)[1] == ["exceeds the window"]
    assert find_loss(0, [Ack(0, 0, WINDOW_BYTES + 1, 0)], log(1), 300)[1] == ["exceeds the window"]


def kill_in_turn(pids, gap_ms):
    """Sends SIGKILL without waiting for the exits. Returns the milliseconds from the first signal to the last."""
    # Otherwise the first process takes this thread's CPU while it exits.
    with contextlib.suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(2))
    begun = time.monotonic()
    for index, pid in enumerate(pids):
        if index and gap_ms:
            time.sleep(gap_ms / 1000)
        os.kill(pid, signal.SIGKILL)
    spread_ms = (time.monotonic() - begun) * 1000
    os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))
    return spread_ms


class RelaxedProducer(CheckedProducer):
    """Also keeps a queue of each partition's acknowledgements, with the leader's times."""

    def __init__(self, bootstrap, acks):
        client = {"acks": acks, "retries": 0, "linger.ms": 0, "message.timeout.ms": 1000}
        options = {"clients": [client], "per_second": 1000, "record_bytes": [500], "gapless": True}
        super().__init__(CONNECTION | {"bootstrap.servers": bootstrap}, TOPIC, PARTITIONS, **options)
        self.acks = [collections.deque() for _ in range(PARTITIONS)]

    def on_delivery(self, number, error, message):
        super().on_delivery(number, error, message)
        if not error:
            self.acks[message.partition()].append(Ack(number, message.offset(), len(message), message.timestamp()[1]))

    def withdraw(self, ack):
        """Leaves a loss that a round has judged out of the final verdict."""
        self.acknowledged_at[ack.number] = math.inf
        self.offsets[ack.number] = UNKNOWN


class Lab(Cluster):
    def __init__(self, binary, folder, cleanup, seed, acks):
        self.ports = {node: free_port() for node in NODES}
        super().__init__(binary, {node: f"127.0.0.1:{self.ports[node]}" for node in NODES})
        self.random = random.Random(seed)
        controllers = controller_list({node: f"127.0.0.1:{free_port()}" for node in NODES})
        for node in NODES:
            disk = folder / f"disk-{node}"
            disk.mkdir()
            slow_disk.serve_cloud_volume(disk / "image", cleanup, **DISK)
            slow_disk.mount_xfs(disk / "image", disk, cleanup)
            command = [*WITH_PARENT, self.binary, "--node-id", node, "--controllers", controllers, "--http=off",
                       "--data-dir", disk / "data", "--listen", self.addresses[node], "--shards=2", "--memory=256MiB",
                       "--journal=64MiB"]
            self.nodes[node] = Broker(command, folder / f"node-{node}.log")
        cleanup.callback(self.kill_all)
        for broker in [self.start(node) for node in NODES]:
            broker.wait_until_started()
        configs = ["durability=relaxed", "min.insync.replicas=2", "message.timestamp.type=LogAppendTime",
                   f"segment.bytes={16 << 20}"]
        create = f"topic create {TOPIC} --partitions {PARTITIONS} --replicas 3 --config "
        wait_until("the topic", lambda: self.run(create + " --config ".join(configs)), TIMEOUT_S, ignoring=Failure)
        self.load = cleanup.enter_context(RelaxedProducer(self.bootstrap(), acks)).start()
        self.consumed = self.load.follow({"fetch.error.backoff.ms": 50, "fetch.queue.backoff.ms": 10})

    def wait(self, description, condition):
        def attempt():
            self.check_running()
            self.load.check(ALLOWED)
            return condition()

        wait_until(description, attempt, TIMEOUT_S, 0.05, ignoring=(OSError, EOFError))

    def is_in_sync(self, node):
        with contextlib.closing(wire.Client(self.ports[node])) as client:
            found = client.request("Metadata", 4, {"Topics": [{"Name": TOPIC}]})["Topics"][0]["Partitions"]
        return found and all(it["LeaderId"] in NODES and len(it["IsrNodes"]) == len(NODES) for it in found)

    def settle(self):
        """Waits until every partition is in sync and has passed a new record to the consumer. Takes the acks so far."""
        self.wait("a leader and a full ISR for every partition", lambda: all(map(self.is_in_sync, NODES)))
        since_ms = time.time() * 1000
        self.wait("new acknowledgements", lambda: all(it and it[-1].appended_ms > since_ms for it in self.load.acks))
        acks = [[queue.popleft() for _ in range(len(queue))] for queue in self.load.acks]
        ends = [max(ack.offset for ack in of_partition) + 1 for of_partition in acks]
        self.wait("the consumer", lambda: all(at >= end for at, end in zip(self.consumed.positions, ends, strict=True)))
        return acks

    def run_round(self, name, count, gap_ms):
        """Kills `count` nodes, restarts them, and returns the losses."""
        # Every node should be a leader and a follower.
        self.attempt("cluster elect")
        before = self.settle()
        time.sleep(self.random.uniform(0.3, 0.8))
        victims = self.random.sample(NODES, count)
        self.check_running()
        spread_ms = kill_in_turn([self.nodes[node].process.pid for node in victims], gap_ms)
        for node in victims:
            self.nodes[node].kill()
        dead_ms = time.time() * 1000
        # The pauses let the first nodes register without the others.
        for node in self.random.sample(victims, count):
            time.sleep(self.random.choice([0, self.random.uniform(0, 1.5)]))
            self.start(node)
        for node in victims:
            self.nodes[node].wait_until_started(TIMEOUT_S)
        after = self.settle()
        losses = []
        for partition in range(PARTITIONS):
            acks = before[partition] + after[partition]
            loss, violations = find_loss(partition, acks, self.consumed.offset, dead_ms)
            if not loss:
                continue
            if count == 1 or gap_ms > WINDOW_MS:
                violations.append("is not allowed in this round")
            elif not eventually(lambda: self.has_logged_loss(partition), timeout_s=1):
                violations.append("was not logged as a possible loss")
            losses.append(loss)
            assert not violations, f"{name}: {loss} {', and '.join(violations)}"
            for ack in acks:
                if self.consumed.offset(ack.number) == UNKNOWN:
                    self.load.withdraw(ack)
        print(f"{time.strftime('%T')} {name}: killed {victims} within {spread_ms:.1f} ms; "
              f"{sum(map(len, before + after))} acknowledged, {sum(it.records for it in losses)} lost")
        return losses

    def has_logged_loss(self, partition):
        """Searches the output since each node's last start."""
        lines = [line for node in self.nodes.values() for line in node.printed().splitlines()]
        name = re.compile(rf"\b{TOPIC}-{partition}\b")
        return any("possible loss" in line and name.search(line) for line in lines)


def print_table(rounds):
    """`rounds` has, for each kind of kill, the losses of each round."""
    print("The last three columns are the maxima for one partition in one round.\n")
    print("| Killed | Rounds | Rounds with a loss | Lost records | Records | ms | Bytes |\n|---|" + "--:|" * 6)
    for kind, of_kind in rounds.items():
        losses = [loss for of_round in of_kind for loss in of_round]
        maxima = [max((getattr(loss, name) for loss in losses), default=0) for name in ("records", "ms", "bytes")]
        cells = [kind, len(of_kind), sum(map(bool, of_kind)), sum(loss.records for loss in losses), *maxima]
        print(f"| {' | '.join(map(str, cells))} |")


@pytest.fixture(scope="module")
def packages():
    tools.debian("mkfs.xfs:xfsprogs")


@pytest.mark.root
@pytest.mark.nightly
@pytest.mark.measuring
@pytest.mark.timeout(1800)
def test_relaxed(corelog, packages, tmp_path, isolated, cleanup, seed, count):
    lab = Lab(corelog, tmp_path, cleanup, seed, acks="all")
    rounds_per_gap = count or MIN_ROUNDS_FOR_LOSS
    plan = [("One node", 1, 0)] * 3 * rounds_per_gap
    plan += [(f"All, {gap} ms apart", len(NODES), gap) for gap in GAPS_MS] * rounds_per_gap
    rounds = {kind: [] for kind, _, _ in plan}
    lab.random.shuffle(plan)
    for number, (kind, victims, gap_ms) in enumerate(plan, 1):
        rounds[kind].append(lab.run_round(f"round {number} ({kind})", victims, gap_ms))
    print_table(rounds)
    lab.load.verify(ALLOWED)
    if rounds_per_gap >= MIN_ROUNDS_FOR_LOSS:
        assert any(map(any, rounds.values())), "no round has lost a record, so the topic seems to be flushed"


@pytest.mark.root
@pytest.mark.manual
def test_control_with_acks_1(corelog, packages, tmp_path, isolated, cleanup, seed, count):
    """With acks=1, the kill of one node can lose records. Select this after a change of the checks in this file."""
    lab = Lab(corelog, tmp_path, cleanup, seed, acks=1)
    with pytest.raises(AssertionError, match="is not allowed in this round"):
        for number in range(count or 60):
            lab.run_round(f"round {number + 1}", 1, 0)
