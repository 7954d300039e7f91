"""The checks of cli.sh. Each runs unchanged against both brokers; librdkafka is the independent client."""

import json
import os
import subprocess
import sys
import tempfile
import traceback
from pathlib import Path

from brokers import Broker
from confluent_kafka import Consumer, Producer, TopicPartition

BROKER, KAFKA_LIBS, PORT = os.environ["BROKER"], os.environ["KAFKA_LIBS"], int(os.environ.get("PORT", 25000))
SETTINGS = [
    "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users=User:ANONYMOUS",
    "offsets.topic.num.partitions=3",
    "transaction.state.log.num.partitions=1",
    "group.initial.rebalance.delay.ms=0",
]
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]


class CliBroker(Broker):
    """A broker with a plaintext listener for the super user, and a SCRAM listener on the next port."""

    def __init__(self, name, port, work):
        self.name, self.work = name, work
        self.address, self.secure = f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"
        listeners = [f"PLAINTEXT://{self.address}", f"SASL_PLAINTEXT://{self.secure}"]
        if name == "kafka":
            listeners = ",".join([*listeners, f"CONTROLLER://127.0.0.1:{port + 2}"])
            command = [Path(__file__).with_name("kafka-server.sh"), KAFKA_LIBS, work / name, str(port), str(port + 2)]
            command += [*SETTINGS, f"listeners={listeners}", f"advertised.listeners={listeners}"]
            command += ["listener.security.protocol.map="
                        "PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT"]
            command += ["sasl.enabled.mechanisms=SCRAM-SHA-512", "listener.name.sasl_plaintext.scram-sha-512."
                        "sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;"]
        else:
            command = [BROKER, "--data-dir", work / name, "--http=off", "--memory=256MiB", "--journal=32MiB"]
            command += [f"--cores={min(os.sched_getaffinity(0))}"]
            command += [f"--listen={it}" for it in listeners] + [f"--set={it}" for it in SETTINGS]
        super().__init__(command, work / f"{name}.log")

    def await_ready(self):
        is_ready = lambda: self.try_run("topic create ready --dry-run").returncode == 0
        self.wait_until(f"the start of {self.name}", is_ready, interval_s=0.5)

    def try_run(self, words, input="", password=None):
        flags = ["-b", self.address]
        if password:
            file = self.work / "client.properties"
            file.write_text("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-512\n"
                            f'sasl.jaas.config=ScramLoginModule required username="app" password="{password}";')
            flags = ["-b", self.secure, "--command-config", file]
        return subprocess.run(
            [BROKER, *words.split(), *flags], input=input, text=True, capture_output=True, timeout=120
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


def same(actual, expected):
    assert actual == expected, f"got {actual!r:.2000}, expected {expected!r:.2000}"


def lines(numbers):
    return "".join(f"{number}\n" for number in numbers)


def check_topics(broker):
    broker.run("topic create orders -p 2 -c retention.ms=7d")
    broker.fails("topic create orders", "already exists")
    broker.fails("topic create wide -r 3", "eplication factor")
    broker.fails("topic create odd -c cleanup.policy=never", "cleanup.policy")
    broker.fails("topic describe odrers", "Did you mean orders?")
    broker.run("topic alter orders -p 3 -c retention.bytes=1GiB --unset retention.ms --yes")
    topic = broker.json("topic describe orders")
    own = {name: it["value"] for name, it in topic["configs"].items() if it["source"] == "topic"}
    same((own, len(topic["partitions"]), topic["replicas"]), ({"retention.bytes": "1073741824"}, 3, 1))
    broker.run("topic produce orders -p 2", input=lines(range(10)))
    broker.run("topic trim orders -p 2 --to 4 --yes")
    same(broker.run("topic consume orders"), lines(range(4, 10)))
    listed = next(it for it in broker.json("topic list") if it["name"] == "orders")
    assert listed["partitions"] == 3 and listed["size_bytes"] > 0, listed
    file = "[[topic]]\nname='orders'\npartitions=4\n[[topic]]\nname='compacted'\nconfig.cleanup.policy='compact'"
    for changes in (2, 0):
        same(len(json.loads(broker.run("apply -f - --yes --json", input=file))["changes"]), changes)
    broker.run("topic produce compacted -k key", input="v")
    broker.fails("topic trim compacted --to latest --yes", "cleanup.policy")
    broker.run("topic delete orders compacted --yes")
    broker.fails("topic describe orders", "does not exist")


def check_records(broker):
    keys = [f"key{'x' * (number % 5)}{number}" for number in range(100)]
    for codec in CODECS:
        broker.run(f"topic create {codec} -p 7")
        broker.run(f"topic produce {codec} -z {codec} --key-separator : -H h=1", input=lines(f"{it}:v" for it in keys))
        producer = broker.client(Producer, compression_type=codec, partitioner="murmur2", linger_ms=50)
        for key in keys:
            producer.produce(codec, "v", key, headers={"h": "1"})
        same(producer.flush(60), 0)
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
        same(sorted(broker.records(codec), key=position), sorted(expected, key=position))
        # Both producers chose the same partition for each key.
        same((len(expected), len({(it["key"], it["partition"]) for it in expected})), (2 * len(keys), len(keys)))


def check_transactions(broker):
    broker.run("topic create ledger")
    producer = broker.client(Producer, transactional_id="ledger")
    producer.init_transactions(60)
    for value in ("committed", "aborted", "committed", "open"):
        producer.begin_transaction()
        producer.produce("ledger", value)
        same(producer.flush(60), 0)
        if value != "open":
            (producer.commit_transaction if value == "committed" else producer.abort_transaction)(60)
    result = broker.try_run("topic consume ledger")
    same((result.returncode, result.stdout.split()), (3, ["committed", "committed"]))
    same(broker.run("topic consume ledger --uncommitted").split(), ["committed", "aborted", "committed", "open"])
    producer.abort_transaction(60)


def check_groups(broker):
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
    same((listed["state"], listed["members"], listed["lag"]), ("Stable", 1, 453))
    tool = ["java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", f"{KAFKA_LIBS}/*",
            "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand", "--bootstrap-server", broker.address,
            "--describe", "--group", "billing", "--timeout", "60000"]
    output = subprocess.run(tool, text=True, capture_output=True, check=True, timeout=180).stdout
    head, *rows = [line.split() for line in output.splitlines() if line.startswith(("GROUP", "billing"))]
    same(offsets("billing", "lag"), {int(row[head.index("PARTITION")]): int(row[head.index("LAG")]) for row in rows})
    broker.fails("group seek billing --to earliest --yes", "has running consumers")
    broker.fails("group delete billing --yes", "has running consumers")
    consumer.close()
    broker.fails("group describe biling", "Did you mean billing?")
    broker.run("group copy billing backup")
    broker.run("group seek billing --to +10 --yes")
    same((offsets("billing"), offsets("backup")), ({0: 100, 1: 50, 2: 17}, {0: 100, 1: 40, 2: 7}))
    broker.run("group seek billing --to -1h --yes")
    same(offsets("billing"), {0: 0, 1: 0, 2: 0})
    broker.run("group delete billing --yes")
    broker.fails("group describe billing", "does not exist")


def check_users_and_acls(broker):
    broker.run("topic create private")
    broker.run("user set app --password-file -", input="first")
    same(broker.json("user list"), [{"name": "app", "mechanisms": ["SCRAM-SHA-256", "SCRAM-SHA-512"]}])
    broker.fails("topic list", "invalid credentials", password="wrong")
    broker.fails("topic consume private", "needs Describe on the topic private", password="first")
    broker.fails("topic create more", "needs Create on the topic more", password="first")
    broker.fails("acl list", "needs Describe on the cluster", password="first")
    broker.fails("user list", "needs Describe on the cluster", password="first")
    broker.fails("quota list", "needs DescribeConfigs on the cluster", password="first")
    broker.run("acl set --user app --topic priv --group priv --prefixed --producer --consumer")
    same([(it["resource_type"], it["operation"]) for it in broker.json("acl list --user app --prefixed")],
         [("group", "read"), ("topic", "create"), ("topic", "describe"), ("topic", "read"), ("topic", "write")])
    broker.run("topic produce private", input="v", password="first")
    same(broker.run("topic consume private", password="first"), "v\n")
    broker.run("acl delete --topic priv --prefixed --operation read --yes")
    broker.fails("topic consume private", "needs Read on the topic private", password="first")
    broker.fails("topic delete private --yes", "needs Delete on the topic private", password="first")
    broker.run("acl delete --user app --yes")
    same(broker.json("acl list"), [])
    broker.run("user delete app --yes")
    same(broker.json("user list"), [])
    broker.fails("user delete app --yes", "does not exist")


def check_quotas(broker):
    broker.run("quota set --user app --default-client-id --produce 1MiB/s --request-percentage 12.5")
    broker.run("quota set --ip 10.0.0.1 --connections 5")
    broker.run("quota set --default-user --consume 1MiB --dry-run")
    broker.fails("quota set --user app --connections 5", "connection_creation_rate")
    broker.run("quota delete --user app --default-client-id --only produce --yes")
    same(broker.json("quota list"), [
        {"entity": {"client-id": None, "user": "app"}, "limits": {"request_percentage": 12.5}},
        {"entity": {"ip": "10.0.0.1"}, "limits": {"connection_creation_rate": 5}},
    ])
    broker.run("quota delete --user app --default-client-id --yes")
    broker.run("quota delete --ip 10.0.0.1 --yes")
    same(broker.json("quota list"), [])


def main():
    checks = {name.removeprefix("check_"): it for name, it in globals().items() if name.startswith("check_")}
    selected, failed = {name: checks[name] for name in sys.argv[1:] or checks}, 0
    with tempfile.TemporaryDirectory(prefix="corelog-cli.") as work:
        for name, port in (("corelog", PORT), ("kafka", PORT + 2)):
            with CliBroker(name, port, Path(work)) as broker:
                broker.await_ready()
                for title, check in selected.items():
                    try:
                        check(broker)
                        print(f"pass  {name}: {title}", flush=True)
                    except Exception:
                        failed += 1
                        print(f"FAIL  {name}: {title}\n{traceback.format_exc()}", flush=True)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
