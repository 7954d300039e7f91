"""Implements tiered.sh."""

import contextlib
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import time

import bench
import binaries
import counters
from bench import DATA, OUT, PRODUCE, ROUNDS, SECONDS
from brokers import Broker, free_port, wait_until
from interference import request

GB, JOIN_GB = float(os.environ.get("GB", 5)), float(os.environ.get("JOIN_GB", 2))
USER, SECRET, PORT, TOPIC = "corelog", "secret-of-the-benchmark", free_port(), "history"
SEGMENTS = "--topic-config segment.bytes=16777216"
TIERED = f"{SEGMENTS} --topic-config remote.storage.enable=true --topic-config local.retention.bytes="
SUMMARY = [["measurement", "value", "baseline", "ratio", "target"]]


@contextlib.contextmanager
def running_minio():
    (DATA / "s3/bucket").mkdir(parents=True, exist_ok=True)
    variables = {
        "MINIO_UPDATE": "off",
        "MINIO_BROWSER": "off",
        "MINIO_CI_CD": "on",
        "MINIO_ROOT_USER": USER,
        "MINIO_ROOT_PASSWORD": SECRET,
    }
    command = ["minio", "server", DATA / "s3", "--address", f"127.0.0.1:{PORT}"]
    try:
        with Broker(command, DATA / "minio.log", env=os.environ | variables) as minio:
            minio.wait_until_listening(PORT)
            yield minio.process
    finally:
        (DATA / "minio.log").unlink()
        shutil.rmtree(DATA / "s3")


def node():
    flags = ["--remote-store", "s3://bucket", "--remote-endpoint", f"http://127.0.0.1:{PORT}"]
    settings = {"remote.log.manager.task.interval.ms": 500, "log.retention.check.interval.ms": 500}
    return bench.Corelog("corelog", settings=settings, flags=flags, memory="256MiB")


def run(broker, command, topic, options, tag):
    report = bench.finish(bench.loadgen(broker, command, topic, options, tag))
    if not report["ok"]:
        sys.exit(f"loadgen {command} failed on {topic}")
    return report


def write(broker, topic, gigabytes, options):
    run(
        broker,
        "produce",
        topic,
        f"--record-bytes 1024 --replication-factor 1 --records {gigabytes * 1e9 / 1024:.0f} {options}",
        f"write-{topic}",
    )


def wait_for_eviction(broker, max_local_bytes):
    def is_evicted():
        words = [binaries.BROKER, "remote", "status", "--json", "-b", f"127.0.0.1:{broker.port}"]
        partitions = json.loads(subprocess.run(words, capture_output=True).stdout)["partitions"]
        return all(
            it["lag_bytes"] == 0 and it["local_bytes"] <= max_local_bytes for it in partitions if it["topic"] == TOPIC
        )
    wait_until("the upload", is_evicted)


def download():
    """Downloads every part with four connections, and returns MB/s."""
    bucket = DATA / "s3/bucket"
    urls = "".join(
        f"url=http://127.0.0.1:{PORT}/bucket/{part.relative_to(bucket)}\noutput=/dev/null\n"
        for part in bucket.glob("topics/*/*/*.log.*")
    )
    words = [
        "curl",
        "-sfZ",
        "--no-progress-meter",
        "--parallel-max",
        "4",
        "--parallel-immediate",
        "--noproxy",
        "*",
        "--aws-sigv4",
        "aws:amz:us-east-1:s3",
        "--user",
        f"{USER}:{SECRET}",
        "-H",
        "x-amz-content-sha256: UNSIGNED-PAYLOAD",
        "-w",
        "%{size_download}\n",
        "-K",
        "-",
    ]
    began = time.monotonic()
    sizes = subprocess.run(words, input=urls, capture_output=True, text=True, check=True).stdout.split()
    return sum(map(int, sizes)) / 1e6 / (time.monotonic() - began)


def cpu_seconds(process):
    return sum(map(int, open(f"/proc/{process.pid}/stat").read().rpartition(")")[2].split()[11:13])) / bench.TICKS


def read(results, broker, minio):
    consumed, downloaded, server_cpu = [], [], []
    for number in range(1, ROUNDS + 1):
        began = cpu_seconds(minio)
        downloaded.append(download())
        between = cpu_seconds(minio)
        report = run(broker, "consume", TOPIC, "--until-end", f"read-{number}")
        results.add("read", broker.name, number, "consume", report, None)
        consumed.append(report["mb_per_s"])
        server_cpu.append(((cpu_seconds(minio) - between) / GB, (between - began) / GB))
    compare("read, MB/s", consumed, downloaded, ">= 0.7")
    compare("read, MinIO's CPU-s per GB", *zip(*server_cpu, strict=True), "")
    compare(
        "peak resident memory, MiB",
        [counters.fields(f"/proc/{broker.process.pid}/status")["VmHWM"] / 1024],
        [256],
        "<= 1",
    )
    if os.environ.get("PERF"):
        started, data = bench.loadgen(broker, "consume", TOPIC, "--until-end", "profiled"), DATA / "perf.data"
        subprocess.run(
            ["perf", "record", "-q", "-F", "999", "-p", str(broker.process.pid), "-o", data, "--", "sleep", "3"],
            check=True,
        )
        bench.finish(started)
        words = ["perf", "report", "-i", data, "--stdio", "-q", "-s", "comm,symbol", "--percent-limit", "0.7"]
        lines = subprocess.run(words, capture_output=True, text=True, check=True).stdout.splitlines()
        (OUT / "profile-read.txt").write_text("".join(line[:150].rstrip(" -") + "\n" for line in lines if line.strip()))


