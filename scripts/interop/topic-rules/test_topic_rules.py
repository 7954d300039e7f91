"""The topic rules give the error codes of Apache Kafka with an equivalent plugin, and allow Streams and Connect.

With --kafka, the checks of error codes run against Apache Kafka with Policy.java.
"""

import contextlib
import json
import os
import urllib.request
from pathlib import Path

import pytest
import tools
import wire
from brokers import Broker, free_port
from interop.lab import Node, chosen_broker, lines
from kafka_server import java

pytestmark = pytest.mark.nightly

HERE = Path(__file__).parent
OK, UNKNOWN_TOPIC, INVALID_TOPIC, EXISTS, INVALID_FACTOR, INVALID_CONFIG, VIOLATION = 0, 3, 17, 36, 38, 40, 44
SET, DELETE, APPEND = range(3)
HOUR_MS = 3_600_000
DAY = {"retention.ms": str(24 * HOUR_MS)}
UNCLEAN = "unclean.leader.election.enable"


def set_rules(corelog, node, rules):
    settings = [f"topic.policy.{name}={value}" for name, value in rules.items()]
    tools.run(corelog, "cluster", "config", "set", *settings, "-b", node.address)


@contextlib.contextmanager
def client_under_rules(request, work, min_replicas=1, max_retention_ms=72 * HOUR_MS):
    """By default, the rules forbid the default retention."""
    corelog = chosen_broker(request)
    node = Node(work, corelog)
    if not corelog:
        at = node.command.index("-cp")
        class_path = tools.java_class_path(tools.kafka_jars(), HERE / "Policy.java")
        limits = [f"-Dmin.replicas={min_replicas}", f"-Dmax.retention.ms={max_retention_ms}"]
        node.command[at : at + 2] = [*limits, "-cp", class_path]
        node.command += [f"--override={it}.policy.class.name=Policy" for it in ("create.topic", "alter.config")]
    with node, contextlib.closing(wire.Client(node.port)) as client:
        if corelog:
            rules = {
                "name.pattern": "team-.*",
                "max.partitions": 4,
                "min.replication.factor": min_replicas,
                "config.ranges": f"retention.ms={HOUR_MS}..{max_retention_ms}",
                "config.forbidden": f"{UNCLEAN}=true,cleanup.policy=compact",
            }
            set_rules(corelog, node, rules)
        yield node, client


def topic(name, configs=DAY, partitions=1, replicas=1, assigned=0):
    return {
        "Name": name,
        "NumPartitions": -1 if assigned else partitions,
        "ReplicationFactor": -1 if assigned else replicas,
        "Assignments": [{"PartitionIndex": it, "BrokerIds": [1]} for it in range(assigned)],
        "Configs": [{"Name": name, "Value": value} for name, value in configs.items()],
    }


def create(client, topics, validate_only=False):
    response = client.request("CreateTopics", 7, {"Topics": topics, "timeoutMs": 30000, "validateOnly": validate_only})
    return {it["Name"]: it["ErrorCode"] for it in response["Topics"]}


def metadata_error(client, name, creates):
    request = {"Topics": [{"Name": name}], "AllowAutoTopicCreation": creates}
    return client.request("Metadata", 9, request)["Topics"][0]["ErrorCode"]


def test_create_topics(request, tmp_path):
    cases = [
        (topic("team-valid", partitions=4), OK),
        (topic("team-assigned", assigned=4), OK),
        (topic("team-shortest", {"retention.ms": str(HOUR_MS)}), OK),
        (topic("my-team-a"), VIOLATION),
        (topic("team-wide", partitions=5), VIOLATION),
        (topic("team-wide-assigned", assigned=5), VIOLATION),
        (topic("team-default", {}), VIOLATION),
        (topic("team-short", {"retention.ms": str(HOUR_MS - 1)}), VIOLATION),
        (topic("team-endless", {"retention.ms": "-1"}), VIOLATION),
        (topic("team-unclean", DAY | {UNCLEAN: "TRUE"}), VIOLATION),
        (topic("team-compacted", DAY | {"cleanup.policy": "delete,compact"}), VIOLATION),
        # Any other error comes first.
        (topic("no name"), INVALID_TOPIC),
        (topic("other-config", {"retention.ms": "soon"}), INVALID_CONFIG),
        (topic("other-factor", replicas=2), INVALID_FACTOR),
    ]
    expected = {it["Name"]: code for it, code in cases}
    with client_under_rules(request, tmp_path) as (_, client):
        for validate_only in (True, False):
            assert create(client, [it for it, _ in cases], validate_only) == expected
        assert create(client, [topic("team-valid", partitions=5)]) == {"team-valid": EXISTS}


