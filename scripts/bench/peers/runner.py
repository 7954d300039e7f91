"""Runs a section's warm-up and interleaved rounds, and records every run."""

import re
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass

from brokers import Failure

from .processes import RunFailed, settle
from .results import METRICS, number

# bench.py reports a failure of loadgen with SystemExit.
FAILURES = (RunFailed, Failure, OSError, EOFError, subprocess.SubprocessError, SystemExit)
# A warm-up ends early at this mean number of failures per trial.
MAX_WARMUP_FAILURES = 3


def describe(error):
    """Returns an error as one line without local paths, for publication."""
    return re.sub(r"(?<![\w/])/(?:[\w.@+-]+/)+", "", " ".join(str(error).split())) or type(error).__name__


@dataclass
class Trial:
    """One contestant in one case. `run` takes a duration in seconds and returns a result; `prepare` is not measured."""

    case: str
    contestant: object
    run: Callable
    prepare: Callable = lambda: None


class Runner:
    def __init__(self, section, options):
        self.section, self.options, self.start = section, options, time.monotonic()

    def add_case(self, title, chart, metrics, setup, **more):
        self.section.cases[title] = {"chart": chart, "metrics": metrics, "setup": setup, **more}
        return title

    def run(self, trial, round_number, seconds):
        """Records one run, and returns whether it succeeded."""
        name = trial.contestant.name
        try:
            trial.prepare()
            if round_number:
                settle(self.options.settle)
            result = trial.run(seconds)
        except FAILURES as error:
            result = {"error": error}
        if "error" in result:
            result["error"] = describe(result["error"])
            outcome = f"FAILED: {result['error']}"
        else:
            metrics = (METRICS[key] for key in self.section.cases[trial.case]["metrics"])
            outcome = "; ".join(f"{number(metric.of_run(result) or 0)} {metric.label}" for metric in metrics)
        result = {key: round(value, 5) if isinstance(value, float) else value for key, value in result.items()}
        self.section.runs.append({"case": trial.case, "contestant": name, "round": round_number, **result})
        phase = f"round {round_number}" if round_number else "warm-up"
        print(f"{time.monotonic() - self.start:4.0f} s  {phase}  {trial.case}  {name}: {outcome}", flush=True)
        return "error" not in result

    def warm_up(self, trials, seconds_by_product):
        """Cycles through each product's trials for its number of seconds, and at least once."""
        self.section.contestants.update({trial.contestant.name: trial.contestant.about for trial in trials})
        for product, seconds in seconds_by_product.items():
            own = [trial for trial in trials if trial.contestant.about["product"] == product]
            # The first cycle starts processes and creates topics, so it does not count.
            for trial in own:
                self.run(trial, 0, min(0.5, self.options.seconds))
            end, step = time.monotonic() + seconds, round(min(3, max(0.3, seconds / 6 / max(1, len(own)))), 2)
            failures = 0
            while failures < MAX_WARMUP_FAILURES * len(own) and time.monotonic() < end:
                failures += sum(not self.run(trial, 0, step) for trial in own)

    def rounds(self, trials):
        """Runs every case in every round. The order of the contestants rotates between rounds."""
        for index in range(self.options.rounds):
            for case in dict.fromkeys(trial.case for trial in trials):
                group = [trial for trial in trials if trial.case == case]
                first = index * max(1, len(group) // self.options.rounds) % len(group)
                for trial in group[first:] + group[:first]:
                    self.run(trial, index + 1, self.options.seconds)
