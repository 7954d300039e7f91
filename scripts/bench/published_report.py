"""The cases of `bench.sh published`, and its page and chart, which need only the files in the results folder."""

import csv
import json
import statistics
import sys
import textwrap
from typing import NamedTuple

from bench import OUT
from matplotlib.figure import Figure
from peers import charts
from peers.results import number
from volumes import CLOUD, MAX_DIRTY_MIB

SETUP = OUT / "setup.json"
RUNS = OUT / "runs.csv"
# Optional remarks of the person who made the run.
NOTES = OUT / "notes.md"
LABELS = {"new-flush": "Corelog, default", "kafka-flush": "Kafka, flushing",
          "new": "Corelog, relaxed", "kafka": "Kafka, default"}
CONTESTANTS = tuple(LABELS)
# Corelog and Kafka with similar durability.
PAIRS = {"Flushed": ("new-flush", "kafka-flush"), "Not flushed": ("new", "kafka")}
COMPARISONS = {"Both with their defaults, so only Corelog flushes": ("new-flush", "kafka"),
               "Both flush": PAIRS["Flushed"], "Neither waits for the flush": PAIRS["Not flushed"]}
METRICS = {
    "mb_per_s": "MB/s",
    "bandwidth_percent": "% of the bandwidth",
    "p50_ms": "Produce p50, ms",
    "p99_ms": "Produce p99, ms",
    "end_to_end_p50_ms": "End-to-end p50, ms",
    "end_to_end_p99_ms": "End-to-end p99, ms",
    "cpu_s_per_gb": "Broker CPU s per GB",
    "device_iops": "IOPS",
    "delayed_until_s": "Last delayed second",
}
HIGHER_IS_BETTER = ("mb_per_s", "bandwidth_percent")
PRODUCE = ("p50_ms", "p99_ms")
END_TO_END = ("end_to_end_p50_ms", "end_to_end_p99_ms")
AT_FIXED_RATE = (*PRODUCE, *END_TO_END, "cpu_s_per_gb")
# A median beyond one of these limits gets a note.
MAX_JIT_CORES = 0.1
MAX_OTHERS_BUSY = 0.2
MIN_CACHE_SHARE = 0.7
MIN_DEVICE_WRITTEN_PER_BYTE = 0.8
CLOUD_DISK = f"{CLOUD['latency_us'] / 1000:g} ms, {CLOUD['iops']:,} IOPS and {CLOUD['mb_per_s']} MB/s"


class About(NamedTuple):
    title: str
    text: str
    columns: tuple = ("mb_per_s", *AT_FIXED_RATE)
    # The length of a run, relative to that of a saturated one. None if a number of records ends the run.
    length: float | None = 1

    def half_s(self, saturated_s):
        """Returns the seconds of the warm-up, which are also those of the measurement."""
        return self.length and max(1, round(self.length * saturated_s / 2))


