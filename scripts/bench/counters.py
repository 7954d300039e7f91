"""Reads the kernel's counters of other processes: CPU time, disk writes, page faults, switches and system calls."""

import collections, contextlib, ctypes, os, platform, struct, time
from pathlib import Path

PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
PERF_TYPE_TRACEPOINT = 2
ENTER_TRACEPOINT = Path("/sys/kernel/tracing/events/syscalls/sys_enter_io_uring_enter/id")


def fields(path):
    """Returns the numeric `name: value` lines of a file in /proc."""
    lines = (line.split() for line in Path(path).read_text().splitlines())
    return {words[0].rstrip(":"): int(words[1]) for words in lines if len(words) > 1 and words[1].isdigit()}


def cpu_seconds(pid):
    """Reads the clock that clock_getcpuclockid(3) returns. The 10 ms ticks in /proc are too coarse for low loads."""
    return time.clock_gettime(~pid << 3 | 2)


def threads(pid):
    return list(Path(f"/proc/{pid}/task").iterdir())


def open_enter_counters(pid):
    """Returns a perf counter of io_uring_enter calls for each thread, or no counters without tracefs or permission."""
    try:
        call = PERF_EVENT_OPEN[platform.machine()]
        attributes = struct.pack("IIQ48x", PERF_TYPE_TRACEPOINT, 64, int(ENTER_TRACEPOINT.read_text()))
    except (KeyError, OSError):
        return []
    opened = (ctypes.CDLL(None).syscall(call, attributes, int(thread.name), -1, -1, ctypes.c_ulong(0))
              for thread in threads(pid))
    return [descriptor for descriptor in opened if descriptor >= 0]


class Counters:
    """Sums the counters of several processes from the latest `reset` until `finish`."""

    def __init__(self, pids, count_enters):
        self.pids = pids
        self.enters = [descriptor for pid in pids if count_enters for descriptor in open_enter_counters(pid)]
        self.reset()

    def read(self):
        """Returns values by counter and source, so that a thread's exit does not subtract its earlier counts."""
        values = {("enters", descriptor): struct.unpack("Q", os.read(descriptor, 8))[0] for descriptor in self.enters}
        for pid in self.pids:
            stat = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
            values["cpu", pid], values["faults", pid] = cpu_seconds(pid), int(stat[7]) + int(stat[9])
            values["written", pid] = fields(f"/proc/{pid}/io")["write_bytes"]
            for thread in threads(pid):
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    status = fields(thread / "status")
                    values["wakeups", thread] = status["voluntary_ctxt_switches"]
                    values["switches", thread] = status["voluntary_ctxt_switches"] + status["nonvoluntary_ctxt_switches"]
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
