"""Samples broker statistics every minute and checks them for leaks and slowdown.

Values come from the broker's HTTP port, or from /proc if it does not respond.
"""

import hashlib
import os
import re
import statistics
import time
import urllib.request

from brokers import status_mib

MEMORY_FACTOR, MEMORY_SLACK_MIB = 1.1, 32
# Shorter runs cannot show drift, so their trends are reported but not checked.
LONG_SECONDS = 1200
MAX_DISK_GB, MIN_MB_PER_S, MIN_CONNECTIONS, MIN_PARTITIONS, MAX_HOT = 20, 20, 200, 1000, 0.05


class Sample:
    """The statistics at one point in time."""

    def __init__(self, pid, http_port, at):
        self.at, self.pid, self.reference_s = at, pid, reference()
        self.served = scrape(http_port)
        fields = open(f"/proc/{pid}/stat").read().rsplit(")", 1)[1].split()
        ticks = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
        self.cpu_s = self.one("process_cpu_seconds_total", ticks)
        self.rss_mib = self.one("process_resident_memory_bytes", status_mib(pid, "VmRSS") * 2**20) / 2**20
        self.descriptors = int(self.one("process_open_fds", len(os.listdir(f"/proc/{pid}/fd"))))
        self.connections = self.one("corelog_connections")
        self.partitions = self.one("corelog_partitions")
        self.not_durable = self.one("corelog_acknowledged_not_durable_records")
        # A counter is absent until its first event.
        nothing = 0.0 if self.served else None
        self.produced = self.one('corelog_request_bytes_total{api="Produce"}', nothing)
        self.fetched = self.one('corelog_response_bytes_total{api="Fetch"}', nothing)

    def one(self, name, otherwise=None):
        return self.served.get(name, otherwise)

    def histogram(self, api):
        """Returns the cumulative latency histogram as {upper limit in seconds: request count}."""
        pattern = re.compile(r'corelog_request_seconds_bucket\{(?=.*api="%s").*le="([^"]+)"' % api)
        found = ((pattern.match(name), count) for name, count in self.served.items())
        return {float(match[1]): count for match, count in found if match}


def reference():
    """Returns the CPU time of a fixed calibration workload: hashing and kernel copies.

    This distinguishes a slower broker from a slower machine.
    """
    block, (reader, writer) = bytes(1 << 12), os.pipe()
    began = time.thread_time()
    for _ in range(8000):
        os.write(writer, block)
        hashlib.sha256(os.read(reader, len(block)))
    took = time.thread_time() - began
    os.close(reader)
    os.close(writer)
    return took