# The option +relaxed applies only to the contestant `new`.
FEW = "throughput+relaxed"
HUNDRED = "release-gate+relaxed"
MANY = "many-partitions+relaxed"
REPLICATED = "throughput+rf3+relaxed"
LOCAL = "simple@10k+relaxed"
ON_CLOUD = "simple@10k+cloud+relaxed"
TOOL = "java-producer+12p+relaxed"
SICK = "simple@1k+sick+relaxed"
BANDWIDTH = {f"produce-batches+cloud+{count}p+relaxed": count for count in (12, 100, 1000)}
CASES = {
    FEW: About("12 partitions", "One saturated node, with 3 producers and 3 consumers."),
    HUNDRED: About("100 partitions", "One saturated node, with 16 producers and 8 consumers."),
    MANY: About("2,000 partitions", "One saturated node. Keys scatter the records."),
    REPLICATED: About(
        "Three replicas",
        "Three saturated nodes share the CPUs and the disk. The 12 partitions have `min.insync.replicas=2`."),
    LOCAL: About(
        "Local disk", "10,000 records/s on one node with 6 partitions, a producer and a consumer.",
        AT_FIXED_RATE, 2 / 3),
    ON_CLOUD: About(
        "Cloud disk",
        f"The same load on XFS, on an emulated volume with {CLOUD_DISK}. The emulation takes CPU time from the broker.",
        (*AT_FIXED_RATE, "device_iops"), 2 / 3),
    TOOL: About(
        "Kafka's producer tool",
        "`kafka-producer-perf-test` writes to 12 partitions of one node, with the producer's default settings and "
        "without a rate limit or a consumer. The whole run counts.",
        ("mb_per_s", *PRODUCE), None),
    SICK: About(
        "One sick node of three",
        "1,000 records/s with three replicas. From second 1, a node that is not the active controller is paused for "
        "one second in every two. The latencies omit the warm-up, in which a cluster can detect the fault. The last "
        "column gives the last second with a p99 of 500 ms or more. Pauses affect all brokers alike, whereas slow "
        "flushes would not delay a Kafka that does not flush.",
        (*AT_FIXED_RATE, "delayed_until_s"), 5 / 4),
    **{name: About(
        f"Cloud disk, {count:,} partitions",
        "Batches of 16 KiB saturate one node, without consumers. The share counts the record bytes that are both "
        f"acknowledged and written to the volume. At most {MAX_DIRTY_MIB} MiB may wait in the page cache.",
        ("bandwidth_percent", *PRODUCE, "cpu_s_per_gb"), 1 / 2) for name, count in BANDWIDTH.items()},
}
# The rows of the table for the front page, each with the case and the metric of every figure in a cell. They are
# chosen before the run, whichever broker wins.
HEADLINES = {
    **{f"{CASES[case].title}, MB/s": [(case, "mb_per_s")] for case in (FEW, HUNDRED, MANY, REPLICATED)},
    "CPU s per GB, 12 partitions": [(FEW, "cpu_s_per_gb")],
    **{f"{CASES[case].title}, {name} ms": [(case, metric) for metric in metrics]
       for case in (LOCAL, ON_CLOUD) for name, metrics in [("produce", PRODUCE), ("end-to-end", END_TO_END)]},
    "Kafka's producer tool, MB/s": [(TOOL, "mb_per_s")],
    "Sick node, produce ms": [(SICK, metric) for metric in PRODUCE],
    "Cloud disk, % of bandwidth": [(case, "bandwidth_percent") for case in BANDWIDTH],
}
# The title of each row of the chart, and the title, the case and the metric of its panels.
CHART = {
    "Sustained throughput in MB/s (higher is better)":
        [(CASES[case].title, case, "mb_per_s") for case in (FEW, HUNDRED, MANY, REPLICATED)],
    **{f"Latency at 10,000 records/s on the {CASES[case].title.lower()}, in ms (lower is better)":
       [(METRICS[metric].removesuffix(", ms"), case, metric) for metric in (*PRODUCE, *END_TO_END)]
       for case in (LOCAL, ON_CLOUD)},
}
MARKS = {
    "†": "The broker did not keep up with the rate in at least one round, so its latency is a lower bound.",
    "‡": "At least one run failed or is missing.",
    "§": "At least one run was repeated, because the hypervisor withheld CPU time.",
}


def table(header, rows, text_columns=1):
    line = lambda cells: "| " + " | ".join(map(str, cells)) + " |"
    rule = "|" + "---|" * text_columns + "--:|" * (len(header) - text_columns)
    return "\n".join([line(header), rule, *map(line, rows)])


def paragraph(text):
    return textwrap.fill(text, 120, break_long_words=False, break_on_hyphens=False)


def footnotes(text):
    return [f"{mark} {note}" for mark, note in MARKS.items() if mark in text]


def value_of(row, metric):
    """Returns None if the run has not measured the metric."""
    if metric != "bandwidth_percent":
        return float(row[metric]) if row[metric] else None
    if not (row["mb_per_s"] and row["device_written_per_byte"]):
        return None
    return 100 * float(row["mb_per_s"]) * min(1, float(row["device_written_per_byte"])) / CLOUD["mb_per_s"]


def show(metric, value):
    return f"{value:.0f}" if metric == "bandwidth_percent" else number(value)


class Run(NamedTuple):
    """The attempts of one contestant in one round of a case. Their results never decide which attempt counts."""

    attempts: list
    max_attempts: int
    max_stolen_share: float

    def outcome(self, row):
        """An overloaded broker is a result, and any other failure is not."""
        if row["ok"] != "True" and row["overloaded"] != "1":
            return "failed"
        return "void" if float(row["stolen_share"]) > self.max_stolen_share else "valid"

    def having(self, outcome):
        return [row for row in self.attempts if self.outcome(row) == outcome]

    def is_due(self):
        return not self.having("valid") and len(self.attempts) < self.max_attempts

    def counted(self):
        """Returns the valid attempt, or the least disturbed one if no attempt remains, or None."""
        candidates = [] if self.is_due() else self.having("valid") + self.having("void")
        return min(candidates, key=lambda row: float(row["stolen_share"]), default=None)


