"""Draws the SVG charts. Their background is opaque, so they are legible on light and dark pages."""

import io
import textwrap

import matplotlib
from matplotlib.figure import Figure
from matplotlib.patches import Patch
from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

from .results import METRICS, number

# The Okabe-Ito palette, which colour-blind readers can distinguish.
COLORS = {"corelog": "#0072b2", "kafka": "#d55e00", "rabbitmq": "#e69f00", "activemq": "#cc79a7", "nats": "#009e73",
          "earlier-corelog": "#56b4e9", "disk": "#000000"}
INK, GREY, RED, DARK_KAFKA = "#1f2328", "#6e7781", "#cf222e", "#5c2800"
WIDTH_INCHES = 9.5
matplotlib.rcParams.update(
    {
        "svg.fonttype": "none",
        "svg.hashsalt": "corelog",
        "font.sans-serif": ["DejaVu Sans", "Verdana", "Arial"],
        "font.size": 9,
        "text.color": INK,
        "axes.edgecolor": GREY,
        "axes.spines.top": False,
        "axes.spines.right": False,
        "axes.titlesize": 9,
        "axes.titlelocation": "left",
        "legend.frameon": False,
        "figure.constrained_layout.use": True,
        "figure.constrained_layout.h_pad": 0.08,
        "figure.constrained_layout.w_pad": 0.1,
    }
)


def caption(metric):
    return f"{METRICS[metric].label} ({'higher' if METRICS[metric].higher_is_better else 'lower'} is better)"


def bar_style(color, flushes):
    return {"facecolor": (color, 1 if flushes else 0.2), "edgecolor": color}


def draw_bars(axes, section, case, metric):
    spreads = section.spreads(case, metric)
    for row, (name, spread) in enumerate(spreads.items()):
        about = section.contestants[name]
        if spread.values:
            axes.barh(row, spread.median, 0.7, **bar_style(COLORS[about["product"]], about["flushes"]))
            axes.plot(spread.values, [row] * len(spread.values), "|-", color=INK, linewidth=0.8, markersize=5)
        axes.annotate(
            spread.text(with_range=False),
            (max(spread.values, default=0), row),
            (5, 0),
            textcoords="offset points",
            va="center",
            color=RED if spread.failed else INK,
        )
    largest = max((value for spread in spreads.values() for value in spread.values), default=1)
    axes.set(xlim=(0, 1.25 * largest), ylim=(len(spreads) - 0.5, -0.5), xticks=[])
    axes.set_yticks(range(len(spreads)), list(spreads))
    axes.tick_params(length=0)
    axes.spines["bottom"].set_visible(False)
    axes.set_title(caption(metric))


def bars(section, cases):
    """Draws a row of panels per case, with one panel for each of its first two metrics."""
    heights = [0.45 + 0.25 * len(section.measured(case)) for case in cases]
    figure = Figure((WIDTH_INCHES, sum(heights) + 0.9))
    for case, row in zip(
        cases, figure.subplots(len(cases), 2, squeeze=False, sharey="row", height_ratios=heights), strict=True
    ):
        for axes, metric in zip(row, section.cases[case]["metrics"], strict=False):
            draw_bars(axes, section, case, metric)
        row[0].set_ylabel(textwrap.fill(case, 15), rotation=0, ha="right", va="center", weight="bold", labelpad=12)
    legend = [Patch(**bar_style(GREY, True), label="flushes before it acknowledges"),
              Patch(**bar_style(GREY, False), label="acknowledges without a flush"),
              Patch(color="none", label="bar: median; ticks: rounds")]
    figure.legend(handles=legend, loc="outside lower center", ncols=3)
    return figure


def draw_curve(axes, about, name, points):
    """Draws (offered load, spread) points. A load without any result is marked on the upper edge."""
    color = DARK_KAFKA if about["product"] == "kafka" and about["flushes"] else COLORS[about["product"]]
    found = [(load, spread) for load, spread in points if spread.values]
    loads = [load for load, _ in found]
    axes.plot(
        loads,
        [spread.median for _, spread in found],
        "o-" if about["flushes"] else "o--",
        color=color,
        label=name,
        markerfacecolor=color if about["flushes"] else "white",
    )
    axes.fill_between(loads, [min(spread.values) for _, spread in found], [max(spread.values) for _, spread in found],
                      color=color, alpha=0.12, linewidth=0)
    for load, spread in points:
        if spread.failed:
            height, transform = (spread.median, axes.transData) if spread.values else (0.98, axes.get_xaxis_transform())
            axes.plot(load, height, "x", color=color, markersize=11, transform=transform, clip_on=False)


def curves(section, cases, *notes):
    """Draws latency against offered load. `notes` are more entries of the legend."""
    figure = Figure((WIDTH_INCHES, 4.2))
    for axes, metric in zip(figure.subplots(1, 2), section.cases[cases[0]]["metrics"], strict=False):
        by_load = {section.cases[case]["offered_mb"]: section.spreads(case, metric) for case in cases}
        values = [value for spreads in by_load.values() for spread in spreads.values() for value in spread.values] or [
            1
        ]
        axes.set(title=caption(metric), xlabel="offered load, MB/s", yscale="log", xlim=(0, 1.08 * max(by_load)),
                 ylim=(min(values) / 1.6, max(values) * 2))
        for name, about in section.contestants.items():
            draw_curve(
                axes, about, name, [(load, spreads[name]) for load, spreads in by_load.items() if name in spreads]
            )
        axes.yaxis.set(major_locator=LogLocator(subs=(1, 2, 5)), minor_formatter=NullFormatter(),
                       major_formatter=FuncFormatter(lambda value, _: number(value)))
        axes.grid(alpha=0.3)
    texts = [Patch(color="none", label=note) for note in ["band: range of rounds; ×: overloaded or failed", *notes]]
    figure.legend(handles=[*figure.axes[0].get_legend_handles_labels()[0], *texts], loc="outside lower center",
                  ncols=3 if notes else 4)
    return figure


KINDS = {
    "saturated": (bars, "at saturation"),
    "fixed-rate": (bars, "at fixed rates"),
    "produce": (bars, "producing at saturation"),
    "low-rate": (bars, "produce latency at a low rate"),
    "latency": (curves, "produce latency against offered load"),
    "consume": (bars, "from the tail and from disk"),
    "producer": (bars, "one producer, 200 B messages"),
    "consumer": (bars, "one consumer, 200 B messages"),
}


def to_svg(figure, title):
    svg = io.StringIO()
    figure.suptitle(title, x=0.012, ha="left", size=12, weight="bold")
    figure.savefig(svg, format="svg", metadata={"Date": None})
    return svg.getvalue()


def draw(section, section_title):
    """Yields the kind, title and SVG text of each chart of a section."""
    for kind, (layout, subject) in KINDS.items():
        if cases := [
            case for case, about in section.cases.items() if about["chart"] == kind and section.measured(case)
        ]:
            title = f"{section_title}: {subject}"
            yield kind, title, to_svg(layout(section, cases), title)
