#!/usr/bin/env -S python3 -B
"""Measures what consumers cost each other and the producers. Prints one line for each case, binary and round.

Usage: scripts/bench/consumers.py [BINARY[,BINARY...]] [CASE...]
  backlog    20 consumers read the same topic from the disk beside a producer: disk reads, evictions and produce p99
  hot        the part of the cache that one partition uses on eight shards
  commits    asynchronous offset commits per second on one connection
  follower   the median delay of a record on a follower after the leader, at five records per second
  buffers    page faults per MB that a consumer reads from the disk
  tls        CPU time per GB that a consumer reads over TLS
  java       broker CPU while Kafka's Java producer and consumer move 2,000 records/s through 2,000 partitions
  librdkafka the same with kcat
  KAFKA_LIBS     directory of Kafka's jars, for `java`; see scripts/lib/kafka-libs.sh
  BROKER         broker binary, if no BINARY is given (the release-lto build)
  LOADGEN        loadgen binary (the release-lto build)
  ROUNDS         rounds, in which the binaries alternate (3)
  PRODUCE_MB_S   rate of the producer in `backlog`; use half of its maximum (120)
"""

import contextlib
import itertools
import json
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "lib"))
import binaries
import wire
from brokers import Broker, Cluster, controller_list, exit_on_sigterm, free_port, size_mib, wait_until

PRODUCE_MB_S = int(os.environ.get("PRODUCE_MB_S", 120))
BATCHES = ["--record-bytes", "1024", "--batch-records", "60"]
CONSUMERS = 20
COMMITS = 20_000
CLIENT_PARTITIONS = 2000
CLIENT_RATE = 2000


class Node(Broker):
    def __init__(self, binary, folder, *flags, protocol="PLAINTEXT"):
        self.port = free_port()
        self.http_port = free_port()
        self.data = folder / f"data-{self.port}"
        self.client_flags = []
        super().__init__([binary, "--data-dir", self.data, "--listen", f"{protocol}://127.0.0.1:{self.port}",
                          "--http", f"127.0.0.1:{self.http_port}", *flags], folder / f"{self.port}.log")

    def __enter__(self):
        super().__enter__().wait_until_started()
        return self

    def restart(self):
        """Empties the caches."""
        self.stop()
        self.start().wait_until_started()

    def loadgen(self, command, topic, *flags):
        return [
            binaries.LOADGEN,
            command,
            "-q",
            "-b",
            f"127.0.0.1:{self.port}",
            "--topic",
            topic,
            *self.client_flags,
            *flags,
        ]

    def run(self, command, topic, *flags):
        report = self.data.parent / "report.json"
        result = subprocess.run(
            self.loadgen(command, topic, *flags, "--json", report), stdout=subprocess.PIPE, text=True
        )
        # A producer that falls behind its rate is a result too.
        if result.returncode != 0 and "does not keep up" not in result.stdout:
            sys.exit(f"loadgen {command} failed:\n{result.stdout}")
        return json.loads(report.read_text())

    def fill(self, topic, partitions, megabytes):
        self.run("produce", topic, "--create", str(partitions), *BATCHES, "--records", str(megabytes * 1000))

    def metric(self, pattern):
        text = urllib.request.urlopen(f"http://127.0.0.1:{self.http_port}/metrics", timeout=30).read().decode()
        return sum(map(float, re.findall(rf"^{pattern} (\S+)$", text, re.M)))

    def proc(self, name):
        return pathlib.Path(f"/proc/{self.process.pid}/{name}").read_text()

    def read_bytes(self):
        return int(re.search(r"^read_bytes: (\d+)", self.proc("io"), re.M)[1])

    def page_faults(self):
        return int(self.proc("stat").rsplit(")", 1)[1].split()[7])


def backlog(binary, folder):
    with Node(binary, folder) as node:
        node.fill("backlog", 6, 500)
        node.restart()
        size = sum(size_mib(partition) for partition in node.data.glob("backlog-*")) * 2**20
        node.fill("live", 6, 1)
        produce = lambda: node.run("produce", "live", *BATCHES, "-r", str(PRODUCE_MB_S * 1000), "-d", "5s")
        produce()  # fills the tail cache
        quiet = produce()["latency"]["p99_ms"]
        tails = lambda: node.metric(r'corelog_memory_used_bytes{class="(?:tail_cache|undrained)"}')
        cached = tails()
        before = node.read_bytes()
        # The consumers stand for other machines, so they must not take the CPUs from the broker and the producer.
        command = ["chrt", "--idle", "0", *node.loadgen("consume", "backlog", "--until-end", "-d", "300s")]
        consumers = [subprocess.Popen(command, stdout=subprocess.DEVNULL) for _ in range(CONSUMERS)]
        try:
            busy = produce()["latency"]["p99_ms"]
            assert all(consumer.wait() == 0 for consumer in consumers)
        finally:
            for consumer in consumers:
                consumer.kill()
        return {"read_per_byte": (node.read_bytes() - before) / size, "quiet_p99_ms": quiet, "busy_p99_ms": busy,
                "tails_before_mb": cached / 1e6, "tails_after_mb": tails() / 1e6}