class Report:
    def __init__(self):
        self.setup = json.loads(SETUP.read_text())
        self.rows = list(csv.DictReader(RUNS.read_text().splitlines())) if RUNS.exists() else []
        self.rounds = range(1, self.setup["Rounds"] + 1)

    def run(self, case, name, round_number):
        key = (case, name, str(round_number))
        attempts = [row for row in self.rows if (row["workload"], row["contestant"], row["round"]) == key]
        return Run(attempts, self.setup["Maximum attempts"], self.max_stolen_share(case))

    def max_stolen_share(self, case):
        saturates_local_disk = "@" not in case and "+cloud" not in case
        return self.setup["Maximum stolen share" + ", if saturated on the local disk" * saturates_local_disk]

    def runs(self, case, name):
        return [self.run(case, name, it) for it in self.rounds]

    def due_rounds(self, case):
        return [it for it in self.rounds if any(self.run(case, name, it).is_due() for name in CONTESTANTS)]

    def values(self, case, name, metric):
        rows = filter(None, (run.counted() for run in self.runs(case, name)))
        return [value for row in rows if (value := value_of(row, metric)) is not None]

    def median(self, case, name, metric):
        values = self.values(case, name, metric)
        return statistics.median(values) if values else None

    def misses_results(self, case, name):
        return any(len(self.values(case, name, metric)) < len(self.rounds) for metric in CASES[case].columns)

    def has_attempt(self, case, name, outcome):
        return any(run.having(outcome) for run in self.runs(case, name))

    def marks(self, name, *cases):
        applies = {
            "†": lambda case: any(self.values(case, name, "overloaded")),
            "‡": lambda case: self.misses_results(case, name) or self.has_attempt(case, name, "failed"),
            "§": lambda case: self.has_attempt(case, name, "void"),
        }
        return "".join(mark for mark in MARKS if any(map(applies[mark], cases)))

    def cell(self, case, name, metric, with_range=False):
        if not (values := self.values(case, name, metric)):
            return "–"
        low, median, high = (show(metric, pick(values)) for pick in (min, statistics.median, max))
        return median + (f" ({low}–{high})" if with_range and low != high else "")

    def beats(self, case, metric, name, other):
        """Compares the medians as they are shown. Any result beats a missing one."""
        own, others = (self.median(case, it, metric) for it in (name, other))
        if own is None or others is None:
            return own is not None
        return show(metric, own) != show(metric, others) and (own > others) == (metric in HIGHER_IS_BETTER)

    def summary(self):
        rivals = {name: other for pair in PAIRS.values() for name, other in (pair, pair[::-1])}

        def figure(case, metric, name):
            is_best = self.values(case, rivals[name], metric) and self.beats(case, metric, name, rivals[name])
            return f"**{self.cell(case, name, metric)}**" if is_best else self.cell(case, name, metric)

        def cell(sources, name):
            return " / ".join(figure(*it, name) for it in sources) + self.marks(name, *(case for case, _ in sources))

        rows = [[title, *(cell(sources, name) for name in CONTESTANTS)] for title, sources in HEADLINES.items()]
        text = table(["", *LABELS.values()], rows)
        legend = paragraph(
            "The first two brokers flush before they acknowledge, and the last two do not. Bold is the better of each "
            "pair. Latencies are p50 / p99, at 10,000 records/s, or at 1,000 with the sick node. That node pauses for "
            f"1 s of every 2 s, and the first {self.half_s(SICK)} s do not count. The cloud disk is emulated, with "
            f"{CLOUD_DISK}; the last row is for {' / '.join(f'{it:,}' for it in BANDWIDTH.values())} partitions.")
        return "\n\n".join([text, legend, *footnotes(text)])

    def half_s(self, case):
        return CASES[case].half_s(self.setup["Seconds per saturated run"])

    def losses(self, corelog, kafka):
        """Yields a row for each column of each case in which Kafka has the better median."""
        for case, about in CASES.items():
            for metric in about.columns:
                if self.beats(case, metric, kafka, corelog):
                    cells = [self.cell(case, it, metric, True) + self.marks(it, case) for it in (corelog, kafka)]
                    yield [about.title, METRICS[metric], *cells]

    def loss_sections(self):
        for title, pair in COMPARISONS.items():
            rows = list(self.losses(*pair))
            text = table(["Case", "Metric", *map(LABELS.get, pair)], rows, 2) if rows else "Kafka has no better median."
            yield from [f"### {title}", text, *footnotes(text)]

    def irregular_attempts(self):
        """Yields a row for each attempt of each run whose first attempt was not valid."""
        for case, about in CASES.items():
            metrics = list(dict.fromkeys([about.columns[0], "p99_ms"]))
            for name in CONTESTANTS:
                for run in self.runs(case, name):
                    for row in run.attempts if run.having("void") or run.having("failed") else []:
                        outcome = run.outcome(row) + (", counts" if row is run.counted() else "")
                        stolen = f"{float(row['stolen_share']):.1%}" if row["stolen_share"] else "–"
                        known = [(it, value) for it in metrics if (value := value_of(row, it)) is not None]
                        result = "; ".join(f"{METRICS[it]}: {show(it, value)}" for it, value in known) or "–"
                        yield [about.title, LABELS[name], outcome, result, row["round"], row["attempt"], stolen]

    def attempts_section(self):
        rule = (
            "This rule was fixed before the first run. A run is void if the hypervisor withheld more than "
            f"{self.max_stolen_share(LOCAL):.0%} of the machine's CPU time during its measurement. For saturated runs "
            f"on the local disk, the limit is {self.max_stolen_share(FEW):.0%}, because the hypervisor's work for that "
            "disk counts as stolen too. Only a void or failed run is repeated, with at most "
            f"{self.setup['Maximum attempts']} attempts in all. If none is valid, the void attempt with the least "
            "stolen time counts.")
        rows = list(self.irregular_attempts())
        header = ["Case", "Broker", "Outcome", "Result", "Round", "Attempt", "Stolen"]
        return [paragraph(rule), table(header, rows, 4) if rows else "No run was void, failed or repeated."]

    def incomplete_cases(self):
        return [case for case in CASES if any(self.misses_results(case, name) for name in CONTESTANTS)]

    def caveats(self, case):
        for name, label in LABELS.items():
            if (cores := self.median(case, name, "jit_cores") or 0) > MAX_JIT_CORES:
                yield f"{label}: not fully warm; the JIT compiler used {cores:.2f} CPUs."
            if (share := self.median(case, name, "others_busy") or 0) > MAX_OTHERS_BUSY:
                yield f"{label}: kernel threads and other processes used {share:.0%} of the machine."
            if (share := self.median(case, name, "cache_share")) is not None and share < MIN_CACHE_SHARE:
                yield f"{label}: the tail cache was only {share:.0%} full when the measurement began."
            share = self.median(case, name, "device_written_per_byte")
            if share is not None and share < MIN_DEVICE_WRITTEN_PER_BYTE:
                yield f"{label}: {share:.0%} of the bytes reached the disk during the measurement."

    def section(self, case):
        about = CASES[case]
        cells = lambda name: [self.cell(case, name, metric, True) for metric in about.columns]
        rows = [[label + self.marks(name, case), *cells(name)] for name, label in LABELS.items()]
        text = table(["Broker", *map(METRICS.get, about.columns)], rows)
        length = f" The warm-up and the measurement last {self.half_s(case)} s each." if about.length else ""
        caveats = "\n".join(f"- {it}" for it in self.caveats(case))
        introduction = paragraph(f"Case `{case}`. {about.text}{length}")
        return [f"### {about.title}", introduction, text, *footnotes(text), caveats]

    def page(self):
        version = lambda name: self.setup[name].split(",")[0]
        incomplete = "; ".join(CASES[case].title for case in self.incomplete_cases())
        parts = [
            f"# Corelog {version('Corelog')} beside Kafka {version('Kafka')}",
            incomplete and paragraph(f"**This report is incomplete.** Results are missing for: {incomplete}."),
            "![Throughput and latency of Corelog and Kafka](overview.svg)",
            self.summary(),
            paragraph(
                "The flushing Kafka's topics have `flush.messages=1`, and the relaxed Corelog's have "
                "`durability=relaxed`. **Killing the process of every replica can lose acknowledged records of a "
                "relaxed topic, unlike in Kafka.** All brokers get the same clients, which run on the brokers' "
                "machine, with 1 KiB records and `acks=all`. The consumers verify every record. Latency includes the "
                "producer's linger."),
            "## Setup",
            table(["Item", "Value"], self.setup.items(), 2),
            paragraph(
                "The command is `scripts/bench.sh published`; see the "
                f"[method](../../scripts/README.md#the-run-of-a-release). [{RUNS.name}]({RUNS.name}) has every attempt."
            ),
            f"## Notes\n\n{NOTES.read_text().strip()}" if NOTES.exists() else None,
            "## Void and repeated runs",
            *self.attempts_section(),
            "## Where Kafka wins",
            "These lists are generated from every column of [all results](#all-results).",
            *self.loss_sections(),
            "## All results",
            paragraph(
                "A cell has the median of the rounds, and their range. The latency of a saturated broker is mostly "
                "the time in its queues."),
            *(part for case in CASES for part in self.section(case)),
        ]
        return "\n\n".join(filter(None, parts)) + "\n"

    def draw_panel(self, axes, case, metric):
        """Draws a bar for each median, and returns the texts beside the bars."""
        # The latency of an overloaded broker grows with the length of the run, and would dwarf the other bars.
        overloaded = [name for name in CONTESTANTS if self.median(case, name, "overloaded")]
        medians = {name: None if name in overloaded else self.median(case, name, metric) for name in CONTESTANTS}
        # A gap separates the pairs.
        places = [0, 1, 2.4, 3.4]
        texts = []
        for place, (name, median) in zip(places, medians.items(), strict=True):
            is_corelog = name.startswith("new")
            color = charts.COLORS["corelog" if is_corelog else "kafka"]
            axes.barh(place, median or 0, 0.8, color=color)
            text = ("no result" if median is None else number(median)) + self.marks(name, case)
            texts.append("does not keep up" if name in overloaded else text)
            axes.annotate(texts[-1], (median or 0, place), (4, 0), textcoords="offset points", va="center", size=10,
                          color=charts.GREY if median is None else charts.INK, annotation_clip=False)
        longest = max(median or 0 for median in medians.values())
        axes.set_yticks(places, LABELS.values(), size=10)
        axes.set(xlim=(0, 1.45 * longest or 1), ylim=(places[-1] + 0.6, -0.6), xticks=[])
        axes.tick_params(length=0)
        axes.spines["bottom"].set_visible(False)
        return texts

    def draw(self, path):
        figure = Figure((charts.WIDTH_INCHES, 6.6))
        texts = []
        for part, (title, panels) in zip(figure.subfigures(len(CHART)), CHART.items(), strict=True):
            part.suptitle(title, x=0.012, ha="left", size=12, weight="bold")
            for axes, (name, case, metric) in zip(part.subplots(1, len(panels), sharey=True), panels, strict=True):
                axes.set_title(name, size=10)
                texts += self.draw_panel(axes, case, metric)
        notes = [
            "The upper pair flushes before it acknowledges, and the lower pair does not. Each panel has its own scale.",
            f"Medians of {self.setup['Rounds']} runs, with 1 KiB records and consumers. The cloud disk is emulated, "
            f"with {CLOUD_DISK}.",
            *footnotes("".join(texts)),
        ]
        figure.supxlabel("\n".join(notes), x=0.012, ha="left", size=8.5, color=charts.GREY)
        figure.savefig(path, metadata={"Date": None})


def write():
    """Writes README.md and overview.svg. Returns whether every run has a result, and no attempt has failed."""
    if not SETUP.exists() or "Maximum attempts" not in json.loads(SETUP.read_text()):
        sys.exit(f"{SETUP} is missing, or is that of an earlier release; set OUT to the folder of a published run")
    report = Report()
    (OUT / "README.md").write_text(report.page())
    report.draw(OUT / "overview.svg")
    print("", report.summary(), "", *(f"{case}: {it}" for case in CASES for it in report.caveats(case)), sep="\n")
    print(f"the report is {OUT / 'README.md'}")
    failed = [case for case in CASES if any(report.has_attempt(case, name, "failed") for name in CONTESTANTS)]
    for description, cases in [("with missing results", report.incomplete_cases()), ("with a failed attempt", failed)]:
        if cases:
            print(f"cases {description}:", *cases)
    return not failed and not report.incomplete_cases()


if __name__ == "__main__":
    sys.exit(0 if write() else 1)
