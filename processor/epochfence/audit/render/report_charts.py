"""Computes stacked bar charts over time for the report and the console. The template parts.html draws them as SVG.

Each bar is a time bucket, one unit wide, with a segment per series (a verdict, rejection reason or call state). Empty
charts are omitted, which is why the builders return iterators.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from epochfence.audit.report import Bucket, Counts, Report
from epochfence.audit.time_ranges import when
from epochfence.protocol.vocabulary import Verdict
from epochfence.stories import State

VERDICTS = (Verdict.OPEN, Verdict.COMMIT, Verdict.SETTLE, Verdict.FENCE, Verdict.ESCALATE, Verdict.REJECT)
_REASONS = 6
"""The most frequent rejection reasons get their own colour. The rest are combined."""
_HEIGHT = 100
_MOST_BARS = 300
"""Older buckets are dropped, so that one very old call does not stretch the chart."""
_GAP = 0.15
"""The gap between bars, as a fraction of a bar's width."""


class _LegendEntry(NamedTuple):
    style: str
    name: str
    total: int


class _Rectangle(NamedTuple):
    style: str
    x: str
    y: str
    width: str
    height: str


class _Bar(NamedTuple):
    """A bar's tooltip (`told`) and segments."""

    told: str
    boxes: list[_Rectangle]


class Chart(NamedTuple):
    """`about` is the title, `highest` the y-axis maximum, `keys` the legend, and `ends_ms` the x-axis labels."""

    about: str
    highest: int
    keys: list[_LegendEntry]
    bars: list[_Bar]
    width: int
    height: int
    ends_ms: list[int]


def charts(report: Report, buckets: Sequence[Bucket]) -> Iterator[Chart]:
    rejections = [str(reason) for (verdict, reason), _ in report.decided.most_common() if verdict is Verdict.REJECT]
    named = rejections[:_REASONS]
    for about, names, split in (
        ("Decisions by verdict", [str(verdict) for verdict in VERDICTS], by_verdict),
        ("Rejections by reason", [*named, "others"], _by_reason(named)),
    ):
        parts = {bucket.start_ms: split(bucket.counts) for bucket in buckets}
        yield from _chart(about, names, [f"part-{number}" for number in range(len(names))], parts)


def outcome_charts(buckets: Mapping[int, Counter[State]], width_ms: int) -> Iterator[Chart]:
    """Chart calls by state. A second chart omits successful calls, which would dwarf the others."""
    if not buckets:
        return
    last_ms = max(buckets)
    starts_ms = range(max(min(buckets), last_ms - _MOST_BARS * width_ms), last_ms + 1, width_ms)
    others = [state for state in State if state is not State.DONE]
    for about, states in (("Calls by outcome", [State.DONE, *others]), ("Without the done calls", others)):
        yield from outcome_chart(about, states, buckets, starts_ms)


def outcome_chart(
    about: str, states: Sequence[State], buckets: Mapping[int, Counter[State]], starts_ms: Sequence[int]
) -> Iterator[Chart]:
    parts = {at_ms: [buckets.get(at_ms, Counter())[state] for state in states] for at_ms in starts_ms}
    return _chart(about, list(map(str, states)), [f"of-state {one.replace(' ', '-')}" for one in states], parts)


def _chart(
    about: str, names: Sequence[str], styles: Sequence[str], parts: Mapping[int, Sequence[int]]
) -> Iterator[Chart]:
    """`counts_by_start` maps each bar's start time to its counts, in the order of `names` and `styles`."""
    highest = max(map(sum, parts.values()), default=0)
    starts_ms = list(parts)
    if highest:
        totals = map(sum, zip(*parts.values(), strict=True))
        keys = [_LegendEntry(*key) for key in zip(styles, names, totals, strict=True) if key[2]]
        bars = [
            _Bar(f"{when(start_ms)}: {_counts_in_words(names, part)}", list(_boxes(number, part, styles, highest)))
            for number, (start_ms, part) in enumerate(parts.items())
            if any(part)
        ]
        yield Chart(about, highest, keys, bars, len(parts), _HEIGHT, [starts_ms[0], starts_ms[-1]][: len(parts)])


def _boxes(number: int, part: Sequence[int], styles: Sequence[str], highest: int) -> Iterator[_Rectangle]:
    top = float(_HEIGHT)
    for style, count in zip(styles, part, strict=True):
        if count:
            height = max(_HEIGHT * count / highest, 0.7)  # so that one among thousands is visible
            top = max(top - height, 0)
            yield _Rectangle(style, f"{number + _GAP / 2:g}", f"{top:g}", f"{1 - _GAP:g}", f"{height:g}")


def _counts_in_words(names: Sequence[str], part: Sequence[int]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in zip(names, part, strict=True) if count)


def by_verdict(counts: Counts) -> list[int]:
    return [sum(count for (verdict, _), count in counts.items() if verdict is one) for one in VERDICTS]


def _by_reason(named: Sequence[str]) -> Callable[[Counts], list[int]]:
    def split(counts: Counts) -> list[int]:
        parts = [0] * (len(named) + 1)
        for (verdict, reason), count in counts.items():
            if verdict is Verdict.REJECT:
                parts[named.index(str(reason)) if str(reason) in named else -1] += count
        return parts

    return split
