"""How figures get into docs/reference/performance.md and bench/README.md: each section stands between two markers,
and noise is shown as a range.
"""

import argparse
import re
import statistics
from collections.abc import Iterable, Sequence

from bench.harness.processes import ROOT

PAGE = ROOT / "docs/reference/performance.md"
PAGES = (PAGE, ROOT / "bench/README.md")
README = ROOT / "README.md"
RATIO_TO_STREAMS = re.compile(r"[\d.]+(?: to [\d.]+)? times the warm rate of Kafka Streams")
RATIO_WITHOUT_SHA = re.compile(r"[\d.]+(?: to [\d.]+)? times the rate of Kafka Streams")
"""The README repeats these words of the section `small`."""
END = "<!-- end of the measured part -->"
_ROUNDS_FOR_QUARTILES = 5
MOST_SPREAD = 1.3
"""A median is noise if its highest round is more than this times its lowest."""

Cell = str | int | float | None


def begin(section: str) -> str:
    """The marker in front of a section."""
    return f"<!-- made by `python -m bench --write {section}` -->"


def write(section: str, text: str) -> None:
    """Replace one section, on the page that has its markers."""
    for page in PAGES:
        before, marker, rest = page.read_text("utf-8").partition(begin(section))
        _, end, after = rest.partition(END)
        if end:
            page.write_text(f"{before}{marker}\n\n{text.strip()}\n\n{END}{after}", "utf-8")
            return
    raise SystemExit(f"no section between {begin(section)} and {END} in {' or '.join(map(str, PAGES))}")


def write_ratio_to_readme(text: str) -> None:
    """Give the README the ratios to Kafka Streams that this section states. A section without one changes nothing."""
    for ratio in (RATIO_TO_STREAMS, RATIO_WITHOUT_SHA):
        if (stated := ratio.search(text)) is not None:
            README.write_text(ratio.sub(stated[0], README.read_text("utf-8")), "utf-8")


def steady(rounds: Iterable[float | None]) -> float | None:
    """The median of the rounds. None if a round has no figure, or if the rounds differ too much."""
    given = list(rounds)
    values = [value for value in given if value is not None]
    if not values or len(values) < len(given) or min(values) <= 0 or max(values) > MOST_SPREAD * min(values):
        return None
    return float(statistics.median(values))


def figure(rounds: Iterable[float | None]) -> Cell:
    """The median of the rounds, or their range if they differ too much. None if a round has no figure.

    A range would grow with each round. So of five or more, the lowest and the highest quarter are left out.
    """
    given = list(rounds)
    values = [float(value) for value in given if value is not None and value > 0]
    if not values or len(values) < len(given):
        return None
    if len(values) >= _ROUNDS_FOR_QUARTILES:
        quarter = len(values) // 4
        values = sorted(values)[quarter:-quarter]
    return steady(values) or f"{cell(min(values))} to {cell(max(values))}"


def full_range(rounds: Sequence[float]) -> str:
    """From the lowest round to the highest, for a claim that no round may contradict."""
    low, high = cell(min(rounds)), cell(max(rounds))
    return low if low == high else f"{low} to {high}"


def table(head: Sequence[str], rows: Sequence[Sequence[Cell]]) -> str:
    """A table of Markdown, without the columns that have no figure."""
    kept = [number for number in range(len(head)) if any(row[number] is not None for row in rows)]
    lines = [f"| {' | '.join(cell(line[number]) for number in kept)} |\n" for line in (head, *rows)]
    lines.insert(1, f"{'|---' * len(kept)}|\n")
    return "".join(lines)


def cell(value: Cell) -> str:
    """A count is exact. A measured figure has two digits, because a third one would be noise."""
    if value is None:
        return "–"
    if isinstance(value, float):
        rounded = float(f"{value:.2g}")
        return f"{rounded:,.0f}" if rounded >= 10 else f"{rounded:#.2g}"
    return f"{value:,}" if isinstance(value, int) else value


def positive(text: str) -> int:
    """The value of an option that counts something."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number from 1")
    return int(text)


def count(number: int, what: str) -> str:
    """Such as `1 round` and `2 rounds`."""
    return f"{number:,} {what}{'' if number == 1 else 's'}"
