"""Writes report.html, README.md and the charts from the raw data alone."""

import base64
import collections
import sys
from html import escape

from . import charts
from .results import METRICS, SUBJECT, Section
from .sections import PLANS

METHOD = [
    "Brokers and clients share one machine and use loopback, without CPU isolation. Contestants alternate within each"
    " round, and idle brokers keep running. Values are medians, with the range of the rounds in parentheses. No run "
    "is retried or discarded. MB and GB are decimal and count record values.",
    "Every JVM, broker or client, is warmed up and then kept for all rounds. Kafka has its stock settings, except "
    "that it removes deleted topics promptly. Broker CPU time covers the broker's processes, but not JIT compilation "
    "or the kernel's writeback threads. The flush behaviour of each setting is not verified by this benchmark. Dirty "
    "pages are written between runs, so short runs favour contestants that do not flush.",
]
# A run counts as not fully warm if JIT compilation exceeds this share of the broker's CPU time.
MAX_JIT_SHARE = 0.1
# A run counts as disturbed if other processes and the kernel use more than this share of the machine.
MAX_OTHER_SHARE = 0.3
STYLE = """
:root { color-scheme: light dark }
body { font: 15px/1.5 system-ui, sans-serif; max-width: 62rem; margin: 2rem auto; padding: 0 1rem }
h2 { margin-top: 2.5rem; border-bottom: 1px solid #8886 }
img { width: 100%; border: 1px solid #8886; border-radius: 6px; margin: .5rem 0 }
div { overflow-x: auto }
table { border-collapse: collapse; width: 100%; margin: 1rem 0; font-size: 13px; font-variant-numeric: tabular-nums }
th, td { text-align: left; vertical-align: top; padding: .3rem .6rem; border-bottom: 1px solid #8884 }
th { background: #8882 }
summary { cursor: pointer; margin: .5rem 0 }
"""


class Document:
    """Builds the HTML and Markdown versions together."""

    def __init__(self, title):
        self.html = [
            '<!doctype html><html lang="en"><meta charset="utf-8"><meta name="viewport" content="width=device-width">'
            f"<title>{escape(title)}</title><style>{STYLE}</style>"
        ]
        self.markdown = []
        self.heading(title, 1)

    def heading(self, text, level=2):
        self.html.append(f"<h{level}>{escape(text)}</h{level}>")
        self.markdown.append(f"{'#' * level} {text}")

    def paragraph(self, text):
        self.html.append(f"<p>{escape(text)}</p>")
        self.markdown.append(text)

    def image(self, name, title, svg):
        self.html.append(
            f'<img alt="{escape(title)}" src="data:image/svg+xml;base64,{base64.b64encode(svg.encode()).decode()}">'
        )
        self.markdown.append(f"![{title}]({name})")

    def table(self, header, rows, details=None):
        """Adds a table unless it is empty. With a `details` label, it is collapsed and appears only in the HTML."""
        def cells(row, separator):
            return [escape(str(cell), quote=False).replace("|", "&#124;").replace("\n", separator) for cell in row]

        if not (rows := list(rows)):
            return
        body = "".join("<tr><td>" + "<td>".join(cells(row, "<br>")) for row in rows)
        table = f"<div><table><tr><th>{'<th>'.join(cells(header, ' '))}{body}</table></div>"
        if details:
            self.html.append(f"<details><summary>{escape(details)}</summary>{table}</details>")
        else:
            self.html.append(table)
            lines = [header, ["---"] * len(header), *rows]
            self.markdown.append("\n".join(f"| {' | '.join(cells(row, '<br>'))} |" for row in lines))


def comparisons(section):
    return [
        (case, metric) for case, about in section.cases.items() if section.measured(case) for metric in about["metrics"]
    ]


def add_peer_wins(document, sections):
    rows = []
    for name, section in sections.items():
        for case, metric in comparisons(section):
            if winners := section.winners(case, metric):
                ours = section.spreads(case, metric)[SUBJECT]
                peers = [
                    f"{peer}: {spread.text()}{' ≈' if spread.overlaps(ours) else ''}"
                    for peer, spread in winners.items()
                ]
                rows.append([f"{PLANS[name].title}: {case}", METRICS[metric].label, ours.text(), "\n".join(peers)])
    total = sum(len(comparisons(section)) for section in sections.values())
    document.heading("Where a peer wins")
    document.paragraph(
        f"In {len(rows)} of {total} comparisons, a peer has a better median or fewer failed runs than Corelog "
        "with its default durability. ≈ marks ranges that overlap."
    )
    document.table(["Case", "Metric", SUBJECT, "Peer"], rows)


def add_results(document, section):
    pairs, names = comparisons(section), list(section.contestants)
    spreads = [section.spreads(*pair) for pair in pairs]
    cells = [[found[name].text() if name in found else "–" for name in names] for found in spreads]
    if len(names) > 4:
        document.table(
            ["Contestant", *(f"{case}: {METRICS[metric].label}" for case, metric in pairs)],
            zip(names, *cells, strict=True),
        )
    else:
        document.table(["Case", "Metric", *names],
                       ([case, METRICS[metric].label, *row] for (case, metric), row in zip(pairs, cells, strict=True)))