def hot(binary, folder):
    memory = 2 << 30
    with Node(binary, folder, "--cores", ",".join(["0", "1"] * 4), "--memory", str(memory)) as node:
        node.fill("hot", 1, 1500)
        time.sleep(2)
        cached = node.metric(r'corelog_memory_used_bytes{class="(?:tail_cache|undrained)"}')
        return {"part_of_cache": cached / (memory / 2), "peak_mib": node.peak_memory()}


def commits(binary, folder):
    with Node(binary, folder) as node, contextlib.closing(wire.Client(node.port)) as client:
        client.create("t", 1)
        client.request("FindCoordinator", 1, {"Key": "g"})
        commit = lambda offset: {"GroupId": "g", "GenerationIdOrMemberEpoch": -1, "Topics": [
            {"Name": "t", "Partitions": [{"PartitionIndex": 0, "CommittedOffset": offset}]}]}
        error = lambda response: response["Topics"][0]["Partitions"][0]["ErrorCode"]
        wait_until("the coordinator", lambda: error(client.request("OffsetCommit", 7, commit(0))) == wire.NONE)
        client.send("OffsetCommit", 7, commit(0))
        success = client.receive()
        frames = [client.frame("OffsetCommit", 7, commit(offset + 1)) for offset in range(COMMITS)]
        sender = threading.Thread(target=client.socket.sendall, args=[b"".join(frames)])
        begun = time.monotonic()
        sender.start()
        responses = client.exactly(COMMITS * (4 + len(success)))
        seconds = time.monotonic() - begun
        assert responses.count(success[4:]) == COMMITS
        request = {"GroupId": "g", "Topics": [{"Name": "t", "PartitionIndexes": [0]}]}
        assert client.request("OffsetFetch", 5, request)["Topics"][0]["Partitions"][0]["CommittedOffset"] == COMMITS
        return {"commits_per_s": COMMITS / seconds}


def follower(binary, folder):
    controllers = controller_list({number: f"127.0.0.1:{free_port()}" for number in (1, 2, 3)})
    nodes = [Node(binary, folder, "--node-id", str(number), "--controllers", controllers) for number in (1, 2, 3)]
    with Cluster() as cluster, contextlib.ExitStack() as stack:
        for number, node in enumerate(nodes, 1):
            cluster.start(number, node)
        for node in nodes:
            node.wait_until_started()
        producer, *consumers = [
            stack.enter_context(contextlib.closing(wire.Client(nodes[at].port))) for at in (0, 0, 1)
        ]
        topic = {"Name": "t", "NumPartitions": -1, "ReplicationFactor": -1,
                 "Assignments": [{"PartitionIndex": 0, "BrokerIds": [1, 2, 3]}]}
        producer.request("CreateTopics", 7, {"Topics": [topic], "timeoutMs": 30000})
        record = [(0, wire.batch([wire.record(b"value")]))]
        wait_until("the leader", lambda: producer.produce("t", record) == [wire.NONE])
        time.sleep(1)
        delays = []
        for offset in range(1, 26):
            partition = {"Partition": 0, "CurrentLeaderEpoch": -1, "FetchOffset": offset, "PartitionMaxBytes": 1 << 20}
            for consumer in consumers:
                consumer.send("Fetch", 11, {"ReplicaId": -1, "MaxWaitMs": 5000, "MinBytes": 1, "MaxBytes": 1 << 20,
                                            "SessionEpoch": -1, "Topics": [{"Topic": "t", "Partitions": [partition]}]})
            time.sleep(0.2)
            producer.send(*wire.PRODUCE, wire.produce("t", record))
            arrivals = [(consumer.receive(), time.monotonic()) for consumer in consumers]
            assert all(b"value" in response for response, _ in arrivals)
            delays.append(arrivals[1][1] - arrivals[0][1])
            producer.receive()
        return {"delay_ms": statistics.median(delays) * 1e3}


