"""Computes stacked bar charts over time for the report and the console. The template parts.html draws them as SVG.

Each bar is a time bucket, one unit wide, with a segment per series (a verdict, rejection reason or call state). Empty
charts are omitted.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from epochfence.audit.report import Bucket, DecisionCounts, Report
from epochfence.audit.time_ranges import format_timestamp
from epochfence.protocol.vocabulary import Verdict
from epochfence.stories import State

VERDICTS = (Verdict.OPEN, Verdict.COMMIT, Verdict.SETTLE, Verdict.FENCE, Verdict.ESCALATE, Verdict.REJECT)
_MAX_REASON_SERIES = 6
"""The most frequent rejection reasons get their own colour. The rest are combined."""
_HEIGHT = 100
_MAX_BARS = 300
"""A report drops older buckets, so that one very old call does not stretch the chart."""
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
    position: int
    start_ms: int
    tooltip: str
    boxes: list[_Rectangle]


class Chart(NamedTuple):
    title: str
    max_total: int
    legend: list[_LegendEntry]
    bars: list[_Bar]
    width: int
    height: int
    axis_labels_ms: list[int]


def build_decision_charts(report: Report, buckets: Sequence[Bucket]) -> list[Chart]:
    rejections = [str(reason) for (verdict, reason), _ in report.decided.most_common() if verdict is Verdict.REJECT]
    top_reasons = rejections[:_MAX_REASON_SERIES]
    by_verdict = {bucket.start_ms: count_by_verdict(bucket.counts) for bucket in buckets}
    by_reason = {bucket.start_ms: _count_by_reason(top_reasons, bucket.counts) for bucket in buckets}
    charts = (
        build_chart("Decisions by verdict", list(map(str, VERDICTS)), by_verdict),
        build_chart("Rejections by reason", [*top_reasons, "others"], by_reason),
    )
    return [chart for chart in charts if chart is not None]


def build_outcome_charts(buckets: Mapping[int, Counter[State]], width_ms: int) -> list[Chart]:
    """Chart calls by state. A second chart omits successful calls, which would dwarf the others."""
    if not buckets:
        return []
    last_ms = max(buckets)
    starts_ms = range(max(min(buckets), last_ms - _MAX_BARS * width_ms), last_ms + 1, width_ms)
    others = [state for state in State if state is not State.DONE]
    charts = (
        _build_outcome_chart("Calls by outcome", [State.DONE, *others], buckets, starts_ms),
        _build_outcome_chart("Without the done calls", others, buckets, starts_ms),
    )
    return [chart for chart in charts if chart is not None]


def _build_outcome_chart(
    title: str, states: Sequence[State], buckets: Mapping[int, Counter[State]], starts_ms: Sequence[int]
) -> Chart | None:
    counts = {start_ms: [buckets.get(start_ms, Counter())[state] for state in states] for start_ms in starts_ms}
    styles = [f"of-state {state.replace(' ', '-')}" for state in states]
    return build_chart(title, list(map(str, states)), counts, styles)


def build_chart(
    title: str, names: Sequence[str], counts_by_start: Mapping[int, Sequence[int]], styles: Sequence[str] = ()
) -> Chart | None:
    """`counts_by_start` maps each bar's start time to its counts, in the order of `names` and `styles`."""
    max_total = max(map(sum, counts_by_start.values()), default=0)
    if not max_total:
        return None
    styles = styles or [f"part-{index}" for index in range(len(names))]
    totals = map(sum, zip(*counts_by_start.values(), strict=True))
    legend = [entry for entry in map(_LegendEntry._make, zip(styles, names, totals, strict=True)) if entry.total]
    bars = []
    for index, (start_ms, counts) in enumerate(counts_by_start.items()):
        if any(counts):
            parts = (f"{name} {count:,}" for name, count in zip(names, counts, strict=True) if count)
            tooltip = f"{format_timestamp(start_ms)}: {', '.join(parts)}"
            bars.append(_Bar(index, start_ms, tooltip, list(_stack_segments(index, counts, styles, max_total))))
    starts_ms = list(counts_by_start)
    axis_labels_ms = [starts_ms[0], starts_ms[-1]] if len(starts_ms) > 1 else starts_ms
    return Chart(title, max_total, legend, bars, len(starts_ms), _HEIGHT, axis_labels_ms)


def _stack_segments(index: int, counts: Sequence[int], styles: Sequence[str], max_total: int) -> Iterator[_Rectangle]:
    top = float(_HEIGHT)
    for style, count in zip(styles, counts, strict=True):
        if count:
            height = max(_HEIGHT * count / max_total, 0.7)  # so that one among thousands is visible
            top = max(top - height, 0)
            yield _Rectangle(style, f"{index + _GAP / 2:g}", f"{top:g}", f"{1 - _GAP:g}", f"{height:g}")


def count_by_verdict(counts: DecisionCounts) -> list[int]:
    return [sum(count for (verdict, _), count in counts.items() if verdict is series) for series in VERDICTS]


def _count_by_reason(top_reasons: Sequence[str], counts: DecisionCounts) -> list[int]:
    """Count the rejections for each of `top_reasons`, followed by the total of all others."""
    totals = [0] * (len(top_reasons) + 1)
    for (verdict, reason), count in counts.items():
        if verdict is Verdict.REJECT:
            totals[top_reasons.index(reason) if reason in top_reasons else -1] += count
    return totals