def add_failures(document, section):
    rounds = collections.defaultdict(list)
    for run in section.runs:
        if "error" in run:
            rounds[run["case"], run["contestant"], run["error"]].append(str(run["round"] or "warm-up"))
    document.table(
        ["Failed case", "Contestant", "Reason", "Rounds"], ([*key, ", ".join(found)] for key, found in rounds.items())
    )


def add_conditions(document, section):
    """Shows whether the JVMs were warm, the clients were the bottleneck, or the machine was busy."""
    rows, jit_shares, disturbed = [], collections.defaultdict(list), 0
    runs = [run for run in section.runs if run["round"] and "wall_s" in run]
    for run in runs:
        capacity, jit = run["wall_s"] * section.header["cpus"], run.get("jit_cpu_s", 0) / run["cpu_s"]
        other = max(0, run["machine_cpu_s"] - run["cpu_s"] - run["client_cpu_s"]) / capacity
        shares = [
            run["cpu_s"] / capacity,
            run["client_cpu_s"] / capacity,
            other,
            jit,
            run["disk_read_bytes"] / run["bytes"],
        ]
        rows.append([run["case"], run["contestant"], run["round"], f"{run['seconds']:.1f}", run.get("n", ""),
                     *(f"{share:.0%}" for share in shares)])
        jit_shares[run["contestant"]].append(jit)
        disturbed += other > MAX_OTHER_SHARE
    cold = [f"{name}: {sum(share > MAX_JIT_SHARE for share in shares)} of {len(shares)} runs, at most {max(shares):.0%}"
            for name, shares in jit_shares.items() if max(shares) > MAX_JIT_SHARE]
    if cold:
        document.paragraph(f"JIT compilation still took over {MAX_JIT_SHARE:.0%} of the broker's CPU time in some runs "
                           f"({'; '.join(cold)}). A longer warm-up may improve those results.")
    if disturbed:
        document.paragraph(
            f"Other work took over {MAX_OTHER_SHARE:.0%} of the machine in {disturbed} of {len(runs)} runs."
        )
    document.table(
        [
            "Case",
            "Contestant",
            "Round",
            "Seconds",
            "Latency samples",
            "Broker share of machine",
            "Client share",
            "Other share",
            "JIT share of broker",
            "Bytes read from disk",
        ],
        rows,
        details="Conditions of each run",
    )


def add_section(document, directory, name, section):
    document.heading(PLANS[name].title)
    document.paragraph(PLANS[name].description)
    for kind in charts.KINDS:
        (directory / f"{name}-{kind}.svg").unlink(missing_ok=True)
    for kind, title, svg in charts.draw(section, PLANS[name].title):
        (directory / f"{name}-{kind}.svg").write_text(svg, encoding="utf-8")
        document.image(f"{name}-{kind}.svg", title, svg)
    add_results(document, section)
    document.table(["Contestant", "Client, batching and window"],
                   ([peer, about["client"]] for peer, about in section.contestants.items() if "client" in about))
    add_failures(document, section)
    add_conditions(document, section)
    document.table(
        ["Case", "Settings"],
        ([case, about["setup"]] for case, about in section.cases.items() if about["chart"]),
        details="Settings of each case",
    )


def add_setup(document, sections):
    """Sections can come from separate runs, so a value that differs between them names its sections."""
    settings, contestants = collections.defaultdict(list), {}
    for name, section in sections.items():
        for item in section.header["environment"].items():
            settings[item].append(name)
        for peer, about in section.contestants.items():
            contestants[peer, about["version"], about["durability"], "yes" if about["flushes"] else "no"] = None
    document.table(["Setup", "Value"], ([key if len(names) == len(sections) else f"{key} ({', '.join(names)})", value]
                                        for (key, value), names in settings.items()))
    document.table(
        ["Contestant", "Version", "Durability setting", "Flushes before it acknowledges"], sorted(contestants)
    )


def load(directory):
    sections = {}
    for name in PLANS:
        path = directory / "raw" / f"{name}.jsonl"
        try:
            if path.exists():
                sections[name] = Section.load(path)
        except (OSError, ValueError, KeyError) as error:
            sys.exit(f"cannot read {path}: {error}")
    if not sections:
        sys.exit(f"{directory} has no raw data; name a results directory with --out")
    return sections


def write(directory):
    sections = load(directory)
    document = Document("Corelog compared with other brokers")
    document.markdown.append(
        "[report.html](report.html) adds the settings and conditions of each run. [raw](raw) has the data."
    )
    for text in METHOD:
        document.paragraph(text)
    for name, plan in PLANS.items():
        if problem := sections[name].header["incomplete"] if name in sections else "not run":
            document.paragraph(f'The section "{plan.title}" is incomplete: {problem}.')
    add_setup(document, sections)
    add_peer_wins(document, sections)
    for name, section in sections.items():
        add_section(document, directory, name, section)
    (directory / "report.html").write_text("\n".join(document.html) + "\n", encoding="utf-8")
    (directory / "README.md").write_text("\n\n".join(document.markdown) + "\n", encoding="utf-8")