def scrape(port):
    """Returns {name with labels: value}, which is empty if the broker does not respond."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=5) as response:
            lines = response.read().decode().splitlines()
    except OSError:
        return {}
    pairs = (line.rsplit(" ", 1) for line in lines if line and not line.startswith("#"))
    return {name: float(value) for name, value in pairs}


def quantile(before, after, share):
    """Returns the `share` latency quantile of the requests between two histograms, interpolated within its bucket."""
    grown = sorted((bound, count - before.get(bound, 0)) for bound, count in after.items())
    if not grown or grown[-1][1] <= 0:
        return None
    wanted, lower, below = share * grown[-1][1], 0.0, 0.0
    for bound, count in grown:
        if count >= wanted:
            return lower if bound == float("inf") else lower + (bound - lower) * (wanted - below) / (count - below)
        lower, below = bound, count
    return lower


class Row:
    """The change between two consecutive samples of the same broker process."""

    def __init__(self, before, after, disk_gb, disturbed):
        self.at, self.disturbed, self.disk_gb = after.at, disturbed, disk_gb
        self.seconds = after.at - before.at
        self.rss_mib, self.descriptors, self.connections = after.rss_mib, after.descriptors, after.connections
        self.partitions, self.not_durable = after.partitions, after.not_durable
        self.reference_s = (before.reference_s + after.reference_s) / 2
        self.cpu_per_gb = self.relative_cpu_per_gb = self.p99_ms = self.mb_per_s = self.cpu = None
        if before.pid != after.pid:
            return
        self.cpu = (after.cpu_s - before.cpu_s) / self.seconds
        if after.produced is not None and before.produced is not None:
            moved_gb = (after.produced - before.produced + after.fetched - before.fetched) / 1e9
            self.mb_per_s = (after.produced - before.produced) / 1e6 / self.seconds
            if moved_gb > 0:
                self.cpu_per_gb = (after.cpu_s - before.cpu_s) / moved_gb
                self.relative_cpu_per_gb = self.cpu_per_gb / self.reference_s
            p99_s = quantile(before.histogram("Produce"), after.histogram("Produce"), 0.99)
            self.p99_ms = None if p99_s is None else p99_s * 1e3

    HEAD = "  minute   RSS MiB  descriptors  connections   MB/s  cores  CPU-s/GB  reference ms  p99 ms  disk GB"

    def __str__(self):
        def of(value, width, digits):
            return ("-" if value is None else f"{value:.{digits}f}").rjust(width)

        cells = [of(self.at / 60, 8, 2), of(self.rss_mib, 9, 0), of(self.descriptors, 12, 0)]
        cells += [of(self.connections, 12, 0), of(self.mb_per_s, 6, 1), of(self.cpu, 6, 2)]
        cells += [of(self.cpu_per_gb, 9, 2), of(self.reference_s * 1e3, 13, 1), of(self.p99_ms, 7, 1)]
        cells += [of(self.disk_gb, 8, 1)]
        return " ".join(cells) + ("  (restart)" if self.disturbed else "")


def medians(rows, seconds, metric):
    """Returns a metric's value in the first and last quarter of the run, or None where there are no samples."""
    taken = [(row.at, getattr(row, metric)) for row in rows if not row.disturbed]
    first = [value for at, value in taken if at <= seconds / 4 and value is not None]
    last = [value for at, value in taken if at > seconds * 3 / 4 and value is not None]
    return (statistics.median(first), statistics.median(last)) if first and last else (None, None)


def held(pid, folder):
    """Counts a process's open sockets, and its open deleted files in a directory."""
    sockets = deleted = 0
    for name in os.listdir(f"/proc/{pid}/fd"):
        try:
            place = os.readlink(f"/proc/{pid}/fd/{name}")
        except FileNotFoundError:
            continue
        sockets += place.startswith("socket:")
        deleted += place.startswith(str(folder)) and place.endswith("(deleted)")
    return sockets, deleted


