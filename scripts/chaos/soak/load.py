"""Creates the topics, the ACLs and the mirror, runs the client programs, and collects their reports.

A client program runs in the work directory. Once the file `stop` exists, the program stops writing, verifies the
remaining records, and exits with status 0. It exits at once on a violation. These lines of its output are reports:

    progress FEATURE COUNT...   counts that must all keep growing, usually one per partition
    latency MS...               the times until records were acknowledged
    lost COUNT                  acknowledged records of the relaxed topic are lost, as the guarantees allow
    failed TEXT                 the reason for its exit
"""

import sys
from collections.abc import Iterator
from pathlib import Path

import tools
from brokers import Failure, wait_until
from chaos.soak.cluster import MIRROR_NAME, SoakCluster
from chaos.soak.network import MIRROR, bootstrap
from chaos.soak.options import Options

JAVA = ["java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xmx256m", "-XX:+ExitOnOutOfMemoryError"]
JAVA += [
    f"-Dorg.slf4j.simpleLogger.{it}" for it in ("defaultLogLevel=warn", "showDateTime=true", "dateTimeFormat=HH:mm:ss")
]
PYTHON_CLIENTS = ("sequences", "transactions", "compaction", "schemas", "connections", "relaxed")
STREAMS_SETTINGS = ["num.stream.threads=1", "commit.interval.ms=1000", "topic.segment.ms=30000"]
# With the 10 s of WordCount, an application on a busy machine would abort the same transaction again and again.
STREAMS_SETTINGS += ["transaction.timeout.ms=45000", "session.timeout.ms=45000"]
# The unit of each feature's counts. A feature that never reports fails the run.
FEATURES = {
    "idempotence": "records verified",
    "tiering": "records verified after their eviction from the leader's disk",
    "mirror": "records verified on the mirror",
    "bulk": "records verified",
    "relaxed": "records verified",
    "retention": "records deleted",
    "remote-retention": "tiered records deleted",
    "idle-partitions": "records verified",
    "transactions": "transactions committed or aborted",
    "topic-recreation": "topics verified by check-history and deleted",
    "compaction": "records removed without a change of the table",
    "schema-versions": "versions registered",
    "schema-records": "records decoded and verified",
    "schema-validation": "invalid records rejected",
    "acls": "forbidden writes rejected",
    "idle-connections": "responses",
    "slow-readers": "bytes read",
    "classic-group": "records verified and committed",
    "consumer-group": "records verified and committed",
    "share-group": "records verified",
    "share-acceptance": "records accepted",
    "streams": "running counts verified",
}


def java_class_path() -> str:
    """Returns the value of CLASSPATH for the command JAVA."""
    here = Path(__file__).resolve().parent
    word_count = here.parent / "kill-streams/WordCount.java"
    libraries = tools.jars(word_count.with_name("pom.xml"))
    return tools.java_class_path(libraries, word_count, *sorted(here.glob("java/*.java")))


def history_checker() -> str:
    """Returns the value of CHECKER for the client `transactions`."""
    return tools.binary("CHECKER", "check-history", "-p", "corelog-checker", "--bin", "check-history")


def topics(retention_s: float) -> dict[str, tuple[int, str]]:
    """Returns the partition count and the configs of each permanent topic."""
    compacted = "cleanup.policy=compact min.cleanable.dirty.ratio=0.1 delete.retention.ms=300000"
    expiring = f"segment.bytes=1048576 retention.ms={retention_s * 1000:.0f}"
    return {
        "events": (4, f"{expiring} segment.ms=20000 remote.storage.enable=true local.retention.bytes=1"),
        "bulk": (3, f"segment.bytes=8388608 segment.ms=30000 retention.ms={retention_s * 1000:.0f}"),
        "clicks": (3, "durability=relaxed min.insync.replicas=2 message.timestamp.type=LogAppendTime"),
        "idle": (300, ""),
        "table": (1, f"{compacted} segment.ms=10000"),
        "orders": (3, f"{expiring} confluent.value.schema.validation=true"),
        "jobs": (4, expiring),
        "lines": (4, expiring),
        "counts": (4, expiring),
    }


def prepare(cluster: SoakCluster, retention_s: float) -> None:
    for name, (partitions, configs) in topics(retention_s).items():
        cluster.run(f"topic create {name} -p {partitions}" + "".join(f" --config {it}" for it in configs.split()))
        cluster.run(f"acl set --user CN=app --operation read,write,describe-configs --topic {name}")
    for acl in (
        "app --operation all --prefixed --topic ledger- --topic soak- --topic word-count-",
        "app --operation read,describe-configs,alter-configs --prefixed --group soak- --group word-count",
        "app --operation write --prefixed --transactional-id soak- --transactional-id word-count",
        # The consumers of CheckedProducer look for the coordinator of this group.
        "app --operation describe --group unused",
        "mirror --operation read,describe-configs --topic *",
        "mirror --operation describe --cluster --group *",
        "monitor --operation describe,describe-configs --cluster --topic events --topic bulk",
    ):
        cluster.run(f"acl set --user CN={acl}")
    cluster.run("acl set --user CN=app --consumer --topic events --group soak-unused", [MIRROR])
    selection = "--topics events|clicks|table|jobs|counts|_schemas --groups soak-(classic|consumer)"
    cluster.run(f"mirror create {MIRROR_NAME} {selection}", [MIRROR])
    cluster.wait_for_success("topic describe events", [MIRROR])


class Load:
    def __init__(self, cluster: SoakCluster, options: Options) -> None:
        self.cluster = cluster
        prepare(cluster, options.retention_s)
        (cluster.work / "app.properties").write_text(cluster.properties("app"))
        (cluster.work / "streams.properties").write_text(cluster.properties("app") + "\n".join(STREAMS_SETTINGS))
        variables = {"LOAD": str(options.load), "SEED": str(options.seed), "BROKER": str(cluster.binary)}
        commands = {name: [sys.executable, "-m", f"chaos.soak.clients.{name}"] for name in PYTHON_CLIENTS}
        commands["java-clients"] = [*JAVA, "Clients"]
        self.clients = [cluster.start_process(name, command, **variables) for name, command in commands.items()]
        self.read_bytes = dict.fromkeys(self.clients, 0)
        # A killed application leaves its copy of RocksDB in the temporary directory.
        temporary = cluster.work / "tmp"
        temporary.mkdir()
        streams = [*JAVA, f"-Djava.io.tmpdir={temporary}", "-Dapplication.config=streams.properties", "WordCount"]
        self.streams = cluster.start_process("streams", [*streams, "run", bootstrap(), cluster.data("streams")])

    def reports(self) -> Iterator[list[str]]:
        """Yields the words of each complete line that the clients have printed since the last call."""
        for client in self.clients:
            with client.log.open("rb") as log:
                log.seek(self.read_bytes[client])
                while (line := log.readline()).endswith(b"\n"):
                    self.read_bytes[client] += len(line)
                    yield line.decode(errors="replace").split()

    def finish(self) -> None:
        self.cluster.check_running()
        for client in self.clients:
            client.should_run = False
        (self.cluster.work / "stop").touch()
        for client in self.clients:
            wait_until(f"{client.log.stem} to receive all remaining records", client.ended)
            if client.process.returncode != 0:
                raise Failure(f"{client.log.stem} has exited with {client.ending()}")
        self.streams.crash()
