"""Implements `bench.sh curve`: runs cases of `bench.sh sustained`, and plots latency against offered load."""

import subprocess
import sys

import sustained
from bench import OUT
from brokers import exit_on_sigterm
from durable_writes import RECORD_BYTES
from peers import charts
from peers.results import Section

# The product of each contestant, which selects its colour.
PRODUCTS = {"new": "corelog", "base": "earlier-corelog", "kafka": "kafka", "disk": "disk"}
# The position of the bypassed share relative to its point, for the lower and the higher point of two builds.
SHARE_OFFSETS_POINTS = [(6, -11), (6, 5)]


def label(name):
    if name == "base":
        version = sustained.BASE and subprocess.check_output([sustained.BASE, "--version"], text=True).split()[1]
        return f"earlier Corelog ({version})" if version else "earlier Corelog"
    return {"new": "Corelog", "kafka": "Kafka, without a flush", "disk": "durable writes without a broker"}[name]


def to_section(results):
    """Converts the runs of `throughput` at a rate. Volumes are those of one second."""
    rows = [row for row in results.rows
            if row["contestant"] in PRODUCTS and sustained.Case(row["workload"]).is_on_curve]
    offered_mb = {row["workload"]: sustained.Case(row["workload"]).records_per_s * RECORD_BYTES / 1e6 for row in rows}
    labels = {name: label(name) for name in PRODUCTS if any(row["contestant"] == name for row in rows)}
    section = Section({
        "cases": {case: {"metrics": ["p50", "p99"], "offered_mb": offered_mb[case]}
                  for case in sorted(offered_mb, key=offered_mb.get)},
        "contestants": {labels[name]: {"name": name, "product": PRODUCTS[name], "flushes": name != "kafka"}
                        for name in labels},
    })
    for row in rows:
        run = {"case": row["workload"], "contestant": labels[row["contestant"]], "round": row["round"]}
        if row["mb_per_s"] is not None:
            run.update(seconds=1, bytes=row["mb_per_s"] * 1e6, p50_ms=row["p50_ms"], p99_ms=row["p99_ms"])
        if not row["ok"]:
            run["error"] = "overloaded or failed"
        section.runs.append(run)
    return section


def add_bypassed_shares(figure, section, results):
    for case, about_case in section.cases.items():
        for axes, metric in zip(figure.axes, about_case["metrics"], strict=True):
            points = []
            for contestant, spread in section.spreads(case, metric).items():
                about = section.contestants[contestant]
                share = results.median(case, about["name"], "bypassed_share")
                if share is not None and spread.values:
                    points.append((spread.median, share, charts.COLORS[about["product"]]))
            for (latency, share, color), offset in zip(sorted(points), SHARE_OFFSETS_POINTS, strict=False):
                axes.annotate(f"{share:.0%}", (about_case["offered_mb"], latency), offset, textcoords="offset points",
                              size=8, color=color)


def plot(results):
    section = to_section(results)
    if not section.cases:
        return
    figure = charts.curves(section, list(section.cases), "%: bytes that bypassed the journal")
    add_bypassed_shares(figure, section, results)
    path = OUT / "latency-curve.svg"
    path.write_text(charts.to_svg(figure, "One node with consumers: produce latency against offered load"))
    print(f"\nthe plot is in {path}")


if __name__ == "__main__":
    exit_on_sigterm()
    passed = sustained.main(sys.argv[1:] or ["curve", "java-producer"])
    plot(sustained.Results())
    sys.exit(0 if passed else 1)
