"""server/docs/migration.md, then server/docs/disaster-recovery.md, step by step.

Three Kafka brokers move to the cluster `east`, which fails over to `west` and gets its topics back. The applications,
the mirrors and the administrator log in with SCRAM over TLS. The comments name the sections and steps of the pages.
The commands differ from the pages in names, in `--yes`, `--json` and timeouts, and in the flags for a small node.
"""

import contextlib
import json
import os
import re
import subprocess
import uuid
from base64 import urlsafe_b64encode

import pytest
import tools
from brokers import TIMEOUT_S, UNHEALTHY, Broker, free_port, wait_until
from chaos.mirror.clients import MovingProducer, committed, read, same_records, write_with
from chaos.mirror.clusters import (
    PASSWORD,
    Kafka,
    LabCluster,
    Mirror,
    lab_fixture,  # noqa: F401
    wait,
)
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import ConfigResource
from kafka_server import java

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]

GROUP = "billing"
SELECTION = "--topics .* --groups .* --acls"
KAFKA_SETTINGS = [
    # The nodes of this check reach each other as ANONYMOUS, over loopback.
    "super.users=User:ANONYMOUS;User:admin",
    "allow.everyone.if.no.acl.found=false",
    "default.replication.factor=3",
    "min.insync.replicas=2",
    "offsets.topic.replication.factor=3",
    "log.retention.hours=100",
    "log.cleaner.dedupe.buffer.size=2097152",
]
# `orders` gets stranded records, and returns with `resync`. `prices` returns with `attach`.
COPIED_CONFIGS = {
    "orders": {"retention.ms": "864000000", "segment.bytes": "2097152", "max.message.bytes": "500000"},
    "prices": {"cleanup.policy": "compact", "min.compaction.lag.ms": "86400000", "delete.retention.ms": "172800000"},
}
# A mirror does not copy these configs, so the operator sets them on each cluster.
OWN_CONFIGS = {
    "orders": {"min.insync.replicas": "3", "unclean.leader.election.enable": "true"},
    "prices": {"min.insync.replicas": "3"},
}
TIERING_CONFIGS = {"orders": {"remote.storage.enable": "true", "local.retention.ms": "3600000"}, "prices": {}}
TOPICS = list(COPIED_CONFIGS)


def config_flags(configs):
    return " ".join(f"--config {name}={value}" for name, value in configs.items())