def test_replication_factor(request, tmp_path):
    topics = [topic("team-one"), topic("team-default", replicas=-1), topic("team-assigned", assigned=1)]
    with client_under_rules(request, tmp_path, min_replicas=2) as (_, client):
        assert list(create(client, topics).values()) == [VIOLATION] * 3


def test_config_apis(request, tmp_path):
    incremental = [
        ("retention.ms", SET, str(2 * HOUR_MS), OK),
        ("retention.ms", SET, "1", VIOLATION),
        ("retention.ms", SET, "-1", VIOLATION),
        ("retention.ms", DELETE, None, VIOLATION),
        ("retention.ms", SET, "soon", INVALID_CONFIG),
        (UNCLEAN, SET, "false", OK),
        (UNCLEAN, SET, "true", VIOLATION),
        (UNCLEAN, DELETE, None, OK),
        ("cleanup.policy", APPEND, "compact", VIOLATION),
        ("segment.ms", SET, "1000", OK),
    ]
    replacements = [
        (DAY, OK),
        ({"retention.ms": "1"}, VIOLATION),
        (DAY | {UNCLEAN: "true"}, VIOLATION),
        ({"retention.ms": "1", "segment.bytes": "1"}, INVALID_CONFIG),
    ]
    with client_under_rules(request, tmp_path) as (node, client):

        def alter(api, configs, validate_only):
            resources = [{"ResourceType": 2, "ResourceName": "team-a", "Configs": configs}]
            response = client.request(api, 1, {"Resources": resources, "ValidateOnly": validate_only})
            return response["Responses"][0]["ErrorCode"]

        client.create("team-a", 1, DAY)
        node.wait_until("the topic", lambda: metadata_error(client, "team-a", False) == OK)
        for validate_only in (True, False):
            for name, operation, value, code in incremental:
                change = {"Name": name, "ConfigOperation": operation, "Value": value}
                assert alter("IncrementalAlterConfigs", [change], validate_only) == code, change
            for configs, code in replacements:
                entries = [{"Name": name, "Value": value} for name, value in configs.items()]
                assert alter("AlterConfigs", entries, validate_only) == code, configs


def test_automatic_creation(request, tmp_path):
    with client_under_rules(request, tmp_path, max_retention_ms=720 * HOUR_MS) as (node, client):
        refused = set()

        def try_both():
            refused.add(metadata_error(client, "other", True))
            return metadata_error(client, "team-automatic", True) == OK

        node.wait_until("the allowed topic", try_both)
        refused |= {metadata_error(client, "other", True) for _ in range(20)}
        assert refused == {UNKNOWN_TOPIC}
        assert metadata_error(client, "other", False) == UNKNOWN_TOPIC


# Streams gives its repartition topics no retention limit, and its changelogs and Connect's topics are compacted.
APPLICATION_RULES = {
    "name.pattern": "lines|counts|word-count-.*|connect-.*",
    "max.partitions": 4,
    "min.replication.factor": 1,
    "config.ranges": "retention.ms=1h..,min.insync.replicas=1..2",
    "config.forbidden": f"{UNCLEAN}=true,durability=relaxed",
    "protected.pattern": "lines|counts|.*-changelog|connect-.*",
}


@pytest.fixture
def ruled_node(corelog, tmp_path):
    with Node(tmp_path, corelog, ["group.initial.rebalance.delay.ms=0"]) as node:
        set_rules(corelog, node, APPLICATION_RULES)
        with contextlib.closing(wire.Client(node.port)) as client:
            assert client.try_create("other", 1) == VIOLATION
        yield node


def applications_jvm():
    return java(tools.java_class_path(tools.jars(HERE / "pom.xml"), HERE / "../../chaos/kill-streams/WordCount.java"))


