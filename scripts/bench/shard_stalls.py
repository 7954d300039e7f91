#!/usr/bin/env -S python3 -B
"""Counts two kinds of kernel work that stall a shard. Exits with status 1 if a count exceeds its budget.

Usage: scripts/bench/shard_stalls.py [BINARY] [CASE...]
  faults     page faults per MB on the shard threads at 20 and 90 MB/s with a consumer: on a fresh broker, and after the
             deletion of the first topic
  hand-offs  writes that io_uring hands to a worker thread, per journal write, on XFS with and without lazytime. Needs
             root, loop devices, mkfs.xfs and tracepoints
  BROKER         broker binary, if no BINARY is given (the release-lto build)
  LOADGEN        loadgen binary (the release-lto build)
  SECONDS_EACH   duration of a run, after one second of warm-up (10)
  MEMORY         --memory of the broker (its default)
"""

import contextlib
import fcntl
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import urllib.request

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "lib"))
import bench
import binaries
import counters
from brokers import exit_on_sigterm

SECONDS = float(os.environ.get("SECONDS_EACH", 10))
RATES_MB_S = [20, 90]
BATCHES = "--record-bytes 1000 --batch-bytes 65536 --connections 3 --in-flight 5"
# At this rate, each write finds the file's modification time out of date.
SINGLE_RECORDS = "--record-bytes 1000 --batch-records 1 --connections 1 --rate 50"
MAX_FAULTS_PER_MB = 10
MAX_HAND_OFFS_PER_WRITE = 0.05
IORING_OP_WRITE = 23


def shard_threads(broker):
    threads = counters.threads(broker.process.pid)
    with contextlib.suppress(FileNotFoundError):
        return [thread for thread in threads if (thread / "comm").read_text().startswith("shard-")]
    return shard_threads(broker)  # a short-lived thread has ended


def page_faults(threads):
    stats = [(thread / "stat").read_text().rsplit(")", 1)[1].split() for thread in threads]
    return sum(int(stat[7]) + int(stat[9]) for stat in stats)


def metric(broker, name):
    with urllib.request.urlopen(f"http://127.0.0.1:{broker.metrics_port}/metrics") as response:
        return sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)$", response.read().decode(), re.MULTILINE)))


def create_topic(broker, topic):
    if not bench.finish(bench.loadgen(broker, "produce", topic, "--create 6 --records 1", "create"))["ok"]:
        sys.exit(f"cannot create the topic {topic}")


def produce(broker, topic, options, read_counts):
    """Returns loadgen's report, and the rise of each value of `read_counts` after the warm-up."""
    before = []
    started = bench.loadgen(broker, "produce", topic, f"{options} --warmup 1 --duration {SECONDS}", "produce")
    report = bench.finish(started, on_warm=lambda: before.extend(read_counts()))
    # A producer that falls behind its rate is a result too.
    if not before or not report.get("mb_per_s"):
        sys.exit("loadgen has produced nothing")
    return report, [last - first for first, last in zip(before, read_counts(), strict=True)]


def verdict(is_within):
    return "within" if is_within else "OVER"


def faults(binary):
    """Yields True for each run that is within the budget."""
    for rate in RATES_MB_S:
        broker = bench.Corelog("faults", binary)
        with bench.running([broker]):
            shards = shard_threads(broker)
            for topic in ["fresh", "after-deletion"]:
                create_topic(broker, topic)
                reading = f"--from latest --connections 3 --duration {SECONDS + 1}"
                consumer = bench.loadgen(broker, "consume", topic, reading, "consume")
                report, [count] = produce(broker, topic, f"{BATCHES} --rate {rate}k", lambda: [page_faults(shards)])
                bench.finish(consumer)
                per_mb = count / (report["mb_per_s"] * SECONDS)
                is_within = per_mb <= MAX_FAULTS_PER_MB
                print(f"faults, {topic}, {report['mb_per_s']:.0f} of {rate} MB/s: {per_mb:.1f} per MB, "
                      f"{verdict(is_within)}", flush=True)
                yield is_within
                broker.delete(topic)


@contextlib.contextmanager
def xfs(options):
    """Mounts a new XFS image, and yields the mount point."""
    image = bench.DATA / "image"
    point = bench.DATA / "xfs"
    point.mkdir(exist_ok=True)
    with image.open("wb") as file:
        file.truncate(8 << 30)
    subprocess.run(["mkfs.xfs", "-q", image], check=True)
    subprocess.run(["mount", "-o", f"loop,{options}", image, point], check=True)
    try:
        yield point
    finally:
        # The kernel closes the files of a killed broker's io_uring a moment after the exit.
        subprocess.run(["umount", "--lazy", point], check=True)
        image.unlink()


def hand_offs(binary):
    """Yields True for each mount whose count is within the budget, or about which the broker warns."""
    event = "io_uring/io_uring_queue_async_work"
    if os.geteuid() != 0 or not shutil.which("mkfs.xfs") or not counters.tracepoint_id(event):
        print("hand-offs: skipped, because root, mkfs.xfs or the tracepoint is missing")
        return
    for options in ["nolazytime", "lazytime"]:
        with xfs(options) as point, contextlib.ExitStack() as stack:
            broker = bench.Corelog("hand-offs", binary, flags=["--io", "uring", "--shards", "1", "--journal", "64MiB"])
            broker.dir = point / "node"
            stack.enter_context(bench.running([broker]))
            create_topic(broker, "single")
            [descriptor] = counters.open_tracepoint(event, [(int(shard_threads(broker)[0].name), -1)])
            stack.callback(os.close, descriptor)
            fcntl.ioctl(descriptor, counters.PERF_EVENT_IOC_SET_FILTER, bytearray(b"opcode == %d\0" % IORING_OP_WRITE))
            journal_writes = lambda: metric(broker, "corelog_journal_commit_groups_total")
            read_counts = lambda: [counters.read_tracepoint(descriptor), journal_writes()]
            _, [count, writes] = produce(broker, "single", SINGLE_RECORDS, read_counts)
            has_warned = "lazytime" in broker.broker.printed()
            is_within = count / writes <= MAX_HAND_OFFS_PER_WRITE or has_warned
            print(f"hand-offs, XFS with {options}: {count / writes:.2f} per journal write ({count} of {writes:.0f}), "
                  f"{'a' if has_warned else 'no'} warning, {verdict(is_within)}", flush=True)
            yield is_within


def main():
    cases = {"faults": faults, "hand-offs": hand_offs}
    words = sys.argv[1:]
    binary = words.pop(0) if words and words[0] not in cases else binaries.BROKER
    if {"-h", "--help"} & set(sys.argv) or set(words) - cases.keys():
        sys.exit(__doc__)
    binaries.require(binary, binaries.LOADGEN)
    exit_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="corelog-stalls.") as folder:
        bench.DATA = bench.OUT = pathlib.Path(folder)
        results = [is_within for case in words or cases for is_within in cases[case](binary)]
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