def kafka_tool(lab, tool, *arguments):
    """Runs the class behind one of Kafka's shell scripts, and returns its output."""
    command = [*java(f"{tools.kafka_jars()}/*"), tool, *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    with (lab.work / "commands.log").open("a") as log:
        print(tool, *arguments, f"\n{result.stdout}{result.stderr}", file=log)
    assert result.returncode == 0, f"{tool} exited with status {result.returncode}: {result.stdout}{result.stderr}"
    return result.stdout


def kafka_acls(cluster, words):
    admin = ["--bootstrap-server", cluster.secure_address, "--command-config", cluster.lab.work / "admin.properties"]
    return kafka_tool(cluster.lab, "org.apache.kafka.tools.AclCommand", *admin, *words.split())


def log_in(cluster):
    """From now on, the commands log in as `admin`, and the applications as `app`."""
    lab = cluster.lab
    (lab.work / "admin.properties").write_text(
        "security.protocol=SASL_SSL\n"
        "ssl.truststore.type=PEM\n"
        f"ssl.truststore.location={lab.ca}\n"
        "sasl.mechanism=SCRAM-SHA-512\n"
        "sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required "
        f'username="admin" password="{PASSWORD}";\n'
    )
    cluster.addresses = {node: f"127.0.0.1:{port}" for node, port in cluster.secure_ports.items()}
    cluster.address = cluster.secure_address
    cluster.client_flags = ["--command-config", lab.work / "admin.properties"]
    cluster.login = {"security.protocol": "SASL_SSL", "ssl.ca.location": str(lab.ca)}
    cluster.login |= {"sasl.mechanism": "SCRAM-SHA-512", "sasl.username": "app", "sasl.password": PASSWORD}


def create_user(cluster, user):
    cluster.run(f"user set {user} --mechanism SCRAM-SHA-512 --password-file -", input=PASSWORD)


def create_mirror_user(cluster):
    """migration.md, step 3."""
    create_user(cluster, "mirror")
    allow = "--add --allow-principal User:mirror"
    kafka_acls(cluster, f"{allow} --operation Read --operation DescribeConfigs --topic *")
    kafka_acls(cluster, f"{allow} --operation Describe --group * --cluster")


class ConvertedCorelog(LabCluster):
    """Corelog with copies of Kafka's server.properties: migration.md, step 1. Its commands use a context."""

    def __init__(self, lab, name, kafka):
        super().__init__(lab, name, len(kafka.nodes))
        self.mirror_dir = lab.work / f"{name}-mirrors"
        self.mirror_dir.mkdir(0o700)
        store = lab.work / f"{name}-store"
        store.mkdir()
        users = lab.work / "users"
        users.write_text(f"admin={PASSWORD}\n")
        # On one machine, new ports take the place of new host names.
        new_ports = {kafka.controller_port: free_port()}
        new_ports |= {kafka.ports[node]: port for node, port in self.ports.items()}
        new_ports |= {kafka.secure_ports[node]: port for node, port in self.secure_ports.items()}
        for node in self.ports:
            text = (lab.work / f"kafka-{node}.properties").read_text()
            text = re.sub(r"(?<=127\.0\.0\.1:)\d+", lambda port: str(new_ports[int(port[0])]), text)
            text = re.sub(r"(?m)^log\.dirs=.*", f"log.dirs={lab.work}/{name}-{node}", text)
            properties = lab.work / f"{name}-{node}.properties"
            properties.write_text(text)
            command = [lab.binary, "--config", properties, "--http=off"]
            command += ["--memory=256MiB", "--journal=64MiB", "--shards=1"]
            if node == 1:
                cluster_id = urlsafe_b64encode(b"i" + uuid.uuid4().bytes[1:]).decode().rstrip("=")
                kafka_tool(lab, "kafka.tools.StorageTool", "format", "--standalone", "-t", cluster_id, "-c", properties)
            else:
                command += [f"--cluster-listen=127.0.0.1:{free_port()}"]
            check = subprocess.run([*command, "--check-config"], capture_output=True, text=True, timeout=TIMEOUT_S)
            assert check.returncode == 0, f"--check-config has refused {properties.name}: {check.stderr}"
            command += ["--mirror-dir", self.mirror_dir, "--scram-users", users, f"--remote-store=file://{store}"]
            self.start(node, Broker(command, lab.work / f"{name}-{node}.log"))
        log_in(self)
        self.options["env"] = os.environ | {"XDG_CONFIG_HOME": str(lab.work / "contexts")}
        subprocess.run(super().command(f"context set {name}"), check=True, capture_output=True, **self.options)
        for node in self.nodes:
            self.await_ready(node)
        wait(f"three brokers in {name}", lambda: self.attempt("topic create probe --dry-run -r 3").returncode == 0)
        lab.say(f"{name} has started")

    def command(self, words, through=None):
        if through is None:
            return [self.binary, *words.split(), "--context", self.name]
        return super().command(words, through)

    def fence(self, *topics):
        for topic in topics:
            self.run(f"topic alter {topic} --config read.only=true")

    def set_own_configs(self):
        for topic in TOPICS:
            self.run(f"topic alter {topic} {config_flags(OWN_CONFIGS[topic] | TIERING_CONFIGS[topic])} --yes")

    def start_all(self):
        for node in self.nodes:
            self.start(node)
        for node in self.nodes:
            self.await_ready(node)


def topic_configs(cluster, topic):
    """Returns the entry of each config of a topic, defaults included."""
    ask = lambda it: it.describe_configs([ConfigResource("topic", topic)])
    return wait(f"the configs of {topic} on {cluster.name}", lambda: cluster.admin(ask))


class Applications:
    """A producer of `orders` and `prices`, and a group that reads `orders`. The group always stays behind."""

    def __init__(self, cluster):
        self.lab = cluster.lab
        self.writer = MovingProducer(cluster, "orders")
        cluster.create("prices", 2)
        self.prices = []
        self.consumed = [0] * self.writer.partitions
        self.configs = {}
        self.lost_configs = []

    def produce(self, cluster):
        self.writer.move(cluster)
        self.writer.write_each(100)
        new = [(number % 2, f"key-{number}".encode()) for number in range(len(self.prices), len(self.prices) + 20)]
        records = [{"partition": partition, "key": key, "value": key} for partition, key in new]
        write_with(Producer(cluster.settings(enable_idempotence=True)), "prices", records)
        self.prices += new

    def consume(self, cluster, count=200):
        """Starts the group, which must continue exactly where it has stopped. Commits `count` records."""
        settings = cluster.settings(group_id=GROUP, enable_auto_commit=False, auto_offset_reset="earliest")
        goal = sum(self.consumed) + count
        with contextlib.closing(Consumer(settings)) as consumer:
            consumer.subscribe(["orders"])

            def has_read_all():
                for it in consumer.consume(goal - sum(self.consumed), 0.5):
                    assert not it.error(), f"cannot read orders on {cluster.name}: {it.error()}"
                    rank = self.writer.rank(it.partition(), int(it.value()))
                    assert rank == self.consumed[it.partition()], f"the next record of orders-{it.partition()}"
                    self.consumed[it.partition()] += 1
                return sum(self.consumed) == goal

            wait_until(f"{count} records for {GROUP} on {cluster.name}", has_read_all, TIMEOUT_S, 0)
            consumer.commit(asynchronous=False)
        self.offsets = committed(cluster, GROUP, "orders")

    def expect_configs_of(self, cluster):
        """Later checks compare with all configs that the topics have now."""
        self.configs = {it: {name: entry.value for name, entry in topic_configs(cluster, it).items()} for it in TOPICS}

    def check(self, stage, cluster, is_fenced=False):
        """Checks the records, the group's offsets and the configs. The case continues after a wrong config."""
        self.writer.verify_on(cluster)
        prices = [(it.partition, it.value) for it in read(cluster, "prices")]
        same_records(f"prices on {cluster.name}", prices, sorted(self.prices, key=lambda it: it[0]))
        assert committed(cluster, GROUP, "orders") == self.offsets, f"the offsets of {GROUP} on {cluster.name}"
        wrong = []
        for topic in TOPICS:
            found = topic_configs(cluster, topic)
            for name, value in (self.configs[topic] | {"read.only": str(is_fenced).lower()}).items():
                if name not in found:
                    # Corelog does not have all of Kafka's configs.
                    assert name not in COPIED_CONFIGS[topic], f"{topic} on {cluster.name} has no config {name}"
                elif found[name].value != value:
                    wrong.append(f"{topic} has {name}={found[name].value}, expected {value}")
        self.lost_configs += [f"{stage}: {it}" for it in wrong]
        configs = f"but {'; '.join(wrong)}" if wrong else "and all configs"
        self.lab.say(f"{stage}: {cluster.name} has all records and offsets, {configs}")


def start_kafka(lab):
    kafka = Kafka(lab, 3, settings=[*KAFKA_SETTINGS, "ssl.truststore.type=PEM", f"ssl.truststore.location={lab.ca}"])
    kafka.name = "old"
    for node in kafka.nodes:
        kafka.await_ready(node)
    for user in ["admin", "app"]:
        create_user(kafka, user)
    kafka.run("acl set --user app --operation all --topic * --group *")
    log_in(kafka)
    wait("the login of admin", lambda: kafka.attempt("topic list").returncode == 0)
    applications = Applications(kafka)
    for topic in TOPICS:
        kafka.run(f"topic alter {topic} {config_flags(COPIED_CONFIGS[topic] | OWN_CONFIGS[topic])} --yes")
    applications.produce(kafka)
    applications.consume(kafka)
    lab.say("the applications run on Kafka")
    return kafka, applications


def await_copies(mirror):
    has_copies = lambda: sorted(it["name"] for it in mirror.status()["topic_details"]) == TOPICS
    wait(f"the topics of the mirror {mirror.name}", has_copies)


def migrate(lab, kafka, applications):
    # 1. Start the new cluster.
    east = ConvertedCorelog(lab, "east", kafka)
    # 2. Copy users, quotas and cluster settings. This source has only users.
    create_user(east, "app")
    # 3. Give the mirror a user.
    create_mirror_user(kafka)
    # 4. Copy the topics.
    Mirror(kafka, east, f"{SELECTION} --rate 200MiB/s --dry-run")
    mirror = Mirror(kafka, east, f"{SELECTION} --rate 200MiB/s")
    mirror.run("status")
    await_copies(mirror)
    east.set_own_configs()
    applications.expect_configs_of(kafka)
    for topic in TOPICS:
        applications.configs[topic] |= TIERING_CONFIGS[topic]
    # 5. Verify the copy.
    applications.produce(kafka)
    mirror.sync()
    mirror.verify(TOPICS)
    applications.check("the first copy", east)
    # 6. Move the consumers.
    applications.consume(kafka)
    mirror.sync()
    applications.produce(kafka)
    applications.consume(east, 300)
    # 7. Stop the producers, and fence the source.
    for flags in ["", "--hanging"]:
        assert json.loads(kafka.run(f"txn list {flags} --json"))["transactions"] == [], (
            f"the result of `txn list {flags}`"
        )
    kafka_acls(kafka, "--add --deny-principal User:* --operation Write --topic *")
    wait("a write that the fence rejects", lambda: not applications.writer.try_write(1))
    # 8. Promote the mirror.
    mirror.run("promote", "--yes")
    applications.check("the promotion", east)
    # 9. Start the producers.
    applications.produce(east)
    applications.consume(east)
    # 10. Delete the mirror.
    mirror.run("status")
    assert mirror.status()["stranded_offsets"] == 0, "the stranded offsets on Kafka"
    mirror.run("delete", "--yes")
    east.run("acl delete --user mirror --yes")
    (east.mirror_dir / "old.properties").unlink()
    kafka.kill_all()
    applications.check("the migration", east)
    return east


def set_up_standby(lab, east, kafka, applications):
    west = ConvertedCorelog(lab, "west", kafka)
    for cluster in [east, west]:
        create_mirror_user(cluster)
    create_user(west, "app")
    mirror = Mirror(east, west, SELECTION)
    mirror.sync()
    mirror.verify(TOPICS)
    west.set_own_configs()
    applications.expect_configs_of(east)
    applications.produce(east)
    applications.consume(east)
    mirror.sync()
    applications.check("the standby", west)
    return west, mirror


def fail_over(east, west, mirror, applications):
    """Loses `east` while it has records that `west` has not copied, and saves these records when `east` returns."""
    writer = applications.writer
    copied = writer.sent
    west.kill_all()
    writer.write_each(10)
    east.kill_all()
    stranded = set(range(copied, writer.sent))
    writer.strand(stranded)
    west.start_all()
    # Failover.
    mirror.run("failover", "--yes")
    applications.check("the failover", west)
    # Stranded records, steps 1 and 2.
    east.start_all()
    east.fence(*TOPICS)
    wait("the stranded offsets", lambda: mirror.status()["stranded_offsets"] == len(stranded))
    table = mirror.run("status", "--partitions", (0, UNHEALTHY))
    assert "SOURCE END" in table and "CUT" in table, f"expected the columns SOURCE END and CUT in: {table}"
    # Steps 3 and 4. The applications have not written to `west` yet, so the numbers of each partition stay in order.
    for partition, status in enumerate(mirror.partitions("orders")):
        saved = east.run(f"topic consume orders --partition {partition} --from {status['cut']} --json")
        assert len(saved.splitlines()) == 10, f"the number of stranded records in orders-{partition}"
        west.run("topic produce orders --format json", input=saved)
    writer.absent -= stranded
    applications.produce(west)
    applications.consume(west)
    applications.check("the stranded records", west)


def fail_back(east, west, old_mirror, applications):
    # Failing back, steps 1 to 5.
    old_mirror.run("delete", "--yes")
    mirror = Mirror(west, east, SELECTION)
    report = json.loads(mirror.run("attach", "--yes --json", [UNHEALTHY]))
    assert [it["topic"] for it in report["topics"]] == ["prices"], "the attached topics"
    assert [it["topic"] for it in report["refused"]] == ["orders"], "the topics that `attach` has refused"
    mirror.run("resync", "--topics orders --yes")
    mirror.sync()
    mirror.verify(TOPICS)
    assert mirror.status()["ignored_topics"] == 0, "the topics that are not copied"
    applications.check("attach and resync", east)
    # Planned switch, steps 1 to 4.
    applications.produce(west)
    applications.consume(west)
    west.fence(*TOPICS)
    mirror.run("promote", "--yes")
    applications.check("the switch back", east)
    applications.check("the switch back", west, is_fenced=True)
    applications.produce(east)
    applications.consume(east, sum(applications.writer.counts) - sum(applications.consumed))
    applications.writer.verify_on(east)


def test_procedures(lab):
    kafka, applications = start_kafka(lab)
    east = migrate(lab, kafka, applications)
    west, mirror = set_up_standby(lab, east, kafka, applications)
    fail_over(east, west, mirror, applications)
    fail_back(east, west, mirror, applications)
    lab.say(f"the group has read each of {sum(applications.consumed)} records once")
    assert applications.lost_configs == [], "the wrong configs"
