"""The cases of a release's run, and its page and chart, which need only the files in the results folder."""

import functools
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from brokers import Failure
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from . import charts
from .cases import EMULATED, RETENTION_S, SEGMENT_S
from .disks import MAX_DIRTY_MIB
from .markdown import footnotes, median_and_range, number, page, paragraph, table
from .results import Results, Row

LABELS = {"new-flush": "Corelog, default", "kafka": "Kafka, default",
          "new": "Corelog, relaxed", "kafka-flush": "Kafka, flushing"}
CONTESTANTS = tuple(LABELS)
DEFAULTS = ("new-flush", "kafka")
WITHOUT_FLUSHING_KAFKA = (*DEFAULTS, "new")
COMPARISONS = {"Both with their defaults, so only Corelog flushes": DEFAULTS,
               "Both flush": ("new-flush", "kafka-flush"), "Neither waits for the flush": ("new", "kafka")}
METRICS = {
    "mb_per_s": "MB/s",
    "work_mb_per_s": "Reader's MB/s",
    "bandwidth_percent": "% of the bandwidth",
    "p50_ms": "Produce p50, ms",
    "p99_ms": "Produce p99, ms",
    "end_to_end_p50_ms": "End-to-end p50, ms",
    "end_to_end_p99_ms": "End-to-end p99, ms",
    "cpu_s_per_gb": "Broker CPU s per GB",
    "device_iops": "IOPS",
    "delayed_until_s": "Last delayed second",
}
HIGHER_IS_BETTER = ("mb_per_s", "work_mb_per_s", "bandwidth_percent")
PRODUCE = ("p50_ms", "p99_ms")
END_TO_END = ("end_to_end_p50_ms", "end_to_end_p99_ms")
AT_FIXED_RATE = (*PRODUCE, *END_TO_END, "cpu_s_per_gb")
CLOUD = EMULATED["cloud"]
CLOUD_DISK = f"{CLOUD['latency_us'] / 1000:g} ms, {CLOUD['iops']:,} IOPS and {CLOUD['mb_per_s']} MB/s"


class About(NamedTuple):
    title: str
    text: str
    columns: tuple[str, ...] = ("mb_per_s", *AT_FIXED_RATE)
    # The length of a run, relative to that of a saturated one. 0 if a number of records ends the run.
    length: float = 1
    contestants: tuple[str, ...] = CONTESTANTS
    timing: str = " The warm-up and the measurement last {half_s} s each."

    def half_s(self, saturated_s: int) -> int:
        """Returns the seconds of the warm-up, which are also those of the measurement."""
        return max(1, round(self.length * saturated_s / 2))


# The option +relaxed applies only to the contestant `new`.
FEW = "throughput+retention+relaxed"
HUNDRED = "release-gate+retention+relaxed"
MANY = "many-partitions+relaxed"
REPLICATED = "throughput+rf3+retention+relaxed"
COMPRESSED = "throughput+lz4+retention+relaxed"
ENCRYPTED = "throughput+tls+retention+relaxed"
BACKLOG = "produce-large+backlog+retention+relaxed"
LOCAL = "simple@10k+relaxed"
ON_CLOUD = "simple@10k+cloud+relaxed"
TOOL = "java-producer+12p+relaxed"
SICK = "simple@1k+sick+relaxed"
BANDWIDTH = {"produce-batches+cloud+12p+retention+relaxed": 12, "produce-batches+cloud+100p+retention+relaxed": 100,
             "produce-batches+cloud+1000p+relaxed": 1000}
