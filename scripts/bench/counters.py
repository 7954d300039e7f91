"""Reads the kernel's counters: CPU time, disk writes, flushes, page faults, switches and system calls."""

import collections
import contextlib
import ctypes
import fcntl
import functools
import os
import platform
import struct
import subprocess
import time
from pathlib import Path

PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
PERF_TYPE_TRACEPOINT = 2
PERF_EVENT_IOC_SET_FILTER = 0x40082406
TRACEFS = Path("/sys/kernel/tracing")


def fields(path):
    """Returns the numeric `name: value` lines of a file in /proc."""
    lines = (line.split() for line in Path(path).read_text().splitlines())
    return {words[0].rstrip(":"): int(words[1]) for words in lines if len(words) > 1 and words[1].isdigit()}


def cpu_seconds(pid):
    """Reads the clock that clock_getcpuclockid(3) returns. The 10 ms ticks in /proc are too coarse for low loads."""
    return time.clock_gettime(~pid << 3 | 2)


def threads(pid):
    return list(Path(f"/proc/{pid}/task").iterdir())


def compiler_seconds(pid):
    """Returns the CPU time of each compiler thread of a JVM."""
    seconds = {}
    for thread in threads(pid):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            name, stat = (thread / "stat").read_text().rsplit(")", 1)
            if "CompilerThre" in name:
                seconds[thread] = sum(map(int, stat.split()[11:13])) / os.sysconf("SC_CLK_TCK")
    return seconds


@functools.cache
def tracepoint_id(name):
    """Returns a tracepoint's number, or None. If tracefs is not mounted, mounts it in a private namespace."""
    path = TRACEFS / "events" / name / "id"
    with contextlib.suppress(OSError):
        return int(path.read_text())
    with contextlib.suppress(OSError, ValueError):
        script = f"mount -t tracefs tracefs {TRACEFS} && cat {path}"
        return int(subprocess.run(["unshare", "--mount", "sh", "-c", script], capture_output=True).stdout)


def open_tracepoint(name, places):
    """Returns a perf counter for each (thread, CPU), where -1 means any. Returns no counters without permission."""
    call = PERF_EVENT_OPEN.get(platform.machine())
    if not call or not tracepoint_id(name):
        return []
    attributes = struct.pack("IIQ48x", PERF_TYPE_TRACEPOINT, 64, tracepoint_id(name))
    opened = (ctypes.CDLL(None).syscall(call, attributes, thread, cpu, -1, ctypes.c_ulong(0)) for thread, cpu in places)
    return [descriptor for descriptor in opened if descriptor >= 0]


def read_tracepoint(descriptor):
    return struct.unpack("Q", os.read(descriptor, 8))[0]


def open_enter_counters(pid):
    """Returns a perf counter of io_uring_enter calls for each thread."""
    return open_tracepoint("syscalls/sys_enter_io_uring_enter", [(int(thread.name), -1) for thread in threads(pid)])


class Counters:
    """Sums the counters of several processes from the latest `reset` until `finish`."""

    def __init__(self, pids, count_enters):
        self.pids = pids
        self.enters = [descriptor for pid in pids if count_enters for descriptor in open_enter_counters(pid)]
        self.reset()

    def read(self):
        """Returns values by counter and source, so that a thread's exit does not subtract its earlier counts."""
        values = {("enters", descriptor): read_tracepoint(descriptor) for descriptor in self.enters}
        for pid in self.pids:
            stat = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
            values["cpu", pid], values["faults", pid] = cpu_seconds(pid), int(stat[7]) + int(stat[9])
            values["written", pid] = fields(f"/proc/{pid}/io")["write_bytes"]
            for thread in threads(pid):
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    status = fields(thread / "status")
                    values["wakeups", thread] = status["voluntary_ctxt_switches"]
                    values["switches", thread] = (
                        status["voluntary_ctxt_switches"] + status["nonvoluntary_ctxt_switches"]
                    )
        return {**values, ("seconds", None): time.monotonic()}

    def reset(self):
        self.before = self.read()

    def finish(self):
        totals = collections.Counter()
        for key, value in self.read().items():
            totals[key[0]] += value - self.before.get(key, 0)
        for descriptor in self.enters:
            os.close(descriptor)
        return dict(totals)


class DiskCounters:
    """Counts the writes and flushes on the filesystem of `directory`, by all processes. Use it in a `with` block.

    The counts cannot be limited to one process, because a kernel thread performs the flush of a durable direct write.
    """

    def __init__(self, directory, journal_directories):
        device = os.stat(directory).st_dev
        self.stat = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
        on_device = f"dev == {os.major(device) << 20 | os.minor(device)}"
        outside = "".join(f"&&parent!={path.stat().st_ino}" for path in journal_directories)
        filesystem = subprocess.check_output(["findmnt", "-n", "-o", "FSTYPE", "-T", directory], text=True).split()[-1]
        filters = {"flushes": on_device, "outside_flushes": on_device + outside} if filesystem == "ext4" else {}
        cpus = [(-1, cpu) for cpu in range(os.cpu_count())]
        self.flushes = {}
        for name, condition in filters.items():
            for descriptor in open_tracepoint("ext4/ext4_sync_file_enter", cpus):
                self.flushes[descriptor] = name
                fcntl.ioctl(descriptor, PERF_EVENT_IOC_SET_FILTER, bytearray(condition.encode() + b"\0"))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for descriptor in self.flushes:
            os.close(descriptor)

    def read(self):
        """Returns running totals. Omits those that the kernel does not provide."""
        totals = collections.Counter()
        for descriptor, name in self.flushes.items():
            totals[name] += read_tracepoint(descriptor)
        if self.stat.exists():
            numbers = [int(word) for word in self.stat.read_text().split()]
            totals.update(device_written=numbers[6] * 512, device_flushes=numbers[15])
            totals.update(device_operations=numbers[0] + numbers[4])
        return dict(totals)