def interference(results, broker, minio):
    """The measured producer writes to a tiered topic, so its own uploads are part of every run but the outage."""
    limit = {"Name": "remote.log.manager.fetch.max.bytes.per.second", "ConfigOperation": 0, "Value": "50000000"}
    request(
        broker,
        "IncrementalAlterConfigs",
        0,
        {"Resources": [{"ResourceType": 4, "ResourceName": "", "Configs": [limit]}], "ValidateOnly": False},
    )
    load = f"{PRODUCE['large']} --replication-factor 1 {TIERED}1"
    rate = run(broker, "produce", "live", f"{load} --warmup 1 --duration 2", "saturated")["records_per_s"] / 2
    broker.delete("live")
    for number in range(1, ROUNDS + 1):
        for case in ["alone", "consumer", "outage"]:
            topic, reader = f"live-{number}-{case}", None
            if case == "consumer":
                reader = bench.loadgen(broker, "consume", TOPIC, f"--duration {SECONDS + 1}", f"limited-{number}")
            if case == "outage":
                minio.send_signal(signal.SIGSTOP)
            options = f"{load} --rate {rate:.0f} --arrival poisson --warmup 1 --duration {SECONDS}"
            results.add(
                "interference",
                broker.name,
                number,
                case,
                bench.finish(bench.loadgen(broker, "produce", topic, options, topic)),
                None,
            )
            minio.send_signal(signal.SIGCONT)
            if reader:
                results.add("interference", broker.name, number, "limited", bench.finish(reader), None)
            broker.delete(topic)
            bench.wait_for_quiet()
    p99 = lambda case: [row["p99_ms"] or float("inf") for row in results.rows if row["what"] == case]
    compare("produce p99 beside the consumer, ms", p99("consumer"), p99("alone"), "<= 1.3")
    compare("produce p99 during an outage, ms", p99("outage"), p99("alone"), "<= 1.3")


def join():
    cluster, local_bytes = bench.Replicated([node() for _ in range(3)]), JOIN_GB * 1e9 / 20

    def join_seconds(topic):
        partition = lambda: request(cluster, "Metadata", 1, {"Topics": [{"Name": topic}]})["Topics"][0]["Partitions"][0]
        leader = partition()["LeaderId"]
        for replicas in [leader], [leader, leader % 3 + 1]:
            bench.wait_for_quiet()
            began, parts = time.monotonic(), [{"PartitionIndex": 0, "Replicas": replicas}]
            request(
                cluster,
                "AlterPartitionReassignments",
                0,
                {"TimeoutMs": 60_000, "Topics": [{"Name": topic, "Partitions": parts}]},
            )
            wait_until("the reassignment", lambda: len(partition()["IsrNodes"]) == len(replicas))
        return time.monotonic() - began

    with running_minio(), bench.running([cluster]):
        write(cluster, "local", JOIN_GB, f"--create 1 {SEGMENTS}")
        write(cluster, TOPIC, JOIN_GB, f"--create 1 {TIERED}{local_bytes:.0f}")
        wait_for_eviction(cluster, local_bytes + (32 << 20))
        compare(
            "new replica in sync, s",
            *zip(*[(join_seconds(TOPIC), join_seconds("local")) for _ in range(ROUNDS)], strict=True),
            "<= 0.2",
        )


def compare(name, values, baselines, target):
    """Adds the medians, and the median of the ratios within each round."""
    ratio = statistics.median(value / baseline for value, baseline in zip(values, baselines, strict=True))
    SUMMARY.append([name, float(statistics.median(values)), float(statistics.median(baselines)), ratio, target])


def main():
    wanted = sys.argv[1:] or ["read", "interference", "join"]
    results = bench.begin(wanted, ["read", "interference", "join"])
    os.environ.update(AWS_ACCESS_KEY_ID=USER, AWS_SECRET_ACCESS_KEY=SECRET, NO_PROXY="127.0.0.1")
    if steps := [step for step in (read, interference) if step.__name__ in wanted]:
        broker = node()
        with running_minio() as minio, bench.running([broker]):
            write(broker, TOPIC, GB, f"--create 6 {TIERED}1")
            wait_for_eviction(broker, 32 << 20)
            bench.wait_for_quiet()
            for step in steps:
                step(results, broker, minio)
    if "join" in wanted:
        join()
    results.save()
    bench.save_table("tiered", SUMMARY)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    main()