JOURNAL = "produce-batches+cloud+journal+1000p+relaxed"
AT_FULL_BANDWIDTH = ("bandwidth_percent", *PRODUCE, "cpu_s_per_gb")
CASES = {
    FEW: About("12 partitions", "One saturated node, with 3 producers and 3 consumers."),
    HUNDRED: About("100 partitions", "One saturated node, with 16 producers and 8 consumers.",
                   contestants=WITHOUT_FLUSHING_KAFKA),
    MANY: About("2,000 partitions", "One saturated node. Keys scatter the records.",
                contestants=WITHOUT_FLUSHING_KAFKA),
    REPLICATED: About(
        "Three replicas",
        "Three saturated nodes share the CPUs and the disk. The 12 partitions have `min.insync.replicas=2`.",
        contestants=WITHOUT_FLUSHING_KAFKA),
    COMPRESSED: About(
        "lz4", "The load of 12 partitions, with text that the producers compress. MB are counted before compression.",
        contestants=DEFAULTS),
    ENCRYPTED: About("TLS", "The load of 12 partitions, with TLS for all clients.", contestants=DEFAULTS),
    BACKLOG: About(
        "Backlog reader",
        "Batches of 64 KiB saturate one node. After the warm-up, a consumer reads another topic, which is in no cache "
        "of the machine. The measurement lasts until it has read all of it. MB/s are those of the producers.",
        ("work_mb_per_s", "mb_per_s", *PRODUCE), 2, DEFAULTS,
        " The warm-up lasts {half_s} s, and the topic has {backlog_gb} GB."),
    LOCAL: About(
        "Local disk", "10,000 records/s on one node with 6 partitions, a producer and a consumer.",
        AT_FIXED_RATE, 4 / 15),
    ON_CLOUD: About(
        "Cloud disk",
        f"The same load on XFS, on an emulated volume with {CLOUD_DISK}. The emulation takes CPU time from the broker.",
        (*AT_FIXED_RATE, "device_iops"), 4 / 15),
    TOOL: About(
        "Kafka's producer tool",
        "`kafka-producer-perf-test` writes to 12 partitions of one node, with the producer's default settings and "
        "without a rate limit or a consumer. The whole run counts.",
        ("mb_per_s", *PRODUCE), 0, timing=""),
    SICK: About(
        "One sick node of three",
        "1,000 records/s with three replicas. From second 1, a node that is not the active controller is paused for "
        "one second in every two. The latencies omit the warm-up, in which a cluster can detect the fault. The last "
        "column gives the last second with a p99 of 500 ms or more. Pauses affect all brokers alike, whereas slow "
        "flushes would not delay a Kafka that does not flush.",
        (*AT_FIXED_RATE, "delayed_until_s"), 1 / 2, DEFAULTS),
    **{name: About(
        f"Cloud disk, {count:,} partitions",
        "Batches of 16 KiB saturate one node, without consumers. The share counts the record bytes that are both "
        f"acknowledged and written to the volume. At most {MAX_DIRTY_MIB} MiB may wait in the page cache.",
        AT_FULL_BANDWIDTH, contestants=DEFAULTS) for name, count in BANDWIDTH.items()},
    JOURNAL: About(
        "Cloud disk with a journal volume",
        "The load of 1,000 partitions, with the journals on a second volume of the same kind. The share is that of "
        "the data volume. Kafka has no journal.",
        AT_FULL_BANDWIDTH, contestants=("new-flush",)),
}
# The rows of the table for the front page, each with the case and the metric of every figure in a cell. They are
# chosen before the run, whichever broker wins.
HEADLINES = {
    **{f"{CASES[case].title}, MB/s": [(case, "mb_per_s")]
       for case in (FEW, HUNDRED, MANY, REPLICATED, COMPRESSED, ENCRYPTED)},
    "Backlog reader / producers, MB/s": [(BACKLOG, "work_mb_per_s"), (BACKLOG, "mb_per_s")],
    "Kafka's producer tool, MB/s": [(TOOL, "mb_per_s")],
    "CPU s per GB, 12 partitions": [(FEW, "cpu_s_per_gb")],
    **{f"{CASES[case].title}, {name} ms": [(case, metric) for metric in metrics]
       for case in (LOCAL, ON_CLOUD) for name, metrics in [("produce", PRODUCE), ("end-to-end", END_TO_END)]},
    "Sick node, produce ms": [(SICK, metric) for metric in PRODUCE],
    "Cloud disk, % of bandwidth": [(case, "bandwidth_percent") for case in BANDWIDTH],
    "With a journal volume, 1,000 partitions": [(JOURNAL, "bandwidth_percent")],
}
# The title of each row of the chart, and the title, the case and the metric of its panels.
CHART = {
    "Delivered throughput in MB/s (higher is better)":
        [(CASES[case].title, case, "mb_per_s") for case in (FEW, HUNDRED, MANY, REPLICATED)],
    **{f"Latency at 10,000 records/s on the {CASES[case].title.lower()}, in ms (lower is better)":
       [(METRICS[metric].removesuffix(", ms"), case, metric) for metric in (*PRODUCE, *END_TO_END)]
       for case in (LOCAL, ON_CLOUD)},
}


def show(metric: str, value: float) -> str:
    return f"{value:.0f}" if metric == "bandwidth_percent" else number(value)


