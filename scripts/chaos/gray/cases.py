"""The cases of gray.sh. Each takes a Lab, and reports its measurements there."""

import functools
import math
import os
import random
import statistics
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass

from brokers import Failure, eventually, wait_until
from lab import HEALTHY, NODES, SICK
from namespaces import LARGE_PACKETS, RANDOM_15_PERCENT, both_ways
from slow_nodes import DETECTION_S, NODE_SLOW, named_nodes, paused, pausing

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


def judge_explanations(lab, samples, suspects, causes, is_harmless):
    """Each sample must name a suspect, and call no other node slow."""
    texts = []
    is_met = True
    for named in samples:
        right = {(cause, node) for cause, node in named if cause in causes and node in suspects}
        wrong = {(cause, node) for cause, node in named if cause == NODE_SLOW and node not in suspects}
        is_met &= bool(right or is_harmless) and not wrong
        texts.append(" ".join(f"{cause}({node})" for cause, node in sorted(right | wrong or named)) or "no node")
    lab.report("explain names " + ", then ".join(dict.fromkeys(texts)), is_met)


def sick_node(fault, role, lab):
    lab.launch(fault.needs_disk)
    controller = lab.place_controller([SICK] if role == "controller" else HEALTHY)
    peers = [fault.peer(controller)] if fault.peer else []
    writers = [lab.write("followed", fault.partitions, HEALTHY)]
    if role != "follower":
        writers.append(lab.write("led", fault.partitions, [SICK]))
    control = lab.write("control", 2, HEALTHY, replicas=HEALTHY, per_second=5)
    lab.settle()
    time.sleep(HEALTHY_S)
    if lab.controller() != controller or not lab.is_in_sync():
        raise Failure("the controller or an ISR has changed before the fault")
    lab.note("the fault begins")
    start = time.monotonic()
    with fault.inject(lab, *peers):
        samples = []
        for seconds in (DETECTION_S, (DETECTION_S + FAULT_S) / 2):
            sleep_until(start + seconds)
            samples.append(named_nodes(lab.attempt("explain --json", HEALTHY).stdout))
        sleep_until(start + FAULT_S)
        for writer in (*writers, control):
            healthy = writer.percentile_ms(90, start - HEALTHY_S, start - 0.2)
            sick = writer.percentile_ms(90, start + DETECTION_S, start + FAULT_S - 0.2)
            is_met = writer is control or sick <= 2 * min(healthy, MAX_HEALTHY_MS) + 10
            lab.report(f"{writer.topic} p90 {healthy:.1f} -> {sick:.1f} ms", is_met)
        judge_explanations(lab, samples, [SICK, *peers], fault.causes, role in fault.harmless_for)
    lab.note("the fault has ended")
    if os.environ.get("RETURN") == "1":
        seconds = seconds_until(lab.is_in_sync, 2 * MAX_RETURN_S)
        lab.report(f"back after {seconds:.0f} s", seconds <= MAX_RETURN_S)


def catch_up(limit, lab):
    lab.launch(has_slow_disk=limit == "disk")
    lab.create("backlog", 4, HEALTHY)
    lab.create("other", 40, HEALTHY)
    lab.settle()
    lab.stop(SICK)
    loadgen = lambda words: [os.environ["LOADGEN"], *words.split(), "--topic=backlog", "-b", lab.bootstrap(HEALTHY)]
    records = f"--records {BACKLOG_MIB * 1024}"
    with (lab.out / "loadgen.log").open("w") as log:
        fill = f"produce {records} --record-bytes 1024 --warmup 0s --duration 5m"
        subprocess.run(loadgen(fill), stdout=log, stderr=log, check=True)
    with lab.disk.slowed(mb_per_s=COPY_MB_PER_S) if lab.disk else lab.network.narrow_downlink(SICK, 8 * COPY_MB_PER_S):
        lab.start(SICK).wait_until_started()
        start = time.monotonic()
        # The other topic is idle at first, so the node misses none of its records and could rejoin at once.
        seconds_until(lambda: lab.is_in_sync(["other"]), 4)
        writer = lab.start_writer("other", 40)
        eventually(lambda: lab.is_in_sync(["backlog"]), 90, 0.5)
        seconds = time.monotonic() - start
        copying = writer.percentile_ms(50, start, start + seconds)
        lab.report(f"other p50 {copying:.1f} ms", copying < 50)
        # A much faster copy shows that the limit had no effect.
        is_met = BACKLOG_MIB / COPY_MB_PER_S / 2 < seconds <= 1.5 * PLAIN_COPY_S[limit]
        lab.report(f"copied in {seconds:.1f} s of at most {1.5 * PLAIN_COPY_S[limit]:.1f}", is_met)
        seconds = seconds_until(lab.is_in_sync, MAX_RETURN_S)
        lab.report(f"in all ISRs {seconds:.0f} s later", seconds <= MAX_RETURN_S)
    with (lab.out / "loadgen.log").open("a") as log:
        if subprocess.run(loadgen(f"consume {records} --from earliest --until-end"), stdout=log, stderr=log).returncode:
            raise Failure("loadgen cannot verify the backlog")


def rejoin(lab):
    lab.launch(has_slow_disk=True)
    lab.write("steady", 1, HEALTHY, per_second=500)
    lab.settle()
    # Any stall of the producer lets the follower catch up, so a single trial could pass by chance.
    waits = []
    with lab.disk.slowed(flush_ms=15):
        while len(waits) < 5 and math.inf not in waits:
            lab.stop(SICK)
            wait_until("the stopped node to leave the ISR", lambda: not lab.is_in_sync(), 10)
            lab.start(SICK).wait_until_started()
            waits.append(seconds_until(lab.is_in_sync, 30))
        lab.report(f"in the ISR after {', '.join(f'{it:.1f}' for it in waits)} s", max(waits) <= 10)
        if math.inf not in waits and eventually(lambda: not lab.is_in_sync(), 10, 0.5):
            lab.report("left the ISR again", False)


def controller_pauses(lab):
    lab.launch()
    writers = {node: lab.write(f"led-by-{node}", 2, [node], per_second=20) for node in NODES}
    waits = []
    for _ in range(int(os.environ.get("TRIALS") or 20)):
        lab.settle()
        # The pauses begin at different points between two heartbeats.
        time.sleep(2 + random.random())
        controller = lab.controller()
        lab.note(f"node {controller} is paused")
        with paused(lab.nodes[controller].process):
            start = time.monotonic()
            # The signal takes a moment to stop all threads.
            resumed_at = lambda: max(writers[it].resumed_at(start + 0.05) for it in NODES if it != controller)
            eventually(lambda: resumed_at() < math.inf, 15)
            waits.append(resumed_at() - start)
        lab.note(f"the writes have resumed after {waits[-1]:.1f} s")
        # A second fencing degrades the node for a time that doubles. A restart ends that.
        time.sleep(1)
        lab.restart(controller)
    lab.report(f"{sum(it <= 5 for it in waits)} of {len(waits)} within 5 s", max(waits) <= 5)
    lab.report(f"median {statistics.median(waits):.1f} s, longest {max(waits):.1f} s")


# The longest case starts first.
CASES = {"controller-pauses": controller_pauses}
for role in ROLES:
    applicable = {name: fault for name, fault in FAULTS.items() if role in fault.roles}
    CASES |= {f"{name}:{role}": functools.partial(sick_node, fault, role) for name, fault in applicable.items()}
CASES["rejoin"] = rejoin
CASES |= {f"catch-up:{limit}": functools.partial(catch_up, limit) for limit in PLAIN_COPY_S}
