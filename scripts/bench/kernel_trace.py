"""Measures disk and scheduler waits from kernel trace events. Needs perf, tracefs and root."""

import collections
import re
import subprocess

EVENTS = ["block:block_rq_issue", "block:block_rq_complete", "sched:sched_switch", "sched:sched_waking"]
# The kernel's RWBS codes for block requests. Synchronous writes go to the journal or to a segment.
REQUESTS = {"FF": "flush", "WS": "write", "WSM": "write of an inode", "RS": "read", "DS": "discard"}
LARGE_KIB = 400
THREADS = ["shard", "loadgen", "kworker"]


def begin(path, after, seconds):
    """Starts a system-wide trace of the given duration."""
    events = [word for event in EVENTS for word in ("-e", event)]
    return subprocess.Popen(["perf", "record", "-q", "-a", "-D", str(int(after * 1000)), "-o", path, *events,
                             "sleep", str(after + seconds)], stderr=subprocess.DEVNULL)


def waits(path):
    """Returns one row per request type and thread type: count, then p50, p99 and total in ms."""
    text = subprocess.run(
        ["perf", "script", "-i", path, "-F", "cpu,time,event,trace", "--ns"], capture_output=True, text=True
    ).stdout
    took, issued, woken, running = collections.defaultdict(list), {}, {}, {}
    for cpu, seconds, event, rest in re.findall(r"\[(\d+)\]\s+([\d.]+):\s+\w+:(\w+): (.*)", text):
        now = float(seconds) * 1000
        if event.startswith("block"):
            kind, (sector, sectors) = rest.split()[1], re.search(r"(\d+) \+ (\d+)", rest).groups()
            key = kind if kind == "FF" else sector
            if event == "block_rq_issue":
                issued[key] = now, REQUESTS.get(kind, "other") + (", large" if int(sectors) // 2 >= LARGE_KIB else "")
            elif key in issued:
                then, name = issued.pop(key)
                took[f"disk: {name}"].append(now - then)
        elif event == "sched_waking":
            woken[re.search(r" pid=(\d+)", rest)[1]] = now
        else:
            left, comes, pid = re.search(r"prev_comm=(.*?) prev_pid.*next_comm=(.*) next_pid=(\d+)", rest).groups()
            for thread in THREADS:
                if comes.startswith(thread) and pid in woken:
                    took[f"{thread} waits for a CPU"].append(now - woken.pop(pid))
                if left.startswith(thread) and cpu in running:
                    took[f"{thread} runs"].append(now - running[cpu])
            running[cpu] = now
    rows = []
    for name, times in sorted(took.items()):
        times.sort()
        rows.append(
            [
                name,
                len(times),
                round(times[len(times) // 2], 2),
                round(times[len(times) * 99 // 100], 2),
                round(sum(times)),
            ]
        )
    return rows