class Report(Results):
    def value_of(self, row: Row, metric: str) -> float | None:
        if metric != "bandwidth_percent":
            return super().value_of(row, metric)
        if not (row["mb_per_s"] and row["device_written_per_byte"]):
            return None
        return 100 * float(row["mb_per_s"]) * min(1, float(row["device_written_per_byte"])) / CLOUD["mb_per_s"]

    def misses_results(self, case: str, name: str) -> bool:
        return any(len(self.values(case, name, metric)) < len(self.rounds) for metric in CASES[case].columns)

    def cell(self, case: str, name: str, metric: str) -> str:
        return median_and_range(self.values(case, name, metric), functools.partial(show, metric))

    def beats(self, case: str, metric: str, name: str, other: str) -> bool:
        """Compares the medians as they are shown. Any result beats a missing one."""
        own = self.median(case, name, metric)
        others = self.median(case, other, metric)
        if own is None or others is None:
            return own is not None
        return show(metric, own) != show(metric, others) and (own > others) == (metric in HIGHER_IS_BETTER)

    def summary(self) -> str:
        rivals = dict(zip(DEFAULTS, reversed(DEFAULTS), strict=True))

        def headline(case: str, metric: str, name: str) -> str:
            median = self.median(case, name, metric)
            text = "–" if median is None else show(metric, median)
            rival = rivals.get(name)
            is_best = rival and self.values(case, rival, metric) and self.beats(case, metric, name, rival)
            return f"**{text}**" if is_best else text

        def cell(sources: list[tuple[str, str]], name: str) -> str:
            cases = [case for case, _ in sources]
            if any(name not in CASES[case].contestants for case in cases):
                return ""
            return " / ".join(headline(*it, name) for it in sources) + self.marks(name, cases)

        rows = [[title, *(cell(sources, name) for name in CONTESTANTS)] for title, sources in HEADLINES.items()]
        text = table(["", *LABELS.values()], rows)
        legend = paragraph(
            "Corelog's default flushes before it acknowledges, and Kafka's does not. Bold is the better of the two. "
            "An empty cell is not part of the run. Latencies are p50 / p99, at 10,000 records/s, or at 1,000 with the "
            f"sick node. That node pauses for 1 s of every 2 s, and the first {self.half_s(SICK)} s do not count. The "
            f"cloud disk is emulated, with {CLOUD_DISK}; its shares are for "
            f"{' / '.join(f'{it:,}' for it in BANDWIDTH.values())} partitions.")
        return "\n\n".join([text, legend, *footnotes(text)])

    def half_s(self, case: str) -> int:
        return CASES[case].half_s(self.setup["Seconds per saturated run"])

    def losses(self, corelog: str, kafka: str) -> Iterator[list[str]]:
        """Yields a row for each column of each case in which Kafka has the better median."""
        for case, about in CASES.items():
            for metric in about.columns:
                if corelog in about.contestants and self.beats(case, metric, kafka, corelog):
                    cells = [self.cell(case, it, metric) + self.marks(it, [case]) for it in (corelog, kafka)]
                    yield [about.title, METRICS[metric], *cells]

    def loss_sections(self) -> Iterator[str]:
        for title, pair in COMPARISONS.items():
            rows = list(self.losses(*pair))
            header = ["Case", "Metric", *(LABELS[name] for name in pair)]
            text = table(header, rows, 2) if rows else "Kafka has no better median."
            yield from [f"### {title}", text, *footnotes(text)]

    def irregular_attempts(self) -> Iterator[list[str]]:
        """Yields a row for each attempt of each run whose first attempt was not valid."""
        for case, about in CASES.items():
            metrics = list(dict.fromkeys([about.columns[0], "p99_ms"]))
            for name in about.contestants:
                for run in self.runs(case, name):
                    for row in run.rows if run.having("void") or run.having("failed") else []:
                        outcome = run.outcome(row) + (", counts" if row is run.counted() else "")
                        stolen = f"{float(row['stolen_share']):.1%}" if row["stolen_share"] else "–"
                        known = [(it, value) for it in metrics if (value := self.value_of(row, it)) is not None]
                        result = "; ".join(f"{METRICS[it]}: {show(it, value)}" for it, value in known) or "–"
                        yield [about.title, LABELS[name], outcome, result, row["round"], row["attempt"], stolen]

    def attempts_section(self) -> list[str]:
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

    def incomplete_cases(self) -> list[str]:
        return [case for case, it in CASES.items() if any(self.misses_results(case, name) for name in it.contestants)]

    def section(self, case: str) -> list[str]:
        about = CASES[case]
        cells = lambda name: [self.cell(case, name, metric) for metric in about.columns]
        rows = [[LABELS[name] + self.marks(name, [case]), *cells(name)] for name in about.contestants]
        text = table(["Broker", *(METRICS[it] for it in about.columns)], rows)
        timing = about.timing.format(half_s=self.half_s(case), backlog_gb=self.setup["GB of a backlog"])
        caveats = "\n".join(f"- {label}: {it}" for name, label in LABELS.items() for it in self.caveats(case, name))
        introduction = paragraph(f"Case `{case}`. {about.text}{timing}")
        return [f"### {about.title}", introduction, text, *footnotes(text), caveats]

    def page(self) -> str:
        # Optional remarks of the person who made the run.
        notes = self.folder / "notes.md"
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
                "machine, with 1 KiB records and `acks=all`. The consumers verify every record. Where there are "
                "consumers, MB/s count only the records that they have received. Latency includes the producer's "
                f"linger. In the cases with `+retention`, each partition closes a segment after {SEGMENT_S} s, and "
                f"deletes it {RETENTION_S} s later. The cases with 1,000 or more partitions delete nothing. They would "
                "replace tiny segments hundreds of times as often as a real broker, and measure mainly that."),
            "## Setup",
            table(["Item", "Value"], self.setup.items(), 2),
            paragraph(
                "The command is `scripts/bench.sh published`; see the "
                "[method](../../scripts/bench/README.md#method). [runs.csv](runs.csv) has every attempt."),
            f"## Notes\n\n{notes.read_text().strip()}" if notes.exists() else "",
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
        return page(parts)

    def draw_panel(self, axes: Axes, case: str, metric: str) -> list[str]:
        """Draws a bar for each median, and returns the texts beside the bars."""
        # The latency of an overloaded broker grows with the length of the run, and would dwarf the other bars.
        overloaded = [name for name in CONTESTANTS if self.median(case, name, "overloaded")]
        medians = {name: None if name in overloaded else self.median(case, name, metric) for name in CONTESTANTS}
        # A gap separates the pairs.
        places = [0, 1, 2.4, 3.4]
        texts = []
        for place, (name, median) in zip(places, medians.items(), strict=True):
            axes.barh(place, median or 0, 0.8, color=charts.BLUE if name.startswith("new") else charts.ORANGE)
            text = ("no result" if median is None else number(median)) + self.marks(name, [case])
            text = "does not keep up" if name in overloaded else text
            texts.append(text if name in CASES[case].contestants else "not run")
            axes.annotate(texts[-1], (median or 0, place), (4, 0), textcoords="offset points", va="center", size=10,
                          color=charts.GREY if median is None else charts.INK, annotation_clip=False)
        longest = max(median or 0 for median in medians.values())
        axes.set_yticks(places, list(LABELS.values()), size=10)
        axes.set(xlim=(0, 1.45 * longest or 1), ylim=(places[-1] + 0.6, -0.6), xticks=[])
        axes.tick_params(length=0)
        axes.spines["bottom"].set_visible(False)
        return texts

    def draw(self, path: Path) -> None:
        figure = Figure((charts.WIDTH_INCHES, 6.6))
        texts = []
        for part, (title, panels) in zip(figure.subfigures(len(CHART), squeeze=False).flat, CHART.items(), strict=True):
            part.suptitle(title, x=0.012, ha="left", size=12, weight="bold")
            for axes, (name, case, metric) in zip(part.subplots(1, len(panels), sharey=True), panels, strict=True):
                axes.set_title(name, size=10)
                texts += self.draw_panel(axes, case, metric)
        notes = [
            "Corelog's default flushes before it acknowledges, and Kafka's does not. Each panel has its own scale.",
            f"Medians of {self.setup['Rounds']} runs, with 1 KiB records and consumers. The cloud disk is emulated, "
            f"with {CLOUD_DISK}.",
            *footnotes("".join(texts)),
        ]
        figure.supxlabel("\n".join(notes), x=0.012, ha="left", size=8.5, color=charts.GREY)
        figure.savefig(path, metadata={"Date": None})


def write(folder: Path) -> bool:
    """Writes README.md and overview.svg. Returns whether every run has a result, and no attempt has failed."""
    report = Report(folder)
    if "Kafka" not in report.setup or any(row["workload"] not in CASES for row in report.rows):
        raise Failure(f"{folder} has other results than those of `published`")
    (folder / "README.md").write_text(report.page())
    report.draw(folder / "overview.svg")
    caveats = [f"{case}, {name}: {it}" for case in CASES for name in CONTESTANTS for it in report.caveats(case, name)]
    print("", report.summary(), "", *caveats, sep="\n")
    incomplete = [case for case, about in CASES.items()
                  if not all(report.is_complete(case, name) for name in about.contestants)]
    if incomplete:
        print("cases with a missing result or a failed attempt:", *incomplete)
    return not incomplete
