"""Measures failover as seen by librdkafka's producer and by Clients.java. Run it through failover.sh.

Each partition of one topic (three replicas, min.insync.replicas=2) receives 20 records per second. Once the cluster has
been healthy for a while, a node is killed, or paused for longer than its lease. Every third fault hits the active
controller. For each partition that the node led, the time runs from the signal to the first acknowledgement of a record
sent after it. For groups and transactions, the slowest one per fault counts. Before the first fault, --commits offsets
are committed.

By default a client waits a minute for a paused broker. To measure pauses, use --set socket.timeout.ms=500 --set
request.timeout.ms=500 --set topic.metadata.refresh.interval.ms=250. Without the last setting, librdkafka 2.16 sometimes
loses the new leaders for up to a second. The Java clients keep their defaults and are only checked for errors during
pauses. Partitions led by other nodes show the delay caused by the cluster itself.
"""

import argparse
import json
import math
import os
import random
import signal
import subprocess
import sys
import threading
import time

from brokers import wait_until
from confluent_kafka import ElectionType, Producer
from confluent_kafka.admin import AdminClient, NewTopic
from slow_nodes import slow_nodes

HERE = os.path.dirname(os.path.abspath(__file__))
TOPIC, PARTITIONS, INTERVAL = "failover", 240, 0.05
GROUPS = 6
LEASE = 2.0
PAUSE = LEASE + 4
TIMEOUT = 60


