"""The raw data of a section, and the statistics that the report derives from it.

A section's file has one JSON object per line. The first describes the machine, the contestants and the cases.
Each further line is a run. Round 0 is the warm-up, which the statistics exclude.
"""

import json
import statistics
from collections.abc import Callable
from dataclasses import dataclass

SUBJECT = "Corelog"


@dataclass
class Metric:
    label: str
    of_run: Callable
    higher_is_better: bool = False


def broker_cpu(run):
    """Returns CPU seconds without JIT compilation, which a long-running JVM has finished."""
    return run["cpu_s"] - run.get("jit_cpu_s", 0)


METRICS = {
    "records": Metric("records/s", lambda run: run["records"] / run["seconds"], True),
    "mb": Metric("MB/s", lambda run: run["bytes"] / 1e6 / run["seconds"], True),
    "cpu_gb": Metric("broker CPU seconds per GB", lambda run: broker_cpu(run) * 1e9 / run["bytes"]),
    "cpu_record": Metric("broker CPU µs per record", lambda run: broker_cpu(run) * 1e6 / run["records"]),
    "cores": Metric("broker CPU in cores", lambda run: broker_cpu(run) / run["seconds"]),
    "p50": Metric("p50 latency, ms", lambda run: run.get("p50_ms")),
    "p99": Metric("p99 latency, ms", lambda run: run.get("p99_ms")),
    "end_to_end_p99": Metric("end-to-end p99 latency, ms", lambda run: run.get("end_to_end_p99_ms")),
}


def number(value):
    """Formats a value with three significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"


@dataclass
class Spread:
    """One metric of one contestant over the rounds. An overloaded run counts as failed, and its latency counts too."""

    values: list
    failed: int
    rounds: int
    was_run: bool = True

    @property
    def median(self):
        return statistics.median(self.values)

    def overlaps(self, other):
        return bool(other.values) and min(self.values) <= max(other.values) and min(other.values) <= max(self.values)

    def text(self, with_range=True):
        if not self.was_run:
            return "not run"
        parts = []
        if self.values:
            extremes = f" ({number(min(self.values))}–{number(max(self.values))})"
            parts.append(number(self.median) + (extremes if with_range and len(self.values) > 1 else ""))
        if self.failed:
            parts.append(f"{self.failed} of {self.rounds} failed")
        return ", ".join(parts) or "too few samples"


class Section:
    def __init__(self, header, runs=()):
        self.header, self.runs = header, list(runs)
        self.cases, self.contestants = header["cases"], header["contestants"]

    @classmethod
    def load(cls, path):
        header, *runs = map(json.loads, path.read_text().splitlines())
        return cls(header, runs)

    def save(self, path):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in [self.header, *self.runs]))

    def measured(self, case):
        """Returns the measured runs of a case by contestant."""
        runs = [run for run in self.runs if run["round"] and run["case"] == case]
        return {name: own for name in self.contestants if (own := [run for run in runs if run["contestant"] == name])}

    def spreads(self, case, metric):
        found = {}
        for name, runs in self.measured(case).items():
            values = (METRICS[metric].of_run(run) for run in runs if "bytes" in run)
            errors = [run["error"] for run in runs if "error" in run]
            was_run = sum(error.startswith("not run") for error in errors) < len(runs)
            found[name] = Spread([value for value in values if value is not None], len(errors), len(runs), was_run)
        return found

    def winners(self, case, metric):
        """Returns the peers with a better median, or fewer failed runs, than Corelog with its default durability."""
        spreads, sign = self.spreads(case, metric), 1 if METRICS[metric].higher_is_better else -1
        ours = spreads.get(SUBJECT)
        return {name: peer for name, peer in spreads.items()
                if ours and peer.values and self.contestants[name]["product"] != "corelog"
                and (not ours.values or peer.failed < ours.failed or sign * peer.median > sign * ours.median)}
