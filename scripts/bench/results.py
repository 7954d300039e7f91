"""A folder of results: its setup, every attempt at a run, and the rule for which attempt counts."""

import csv
import json
import os
import statistics
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from brokers import Failure

from .cases import parse

# The columns of runs.csv. README.md explains them.
LABELS = ["workload", "contestant", "round", "attempt", "ended", "ok"]
MEASURES = [
    "mb_per_s", "records_per_s", "p50_ms", "p99_ms", "max_ms", "end_to_end_p50_ms", "end_to_end_p99_ms", "request_kib",
    "cores", "cpu_s_per_gb", "cpu_us_per_record", "faults_per_gb", "resident_mib", "data_mb",
    "written_per_byte", "max_written_per_byte", "device_written_per_byte", "device_flushes_per_mb", "device_iops",
    "bypassed_share", "disk_mb_per_s", "disk_share",
    "work_s", "work_mb_per_s", "restart_s", "gap_s", "unfenced_s", "in_sync_s", "delayed_until_s",
    "overloaded", "cache_share", "jit_cores", "loadgen_cores", "others_busy", "stolen_share",
]
# A run is void if the hypervisor withholds more than this share of the machine's CPU time while it is measured. The
# hypervisor's work for a saturated disk counts as stolen too, and can take a sixth of two CPUs.
VOID_RULE = {"Maximum stolen share": 0.1, "Maximum stolen share, if saturated on the local disk": 0.25}
# A median beyond one of these limits gets a note.
MAX_JIT_CORES = 0.1
MAX_OTHERS_BUSY = 0.2
MIN_CACHE_SHARE = 0.7
MIN_DEVICE_WRITTEN_PER_BYTE = 0.8

# `ok` and the measures of one attempt.
Values = dict[str, float | None]
# A line of runs.csv.
Row = dict[str, str]


def cell(value: object) -> str:
    if isinstance(value, float):
        return f"{value:.4g}" if value < 1000 else f"{value:.0f}"
    return "" if value is None else str(value)


class Attempts(NamedTuple):
    """The attempts of one contestant in one round of a case. Their results never decide which attempt counts."""

    rows: list[Row]
    max_attempts: int
    max_stolen_share: float

    def outcome(self, row: Row) -> str:
        """An overloaded broker is a result, and any other failure is not."""
        if row["ok"] != "True" and row["overloaded"] != "1":
            return "failed"
        return "void" if float(row["stolen_share"]) > self.max_stolen_share else "valid"

    def having(self, outcome: str) -> list[Row]:
        return [row for row in self.rows if self.outcome(row) == outcome]

    def is_due(self) -> bool:
        return not self.having("valid") and len(self.rows) < self.max_attempts

    def counted(self) -> Row | None:
        """Returns the valid attempt, or the least disturbed one if no attempt remains."""
        candidates = [] if self.is_due() else self.having("valid") + self.having("void")
        return min(candidates, key=lambda row: float(row["stolen_share"]), default=None)


class Results:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.path = folder / "runs.csv"
        self.setup: dict[str, Any] = json.loads((folder / "setup.json").read_text())
        self.rows = list(csv.DictReader(self.path.read_text().splitlines())) if self.path.exists() else []
        self.rounds = range(1, self.setup["Rounds"] + 1)

    def add(self, case: str, name: str, number: int, values: Values) -> str:
        """Appends an attempt, and returns its outcome. No row is ever changed, so a report can disclose each one."""
        labels = [case, name, number, len(self.attempts(case, name, number).rows) + 1, time.strftime("%FT%T")]
        fields = dict.fromkeys(LABELS + MEASURES) | dict(zip(LABELS, labels, strict=False)) | values
        row = {key: cell(value) for key, value in fields.items()}
        if self.rows and list(self.rows[0]) != list(row):
            raise Failure(f"{self.path} has other columns than this program writes; give another --out")
        with self.path.open("a", newline="") as file:
            writer = csv.DictWriter(file, LABELS + MEASURES)
            if not file.tell():
                writer.writeheader()
            writer.writerow(row)
            file.flush()
            os.fsync(file.fileno())
        self.rows.append(row)
        return self.attempts(case, name, number).outcome(row)

    def max_stolen_share(self, name: str) -> float:
        case = parse(name)
        usual, on_busy_disk = (float(self.setup[key]) for key in VOID_RULE)
        return usual if case.rate or case.rig.is_emulated else on_busy_disk

    def attempts(self, case: str, name: str, number: int) -> Attempts:
        key = (case, name, str(number))
        rows = [row for row in self.rows if (row["workload"], row["contestant"], row["round"]) == key]
        return Attempts(rows, self.setup["Maximum attempts"], self.max_stolen_share(case))

    def runs(self, case: str, name: str) -> list[Attempts]:
        return [self.attempts(case, name, number) for number in self.rounds]

    def due_rounds(self, case: str, names: Iterable[str]) -> list[int]:
        return [it for it in self.rounds if any(self.attempts(case, name, it).is_due() for name in names)]

    def has_attempt(self, case: str, name: str, outcome: str) -> bool:
        return any(run.having(outcome) for run in self.runs(case, name))

    def value_of(self, row: Row, metric: str) -> float | None:
        """Returns None if the run has not measured the metric."""
        return float(row[metric]) if row[metric] else None

    def by_round(self, case: str, name: str, metric: str) -> dict[str, float]:
        rows = filter(None, (run.counted() for run in self.runs(case, name)))
        return {row["round"]: value for row in rows if (value := self.value_of(row, metric)) is not None}

    def values(self, case: str, name: str, metric: str) -> list[float]:
        return list(self.by_round(case, name, metric).values())

    def median(self, case: str, name: str, metric: str) -> float | None:
        values = self.values(case, name, metric)
        return statistics.median(values) if values else None

    def marks(self, name: str, cases: list[str]) -> str:
        applies = {
            "†": any(any(self.values(case, name, "overloaded")) for case in cases),
            "‡": not all(self.is_complete(case, name) for case in cases),
            "§": any(self.has_attempt(case, name, "void") for case in cases),
        }
        return "".join(mark for mark, is_shown in applies.items() if is_shown)

    def misses_results(self, case: str, name: str) -> bool:
        return not all(run.counted() for run in self.runs(case, name))

    def is_complete(self, case: str, name: str) -> bool:
        """Whether every round has a result, and no attempt has failed."""
        return not self.misses_results(case, name) and not self.has_attempt(case, name, "failed")

    def caveats(self, case: str, name: str) -> Iterable[str]:
        """Yields the medians that make a result doubtful."""
        if (cores := self.median(case, name, "jit_cores") or 0) > MAX_JIT_CORES:
            yield f"not fully warm; the JIT compiler used {cores:.2f} CPUs."
        if (busy := self.median(case, name, "others_busy") or 0) > MAX_OTHERS_BUSY:
            yield f"kernel threads and other processes used {busy:.0%} of the machine."
        if (share := self.median(case, name, "cache_share")) is not None and share < MIN_CACHE_SHARE:
            yield f"the tail cache was only {share:.0%} full when the measurement began."
        share = self.median(case, name, "device_written_per_byte")
        if share is not None and share < MIN_DEVICE_WRITTEN_PER_BYTE:
            yield f"{share:.0%} of the bytes reached the disk during the measurement."
