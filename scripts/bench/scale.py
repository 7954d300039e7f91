"""Runs the simulated model of scale, and plots its counts."""

import csv
from collections.abc import Callable
from pathlib import Path

import tools
from matplotlib.figure import Figure

from . import charts

SIMULATION = "cargo test --profile sim --workspace --test simulation manual_model_of_scale -- --ignored --nocapture"

Point = dict[str, float]
Panels = dict[str, Callable[[Point], float]]


def cores(row: Point) -> int:
    return int(row["shards"] + row["network_cores"])


def per_shard(column: str) -> Callable[[Point], float]:
    return lambda row: row[column] / row["brokers"] / row["shards"]


UNIFORM_PANELS: Panels = {
    "Work per request (about µs)": lambda row: row["work"],
    "Messages between cores per request": lambda row: row["messages"],
    "Wake-ups per request": lambda row: row["wake_ups"],
    "Journal writes per request": lambda row: row["writes"],
    "Links per shard": per_shard("links"),
    "Idle sends per shard and second": per_shard("idle_sends"),
    "Work of the busiest shard / mean": lambda row: row["busiest"],
    "Work of the busiest metadata core / mean": lambda row: row["metadata"],
}
KEYED_PANELS: Panels = {
    "Journal writes per request": lambda row: row["writes"],
    "Wake-ups per request": lambda row: row["wake_ups"],
    "Produce p50 (ms)": lambda row: row["p50_ms"],
}


def plot(path: Path, series: dict[str, list[Point]], panels: Panels, columns: int, title: str, x_label: str) -> None:
    """Draws one panel for each of `panels`, and in each a line for each of `series`."""
    rows = len(panels) // columns
    figure = Figure(figsize=(charts.WIDTH_INCHES, 0.8 + 2.1 * rows))
    for axes, (name, value) in zip(figure.subplots(rows, columns, squeeze=False).flat, panels.items(), strict=True):
        for (label, points), color in zip(series.items(), [charts.BLUE, charts.ORANGE, charts.GREEN], strict=False):
            axes.plot([cores(row) for row in points], [value(row) for row in points], "o-", color=color, label=label,
                      markersize=3)
        ticks = sorted({cores(row) for points in series.values() for row in points})
        axes.set(title=name, xlabel=x_label, xscale="log")
        axes.set_xticks(ticks, list(map(str, ticks)))
        axes.minorticks_off()
        axes.set_ylim(0, 1.1 * axes.dataLim.ymax)
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=len(series))
    figure.suptitle(title, x=0.012, ha="left", size=12, weight="bold")
    figure.savefig(path, metadata={"Date": None})


def draw(folder: Path) -> None:
    by_load: dict[str, list[Point]] = {}
    for row in csv.DictReader((folder / "counts.csv").read_text().splitlines()):
        point = {name: float(text) for name, text in row.items() if name not in ("scale", "load")}
        by_load.setdefault(row["load"], []).append(point)
    uniform: dict[str, list[Point]] = {}
    for point in by_load["uniform"]:
        uniform.setdefault(f"{point['brokers']:.0f} brokers", []).append(point)
    title = "Simulated: requests to one partition, three replicas, equal load per shard"
    plot(folder / "uniform.svg", uniform, UNIFORM_PANELS, 2, title, "shards per broker")
    keyed = {"a shard on each core": by_load["keyed"], "--journal-iops 1500, with network cores": by_load["divided"]}
    title = "Simulated: 600 keyed requests per second on a volume with 3,000 IOPS"
    plot(folder / "keyed.svg", keyed, KEYED_PANELS, 3, title, "cores")


def run(folder: Path) -> None:
    """Simulates, unless the folder already has the counts."""
    counts = folder / "counts.csv"
    if not counts.exists():
        lines = tools.run(*SIMULATION.split()).splitlines(keepends=True)
        folder.mkdir(parents=True, exist_ok=True)
        counts.write_text("".join(line for line in lines if line.startswith("scale,")))
    draw(folder)
    print(f"the counts and their plots are in {folder}")
