"""Share groups (KIP-932) with Kafka's Java share consumer, its console share consumer and its share group tool."""

import random

import pytest
from interop import lab, programs
from interop.lab import has, lines

node = lab.node
tools = lab.kafka_tools

JAVA_CHECKS = [
    "a record limit divides a batch",
    "a renewed lock does not expire",
    "lag",
    "delivery and lock limits of a group",
    "renewal can be disabled",
    "bounds of the group configs",
    "dead letters with copies",
    "dead letters without copies",
]


def prepare(tools, name, partitions, records):
    """Fills a topic, and lets the group of the same name start at its first record."""
    tools.create(name, partitions)
    tools.configs(f"--entity-type groups --entity-name {name} --alter --add-config share.auto.offset.reset=earliest")
    tools.produce(f"--topic {name}", lines(range(records)))


def consume(tools, name, words):
    """Returns the sorted numbers. Only --max-messages ends the consumer without the error of its timeout."""
    arguments = f"--bootstrap-server {tools.address} --topic {name} --group {name} {words}".split()
    result = tools.attempt("consumer.ConsoleShareConsumer", *arguments)
    if "--max-messages" in words:
        lab.checked(result, fails=False)
    return sorted(int(it) for it in result.stdout.splitlines() if it.isdigit())


def share_groups(tools, words):
    return tools.run("consumer.group.ShareGroupCommand", words)


@pytest.fixture(scope="module")
def accepted(tools):
    """The numbers that the group `accepted` has consumed from its 100 records."""
    prepare(tools, "accepted", 2, 100)
    return consume(tools, "accepted", "--max-messages 100 --timeout-ms 60000")


@pytest.fixture(scope="module")
def restarted(node, accepted, seed):
    node.crash_and_restart(random.Random(seed).choice(lab.CORES))


def test_feature(tools):
    """Share groups are enabled without any setup."""
    assert has("share.version.*FinalizedVersionLevel: 2", tools.run("FeatureCommand", "describe"))
    tools.run("FeatureCommand", "upgrade --release-version 4.4")


@pytest.mark.parametrize("name", JAVA_CHECKS)
def test_java(node, name):
    programs.require_pass(programs.run("share", node.address), name, JAVA_CHECKS)


def test_java_lag_in_the_tool(node, tools):
    """ShareClients.java completes 8 of this group's 15 records."""
    programs.run("share", node.address)
    name = f"share-lag-{programs.SUFFIX}"
    assert has(f"^{name} +{name} +0 +0 +7 *$", share_groups(tools, f"--describe --group {name}"))


def test_console_consumer(accepted):
    assert accepted == list(range(100))


def test_reject(tools):
    prepare(tools, "rejected", 1, 5)
    assert consume(tools, "rejected", "--max-messages 5 --timeout-ms 60000 --reject") == list(range(5))
    assert consume(tools, "rejected", "--timeout-ms 12000") == []


def test_release(tools):
    """A released record is delivered five times in total."""
    prepare(tools, "released", 1, 3)
    assert consume(tools, "released", "--timeout-ms 15000 --release") == sorted([0, 1, 2] * 5)


def test_accepted_records_are_not_redelivered_after_kill(tools, restarted):
    tools.produce("--topic accepted", lines(range(100, 105)))
    assert consume(tools, "accepted", "--timeout-ms 15000") == list(range(100, 105))


def test_tool(tools, restarted):
    assert has("^accepted +Empty", share_groups(tools, "--list --state"))
    assert has(r"accepted +accepted +[01] +\d+", share_groups(tools, "--describe --group accepted"))
    assert has("accepted +Successful", share_groups(tools, "--delete-offsets --group accepted --topic accepted"))
    assert "was successful" in share_groups(tools, "--delete --group accepted")
    assert not has("^accepted", share_groups(tools, "--list"))