def verdicts(rows, seconds, memory_mib, peak_mib, rest, hot):
    """Returns [(rule, passed, details)], where `passed` is None for informational rules.

    `rest` holds the results of `held` before and after the load.
    """
    checked, found = seconds >= LONG_SECONDS, []

    def rule(name, holds, measurements, checked=True):
        found.append((name, holds if checked else None, measurements))

    def drift(name, metric, bound, unit, checked, both_ways=False):
        first, last = medians(rows, seconds, metric)
        if first is None:
            return rule(name, False, "no samples in the first or last quarter", checked)
        low, high = bound(first)
        rule(name, last <= high and (not both_ways or last >= low), f"{first:.2f}{unit}, then {last:.2f}{unit}", checked)

    bound = MEMORY_FACTOR * memory_mib + MEMORY_SLACK_MIB
    rule("memory within 1.1 x --memory + 32 MiB", peak_mib <= bound, f"peak {peak_mib:.0f} of {bound:.0f} MiB")
    drift("memory flat", "rss_mib", lambda first: (0, first * 1.1 + 16), " MiB", checked)
    drift("descriptors flat", "descriptors", lambda first: (0, first * 1.05 + 16), "", True)
    (sockets, _), (left, deleted) = rest
    kept = f"{left} sockets ({sockets} before), {deleted} deleted files"
    rule("descriptors released after the load", left <= sockets + 8 and deleted == 0, kept)
    served = any(row.cpu_per_gb is not None for row in rows)
    if served:
        near = lambda first: (first / 1.1, first * 1.1)
        drift("CPU per GB within 10 %", "relative_cpu_per_gb", near, " reference units", checked, both_ways=True)
        drift("p99 of produce at most 1.5 times", "p99_ms", lambda first: (0, first * 1.5), " ms", checked)
        rates = [row.mb_per_s * row.seconds for row in rows if row.mb_per_s is not None]
        rate = sum(rates) / max(1e-9, sum(row.seconds for row in rows if row.mb_per_s is not None))
        rule("at least 20 MB/s on average", rate >= MIN_MB_PER_S, f"{rate:.1f} MB/s", checked)
        connections = statistics.median(row.connections for row in rows if row.connections is not None)
        rule("at least 200 connections", connections >= MIN_CONNECTIONS, f"{connections:.0f}")
        partitions = min(row.partitions for row in rows if row.partitions is not None)
        enough = partitions >= MIN_PARTITIONS and hot <= MAX_HOT * partitions
        rule("at least 1 000 partitions, 5 % of them hot at most", enough, f"{partitions:.0f}, {hot} hot")
        waiting = max((row.not_durable for row in rows if row.not_durable is not None), default=0)
        rule("nothing acknowledged before it is durable", waiting == 0, f"{waiting:.0f} at most")
    disk = max((row.disk_gb for row in rows), default=0)
    rule("data under 20 GB", disk < MAX_DISK_GB, f"{disk:.1f} GB at most")
    return found


class _Row:
    """Builds a synthetic row for the self-test."""

    def __init__(self, at, **measurements):
        self.at, self.seconds, self.disturbed = at, 60, False
        self.rss_mib, self.descriptors, self.cpu_per_gb, self.relative_cpu_per_gb, self.p99_ms = 400, 900, 1.5, 15, 10
        self.mb_per_s, self.connections, self.partitions, self.not_durable, self.disk_gb = 25, 230, 1300, 0, 3
        vars(self).update(measurements)


def self_test():
    """Verifies that each rule passes on a clean run and fails on its planted fault. Returns the mismatches."""

    def failing(peak=500, rest=((9, 0), (9, 0)), hot=40, minutes=120, **growing):
        late = lambda minute: {name: value for name, value in growing.items() if minute > 90}
        rows = [_Row(60.0 * minute, **late(minute)) for minute in range(1, minutes + 1)]
        return {name for name, holds, _ in verdicts(rows, 60.0 * minutes, 512, peak, rest, hot) if holds is False}

    wrong = []
    for given, name in [
        ({}, None),
        ({"peak": 600}, "memory within 1.1 x --memory + 32 MiB"),
        ({"rss_mib": 500}, "memory flat"),
        ({"descriptors": 1000}, "descriptors flat"),
        ({"rest": ((9, 0), (20, 0))}, "descriptors released after the load"),
        ({"rest": ((9, 0), (9, 1))}, "descriptors released after the load"),
        ({"relative_cpu_per_gb": 17}, "CPU per GB within 10 %"),
        ({"relative_cpu_per_gb": 13}, "CPU per GB within 10 %"),
        ({"p99_ms": 16}, "p99 of produce at most 1.5 times"),
        ({"mb_per_s": 4}, "at least 20 MB/s on average"),
        ({"hot": 90}, "at least 1 000 partitions, 5 % of them hot at most"),
        ({"not_durable": 1}, "nothing acknowledged before it is durable"),
        ({"disk_gb": 21}, "data under 20 GB"),
    ]:
        if failing(**given) != ({name} if name else set()):
            wrong.append(f"{given} fails {failing(**given)}, not {name}")
    if quantile({0.1: 5, 0.2: 5, 1.0: 5}, {0.1: 55, 0.2: 105, 1.0: 105}, 0.75) != 0.15000000000000002:
        wrong.append("quantile interpolation is wrong")
    return wrong
