"""Runs the same checks of `corelog topic`, `group`, `acl`, `user` and `quota` against Corelog and Apache Kafka.

librdkafka is the independent client, and kafka-consumer-groups gives the expected lag.
"""

import json
import subprocess

import pytest
from brokers import Broker, free_port
from confluent_kafka import Consumer, Producer, TopicPartition
from interop.lab import CORES, lines
from kafka_server import java, kafka_command
from tools import kafka_jars, run

pytestmark = pytest.mark.nightly

SETTINGS = [
    "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users=User:ANONYMOUS",
    "offsets.topic.num.partitions=3",
    "transaction.state.log.num.partitions=1",
    "group.initial.rebalance.delay.ms=0",
]
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]


class Cli:
    """Runs `corelog` commands as the super user, or with a password as the user `app`."""

    def __init__(self, corelog, work, address, secure):
        self.corelog = corelog
        self.work = work
        self.address = address
        self.secure = secure

    def try_run(self, words, input="", password=None):
        flags = ["-b", self.address]
        if password:
            file = self.work / "client.properties"
            file.write_text("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-512\n"
                            f'sasl.jaas.config=ScramLoginModule required username="app" password="{password}";')
            flags = ["-b", self.secure, "--command-config", file]
        return subprocess.run(
            [self.corelog, *words.split(), *flags], input=input, text=True, capture_output=True, timeout=120
        )

    def run(self, words, **options):
        result = self.try_run(words, **options)
        assert result.returncode == 0, result
        return result.stdout

    def json(self, words):
        return json.loads(self.run(f"{words} --json"))

    def records(self, words):
        return [json.loads(line) for line in self.run(f"topic consume {words} --json").splitlines()]

    def fails(self, words, message, **options):
        result = self.try_run(words, **options)
        assert result.returncode == 1 and message in result.stderr, result

    def client(self, kind, **settings):
        settings = {name.replace("_", "."): value for name, value in settings.items()}
        return kind({"bootstrap.servers": self.address, "log_level": 2, **settings})


@pytest.fixture(scope="module", params=["corelog", "kafka"])
def broker(request, corelog, tmp_path_factory):
    work = tmp_path_factory.mktemp("cli")
    secure = f"127.0.0.1:{free_port()}"
    port = free_port()
    listeners = f"PLAINTEXT://127.0.0.1:{port},SASL_PLAINTEXT://{secure}"
    if request.param == "kafka":
        controller_port = free_port()
        settings = [
            f"listeners={listeners},CONTROLLER://127.0.0.1:{controller_port}",
            "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
            "sasl.enabled.mechanisms=SCRAM-SHA-512",
            "listener.name.sasl_plaintext.scram-sha-512.sasl.jaas.config="
            "org.apache.kafka.common.security.scram.ScramLoginModule required;",
        ]
        command = kafka_command(work / "data", port, [*SETTINGS, *settings], controller_port=controller_port)
    else:
        command = [corelog, "--data-dir", work / "data", "--http=off", "--memory=256MiB", "--journal=32MiB"]
        command += [f"--cores={CORES[1]}", *(f"--listen={it}" for it in listeners.split(","))]
        command += [f"--set={it}" for it in SETTINGS]
    cli = Cli(corelog, work, f"127.0.0.1:{port}", secure)
    with Broker(command, work / "broker.log") as process:
        is_ready = lambda: cli.try_run("topic create ready --dry-run").returncode == 0
        process.wait_until("the start of the broker", is_ready, interval_s=0.5)
        yield cli