def buffers(binary, folder):
    with Node(binary, folder, "--cores", "0,1,0,1") as node:
        node.fill("backlog", 4, 2000)
        node.restart()
        # The first pass fills the caches and the pools of buffers.
        for _ in range(2):
            before = node.page_faults(), node.cpu()
            node.run("consume", "backlog", "--until-end", "--connections", "1", "-d", "60s")
        return {
            "faults_per_mb": (node.page_faults() - before[0]) / 2048,
            "cpu_s_per_gb": (node.cpu() - before[1]) / 2.048,
        }


def tls(binary, folder):
    key, certificate = folder / "key.pem", folder / "certificate.pem"
    subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=broker", "-addext",
                    "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE", "-keyout", key, "-out",
                    certificate], stderr=subprocess.DEVNULL, check=True)
    key.write_text(key.read_text() + certificate.read_text())
    with Node(binary, folder, "--tls-cert", key, protocol="SSL") as node:
        node.client_flags = ["--tls-ca", certificate]
        node.fill("tail", 2, 500)
        before = node.cpu()
        for _ in range(4):
            node.run("consume", "tail", "--until-end", "--partition-max-bytes", "8MiB", "--max-bytes", "16MiB")
        return {"cpu_s_per_gb": (node.cpu() - before) / 2.048}


def with_clients(binary, folder, start_clients):
    """Measures the broker for 10 s, once the consumer has had 15 s to join its group and reach the end of the log."""
    with Node(binary, folder) as node, contextlib.closing(wire.Client(node.port)) as client:
        client.create("t", CLIENT_PARTITIONS)
        processes = start_clients(f"127.0.0.1:{node.port}")
        try:
            sample = lambda: (node.cpu(), node.metric(r'corelog_topic_records_(?:in|out)_total{topic="t"}'))
            time.sleep(15)
            before = sample()
            time.sleep(10)
            cores, records = [(now - then) / 10 for now, then in zip(sample(), before, strict=True)]
            assert records > 1.8 * CLIENT_RATE, f"the clients wrote and read only {records} records/s"
            return {"cores": cores}
        finally:
            for process in processes:
                process.kill()
                process.wait()


def java(binary, folder):
    def tool(name, *flags):
        command = ["java", "-cp", f"{os.environ['KAFKA_LIBS']}/*", f"org.apache.kafka.tools.{name}", "--topic", "t"]
        return subprocess.Popen([*command, *flags], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def start_clients(address):
        flags = ["--bootstrap-server", address, "--num-records", "1000000"]
        return [tool("ConsumerPerformance", *flags, "--timeout", "60000"),
                tool("ProducerPerformance", *flags, "--record-size", "1024", "--throughput", str(CLIENT_RATE))]

    return with_clients(binary, folder, start_clients)


def librdkafka(binary, folder):
    def feed(pipe):
        begun = time.monotonic()
        with contextlib.suppress(BrokenPipeError):
            for tick in itertools.count():
                pipe.write((b"v" * 1024 + b"\n") * (CLIENT_RATE // 200))
                time.sleep(max(0, begun + tick / 200 - time.monotonic()))

    def start_clients(address):
        producer = subprocess.Popen(["kcat", "-b", address, "-P", "-t", "t"], stdin=subprocess.PIPE, bufsize=0)
        threading.Thread(target=feed, args=[producer.stdin], daemon=True).start()
        return [producer, subprocess.Popen(["kcat", "-b", address, "-q", "-G", "g", "t"], stdout=subprocess.DEVNULL)]

    return with_clients(binary, folder, start_clients)


def main():
    cases = {case.__name__: case for case in (backlog, hot, commits, follower, buffers, tls, java, librdkafka)}
    names = sys.argv[1:]
    brokers = names.pop(0).split(",") if names and names[0] not in cases else [binaries.BROKER]
    if not set(names) <= set(cases) or {"-h", "--help"} & set(brokers):
        sys.exit(__doc__)
    binaries.require(*brokers, binaries.LOADGEN)
    for name in names or cases:
        for number in range(1, int(os.environ.get("ROUNDS", 3)) + 1):
            for binary in brokers if number % 2 else reversed(brokers):
                with tempfile.TemporaryDirectory(prefix="corelog-consumers-") as folder:
                    values = cases[name](binary, pathlib.Path(folder))
                shown = (f"{key}={value:.{0 if value >= 100 else 2}f}" for key, value in values.items())
                print(f"{name} {pathlib.Path(binary).name} {number}:", *shown, flush=True)


if __name__ == "__main__":
    exit_on_sigterm()
    main()
