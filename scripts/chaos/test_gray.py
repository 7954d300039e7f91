"""One sick node of three must not slow acks=all producers, and `corelog explain` must name the node.

Each case ends by reading every acknowledged record. A failed case keeps its latencies in TOPIC.csv. With -n 3, run only
the cases without the marker `measuring`. The `control` topic has no replica on the sick node, so its p90 shows whether
the machine was too busy. A p90 of `inf` means that a tenth of the records were unacknowledged at the end of the fault.
Needs FUSE and loop devices.
"""

import bisect
import math
import random
import statistics
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass

import pytest
import tools
from brokers import eventually, wait_until
from chaos.lab import HEALTHY, NODES, SICK, Lab
from checked_producer import IDEMPOTENT, CheckedProducer
from namespaces import LARGE_PACKETS, RANDOM_15_PERCENT, both_ways
from slow_nodes import DETECTION_S, NODE_SLOW, named_nodes, paused, pausing

pytestmark = [pytest.mark.nightly, pytest.mark.root]

PRODUCER = {**IDEMPOTENT, "linger.ms": 0, "reconnect.backoff.max.ms": 1000}
ROLES = ("follower", "leader", "controller")
HEALTHY_S = 5
# A higher healthy p90 comes from a busy machine, and must not loosen the limit.
MAX_HEALTHY_MS = 20
FAULT_S = 40
MAX_RETURN_S = 60
BACKLOG_MIB = 400
COPY_MB_PER_S = 25
# The duration of a copy that does not yield to other traffic.
PLAIN_COPY_S = {"network": 18, "disk": 20}
PEER_LINKS = both_ways(SICK, HEALTHY)
# A node that has stopped working altogether has other causes than `node_slow`.
STOPPED = (NODE_SLOW, "node_down", "node_fenced", "node_unreachable", "core_stalled")
STOPPED += ("disk_failed", "disk_full", "directory_full")


@dataclass
class Fault:
    # Takes the Lab, and the peer if there is one. Returns a context manager.
    inject: Callable
    needs_disk: bool = False
    # Of each topic with a replica on the sick node.
    partitions: int = 4
    roles: tuple = ROLES
    # The findings that count as naming the node.
    causes: tuple = (NODE_SLOW,)
    # The roles in which the fault delays no commit, so that `explain` need not name the node.
    harmless_for: tuple = ()
    # For a fault of one link: takes the controller, and returns the link's other end. `explain` may name either end.
    peer: Callable | None = None


def cut_one_way(lab, peer):
    return lab.network.dropping([(peer, SICK)])


FAULTS = {
    "slow-flush": Fault(lambda lab: lab.disk.slowed(flush_ms=200), needs_disk=True),
    "slow-flush-quiet": Fault(lambda lab: lab.disk.slowed(flush_ms=200), needs_disk=True, partitions=200),
    "stalling-disk": Fault(lambda lab: pausing(lab.disk.server, 2, 4), needs_disk=True),
    "pauses": Fault(lambda lab: pausing(lab.nodes[SICK].process, 1, 2)),
    "loss": Fault(lambda lab: lab.network.dropping(PEER_LINKS, RANDOM_15_PERCENT)),
    # A leader sends 1.6 Mbit/s. A follower sends only acknowledgements, and receives 0.8 Mbit/s.
    "narrow-uplink": Fault(lambda lab: lab.network.narrow_uplink(SICK, 1), harmless_for=("follower",)),
    "narrow-downlink": Fault(lambda lab: lab.network.narrow_downlink(SICK, 0.5), roles=("follower",)),
    "large-packets": Fault(lambda lab: lab.network.dropping(PEER_LINKS, LARGE_PACKETS), partitions=100),
    "one-way": Fault(cut_one_way, causes=STOPPED, peer=lambda controller: min(set(HEALTHY) - {controller})),
    "one-way-from-controller": Fault(cut_one_way, roles=ROLES[:2], causes=STOPPED, peer=lambda controller: controller),
    "frozen-disk": Fault(lambda lab: paused(lab.disk.server), needs_disk=True, causes=STOPPED),
    "full-disk": Fault(lambda lab: lab.disk.full(), needs_disk=True, causes=STOPPED),
}


def sleep_until(at):
    time.sleep(max(0, at - time.monotonic()))


