"""Groups, transactions and admin calls with the Java client, kafkajs and franz-go, and the examples of clients.md.

The program `protocol` checks the additions of Kafka 4.2 to 4.4, other than those for share consumers.
"""

import re
import sys

import pytest
from interop import lab, programs
from kafka_server import java
from tools import ROOT, kafka_jars, run

node = lab.node
tools = lab.kafka_tools

PROTOCOLS = ["classic", "consumer"]
GROUPS = [f"group {it}: assignment, rebalance, resume" for it in PROTOCOLS]
TRANSACTIONS = ["transactions: commit, abort, read_committed", "transactions: records of a fenced producer are aborted"]
OFFSET_COMMITS = [f"transactions: atomic offset commit, group {it}" for it in PROTOCOLS]
CHECKS = {
    "java": [
        *GROUPS,
        *(f"group {it}: a static member rejoins without a rebalance" for it in PROTOCOLS),
        "group: from classic to consumer and back, online",
        "group consumer: a broker-side regex follows new topics",
        *TRANSACTIONS,
        "transactions: an open transaction blocks read_committed",
        *OFFSET_COMMITS,
        "transactions: an abandoned transaction times out",
        "console: cluster, brokers, log directories",
        "console: topics, partitions, configs",
        "console: messages by partition, offset and time",
        "console: groups, lag, offsets reset",
        "console: producers, transactions, quotas, ACLs, features",
    ],
    "kafkajs": ["group classic: assignment, rebalance", *TRANSACTIONS, "transactions: atomic offset commit"],
    "franz-go": [*GROUPS, *TRANSACTIONS, *OFFSET_COMMITS],
    "protocol": [
        "versions",
        "misrouted connections",
        "topic configs",
        "decompressed record size",
        "earliest pending upload",
        "offsets by topic id",
        "transactional offsets by topic id",
        "assignment epochs",
        "assignment interval of consumer groups",
        "assignment interval of share groups",
        "controllers",
        "DeleteGroups and WriteTxnMarkers",
        "fetch session on new connections",
    ],
}


@pytest.mark.parametrize(("program", "name"), [(program, it) for program, names in CHECKS.items() for it in names])
def test_client(node, program, name):
    programs.require_pass(programs.run(program, node.address), name, CHECKS[program])


@pytest.mark.parametrize("example", ["Orders.java", "orders.py"])
def test_example(tools, example):
    topic = example.replace(".", "-")
    interpreter = java(f"{kafka_jars()}/*") if example.endswith(".java") else [sys.executable]
    tools.create(topic, 3)
    printed = run("timeout", "600", *interpreter, ROOT / "server/examples" / example, tools.address, topic)
    assert sorted(re.findall(r"(?m)^consumed (\S+)", printed)) == [f"order-{it}" for it in range(10)]
    group = tools.run("consumer.group.ConsumerGroupCommand", f"--describe --group {topic}-billing")
    assert sum(map(int, re.findall(rf"(?m)^\S+ +{topic} +\d+ +(\d+)", group))) == 10
