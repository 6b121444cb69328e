"""Computes the bars of charts. The template parts.html draws them."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from epochfence.audit.report import Bucket, Counts, Report
from epochfence.audit.time_ranges import when
from epochfence.protocol.vocabulary import Verdict
from epochfence.stories import State

VERDICTS = (Verdict.OPEN, Verdict.COMMIT, Verdict.SETTLE, Verdict.FENCE, Verdict.ESCALATE, Verdict.REJECT)
_REASONS = 6
"""This many reasons of rejections have a colour of their own, the most frequent ones."""
_HEIGHT = 100
_MOST_BARS = 300
"""A call that began long before the others is left out of a chart."""
_GAP = 0.15
"""The gap between bars, as a part of a bar's width."""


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
    told: str
    boxes: list[_Rectangle]


class Chart(NamedTuple):
    """A chart with one bar for each bucket. A bar has a part for each name."""

    about: str
    highest: int
    keys: list[_LegendEntry]
    bars: list[_Bar]
    width: int
    height: int
    ends_ms: list[int]


def charts(report: Report, buckets: Sequence[Bucket]) -> Iterator[Chart]:
    """The charts that have something to show."""
    rejections = [str(reason) for (verdict, reason), _ in report.decided.most_common() if verdict is Verdict.REJECT]
    named = rejections[:_REASONS]
    for about, names, split in (
        ("Decisions by verdict", [str(verdict) for verdict in VERDICTS], by_verdict),
        ("Rejections by reason", [*named, "others"], _by_reason(named)),
    ):
        parts = {bucket.start_ms: split(bucket.counts) for bucket in buckets}
        yield from _chart(about, names, [f"part-{number}" for number in range(len(names))], parts)


def outcome_charts(buckets: Mapping[int, Counter[State]], width_ms: int) -> Iterator[Chart]:
    """The calls by state over time. A second chart leaves out the done calls, which would hide the others."""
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
    """The chart of the calls in these states, with a bar for each of `starts_ms`, unless it is empty."""
    parts = {at_ms: [buckets.get(at_ms, Counter())[state] for state in states] for at_ms in starts_ms}
    return _chart(about, list(map(str, states)), [f"of-state {one.replace(' ', '-')}" for one in states], parts)


def _chart(
    about: str, names: Sequence[str], styles: Sequence[str], parts: Mapping[int, Sequence[int]]
) -> Iterator[Chart]:
    """The chart, unless it is empty. `parts`: the first ms of each bar -> a count for each name."""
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
    """The boxes of a bar, from the bottom up."""
    top = float(_HEIGHT)
    for style, count in zip(styles, part, strict=True):
        if count:
            height = max(_HEIGHT * count / highest, 0.7)  # so that one among thousands is visible
            top = max(top - height, 0)
            yield _Rectangle(style, f"{number + _GAP / 2:g}", f"{top:g}", f"{1 - _GAP:g}", f"{height:g}")


def _counts_in_words(names: Sequence[str], part: Sequence[int]) -> str:
    return ", ".join(f"{name} {count:,}" for name, count in zip(names, part, strict=True) if count)


def by_verdict(counts: Counts) -> list[int]:
    """The number of decisions for each of VERDICTS."""
    return [sum(count for (verdict, _), count in counts.items() if verdict is one) for one in VERDICTS]


def _by_reason(named: Sequence[str]) -> Callable[[Counts], list[int]]:
    def split(counts: Counts) -> list[int]:
        parts = [0] * (len(named) + 1)
        for (verdict, reason), count in counts.items():
            if verdict is Verdict.REJECT:
                parts[named.index(str(reason)) if str(reason) in named else -1] += count
        return parts

    return split
