"""The report of `sustained` and `paper`: medians, and ratios between the contestants."""

import math
import statistics

from .cases import PAPER_BATCHES, parse
from .markdown import footnotes, median_and_range, page, table
from .results import Results

# A table has those of these columns that its case has measured.
MAIN_COLUMNS = ["mb_per_s", "p50_ms", "p99_ms", "end_to_end_p99_ms", "cpu_s_per_gb", "disk_share", "work_s",
                "work_mb_per_s", "delayed_until_s", "restart_s", "gap_s", "resident_mib", "unfenced_s", "in_sync_s",
                "data_mb"]
PAPER_COLUMNS = ["records_per_s", "cpu_us_per_record"]


def interval(ratios: list[float]) -> list[float]:
    """Returns the low end, the median and the high end of the median's 90 % confidence interval.

    The ends are the k-th smallest and the k-th largest ratio, for the largest k that gives that confidence. With under
    five ratios no k does, and the ends are the extremes.
    """
    ordered = sorted(ratios)
    count = len(ordered)
    chance_outside = lambda k: 2 * sum(math.comb(count, below) for below in range(k)) / 2**count
    k = max((k for k in range(1, count // 2 + 1) if chance_outside(k) <= 0.1), default=1)
    return [ordered[k - 1], statistics.median(ordered), ordered[-k]]


def ratio(over: dict[str, float], under: dict[str, float]) -> str:
    """Divides the results of equal rounds."""
    ratios = [value / under[number] for number, value in over.items() if under.get(number)]
    return median_and_range(interval(ratios) if ratios else [], "{:.4g}".format)


def case_section(results: Results, case: str, names: list[str], columns: list[str] | None) -> list[str]:
    columns = columns or (PAPER_COLUMNS if parse(case).workload in PAPER_BATCHES else MAIN_COLUMNS)
    columns = [it for it in columns if any(results.values(case, name, it) for name in names)]
    rows = [[name + results.marks(name, [case]), *(median_and_range(results.values(case, name, it)) for it in columns)]
            for name in names]
    first, *others = names
    for other in others:
        cells = [ratio(results.by_round(case, first, it), results.by_round(case, other, it)) for it in columns]
        rows.append([f"{first} / {other}", *cells])
    text = table(["", *columns], rows, is_padded=True)
    caveats = "\n".join(f"- {name}: {it}" for name in names for it in results.caveats(case, name))
    return [f"## {case}", text, *footnotes(text), caveats]


def write(results: Results, columns: list[str] | None) -> None:
    """Prints and saves the report of every case in the folder."""
    contestants: dict[str, dict[str, None]] = {}
    for row in results.rows:
        contestants.setdefault(row["workload"], {})[row["contestant"]] = None
    parts = [it for case, names in contestants.items() for it in case_section(results, case, list(names), columns)]
    legend = ("A cell has the median of the rounds, and their range. A ratio has its 90 % confidence interval, or its "
              "range with\nunder five rounds.")
    print("", page([*parts, legend]), sep="\n")
    setup = table(["Item", "Value"], results.setup.items(), 2)
    (results.folder / "README.md").write_text(page(["# Benchmark results", legend, *parts, "## Setup", setup]))
