"""The names of the cases, and the contestants that can run them."""

import re
from dataclasses import dataclass
from typing import NamedTuple

# The workloads of `loadgen run`, which have consumers.
PIPELINES = ["simple", "throughput", "release-gate", "keyed", "many-partitions", "fan-out", "transactions"]
# The messages of Kafka's first paper, the most that a producer leaves unacknowledged, and a consumer's prefetch.
PAPER_BYTES = 200
PAPER_WINDOW = 500
PAPER_PREFETCH = 1000
# The messages in each batch of the paper's producer.
PAPER_BATCHES = {"paper-single": 1, "paper-batches": 50, "paper-consumer": 50}
# The options of `loadgen produce` for the workloads without consumers. With an odd number of connections, chance does
# not decide whether all requests of a run or none arrive on the core that owns their partition.
PRODUCERS = {
    "produce-single": "--record-bytes 200 --batch-records 1 --connections 3 --in-flight 5",
    "produce-small": "--record-bytes 100 --batch-bytes 16384 --connections 3 --in-flight 5",
    "produce-batches": "--record-bytes 1024 --batch-bytes 16384 --connections 21 --in-flight 5",
    "produce-large": "--record-bytes 1024 --batch-bytes 65536 --connections 3 --in-flight 27",
    **{name: f"--record-bytes {PAPER_BYTES} --batch-records {batch} --connections 1 --in-flight {PAPER_WINDOW // batch}"
       for name, batch in PAPER_BATCHES.items()},
}
# These have no timed load of loadgen, and so take no rate, codec or event.
PROCEDURES = ["java-producer", "restart", "rejoin", "quick-start", "paper-consumer"]
WORKLOADS = list(dict.fromkeys([*PIPELINES, *PRODUCERS, *PROCEDURES]))

CODECS = ["lz4", "zstd"]
# The emulated volumes: the baseline of a general-purpose cloud volume, and its bandwidth without its other limits.
EMULATED = {"cloud": {"latency_us": 1000, "iops": 3000, "mb_per_s": 125},
            "narrow": {"latency_us": 100, "iops": 10**9, "mb_per_s": 125}}
VOLUMES = ["xfs", *EMULATED]
# What happens to the broker during the load.
EVENTS = ["kill", "failover", "sick", "neighbor", "backlog", "new-replica", "compaction"]
FEATURES = [*CODECS, *VOLUMES, "journal", "tls", "rf3", "relaxed", "retention", *EVENTS]
# The topic configs of +retention. A measurement of 30 s then has two full cycles of new and deleted segments.
SEGMENT_S = 15
RETENTION_S = 10

QUEUES = ["rabbitmq", "activemq"]
CONTESTANTS = ["new", "new-flush", "base", "base-flush", "kafka", "kafka-flush",
               "rabbitmq", "rabbitmq-flush", "activemq", "activemq-flush"]

SATURATED = ["throughput", "release-gate", "keyed", "many-partitions"]
GROUPS = {
    "saturated": SATURATED,
    "fixed-rate": ["simple@10k", "release-gate@20k", "keyed@50k", "many-partitions@10k", "fan-out@3k",
                   "transactions@10k"],
    "compressed": [f"throughput+{codec}" for codec in CODECS],
    "replicated": [f"{name}+rf3" for name in SATURATED],
    "crash": [f"{name}+kill" for name in SATURATED],
    "cloud": [f"produce-batches+cloud+{count}p" for count in (12, 100, 1000)],
    "small-batches": [f"produce-batches+{disk}+{count}p" for disk in (*EMULATED, "cloud+journal")
                      for count in (100, 1000)],
    "fairness": ["produce-large+backlog", "produce-batches+cloud+100p+backlog", "produce-batches@30k+cloud+backlog"],
    "cpu": ["throughput@200k", "throughput@200k+tls", "throughput@150k+lz4", "throughput@100k+zstd", "keyed@500k",
            "fan-out@30k"],
}


class Rig(NamedTuple):
    """The part of a case that is fixed when a broker starts. Cases with equal rigs share volumes and a warm JVM."""

    nodes: int
    volume: str | None
    has_journal_volume: bool
    has_tls: bool
    compacts: bool

    @property
    def is_emulated(self) -> bool:
        return self.volume in EMULATED


@dataclass(frozen=True)
class Case:
    name: str
    workload: str
    # Records per second as loadgen takes them, or None at saturation.
    rate: str | None
    partitions: int | None
    codec: str | None
    event: str | None
    is_relaxed: bool
    has_retention: bool
    rig: Rig

    def accepts(self, contestant: str) -> bool:
        server = server_of(contestant)
        if server in QUEUES:
            return self.name.removesuffix("+relaxed") in PAPER_BATCHES
        if server == "kafka":
            return self.event not in ("kill", "failover", "neighbor") and self.workload not in ("rejoin", "quick-start")
        return self.is_relaxed or contestant == server

    def lasts(self, server: str) -> bool:
        """Whether the server is warmed up once and outlives the run. Any other starts on an empty directory."""
        return server not in ("new", "base") and self.workload != "restart"

    def topic_configs(self, contestant: str) -> list[str]:
        configs = ["min.insync.replicas=2"] if self.rig.nodes > 1 else []
        if self.has_retention:
            configs += [f"segment.ms={SEGMENT_S * 1000}", f"retention.ms={RETENTION_S * 1000}"]
        if contestant == "kafka-flush":
            configs.append("flush.messages=1")
        elif self.is_relaxed and contestant in ("new", "base"):
            configs.append("durability=relaxed")
        return configs


def server_of(contestant: str) -> str:
    """A flushing contestant differs only in its topics or queues, so it shares the warm processes."""
    return contestant.removesuffix("-flush")


def parse(name: str) -> Case:
    """Parses a name such as `release-gate@20k+lz4`, or raises ValueError."""
    first, *features = name.split("+")
    workload, has_rate, rate = first.partition("@")
    counts = [it for it in features if re.fullmatch(r"[1-9]\d*p", it)]

    def one_of(choices: list[str]) -> str | None:
        found = [it for it in features if it in choices]
        if len(found) > 1:
            raise ValueError(f"{name} has +{found[0]} and +{found[1]}; expected only one of them")
        return found[0] if found else None

    if workload not in WORKLOADS:
        raise ValueError(f"unknown workload '{workload}'; expected one of {', '.join(WORKLOADS)}")
    if has_rate and not re.fullmatch(r"[1-9]\d*k?", rate):
        raise ValueError(f"{name} has the rate '{rate}'; expected records per second, such as 200 or 10k")
    if unknown := [it for it in features if it not in FEATURES + counts]:
        raise ValueError(f"unknown feature '{unknown[0]}'; expected one of {', '.join(FEATURES)}, or one like 100p")
    codec = one_of(CODECS)
    event = one_of(EVENTS)
    volume = one_of(VOLUMES)
    count = one_of(counts)
    is_cluster = "rf3" in features or event in ("failover", "sick", "new-replica") or workload == "rejoin"
    if workload in PROCEDURES and (rate or codec or event or "tls" in features):
        raise ValueError(f"{workload} takes no rate, codec, event or +tls")
    if "journal" in features and volume not in EMULATED:
        raise ValueError(f"{name} has +journal; expected +cloud or +narrow with it")
    rig = Rig(3 if is_cluster else 1, volume, "journal" in features, "tls" in features, event == "compaction")
    return Case(name, workload, rate or None, int(count[:-1]) if count else None, codec, event,
                "relaxed" in features, "retention" in features, rig)
