"""Checks that `corelog explain` sees no fault, and offers no destructive command, in healthy situations.

The situations of the clients run at the same time, each with a topic and a group of its name. They continue while the
operator moves replicas and restarts the nodes. At the end, a real fault shows that the check can fail.
"""

import contextlib
import json
import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from brokers import TIMEOUT_S, UNHEALTHY, wait_until
from confluent_kafka import Consumer, Producer, TopicPartition
from local_cluster import SMALL_NODE, LocalCluster

pytestmark = pytest.mark.nightly

DESTRUCTIVE = re.compile(r"corelog (group (seek|delete)|txn abort|node decommission|topic (delete|trim)|.*--unclean)")
# A stopped node reduces the redundancy, which explain must report, because no other node may stop until it is back.
OF_STOPPED_NODE = {"node_down", "node_fenced", "node_catching_up"}
# explain takes records for old after 12 seconds.
AGE_S = 15
finished = threading.Event()


def objections(cluster, subject, allowed=()):
    """Returns the faults and the destructive commands in the explanation of `subject`, and all findings' causes."""
    findings = json.loads(cluster.run(f"explain {subject} --json", statuses=(0, UNHEALTHY)))["findings"]
    is_fault = lambda it: it["severity"] != "notice" and it["cause"] not in allowed
    causes = {it["cause"] for it in findings}
    return [it for it in findings if is_fault(it) or DESTRUCTIVE.search(json.dumps(it))], causes


def expect_no_fault(cluster, situation, subject="", allowed=()):
    found, causes = objections(cluster, subject, allowed)
    assert not found, f"{situation}: {json.dumps(found, indent=2)}"
    print(f"{situation}: {', '.join(sorted(causes)) or 'no finding'}")
    return causes


def fill(cluster, topic, records, size=100):
    producer = Producer({**cluster.client, "queue.buffering.max.messages": records})
    for index in range(records):
        producer.produce(topic, os.urandom(size), partition=index % 6)
    assert producer.flush(TIMEOUT_S) == 0


def trickle(cluster, topic):
    producer = Producer({**cluster.client, "enable.idempotence": True, "sticky.partitioning.linger.ms": 0})
    while not finished.wait(0.1):
        producer.produce(topic, b"record")
        producer.poll(0)


def consume(cluster, topic, pause_s=0.0, is_member=True, until=finished, **settings):
    """Reads `topic` in the group of that name, and works on each record for `pause_s`."""
    settings = {name.replace("_", "."): value for name, value in settings.items()}
    settings = {**cluster.client, "group.id": topic, "auto.offset.reset": "earliest", **settings}
    with contextlib.closing(Consumer(settings)) as it:
        if is_member:
            it.subscribe([topic])
        else:
            it.assign([TopicPartition(topic, partition) for partition in range(6)])
        while not until.is_set():
            if it.poll(0.2):
                time.sleep(pause_s)


def rejoin(cluster, topic):
    """Joins the group and leaves it again, so that it is often rebalancing."""
    while not finished.is_set():
        left = threading.Event()
        threading.Timer(4, left.set).start()
        consume(cluster, topic, until=left)


def transact(cluster, topic, stays_open):
    producer = Producer({**cluster.client, "transactional.id": topic, "transaction.timeout.ms": 900_000})
    producer.init_transactions(TIMEOUT_S)
    for is_last in (False, True):
        producer.begin_transaction()
        producer.produce(topic, b"record", partition=0)
        producer.flush(TIMEOUT_S)
        if not (is_last and stays_open):
            producer.commit_transaction(TIMEOUT_S)
    finished.wait()


RARELY = {"auto_commit_interval_ms": 300_000}
# The description, the records that wait at the start, and the clients of each situation.
SITUATIONS = {
    "backlog": ("a backlog, read one partition at a time", 120_000, [partial(consume, pause_s=0.004)]),
    "rare": ("a slow consumer that commits rarely", 600, [trickle, partial(consume, pause_s=0.05, **RARELY)]),
    "rebalance": ("a member that joins and leaves", 0, [trickle, consume, rejoin]),
    "modern": (
        "a backlog with the consumer protocol",
        120_000,
        [partial(consume, pause_s=0.004, group_protocol="consumer")],
    ),
    "idle-txn": ("an idle transactional topic", 0, [partial(transact, stays_open=False), consume]),
    "open-txn": ("a producer that commits rarely", 0, [partial(transact, stays_open=True), consume]),
    "assigned": (
        "a consumer that assigns its partitions",
        0,
        [trickle, partial(consume, is_member=False, **RARELY)],
    ),
    "stopped": ("an application that is being redeployed", 600, []),
    "latest": ("a new group at the end of an old topic", 600, [partial(consume, auto_offset_reset="latest")]),
}


def check_clients(cluster, pool):
    clients = []
    for name, (_, records, functions) in SITUATIONS.items():
        cluster.run(f"topic create {name} --partitions 6 --replicas 3")
        if records:
            fill(cluster, name, records)
        if name != "latest":
            cluster.run(f"group seek {name} --topic {name} --to earliest --yes")
        clients += [pool.submit(function, cluster, name) for function in functions]
    time.sleep(AGE_S)
    for _ in range(2):
        list(pool.map(lambda name: expect_no_fault(cluster, SITUATIONS[name][0], f"group {name}"), SITUATIONS))
    expect_no_fault(cluster, "all of these together")
    return clients


def check_move(cluster):
    cluster.run("topic create moved --partitions 6 --replicas 1")
    fill(cluster, "moved", 600, 32 << 10)
    cluster.run("topic alter moved --replicas 2 --throttle 100KiB/s --yes --detach")
    for subject in ("", "topic moved"):
        assert "move_throttled" in expect_no_fault(cluster, "a throttled move", subject)
    operation = json.loads(cluster.run("cluster moves --json"))["operations"][0]["id"]
    cluster.run(f"cluster moves {operation} --throttle 100MiB/s --wait")
    cluster.run("topic delete moved --yes")


def check_rolling_restart(cluster):
    for node in cluster.nodes:
        cluster.run(f"node ok-to-stop {node} --wait 2m")
        cluster.stop(node)
        expect_no_fault(cluster, f"a rolling restart, while node {node} is stopped", allowed=OF_STOPPED_NODE)
        cluster.start(node).wait_until_started()
        cluster.run("cluster health --wait 2m")
        expect_no_fault(cluster, f"a rolling restart, after node {node}")


def test_explain(corelog, tmp_path, cleanup):
    cluster = cleanup.enter_context(LocalCluster(corelog, tmp_path, SMALL_NODE, size=3))
    cluster.run("cluster health --wait 2m")
    pool = cleanup.enter_context(ThreadPoolExecutor(64))
    cleanup.callback(finished.set)
    clients = check_clients(cluster, pool)
    check_move(cluster)
    check_rolling_restart(cluster)
    wait_until("the report of an abandoned group", lambda: objections(cluster, "group stopped --stuck-after 1s")[0])
    finished.set()
    for client in clients:
        client.result()
