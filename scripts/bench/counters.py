"""Reads the kernel's counters of the machine, of a process and of a disk."""

import contextlib
import os
import time
from pathlib import Path

CPUS = os.cpu_count() or 1
TICKS = os.sysconf("SC_CLK_TCK")
MACHINE_MEMORY = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
# The machine counts as idle below this share of its CPU time.
MAX_IDLE_SHARE = 0.15

# Running totals by name.
Totals = dict[str, float]


def difference(after: Totals, before: Totals) -> Totals:
    return {name: value - before[name] for name, value in after.items()}


def machine() -> Totals:
    """Returns the time, and the CPU seconds that were used, and that the hypervisor withheld from a CPU with work."""
    ticks = [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]
    return {"seconds": time.monotonic(), "busy": (sum(ticks) - ticks[3] - ticks[4]) / TICKS, "stolen": ticks[7] / TICKS}


def machine_share(name: str, counts: Totals) -> float:
    return counts[name] / counts["seconds"] / CPUS


def wait_for_quiet(max_seconds: int) -> None:
    # Kafka's dirty pages would otherwise be written during the next contestant's run.
    os.sync()
    for _ in range(max_seconds):
        before = machine()
        time.sleep(1)
        if machine_share("busy", difference(machine(), before)) < MAX_IDLE_SHARE:
            return


def cpu_seconds(pid: int) -> float:
    """Reads the clock that clock_getcpuclockid(3) returns. The 10 ms ticks in /proc are too coarse for low loads."""
    return time.clock_gettime(~pid << 3 | 2)


def page_faults(pid: int) -> int:
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return int(fields[7]) + int(fields[9])


def written_bytes(pid: int) -> int:
    """Returns the bytes that a process has written to a disk, or has dirtied in the page cache."""
    words = Path(f"/proc/{pid}/io").read_text().split()
    return int(words[words.index("write_bytes:") + 1])


def compiler_seconds(pid: int) -> float:
    """Returns the CPU time of a JVM's compiler threads. It falls when one of them exits."""
    ticks = 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            name, fields = (thread / "stat").read_text().rsplit(")", 1)
            if "CompilerThre" in name:
                ticks += sum(map(int, fields.split()[11:13]))
    return ticks / TICKS


def device_number(path: Path) -> str:
    number = path.stat().st_dev
    return f"{os.major(number)}:{os.minor(number)}"


def device(path: Path) -> Totals:
    """Returns the work of all processes on the block device of `path`, or nothing if it has none."""
    stat = Path(f"/sys/dev/block/{device_number(path)}/stat")
    if not stat.exists():
        return {}
    numbers = [int(word) for word in stat.read_text().split()]
    return {"device_written": numbers[6] * 512, "device_flushes": numbers[15], "device_io": numbers[0] + numbers[4]}