def seconds_until(condition, timeout_s):
    """Returns infinity if the time is up."""
    start = time.monotonic()
    return time.monotonic() - start if eventually(condition, timeout_s, 0.5) else math.inf


@pytest.fixture(scope="module", autouse=True)
def packages():
    tools.debian("mkfs.ext4:e2fsprogs")


@pytest.fixture
def lab(corelog, tmp_path, isolated, cleanup):
    lab = Lab(corelog, tmp_path, cleanup)
    yield lab
    clock = lambda at: time.strftime("%T", time.localtime(at + time.time() - time.monotonic()))
    for writer in lab.writers:
        pairs = zip(writer.sent_at, writer.acknowledged_at, strict=False)
        lines = [f"{clock(sent)},{1000 * (answered - sent):.1f}\n" for sent, answered in pairs]
        (tmp_path / f"{writer.topic}.csv").write_text("sent,latency_ms\n" + "".join(lines))


def start_writer(lab, topic, partitions, per_second=50):
    options = {"clients": [PRODUCER], "per_second": per_second, "record_bytes": [2000], "gapless": True}
    writer = CheckedProducer(lab.connection(), topic, partitions, **options)
    lab.start_writer(writer)
    return writer


def write(lab, topic, partitions, leaders, replicas=NODES, per_second=50):
    """Creates a topic and starts its producer."""
    lab.create(topic, partitions, leaders, replicas)
    return start_writer(lab, topic, partitions, per_second)


def resumed_at(writer, start):
    """Returns the time by which each partition had acknowledged a record sent after `start`, or infinity."""
    first = bisect.bisect(writer.sent_at, start)
    times = writer.acknowledged_at[first : first + writer.partitions]
    return max(times) if len(times) == writer.partitions else math.inf


# The longest case starts first.
def test_controller_pauses(lab, seed, count):
    """Writes to the other brokers succeed within 5 s of the start of a controller's pause."""
    rng = random.Random(seed)
    lab.launch()
    writers = {node: write(lab, f"led-by-{node}", 2, [node], per_second=20) for node in NODES}
    waits = []
    for _ in range(count or 20):
        lab.settle()
        # The pauses begin at different points between two heartbeats.
        time.sleep(2 + rng.random())
        controller = lab.controller()
        lab.note(f"node {controller} is paused")
        with paused(lab.nodes[controller].process):
            start = time.monotonic()
            # The signal takes a moment to stop all threads.
            all_resumed_at = lambda: max(resumed_at(writers[it], start + 0.05) for it in NODES if it != controller)
            eventually(lambda: all_resumed_at() < math.inf, 15)
            waits.append(all_resumed_at() - start)
        lab.note(f"the writes have resumed after {waits[-1]:.1f} s")
        # A second fencing degrades the node for a time that doubles. A restart ends that.
        time.sleep(1)
        lab.restart(controller)
    print(f"median {statistics.median(waits):.1f} s, longest {max(waits):.1f} s")
    lab.verify()
    assert [it for it in waits if it > 5] == []


@pytest.mark.parametrize(
    ("fault", "role"),
    [pytest.param(it, role, id=f"{name}:{role}") for role in ROLES for name, it in FAULTS.items() if role in it.roles],
)
def test_sick_node(fault, role, lab):
    """From the 20th second of the fault, each producer's p90 is at most twice its healthy p90 plus 10 ms.

    A `follower` leads no partition. A `leader` leads one topic, and so does a `controller`.
    """
    lab.launch(fault.needs_disk)
    controller = lab.place_controller([SICK] if role == "controller" else HEALTHY)
    peers = [fault.peer(controller)] if fault.peer else []
    writers = [write(lab, "followed", fault.partitions, HEALTHY)]
    if role != "follower":
        writers.append(write(lab, "led", fault.partitions, [SICK]))
    write(lab, "control", 2, HEALTHY, replicas=HEALTHY, per_second=5)
    lab.settle()
    time.sleep(HEALTHY_S)
    assert lab.controller() == controller and lab.is_in_sync(), "the controller or an ISR has changed before the fault"
    lab.note("the fault begins")
    start = time.monotonic()
    with fault.inject(lab, *peers):
        explanations = []
        for seconds in (DETECTION_S, (DETECTION_S + FAULT_S) / 2):
            sleep_until(start + seconds)
            explanations.append(named_nodes(lab.attempt("explain --json", HEALTHY).stdout))
        sleep_until(start + FAULT_S)
        healthy_ms = {it: 1000 * it.latency_s(90, start - HEALTHY_S, start - 0.2) for it in lab.writers}
        sick_ms = {it: 1000 * it.latency_s(90, start + DETECTION_S, start + FAULT_S - 0.2) for it in lab.writers}
    lab.note("the fault has ended")
    return_s = seconds_until(lab.is_in_sync, 2 * MAX_RETURN_S)
    for writer in lab.writers:
        print(f"{writer.topic} p90 {healthy_ms[writer]:.1f} -> {sick_ms[writer]:.1f} ms")
    print(f"explain names {explanations}; back in all ISRs after {return_s:.0f} s")
    lab.verify()
    suspects = [SICK, *peers]
    for named in explanations:
        assert role in fault.harmless_for or any(cause in fault.causes and node in suspects for cause, node in named)
        assert not [node for cause, node in named if cause == NODE_SLOW and node not in suspects]
    assert return_s <= MAX_RETURN_S
    for writer in writers:
        assert sick_ms[writer] <= 2 * min(healthy_ms[writer], MAX_HEALTHY_MS) + 10, writer.topic