@pytest.mark.parametrize("protocol", ["classic", "streams"])
def test_kafka_streams(ruled_node, protocol, tmp_path):
    """With the protocol `streams`, the broker creates the application's internal topics."""

    def command(name, *arguments):
        return [*applications_jvm(), "WordCount", name, ruled_node.address, *map(str, arguments)]

    tools.run(*command("create"))
    tools.run(*command("generate", 0, 2000, 1))
    environment = os.environ | {"PROTOCOL": protocol}
    with Broker(command("run", tmp_path / "state"), tmp_path / "streams.log", env=environment) as application:
        application.wait_until("the application", lambda: "RUNNING" in application.printed(), 300, 0.5)
        tools.run(*command("check", 2000, 300))


def test_a_streams_group_gets_no_topic_against_the_rules(corelog, ruled_node, tmp_path):
    jvm = applications_jvm()
    tools.run(*jvm, "WordCount", "create", ruled_node.address)
    set_rules(corelog, ruled_node, {"config.ranges": "retention.ms=..30d"})
    command = [*jvm, "WordCount", "run", ruled_node.address, tmp_path / "state"]
    with Broker(command, tmp_path / "streams.log", env=os.environ | {"PROTOCOL": "streams"}) as application:
        application.wait_until("the reason", lambda: "topic.policy.config.ranges" in application.printed(), 300, 0.5)
    assert "-repartition" not in tools.run(corelog, "topic", "list", "-b", ruled_node.address)


def test_a_dead_letter_queue_is_created_only_within_the_rules(corelog, tmp_path):
    settings = ["errors.deadletterqueue.auto.create.topics.enable=true"]
    with Node(tmp_path, corelog, settings) as node, contextlib.closing(wire.Client(node.port)) as client:
        client.create("jobs", 1)
        set_rules(corelog, node, {"name.pattern": r"dlq\.allowed"})
        client.find_coordinator("refused")
        for group, error in [("refused", UNKNOWN_TOPIC), ("allowed", OK)]:
            queue = {"Name": "errors.deadletterqueue.topic.name", "ConfigOperation": SET, "Value": f"dlq.{group}"}
            resources = [{"ResourceType": 32, "ResourceName": group, "Configs": [queue]}]
            client.request("IncrementalAlterConfigs", 1, {"Resources": resources})
            join = {"GroupId": group, "MemberId": "m", "MemberEpoch": 0, "RackId": None}
            join |= {"SubscribedTopicNames": ["jobs"]}
            node.wait_until("a member", lambda it=join: client.request("ShareGroupHeartbeat", 1, it)["ErrorCode"] == OK)
            assert metadata_error(client, f"dlq.{group}", False) == error
        assert 'topic="dlq.refused"' in node.printed()


def test_kafka_connect(ruled_node, tmp_path):
    """A distributed worker creates its own topics and that of its source connector, and copies a file through it."""
    url = f"http://127.0.0.1:{free_port()}"
    converter = "org.apache.kafka.connect.storage.StringConverter"
    properties = {
        "bootstrap.servers": ruled_node.address,
        "group.id": "connect",
        "listeners": url,
        "plugin.discovery": "service_load",
        "key.converter": converter,
        "value.converter": converter,
        "offset.storage.partitions": 4,
        "status.storage.partitions": 4,
        "offset.flush.interval.ms": 1000,
    }
    for name in ("config", "offset", "status"):
        properties |= {f"{name}.storage.topic": f"connect-{name}", f"{name}.storage.replication.factor": 1}
    file, source, sink = (tmp_path / it for it in ("worker.properties", "source.txt", "sink.txt"))
    file.write_text(lines(f"{name}={value}" for name, value in properties.items()))
    source.write_text(lines(range(100)))
    creation = {"topic.creation.default.replication.factor": "1", "topic.creation.default.partitions": "1"}
    connectors = {
        "source": {"connector.class": "FileStreamSource", "file": str(source), "topic": "connect-lines"} | creation,
        "sink": {"connector.class": "FileStreamSink", "file": str(sink), "topics": "connect-lines"},
    }

    def put(name):
        body = json.dumps(connectors[name]).encode()
        headers = {"Content-Type": "application/json"}
        call = urllib.request.Request(f"{url}/connectors/{name}/config", body, headers, method="PUT")
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(call, timeout=60):
            return True

    command = [*applications_jvm(), "org.apache.kafka.connect.cli.ConnectDistributed", file]
    with Broker(command, tmp_path / "connect.log") as worker:
        for name in connectors:
            worker.wait_until(f"the connector {name}", lambda name=name: put(name), 300, 1, ignoring=OSError)
        worker.wait_until("the copy", lambda: sink.exists() and sink.read_text() == source.read_text(), 300, 0.5)