def test_topics(broker):
    broker.run("topic create orders -p 2 -c retention.ms=7d")
    broker.fails("topic create orders", "already exists")
    broker.fails("topic create wide -r 3", "eplication factor")
    broker.fails("topic create odd -c cleanup.policy=never", "cleanup.policy")
    broker.fails("topic describe odrers", "Did you mean orders?")
    broker.run("topic alter orders -p 3 -c retention.bytes=1GiB --unset retention.ms --yes")
    topic = broker.json("topic describe orders")
    own = {name: it["value"] for name, it in topic["configs"].items() if it["source"] == "topic"}
    assert (own, len(topic["partitions"]), topic["replicas"]) == ({"retention.bytes": "1073741824"}, 3, 1)
    broker.run("topic produce orders -p 2", input=lines(range(10)))
    broker.run("topic trim orders -p 2 --to 4 --yes")
    assert broker.run("topic consume orders") == lines(range(4, 10))
    listed = next(it for it in broker.json("topic list") if it["name"] == "orders")
    assert listed["partitions"] == 3 and listed["size_bytes"] > 0, listed
    file = "[[topic]]\nname='orders'\npartitions=4\n[[topic]]\nname='compacted'\nconfig.cleanup.policy='compact'"
    for changes in (2, 0):
        assert len(json.loads(broker.run("apply -f - --yes --json", input=file))["changes"]) == changes
    broker.run("topic produce compacted -k key", input="v")
    broker.fails("topic trim compacted --to latest --yes", "cleanup.policy")
    broker.run("topic delete orders compacted --yes")
    broker.fails("topic describe orders", "does not exist")


def test_records(broker):
    keys = [f"key{'x' * (number % 5)}{number}" for number in range(100)]
    for codec in CODECS:
        broker.run(f"topic create {codec} -p 7")
        broker.run(f"topic produce {codec} -z {codec} --key-separator : -H h=1", input=lines(f"{it}:v" for it in keys))
        producer = broker.client(Producer, compression_type=codec, partitioner="murmur2", linger_ms=50)
        for key in keys:
            producer.produce(codec, "v", key, headers={"h": "1"})
        assert producer.flush(60) == 0
        consumer = broker.client(Consumer, group_id="unused", enable_auto_commit=False, fetch_wait_max_ms=10)
        consumer.assign([TopicPartition(codec, partition, 0) for partition in range(7)])
        expected = [
            {"partition": it.partition(), "offset": it.offset(), "timestamp": it.timestamp()[1],
             "key": it.key().decode(), "value": it.value().decode(),
             "headers": [{"key": k, "value": v.decode()} for k, v in it.headers()]}
            for it in consumer.consume(2 * len(keys), 60)
        ]
        consumer.close()
        position = lambda record: (record["partition"], record["offset"])
        assert sorted(broker.records(codec), key=position) == sorted(expected, key=position)
        # Both producers chose the same partition for each key.
        assert (len(expected), len({(it["key"], it["partition"]) for it in expected})) == (2 * len(keys), len(keys))


def test_transactions(broker):
    broker.run("topic create ledger")
    producer = broker.client(Producer, transactional_id="ledger")
    producer.init_transactions(60)
    for value in ("committed", "aborted", "committed", "open"):
        producer.begin_transaction()
        producer.produce("ledger", value)
        assert producer.flush(60) == 0
        if value != "open":
            (producer.commit_transaction if value == "committed" else producer.abort_transaction)(60)
    result = broker.try_run("topic consume ledger")
    assert (result.returncode, result.stdout.split()) == (3, ["committed", "committed"])
    assert broker.run("topic consume ledger --uncommitted").split() == ["committed", "aborted", "committed", "open"]
    producer.abort_transaction(60)


def test_groups(broker):
    def offsets(group, field="committed"):
        return {it["partition"]: it[field] for it in broker.json(f"group describe {group}")["partitions"]}

    broker.run("topic create invoices -p 3")
    for partition in range(3):
        broker.run(f"topic produce invoices -p {partition}", input=lines(range(100 * (partition + 1))))
    consumer = broker.client(Consumer, group_id="billing", enable_auto_commit=False, auto_offset_reset="earliest")
    consumer.subscribe(["invoices"])
    assert consumer.poll(60), "the consumer received no record"
    consumer.commit(offsets=[TopicPartition("invoices", *it) for it in enumerate((100, 40, 7))], asynchronous=False)
    listed = next(it for it in broker.json("group list")["groups"] if it["name"] == "billing")
    assert (listed["state"], listed["members"], listed["lag"]) == ("Stable", 1, 453)
    tool = [*java(f"{kafka_jars()}/*"), "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand"]
    output = run(*tool, "--bootstrap-server", broker.address, "--describe", "--group", "billing", "--timeout", "60000")
    head, *rows = [line.split() for line in output.splitlines() if line.startswith(("GROUP", "billing"))]
    assert offsets("billing", "lag") == {int(row[head.index("PARTITION")]): int(row[head.index("LAG")]) for row in rows}
    broker.fails("group seek billing --to earliest --yes", "has running consumers")
    broker.fails("group delete billing --yes", "has running consumers")
    consumer.close()
    broker.fails("group describe biling", "Did you mean billing?")
    broker.run("group copy billing backup")
    broker.run("group seek billing --to +10 --yes")
    assert (offsets("billing"), offsets("backup")) == ({0: 100, 1: 50, 2: 17}, {0: 100, 1: 40, 2: 7})
    broker.run("group seek billing --to -1h --yes")
    assert offsets("billing") == {0: 0, 1: 0, 2: 0}
    broker.run("group delete billing --yes")
    broker.fails("group describe billing", "does not exist")


