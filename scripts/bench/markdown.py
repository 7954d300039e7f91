"""The numbers, tables and paragraphs of the reports."""

import statistics
import textwrap
from collections.abc import Callable, Iterable, Sequence

MARKS = {
    "†": "The broker did not keep up with the rate in at least one round, so its latency is a lower bound.",
    "‡": "At least one run failed or is missing.",
    "§": "At least one run was repeated, because the hypervisor withheld CPU time.",
}


def number(value: float) -> str:
    """Formats a value with three significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"


def median_and_range(values: list[float], show: Callable[[float], str] = number) -> str:
    if not values:
        return "–"
    low = show(min(values))
    high = show(max(values))
    return show(statistics.median(values)) + (f" ({low}–{high})" if low != high else "")


def table(header: Sequence[str], rows: Iterable[Sequence[object]], text_columns: int = 1,
          is_padded: bool = False) -> str:
    """A padded table is also legible in a terminal."""
    lines = [[str(cell) for cell in row] for row in [header, *rows]]
    widths = [max(map(len, column)) if is_padded else 0 for column in zip(*lines, strict=True)]
    rule = ["-" * max(2, width + 1) + ("-" if at < text_columns else ":") for at, width in enumerate(widths)]

    def line(cells: list[str]) -> str:
        padded = [cell.ljust(width) if at < text_columns else cell.rjust(width)
                  for at, (cell, width) in enumerate(zip(cells, widths, strict=True))]
        return f"| {' | '.join(padded)} |"

    return "\n".join([line(lines[0]), f"|{'|'.join(rule)}|", *map(line, lines[1:])])


def paragraph(text: str) -> str:
    return textwrap.fill(text, 120, break_long_words=False, break_on_hyphens=False)


def footnotes(text: str) -> list[str]:
    return [f"{mark} {note}" for mark, note in MARKS.items() if mark in text]


def page(parts: Iterable[str]) -> str:
    return "\n\n".join(filter(None, parts)) + "\n"
