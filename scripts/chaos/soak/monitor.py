"""Samples the nodes and the reports of the clients on a thread of its own."""

import contextlib
import hashlib
import os
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from brokers import Failure, size_mib
from chaos.soak.checks import INTERVAL_S, MAX_DISK_GB, MAX_STALL_S
from chaos.soak.network import NODES

# A sample is calm if its interval began at least this long after the recovery from the last fault.
SETTLE_S = 15
# The memory classes that hold records, and that of the HTTP port, which follows the leadership of the schema registry.
BUFFERS = ("tail_cache", "undrained", "disk_reads", "http")


def calibration_ms():
    """Returns the CPU time of fixed work. This distinguishes a slower broker from a slower machine."""
    reader, writer = os.pipe()
    began = time.thread_time()
    for _ in range(1000):
        os.write(writer, bytes(4096))
        hashlib.sha256(os.read(reader, 4096))
    os.close(reader)
    os.close(writer)
    return (time.thread_time() - began) * 1000


def deleted_files(pid, folder):
    """Counts the deleted files of a folder that a process still has open."""
    targets = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            targets.append(os.readlink(link))
    return sum(it.startswith(str(folder)) and it.endswith("(deleted)") for it in targets)


class Metrics:
    def __init__(self, page):
        self.series = [line.rsplit(" ", 1) for line in page.splitlines() if line.startswith("corelog_")]

    def total(self, name, label=""):
        return sum(float(value) for it, value in self.series if it.split("{")[0] == f"corelog_{name}" and label in it)


class Monitor:
    """Adds a row to `results.samples` in each interval of a `with` block. An unavailable value is left out."""

    def __init__(self, cluster, load, results):
        self.cluster = cluster
        self.load = load
        self.results = results
        self.began = time.monotonic()
        self.counters = {}
        self.error = None
        self.stopping = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.stopping.set()
        self.thread.join()
        self.read_reports()
        self.results.seconds = self.now()

    def now(self):
        return time.monotonic() - self.began

    def say(self, text):
        print(f"{time.strftime('%T')} {self.now() / 60:6.1f} min  {text}")

    def sleep(self, seconds):
        """Sleeps, but raises Failure as soon as the run has failed. The data is then still there for inspection."""
        end = self.now() + seconds
        while (left := end - self.now()) > 0:
            time.sleep(min(0.5, left))
            self.cluster.check_running()
            if self.error:
                raise Failure(self.error)
            if stalled := [name for name, it in self.results.progress.items() if it.stall_s(self.now()) > MAX_STALL_S]:
                raise Failure(f"no progress for {MAX_STALL_S} s: {', '.join(stalled)}")

    def wait_for_progress(self, since_s):
        """Returns once every count that is due at `since_s` has grown after that time."""
        while any(min(it.grown_s) <= since_s for it in self.results.progress.values()):
            self.sleep(0.5)

    def run(self):
        try:
            previous_s = 0
            while not self.stopping.wait(INTERVAL_S):
                row = self.sample(previous_s)
                self.results.samples.append(row)
                previous_s = row["seconds"]
                if row["disk_gb"] > MAX_DISK_GB * max(1, self.results.options.load):
                    self.error = f"the soak takes {row['disk_gb']:.1f} GB of the disk"
        except Exception as error:  # The main thread reports it.
            traceback.print_exc()
            self.error = f"the monitor has failed: {error!r}"

    def read_reports(self):
        """Records the progress and the violations. Returns the sorted latencies."""
        latencies = []
        for words in self.load.reports():
            match words:
                case ["progress", feature, *counts]:
                    self.results.progress[feature].update(self.now(), list(map(int, counts)))
                case ["latency", *times]:
                    latencies += map(float, times)
                case ["lost", count]:
                    self.results.lost_relaxed_records += int(count)
                case ["failed", *text]:
                    self.results.failures.append(" ".join(text))
        return sorted(latencies)

    def growth(self, name, process, value):
        """Returns the increase of a counter that starts at 0 in each process."""
        previous = self.counters.get((name, process), 0)
        self.counters[name, process] = value
        return value - previous

    def sample(self, previous_s):
        row = {"seconds": self.now()}
        row["calm"] = int(all(it.end_s + SETTLE_S <= previous_s for it in self.results.faults))
        if latencies := self.read_reports():
            for name, share in (("p50_ms", 0.5), ("p90_ms", 0.9), ("p99_ms", 0.99), ("max_ms", 1)):
                row[name] = latencies[round(share * (len(latencies) - 1))]
        row["acknowledged_per_s"] = len(latencies) / (row["seconds"] - previous_s)
        cpus = {}
        for it in self.cluster.processes:
            with contextlib.suppress(OSError):
                cpus[it] = self.growth("cpu", it.process, it.cpu()) / (row["seconds"] - previous_s)
        row["soak_cpus"] = sum(cpus.values())
        row["cluster_cpus"] = sum(cpus.get(self.cluster.nodes[node], 0) for node in NODES)
        row["relative_cpu"] = row["cluster_cpus"] * 1000 / calibration_ms()
        row["load_average"] = os.getloadavg()[0]
        with ThreadPoolExecutor() as pool:
            for node, values in zip(self.cluster.nodes, pool.map(self.sample_node, self.cluster.nodes), strict=True):
                row |= {f"{name}_{node}": value for name, value in values.items()}
        with contextlib.suppress(KeyError):
            row["cluster_state_mib"] = sum(row[f"state_mib_{node}"] for node in NODES)
        row["disk_mib_store"] = size_mib(self.cluster.data("store"))
        row["disk_mib_logs"] = size_mib(self.cluster.work / "logs")
        measured = sum(it for name, it in row.items() if name.startswith("disk_mib"))
        row["disk_gb"] = (measured + self.other_mib()) * 2**20 / 1e9
        return row

    def other_mib(self):
        """Returns the disk use of the Streams application and of the temporary files."""
        return size_mib(self.cluster.data("streams")) + size_mib(self.cluster.work / "tmp")

    def sample_node(self, node):
        broker = self.cluster.nodes[node]
        process = broker.process
        values = {"disk_mib": size_mib(self.cluster.data(node))}
        with contextlib.suppress(OSError):
            values["descriptors"] = broker.descriptors()
            values["deleted_files"] = deleted_files(process.pid, self.cluster.data(node))
            values |= {"rss_mib": broker.memory(), "peak_mib": broker.peak_memory()}
        if page := self.cluster.get(node, "/metrics"):
            metrics = Metrics(page)
            buffered = sum(metrics.total("memory_used_bytes", f'"{it}"') for it in BUFFERS)
            values["state_mib"] = (metrics.total("memory_used_bytes") - buffered) / 2**20
            values["not_durable"] = metrics.total("acknowledged_not_durable_records")
            values["damaged"] = metrics.total("corrupt_ranges") + metrics.total("uncleanable_partitions")
            downloaded = metrics.total("remote_transferred_bytes_total", '"get"') / 2**20
            values["downloaded_mib"] = self.growth("downloaded", process, downloaded)
        return values
