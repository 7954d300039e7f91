"""The comparisons. Each section defines its cases, warms the contestants up and runs the rounds."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import bench

from . import install, queues
from .logs import LARGE
from .pipelines import ROUND_SECONDS, pipelines
from .processes import JavaClient, RunFailed
from .queues import BATCHES, MESSAGE_BYTES, PREFETCH, WINDOW
from .results import number
from .runner import Trial

LARGE_CASE = "1 KiB records, 64 KiB batches"
JAVA_PROPERTIES = "acks=all batch.size=65536 linger.ms=5"
# Offered loads, as shares of the saturated throughput of Kafka with its default durability.
LOAD_SHARES = (0.25, 0.5, 0.75, 0.9)
DISK_TOPIC_BYTES, MAX_TAIL_TOPIC_BYTES = 512 << 20, 256 << 20


def log_warmup(runner, logs):
    """Returns the warm-up seconds by product. A Kafka JVM from an earlier section needs only a quarter."""
    _, kafka = logs.deployments
    seconds = runner.options.warmup / 4 if kafka.is_warm else runner.options.warmup
    kafka.is_warm = True
    return {"kafka": seconds, "corelog": 0}


def produce_trials(case, contestants, shape):
    return [Trial(case, log, partial(log.produce, shape), partial(log.prepare, shape)) for log in contestants]


def loadgen_case(runner, contestants, title, chart, metrics, shape):
    return produce_trials(runner.add_case(title, chart, metrics, f"loadgen produce {shape}"), contestants, shape)


def latency_trials(runner, contestants):
    """Offers the same loads to all contestants. Needs the results of LARGE_CASE."""
    saturated = runner.section.spreads(LARGE_CASE, "records")
    if not saturated["Kafka"].values:
        raise RunFailed("the offered loads depend on Kafka's saturated throughput, and all of those runs failed")

    def run(log, rate, seconds):
        if rate > max(saturated[log.name].values, default=rate):
            raise RunFailed("not run: the load exceeds this contestant's best saturated throughput")
        return log.produce(LARGE, seconds, rate)

    trials = []
    for share in LOAD_SHARES:
        rate = share * saturated["Kafka"].median
        offered = rate * 1024 / 1e6
        setup = (
            f"{share:.0%} of Kafka's saturated throughput: loadgen produce {LARGE} --rate {rate:.0f} --arrival poisson"
        )
        case = runner.add_case(f"{number(offered)} MB/s offered", "latency", ["p50", "p99"], setup, offered_mb=offered)
        trials += [Trial(case, log, partial(run, log, rate), partial(log.prepare, LARGE)) for log in contestants]
    return trials


def single(runner, logs):
    contestants = logs.contestants(1)
    add = partial(loadgen_case, runner, contestants)
    trials = [*add(LARGE_CASE, "produce", ["mb", "cpu_gb"], LARGE),
              *add("100 B records, 16 KiB batches", "produce", ["mb", "cpu_gb"], bench.PRODUCE["mid"]),
              *add("One 100 B record per request", "produce", ["records", "cpu_record"], bench.PRODUCE["small"])]
    with contextlib.closing(JavaClient("KafkaClient.java", install.path("kafka"))) as client:
        case = runner.add_case(
            "Java producer, 1 KiB records",
            "produce",
            ["mb", "cpu_gb"],
            f"kafka-producer-perf-test, 6 partitions, idempotent, 5 requests in flight, {JAVA_PROPERTIES}",
        )
        java = [Trial(case, log, partial(log.produce_with_java, client, JAVA_PROPERTIES), partial(log.prepare, LARGE))
                for log in contestants]
        runner.warm_up(trials + java, log_warmup(runner, logs))
        # The length of a Java run depends on the rate of the previous one.
        runner.warm_up(java, {"corelog": runner.options.warmup / 20})
        runner.rounds(trials + java)
    low = add("1,000 requests/s, one 200 B record each", "low-rate", ["p50", "p99"], bench.PRODUCE["low"])
    runner.rounds(low + latency_trials(runner, contestants))


def cluster(runner, logs):
    contestants = logs.contestants(3)
    trials = loadgen_case(runner, contestants, LARGE_CASE, "produce", ["mb", "cpu_gb"], LARGE)
    # The JVM compiles a method after a number of calls, so small requests warm it sooner and write less.
    small = loadgen_case(
        runner,
        [log for log in contestants if log.name == "Kafka"],
        "Small batches",
        None,
        ["records"],
        f"{bench.without(LARGE, '--batch-bytes')} --batch-records 2",
    )
    runner.warm_up(trials + small, {"kafka": 1.5 * runner.options.warmup, "corelog": 0})
    runner.rounds(trials)
    runner.rounds(latency_trials(runner, contestants))


def fetch(runner, logs):
    contestants = [log for log in logs.contestants(1) if log.config is None]
    tail_bytes = min(MAX_TAIL_TOPIC_BYTES, logs.deployments[0].cluster.nodes[0].cache_bytes() / 4)
    for deployment in logs.deployments:
        deployment.delete_topics()
        deployment.write(deployment.topic("disk", LARGE), LARGE, DISK_TOPIC_BYTES)
        deployment.fill_cache()
        deployment.write(deployment.topic("tail", LARGE), LARGE, tail_bytes)

    def run(deployment, source, tls, seconds):
        read = partial(deployment.read, deployment.topic(source, LARGE), "--connections 3", 1024)
        if source == "tail":
            # An unmeasured pass restores pages that the kernel has reclaimed.
            read(0)
        result = read(seconds, tls, source == "disk")
        share = result["disk_read_bytes"] / result["bytes"]
        if share < 0.95 if source == "disk" else share > 0.05:
            result["error"] = f"expected reads from the {source}, but {share:.0%} of the bytes came from the disk"
        return result

    trials = []
    for source, size in [("tail", tail_bytes), ("disk", DISK_TOPIC_BYTES)]:
        for tls in (False, True):
            case = runner.add_case(f"From the {source}, {'TLS' if tls else 'plaintext'}", "consume", ["mb", "cpu_gb"],
                                   f"loadgen consume --until-end --connections 3, repeated over {size / 2**20:.0f} MiB")
            trials += [Trial(case, log, partial(run, log.deployment, source, tls)) for log in contestants]
    runner.warm_up(trials, log_warmup(runner, logs))
    runner.rounds(trials)


def paper(runner, logs):
    contestants = logs.contestants(1, with_relaxed=True)
    for log in contestants:
        log.about["client"] = (
            f"loadgen. {WINDOW} requests of one message, or {WINDOW // 50} requests of 50, in flight. "
            f"Fetches of {PREFETCH * MESSAGE_BYTES // 1000} KB from a topic written in batches of 50."
        )
    shapes = {batch: f"--create 1 --connections 1 --record-bytes {MESSAGE_BYTES} --batch-records {batch} "
                     f"--in-flight {WINDOW // batch}" for batch in BATCHES}

    backlogs = {}

    def fill(deployment):
        """Writes a new topic, so that its messages are as recent as those of the queues."""
        deployment.make_space()
        backlogs[deployment] = deployment.topic(f"backlog {len(runner.section.runs)}", shapes[50])
        deployment.write(backlogs[deployment], shapes[50], 500_000 * MESSAGE_BYTES)

    def consume(deployment, seconds):
        size = PREFETCH * MESSAGE_BYTES
        flags = f"--connections 1 --max-bytes {size} --partition-max-bytes {size}"
        return deployment.read(backlogs[deployment], flags, MESSAGE_BYTES, seconds)

    with queues.contestants() as others:
        trials, metrics = [], ["records", "cpu_record"]
        for batch, shape in shapes.items():
            case = runner.add_case(f"Producer, batches of {batch}", "producer", metrics,
                                   f"One connection, one partition or queue, at most {WINDOW} unacknowledged messages")
            trials += produce_trials(case, contestants, shape)
            trials += [Trial(case, queue, partial(queue.produce, batch), queue.prepare) for queue in others]
        case = runner.add_case(
            "Consumer",
            "consumer",
            metrics,
            "Corelog and Kafka serve 500,000 new messages repeatedly, and the others serve the round's "
            "messages once. Caches are not dropped. RabbitMQ and ActiveMQ also delete the messages",
        )
        trials += [Trial(case, log, partial(consume, log.deployment), partial(fill, log.deployment))
                   for log in contestants if log.config is None]
        trials += [Trial(case, queue, queue.consume, queue.prepare) for queue in others]
        warmup = runner.options.warmup
        runner.warm_up(
            trials, {**log_warmup(runner, logs), "activemq": warmup / 3, "rabbitmq": warmup / 4, "nats": warmup / 20}
        )
        runner.rounds(trials)


@dataclass
class Plan:
    run: Callable
    title: str
    description: str
    # The remaining fields only estimate the duration on two CPUs.
    setup_seconds: int
    warmups: float
    runs_per_round: int

    def expected_seconds(self, options, is_first):
        if self.run is pipelines:
            return self.setup_seconds + ROUND_SECONDS * options.rounds
        warmups = self.warmups + (0.75 if is_first and self.run is not cluster else 0)
        return (
            self.setup_seconds
            + warmups * options.warmup
            + self.runs_per_round * options.rounds * (options.seconds + 0.7)
        )


# In running order. `single`, `fetch` and `paper` share their Corelog and Kafka processes.
PLANS = {
    "pipelines": Plan(
        pipelines,
        "Producers with consumers",
        "loadgen's workloads on one node, with consumer groups that follow the producers. A saturated run lasts "
        "40 s, and its second half counts. A run at a fixed rate lasts 5 s. Corelog has its default flags, and "
        "starts on an empty directory for every run. In this section, Kafka's CPU time includes JIT "
        "compilation. The p50 and p99 latencies are those of Produce requests.",
        200,
        0,
        0,
    ),
    "single": Plan(
        single,
        "One node",
        "Saturated producers, then fixed loads. Latency runs from a request's scheduled time to its acknowledgement.",
        45,
        0.3,
        25,
    ),
    "fetch": Plan(
        fetch,
        "Fetching",
        "A consumer reads 1 KiB records from six partitions of one node, with no producer running. The tail is the "
        "most recent data, still in memory. For disk reads, newer records have displaced the topic from Corelog's "
        "cache, and Kafka's files are dropped from the page cache before each pass. A run fails unless the kernel's "
        "counters confirm the source of 95% of the bytes. A hypervisor may still cache the disk.",
        25,
        0.25,
        8,
    ),
    "paper": Plan(
        paper,
        "The 2011 Kafka paper",
        "The experiment of Kreps, Narkhede and Rao (NetDB 2011): one producer of 200 B messages, then one consumer. "
        "Unlike in the paper, the producers wait for acknowledgements, share the broker's machine, and run for "
        "seconds instead of 10 million messages. The clients differ, and their cost affects throughput. Kafka's "
        "Java producer keeps only five requests in flight by default. RabbitMQ streams and ActiveMQ Artemis are "
        "not measured.",
        50,
        0.9,
        28,
    ),
    "cluster": Plan(
        cluster,
        "Replication factor 3",
        "Three nodes share the machine and its disk, with min.insync.replicas=2. CPU time is the sum over the "
        "nodes, and each record counts once.",
        55,
        1.5,
        13,
    ),
}
