"""Apache Kafka as a reference for the checks and the benchmark. Needs only the standard library.

    with Broker(kafka_command(work / "kafka", port, ["num.partitions=3"]), work / "kafka.log") as kafka:
        kafka.wait_until_listening(port)
"""

from collections.abc import Iterable, Sequence
from pathlib import Path

import tools
from brokers import free_port

CLUSTER_ID = "Q29yZWxvZ0ludGVyb3AwMQ"
# These options suit a short run on a small machine.
JAVA_OPTIONS = ("-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Xmx1g")


def java(class_path: str, options: Sequence[str] = JAVA_OPTIONS) -> list[str]:
    """Returns the command of a JVM that logs only warnings and errors. The main class and its arguments follow."""
    return ["java", *options, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", class_path]


def kafka_command(
    data: Path,
    port: int,
    settings: Iterable[str] = (),
    *,
    controller_port: int | None = None,
    jars: Path | None = None,
    java_options: Sequence[str] = JAVA_OPTIONS,
) -> list[str]:
    """Writes DATA.properties, formats `data` if it is new, and returns the command of a node on loopback.

    The node is its own controller, and its internal topics have one replica. All else has Kafka's defaults. Each
    KEY=VALUE in `settings` adds or overrides a setting. With process.roles=broker, the node joins the controller at
    `controller_port`. With controller.quorum.voters, it belongs to that static quorum.
    """
    controller = f"127.0.0.1:{controller_port or free_port()}"
    properties = {
        "process.roles": "broker,controller",
        "node.id": "1",
        "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://{controller}",
        "controller.listener.names": "CONTROLLER",
        "log.dirs": str(data),
        "offsets.topic.replication.factor": "1",
        "transaction.state.log.replication.factor": "1",
        "transaction.state.log.min.isr": "1",
        "share.coordinator.state.topic.replication.factor": "1",
        "share.coordinator.state.topic.min.isr": "1",
    } | dict(it.split("=", 1) for it in settings)
    quorum = []
    if "controller.quorum.voters" not in properties:
        properties.setdefault("controller.quorum.bootstrap.servers", controller)
        quorum = ["--no-initial-controllers" if properties["process.roles"] == "broker" else "--standalone"]
    if properties["process.roles"] == "broker":
        properties["listeners"] = properties["listeners"].removesuffix(f",CONTROLLER://{controller}")
    file = Path(f"{data}.properties")
    file.write_text("".join(f"{key}={value}\n" for key, value in properties.items()))
    jvm = java(f"{jars or tools.kafka_jars()}/*", java_options)
    if not (data / "meta.properties").exists():
        tools.run(*jvm, "kafka.tools.StorageTool", "format", *quorum, "-t", CLUSTER_ID, "-c", file)
    return [*jvm, "kafka.Kafka", str(file)]
