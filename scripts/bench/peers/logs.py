"""The contestants that speak the Kafka protocol: Corelog and Apache Kafka."""

import collections
import itertools
import json
import os
import time

import bench
import binaries
from brokers import free_port

from . import install
from .processes import Meter, RunFailed, RunLength, find_number, run_client

LARGE = bench.PRODUCE["large"]
# Unmeasured seconds at the start of a timed loadgen run, while connections and TCP windows open.
RAMP_SECONDS = 0.25


class Deployment:
    """One or three nodes of Corelog or Kafka, whose topics hold at most --max-gb of records."""

    def __init__(self, product, node_count, options):
        self.product, self.options, self.tls_port = product, options, free_port()
        self.certificates = bench.DATA / "certificates"
        if not self.certificates.exists():
            run_client(binaries.BROKER, "cert", self.certificates, "--node", "127.0.0.1")
        nodes = [
            bench.Corelog(product, binaries.BROKER, memory=options.memory)
            if product == "corelog"
            else bench.Kafka(product)
            for _ in range(node_count)
        ]
        if node_count == 1:
            self.add_tls_listener(nodes[0])
        self.cluster = bench.Replicated(nodes)
        self.max_run_bytes = options.max_gb * 1e9 / node_count / 4
        self.topics, self.topic_numbers, self.stored_bytes = {}, itertools.count(), 0
        self.is_warm = False

    def add_tls_listener(self, node):
        listener, certificate = f"SSL://127.0.0.1:{self.tls_port}", self.certificates / "node-127.0.0.1.pem"
        if node.is_corelog:
            node.flags = ["--listen", listener, "--tls-cert", certificate]
        else:
            listeners = f"PLAINTEXT://127.0.0.1:{node.port},{listener}"
            node.settings = {
                "listeners": f"{listeners},CONTROLLER://127.0.0.1:{node.controller_port}",
                "advertised.listeners": listeners,
                "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SSL:SSL,CONTROLLER:PLAINTEXT",
                "ssl.keystore.type": "PEM",
                "ssl.keystore.location": certificate,
            }

    def pids(self):
        for node in self.cluster.nodes:
            if node.process.poll() is not None:
                raise RunFailed(f"the broker has exited: {(node.dir / 'log').read_text()[-300:]}")
        return [node.process.pid for node in self.cluster.nodes]

    def loadgen(self, command, topic, flags, record_bytes, tls=False):
        """Returns the result of a run. A run that fails after moving records has both its values and an `error`."""
        path = bench.DATA / "loadgen.json"
        path.unlink(missing_ok=True)
        port, trust = (self.tls_port, ["--tls-ca", self.certificates / "ca.pem"]) if tls else (self.cluster.port, [])
        meter = Meter(self.pids())
        output = run_client(binaries.LOADGEN, command, "--bootstrap", f"127.0.0.1:{port}", *trust, "--topic", topic,
                            "--quiet", "--json", path, *flags.split(), check=False)
        report = json.loads(path.read_text() or "{}") if path.exists() else {}
        if command == "produce":
            self.stored_bytes += report.get("records_with_warmup", 0) * record_bytes
        if not report.get("records"):
            raise RunFailed(output[-300:])
        result = meter.finish(report["records_with_warmup"], record_bytes, report["records_per_s"])
        if "--rate" in flags:
            result.update({key: report["latency"].get(key) for key in bench.LATENCIES})
        if not report["ok"]:
            result["error"] = "; ".join(report["failures"]["first"])
        return result

    def write(self, topic, shape, size):
        """Writes `size` bytes outside any measurement. Returns the number of records."""
        record_bytes = int(bench.option(shape, "--record-bytes"))
        result = self.loadgen("produce", topic, f"{shape} --records {max(1, int(size / record_bytes))}", record_bytes)
        if "error" in result:
            raise RunFailed(result["error"])
        return result["records"]

    def topic(self, purpose, shape, config=None):
        """Returns the topic for a purpose, and creates it on first use."""
        if (purpose, config) not in self.topics:
            name = f"bench{next(self.topic_numbers)}"
            settings = self.cluster.topic_options() + (f" --topic-config {config}" if config else "")
            self.write(name, f"{shape} {settings}", 0)
            self.topics[purpose, config] = name
        return self.topics[purpose, config]

    def fill_cache(self):
        """Replaces the contents of Corelog's tail cache. A long-running broker has a full cache."""
        if size := self.cluster.nodes[0].cache_bytes():
            self.write(self.topic("filler", LARGE), LARGE, 1.1 * size)

    def delete_topics(self):
        if self.topics:
            while self.topics:
                self.cluster.delete(self.topics.popitem()[1])
            self.stored_bytes = 0
            # A disk can stall for some time after a deletion.
            time.sleep(2 * self.options.settle)

    def make_space(self):
        """Deletes all topics if the next run could exceed --max-gb."""
        if self.stored_bytes > 3 * self.max_run_bytes:
            self.delete_topics()
        if not self.topics:
            self.fill_cache()

    def drop_page_cache(self, topic):
        os.sync()
        for node in self.cluster.nodes:
            for path in (node.dir / "data").glob(f"{topic}-*/*.log"):
                with open(path, "rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def read(self, topic, flags, record_bytes, seconds, tls=False, from_disk=False):
        """Reads a topic repeatedly for about `seconds`, and returns the sum of the passes."""
        total, end = collections.Counter(), time.monotonic() + seconds
        while not total or time.monotonic() < end:
            if from_disk:
                self.drop_page_cache(topic)
            result = self.loadgen("consume", topic, f"--until-end {flags}", record_bytes, tls)
            if "error" in result:
                raise RunFailed(result["error"])
            total.update(result)
        return dict(total)


class Log:
    """A deployment with one durability setting. The setting is per topic, so the variants share their processes."""

    def __init__(self, name, deployment, config, flushes, durability):
        self.name, self.deployment, self.config = name, deployment, config
        is_kafka = deployment.product == "kafka"
        version = install.VERSIONS["kafka"] if is_kafka else run_client(binaries.BROKER, "--version").split()[1]
        self.about = {"product": deployment.product, "version": version, "flushes": flushes, "durability": durability}
        self.java_length = RunLength(deployment.max_run_bytes / 1024)

    def prepare(self, shape):
        self.deployment.make_space()
        self.topic(shape)

    def topic(self, shape):
        return self.deployment.topic(shape, shape, self.config)

    def produce(self, shape, seconds, rate=None):
        """Runs loadgen with the options `shape`, at saturation or at `rate` records per second."""
        record_bytes = int(bench.option(shape, "--record-bytes"))
        max_records = int(self.deployment.max_run_bytes / record_bytes)
        flags = f"{shape} --duration {seconds} --warmup {RAMP_SECONDS} --records {max_records}"
        if rate:
            flags += f" --rate {rate:.0f} --arrival poisson"
        return self.deployment.loadgen("produce", self.topic(shape), flags, record_bytes)

    def produce_with_java(self, client, properties, seconds):
        # Without a payload file, the tool spends most of its time generating random bytes.
        payload = bench.DATA / "payload-1024"
        payload.write_text(os.urandom(512).hex())
        records, meter = self.java_length.records(seconds), Meter(self.deployment.pids(), client.pid())
        self.deployment.stored_bytes += records * 1024
        output = client.run(
            "--bootstrap-server",
            f"127.0.0.1:{self.deployment.cluster.port}",
            "--topic",
            self.topic(LARGE),
            "--num-records",
            records,
            "--throughput",
            -1,
            "--payload-file",
            payload,
            "--command-property",
            *properties.split(),
        )
        if find_number(r"(\d+) records sent", output) != records or "Exception" in output:
            raise RunFailed(output[:300])
        self.java_length.rate = find_number(r"([\d.]+) records/sec", output)
        return meter.finish(records, 1024, self.java_length.rate)


class Logs:
    """Keeps Corelog and Kafka running across sections, so that Kafka's JVM is warmed only once."""

    def __init__(self, options):
        self.options, self.node_count, self.deployments = options, 0, []

    def contestants(self, node_count, with_relaxed=False):
        if node_count != self.node_count:
            self.close()
            self.deployments = [Deployment(product, node_count, self.options) for product in ("corelog", "kafka")]
            for deployment in self.deployments:
                deployment.cluster.start()
            self.node_count = node_count
        corelog, kafka = self.deployments
        relaxed = [Log("Corelog, relaxed", corelog, "durability=relaxed", False, "durability=relaxed, acks=all")]
        return [Log("Corelog", corelog, None, True, "default, acks=all"), *(relaxed if with_relaxed else []),
                Log("Kafka", kafka, None, False, "default, acks=all"),
                Log("Kafka, flushed", kafka, "flush.messages=1", True, "flush.messages=1, acks=all")]

    def close(self):
        self.node_count = 0
        while self.deployments:
            self.deployments[-1].cluster.stop()
            self.deployments.pop()