def test_rejoin(lab):
    """A follower whose flush takes 15 ms rejoins the ISR within 10 s, under 500 records per second."""
    lab.launch(has_slow_disk=True)
    write(lab, "steady", 1, HEALTHY, per_second=500)
    lab.settle()
    with lab.disk.slowed(flush_ms=15):
        # Any stall of the producer lets the follower catch up, so a single trial could pass by chance.
        for _ in range(5):
            lab.stop(SICK)
            wait_until("the stopped node to leave the ISR", lambda: not lab.is_in_sync(), 10)
            lab.start(SICK).wait_until_started()
            rejoin_s = seconds_until(lab.is_in_sync, 30)
            print(f"in the ISR after {rejoin_s:.1f} s")
            assert rejoin_s <= 10
        assert not eventually(lambda: not lab.is_in_sync(), 10, 0.5), "the node has left the ISR again"
    lab.verify()


@pytest.mark.measuring
@pytest.mark.parametrize("limit", PLAIN_COPY_S)
def test_catch_up(limit, lab, loadgen):
    """A node copies 400 MiB at 25 MB/s. The p50 of another topic stays below 50 ms."""

    def run_loadgen(words):
        command = [loadgen, *words.split(), f"--records={BACKLOG_MIB * 1024}", "--topic=backlog"]
        with (lab.out / "loadgen.log").open("a") as log:
            subprocess.run([*command, "-b", lab.bootstrap(HEALTHY)], stdout=log, stderr=log, check=True)

    lab.launch(has_slow_disk=limit == "disk")
    lab.create("backlog", 4, HEALTHY)
    lab.create("other", 40, HEALTHY)
    lab.settle()
    lab.stop(SICK)
    run_loadgen("produce --record-bytes 1024 --warmup 0s --duration 5m")
    with lab.disk.slowed(mb_per_s=COPY_MB_PER_S) if lab.disk else lab.network.narrow_downlink(SICK, 8 * COPY_MB_PER_S):
        lab.start(SICK).wait_until_started()
        start = time.monotonic()
        # The other topic is idle at first, so the node misses none of its records and could rejoin at once.
        seconds_until(lambda: lab.is_in_sync(["other"]), 4)
        writer = start_writer(lab, "other", 40)
        eventually(lambda: lab.is_in_sync(["backlog"]), 90, 0.5)
        copy_s = time.monotonic() - start
        other_ms = 1000 * writer.latency_s(50, start, start + copy_s)
        return_s = seconds_until(lab.is_in_sync, MAX_RETURN_S)
    print(f"other p50 {other_ms:.1f} ms; copied in {copy_s:.1f} s; in all ISRs {return_s:.0f} s later")
    run_loadgen("consume --from earliest --until-end")
    lab.verify()
    assert other_ms < 50
    # A much faster copy shows that the limit had no effect.
    assert BACKLOG_MIB / COPY_MB_PER_S / 2 < copy_s <= 1.5 * PLAIN_COPY_S[limit]
    assert return_s <= MAX_RETURN_S