def test_users_and_acls(broker):
    broker.run("topic create private")
    broker.run("user set app --password-file -", input="first")
    assert broker.json("user list") == [{"name": "app", "mechanisms": ["SCRAM-SHA-256", "SCRAM-SHA-512"]}]
    broker.fails("topic list", "invalid credentials", password="wrong")
    broker.fails("topic consume private", "needs Describe on the topic private", password="first")
    broker.fails("topic create more", "needs Create on the topic more", password="first")
    broker.fails("acl list", "needs Describe on the cluster", password="first")
    broker.fails("user list", "needs Describe on the cluster", password="first")
    broker.fails("quota list", "needs DescribeConfigs on the cluster", password="first")
    broker.run("acl set --user app --topic priv --group priv --prefixed --producer --consumer")
    acls = [(it["resource_type"], it["operation"]) for it in broker.json("acl list --user app --prefixed")]
    assert acls == [("group", "read"), *(("topic", it) for it in ("create", "describe", "read", "write"))]
    broker.run("topic produce private", input="v", password="first")
    assert broker.run("topic consume private", password="first") == "v\n"
    broker.run("acl delete --topic priv --prefixed --operation read --yes")
    broker.fails("topic consume private", "needs Read on the topic private", password="first")
    broker.fails("topic delete private --yes", "needs Delete on the topic private", password="first")
    broker.run("acl delete --user app --yes")
    assert broker.json("acl list") == []
    broker.run("user delete app --yes")
    assert broker.json("user list") == []
    broker.fails("user delete app --yes", "does not exist")


def test_quotas(broker):
    broker.run("quota set --user app --default-client-id --produce 1MiB/s --request-percentage 12.5")
    broker.run("quota set --ip 10.0.0.1 --connections 5")
    broker.run("quota set --default-user --consume 1MiB --dry-run")
    broker.fails("quota set --user app --connections 5", "connection_creation_rate")
    broker.run("quota delete --user app --default-client-id --only produce --yes")
    assert broker.json("quota list") == [
        {"entity": {"client-id": None, "user": "app"}, "limits": {"request_percentage": 12.5}},
        {"entity": {"ip": "10.0.0.1"}, "limits": {"connection_creation_rate": 5}},
    ]
    broker.run("quota delete --user app --default-client-id --yes")
    broker.run("quota delete --ip 10.0.0.1 --yes")
    assert broker.json("quota list") == []


def test_apply_and_export(broker):
    file = "".join(
        f"[[topic]]\nname='git.{number}'\nconfig.retention.ms='1d'\n"
        f"[[acl]]\nprincipal='git'\ntopic='git.{number}'\noperations=['read', 'write']\n"
        f"[[quota]]\nuser='git'\nclient-id='{number}'\nproduce='1MiB/s'\n"
        for number in range(3)
    )
    scope = "--scope topics=git. --scope principal=git"
    broker.run("apply -f - --yes", input=file)
    export = broker.run(f"export {scope}")
    assert export.count("[[") == 9 and export.count('config."retention.ms" = "1d"') == 3, export
    broker.run("topic alter git.1 -c segment.ms=1h")
    broker.run("acl set --user git --group g --operation read")
    broker.run("quota set --user git --mutations 5")
    drift = broker.try_run(f"apply -f - --check {scope}", input=export)
    assert drift.returncode == 3 and all(it in drift.stdout for it in ["~ git.1", "- ACL", "- quota"]), drift
    broker.run(f"apply -f - --yes --prune --prune-configs {scope}", input=export)
    assert broker.run(f"export {scope}") == export