def cluster(*words):
    script = os.path.join(HERE, "..", "..", "cluster.sh")
    return subprocess.run([script, *map(str, words)], check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


class Load(threading.Thread):
    def __init__(self, bootstrap, settings):
        super().__init__(daemon=True)
        self.producer = Producer({"bootstrap.servers": bootstrap, "log_level": 0, **settings})
        self.errors, self.acknowledged = [], 0
        # The time of the last fault, and each partition's first acknowledgement after it.
        self.watch = (math.inf, {})

    def run(self):
        while True:
            sent = time.monotonic()
            for partition in range(PARTITIONS):
                self.producer.produce(
                    TOPIC,
                    b"x" * 100,
                    partition=partition,
                    on_delivery=lambda *reported, sent=sent: self.reported(sent, *reported),
                )
            while (left := sent + INTERVAL - time.monotonic()) > 0:
                self.producer.poll(left)

    def reported(self, sent, error, message):
        since, firsts = self.watch
        if error:
            return self.errors.append(str(error))
        self.acknowledged += 1
        if sent >= since:
            firsts.setdefault(message.partition(), time.monotonic() - since)


class Java(threading.Thread):
    def __init__(self, bootstrap, commits):
        super().__init__(daemon=True)
        java = [
            "java",
            "-XX:+UseSerialGC",
            "-Xmx512m",
            "-Dorg.slf4j.simpleLogger.defaultLogLevel=error",
            "-cp",
            os.environ["KAFKA_LIBS"] + "/*",
        ]
        arguments = [os.path.join(HERE, "Clients.java"), bootstrap, TOPIC, PARTITIONS, GROUPS, commits]
        self.process = subprocess.Popen(
            [*java, *map(str, arguments)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.errors, self.firsts = [], {}
        if (printed := self.process.stdout.readline()) != "ready\n":
            sys.exit(f"failover: Clients.java failed to start: {printed}")

    def watch(self, since):
        self.firsts = {}
        print(int(since * 1e9), file=self.process.stdin, flush=True)

    def run(self):
        for line in self.process.stdout:
            kind, number, rest = line.strip().split(" ", 2)
            if kind == "error":
                print(line, end="", file=sys.stderr)
                self.errors.append(rest)
            else:
                self.firsts[kind, int(number)] = round(float(rest), 3)


def healthy(bootstrap):
    asked = subprocess.run([os.environ["BROKER"], "cluster", "status", "--json", "-b", bootstrap], capture_output=True)
    status = json.loads(asked.stdout) if asked.returncode == 0 else None
    is_healthy = status and status["controller"] is not None and not status["unhealthy_partitions"]
    return status if is_healthy and all(node["state"] == "up" for node in status["nodes"]) else None


def restart_slow_nodes(bootstrap):
    """A node's second pause within ten minutes degrades it, for a time that doubles. A restart ends that."""
    asked = subprocess.run([os.environ["BROKER"], "explain", "--json", "-b", bootstrap], capture_output=True)
    for node in slow_nodes(asked.stdout):
        cluster("kill", node)
        cluster("launch", node)


def inject_fault(kind, of_controller, bootstrap, admin, load, java, calm):
    admin.elect_leaders(ElectionType.PREFERRED).result()
    # librdkafka checks its timeouts once per second. Spread the faults over that interval.
    time.sleep(calm + random.random())
    status = wait_until("a healthy cluster", lambda: healthy(bootstrap), TIMEOUT)
    victim = status["controller"] if of_controller else (status["controller"] + 1) % 3
    partitions = admin.list_topics(TOPIC, timeout=TIMEOUT).topics[TOPIC].partitions
    led, pid, firsts = (
        [number for number, it in partitions.items() if it.leader == victim],
        int(cluster("pid", victim)),
        {},
    )
    os.kill(pid, signal.SIGKILL if kind == "kill" else signal.SIGSTOP)
    load.watch = (time.monotonic(), firsts)
    java.watch(load.watch[0])
    if kind == "pause":
        time.sleep(PAUSE)
        os.kill(pid, signal.SIGCONT)
    wait_until("an acknowledgement of each partition", lambda: len(firsts) == PARTITIONS, TIMEOUT)
    wait_until("a response to each Java client", lambda: len(java.firsts) == PARTITIONS + 2 * GROUPS, TIMEOUT)
    back = time.monotonic()
    if kind == "kill":
        cluster("kill", victim)
        cluster("launch", victim)
    else:
        wait_until("the paused node", lambda: healthy(bootstrap) or restart_slow_nodes(bootstrap), TIMEOUT, 0.5)
    wait_until("a healthy cluster", lambda: healthy(bootstrap), TIMEOUT)
    return {
        "kind": kind,
        "of_controller": of_controller,
        "led": sorted(round(firsts[number], 3) for number in led),
        "led_java": sorted(java.firsts["produce", number] for number in led),
        **{
            f"{kind}s": sorted(java.firsts[kind, number] for number in range(GROUPS))
            for kind in ("group", "transaction")
        },
        "others_worst": round(max(first for number, first in firsts.items() if number not in led), 3),
        "healthy_again": round(time.monotonic() - back, 3),
    }


def evaluate(name, samples, goals):
    """Prints each quantile and its goal. Returns True if all goals are met."""
    samples, words, are_met = sorted(samples), [], True
    for quantile, goal in goals.items() if samples else ():
        value = samples[math.ceil(len(samples) * quantile / 100) - 1]
        is_met = goal is None or value <= goal
        words.append(
            f"p{quantile} {value:.2f} s" + ("" if goal is None else f" (goal {goal}{'' if is_met else ', MISSED'})")
        )
        are_met &= is_met
    print(f"{name}, {len(samples)} samples: {', '.join(words)}")
    return are_met


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=9)
    parser.add_argument("--pauses", type=int, default=3)
    parser.add_argument(
        "--calm", type=float, default=10, help="seconds that the cluster must be healthy before each fault"
    )
    parser.add_argument(
        "--set", action="append", default=[], metavar="KEY=VALUE", help="setting for the librdkafka producer"
    )
    parser.add_argument("--commits", type=int, default=4_000_000)
    parser.add_argument("--out", help="output file, with one JSON object per fault")
    options = parser.parse_args()
    bootstrap = cluster("bootstrap")
    admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 0})
    admin.create_topics([NewTopic(TOPIC, PARTITIONS, 3, config={"min.insync.replicas": "2"})])[TOPIC].result()
    load, faults = Load(bootstrap, dict(setting.split("=", 1) for setting in options.set)), []
    java = Java(bootstrap, options.commits)
    java.start()
    load.start()
    with open(options.out or os.devnull, "w") as out:
        for number, kind in enumerate(["kill"] * options.kills + ["pause"] * options.pauses):
            faults.append(inject_fault(kind, number % 3 == 2, bootstrap, admin, load, java, options.calm))
            print(json.dumps(faults[-1]), file=out, flush=True)
    kills, pauses = ([fault for fault in faults if fault["kind"] == kind] for kind in ("kill", "pause"))
    led = lambda faults, whose="led": [first for fault in faults for first in fault[whose]]
    verdicts = [
        evaluate("kill -9", led(kills), {50: 0.5, 99: 1.5}),
        evaluate(
            "kill -9 of the controller", led(fault for fault in kills if fault["of_controller"]), {50: 0.7, 99: None}
        ),
        evaluate("kill -9, Java", led(kills, "led_java"), {50: 0.5, 99: 1.5}),
        evaluate("kill -9, the slowest group", [fault["groups"][-1] for fault in kills], {50: None, 99: 2.5}),
        evaluate(
            "kill -9, the slowest transaction", [fault["transactions"][-1] for fault in kills], {50: None, 99: 2.5}
        ),
        evaluate("SIGSTOP", led(pauses), {50: None, 99: LEASE + 1}),
        evaluate(
            "SIGSTOP, the slowest partition led by another node",
            [fault["others_worst"] for fault in pauses],
            {50: None, 100: None},
        ),
        evaluate("healthy again", [fault["healthy_again"] for fault in faults], {50: None, 100: 5}),
    ]
    errors = load.errors + java.errors
    print(
        f"{load.acknowledged} records acknowledged to librdkafka, "
        f"{len(errors)} errors reached an application {sorted(set(errors))}"
    )
    sys.stdout.flush()
    # Skip normal cleanup, in which the client would wait for its pending records.
    os._exit(0 if all(verdicts) and not errors else 1)


main()
