"""Writes the report of a run: README.md, the samples and the faults as CSV, and the plots as SVG."""

import copy
import csv
import math
import os
import platform
import time

import matplotlib
from chaos.soak import checks
from chaos.soak.checks import FAULT_KINDS, MAX_STALL_S
from chaos.soak.cluster import MEMORY_MIB
from chaos.soak.monitor import SETTLE_S
from chaos.soak.network import MIRROR, NODES
from matplotlib.figure import Figure

# The Okabe-Ito palette, which colour-blind readers can distinguish.
COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00")
INTERIM_INTERVAL_S = 300
matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "corelog", "font.size": 9})


def plots(long_lived):
    """Returns {file name: {title of a panel: {column: label}}}."""
    names = {it: f"node {it}" for it in NODES} | {long_lived: f"node {long_lived} (long-lived)", MIRROR: "mirror"}

    def per_node(metric):
        return {f"{metric}_{node}": name for node, name in names.items()}

    return {
        "memory": {
            "Resident memory, MiB": per_node("rss_mib"),
            "State: the used memory budget without cached records and HTTP, MiB": per_node("state_mib"),
        },
        "descriptors": {"Open file descriptors": per_node("descriptors")},
        "disk": {"Disk use, MiB": per_node("disk_mib") | {"disk_mib_store": "S3 server"}},
        "latency": {
            "Produce latency at the client, ms; dots are calm samples": {"p99_ms": "p99", "p50_ms": "p50"},
            "CPUs in use": {"cluster_cpus": "three nodes", "soak_cpus": "servers and clients"},
            "Load average, including other work": {"load_average": "machine"},
        },
    }


def draw_panel(axes, samples, lines):
    minutes = [row["seconds"] / 60 for row in samples]
    is_latency = "p99_ms" in lines
    dots = {"marker": ".", "markersize": 4, "markevery": [bool(row["calm"]) for row in samples]} if is_latency else {}
    for color, (column, label) in zip(COLORS, lines.items(), strict=False):
        values = [row.get(column, math.nan) for row in samples]
        axes.plot(minutes, values, color=color, label=label, linewidth=0.5 if is_latency else 1, **dots)
    if is_latency:
        axes.set(ylim=(1, 100_000), yscale="log")
        axes.yaxis.set_major_formatter("{x:,.0f}")
    else:
        axes.set_ylim(0, axes.get_ylim()[1] * 1.05)
    axes.legend(loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
    axes.grid(axis="y", alpha=0.3)


def draw(path, results, panels):
    """Draws the panels above a timeline of the faults, each from its start until the cluster was healthy."""
    heights = [2.4] + [1.4] * len(panels)
    figure = Figure((11, sum(heights) + 0.8), layout="constrained")
    *upper, timeline = figure.subplots(len(heights), sharex=True, height_ratios=heights)

    def spans(*kinds):
        faults = [it for it in results.faults if it.kind in kinds]
        return [(it.start_s / 60, (min(it.end_s, results.seconds) - it.start_s) / 60) for it in faults]

    for axes, (title, lines) in zip(upper, panels.items(), strict=False):
        axes.set_title(title, loc="left")
        draw_panel(axes, results.samples, lines)
        for start, length in spans(*FAULT_KINDS):
            axes.axvspan(start, start + length, color="#ececec", linewidth=0, zorder=0)
    for row, kind in enumerate(FAULT_KINDS):
        timeline.broken_barh(spans(kind), (row - 0.35, 0.7), color="#57606a", linewidth=0.5)
    timeline.set_yticks(range(len(FAULT_KINDS)), FAULT_KINDS)
    timeline.set(xlabel="minutes", xlim=(0, results.seconds / 60), ylim=(len(FAULT_KINDS) - 0.5, -0.5))
    figure.savefig(path, metadata={"Date": None})


def write_csv(path, rows):
    with path.open("w") as file:
        writer = csv.DictWriter(file, list(dict.fromkeys(name for row in rows for name in row)), lineterminator="\n")
        writer.writeheader()
        for row in rows:
            writer.writerow({name: f"{round(it, 2):g}" if isinstance(it, float) else it for name, it in row.items()})


def cell(text):
    return " ".join(text.replace("|", "/").split())


def write_interim(out, results, now_s):
    """Writes a failing report if the last one is old. This report remains if the soak or its machine is killed."""
    readme = out / "README.md"
    if readme.exists() and time.time() - readme.stat().st_mtime < INTERIM_INTERVAL_S:
        return
    interim = copy.copy(results)
    interim.seconds = now_s
    # The monitor keeps adding samples.
    interim.samples = list(results.samples)
    interim.failures = [*results.failures, "this is an interim report: the run had not ended"]
    interim.cpus = sum(row["soak_cpus"] for row in interim.samples) / max(1, len(interim.samples))
    write(out, interim, checks.verdicts(interim))


def write(out, results, verdicts):
    options = results.options
    write_csv(out / "samples.csv", results.samples)
    write_csv(out / "faults.csv", [vars(it) for it in results.faults])
    drawn = plots(options.long_lived) if results.samples else {}
    images = "\n\n".join(f"![{name} over time]({name}.svg)" for name in drawn)
    rows = "\n".join(f"| {it.name} | {it.result} | {cell(it.details)} |" for it in verdicts)
    (out / "README.md").write_text(f"""\
# Soak of {time.strftime("%F")}

**{checks.tally(verdicts)}**, in {results.seconds / 60:.0f} minutes with {len(results.faults)} faults.

```sh
{options.command}
```

- Build: {results.build}.
- Machine: {platform.machine()} with {os.cpu_count()} CPUs, of which the whole soak used {results.cpus:.2f} on average.
- Three nodes with TLS, ACLs, two shards and `--memory {MEMORY_MIB}MiB`.
- Node {MIRROR} is a second cluster that mirrors them.
- Node {options.long_lived} is long-lived: only the last two faults restart it.

`engine/docs/testing.md` describes the method. The data is in [samples.csv](samples.csv) and [faults.csv](faults.csv).

## Plots

A grey band lasts from the start of a fault until the cluster was healthy again. An "other kill" hits the S3 server, the
mirror or the Streams application.

{images}

## Checks

A stall is a time without progress, and may last {MAX_STALL_S} s. A trend compares the medians of the second and the
last quarter. It uses the calm samples, which begin at least {SETTLE_S} s after the recovery from a fault.

| Check | Result | Details |
|---|---|---|
{rows}
""")
    for name, panels in drawn.items():
        draw(out / f"{name}.svg", results, panels)
