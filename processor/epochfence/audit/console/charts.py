"""Stacked bar charts of call outcomes over time, for the console's dashboard.

They show when an incident began and whether it is over. The input, `buckets`, maps the start of each time bucket to its
call counts by state. DONE means succeeded, and NEEDS_A_PERSON means escalated to an operator.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from itertools import count
from typing import NamedTuple

from epochfence.audit.render.report_charts import Chart, build_outcome_chart
from epochfence.audit.report import BUCKET_WIDTHS_MS
from epochfence.stories import State

_MAX_BARS = 150
_MAX_TICKS = 6
_TICK_MARGIN_PERCENT = 7
_MIN_WIDTH_MS = 1_000
_DAY_MS = 86_400_000
_MARGIN_BARS = 5
_NOT_DONE = [state for state in reversed(State) if state is not State.DONE]
"""Reversed, so that escalated calls are at the bottom of each bar."""


class Tick(NamedTuple):
    """A label on the time axis, at `percent` of its width."""

    percent: float
    text: str


class TimeChart(NamedTuple):
    """A chart in which each bar counts the calls that started within a period of `bar_ms`."""

    chart: Chart
    bar_ms: int
    ticks: list[Tick]


def choose_interval_ms(span_ms: int, max_intervals: int, min_ms: int = _MIN_WIDTH_MS) -> int:
    """Return the shortest round interval that divides the span into fewer than `max_intervals` parts."""
    candidates = (width for width in BUCKET_WIDTHS_MS if width >= min_ms and span_ms < width * max_intervals)
    return next(candidates, BUCKET_WIDTHS_MS[-1])


def build_time_charts(
    buckets: Mapping[int, Counter[State]], bucket_ms: int, since_ms: int, now_ms: int
) -> list[TimeChart]:
    """Return a chart of all calls, and one without the successful calls, which would dwarf the rest.

    If any calls are escalated, the second chart zooms in on the period in which they started.
    """
    if not buckets:
        return []
    first_ms, last_ms = max(min(buckets), since_ms), max(*buckets, now_ms)
    full_range = zoom_range = first_ms, last_ms
    escalated = [start_ms for start_ms, counts in buckets.items() if counts[State.NEEDS_A_PERSON]]
    if escalated:
        margin_ms = max((max(escalated) - min(escalated)) // 2, _MARGIN_BARS * bucket_ms)
        zoom_range = max(min(escalated) - margin_ms, first_ms), min(max(escalated) + margin_ms, last_ms)
    title = "Without the done calls" if zoom_range == full_range else "Around the escalations, without the done calls"
    charts = (
        _build_time_chart("Calls by outcome", [*_NOT_DONE, State.DONE], buckets, bucket_ms, *full_range),
        _build_time_chart(title, _NOT_DONE, buckets, bucket_ms, *zoom_range),
    )
    return [chart for chart in charts if chart is not None]


def _build_time_chart(
    title: str,
    states: Sequence[State],
    buckets: Mapping[int, Counter[State]],
    bucket_ms: int,
    first_ms: int,
    last_ms: int,
) -> TimeChart | None:
    bar_ms = choose_interval_ms(last_ms - first_ms, _MAX_BARS, bucket_ms)
    bars: dict[int, Counter[State]] = defaultdict(Counter)
    for start_ms, counts in buckets.items():
        bars[start_ms - start_ms % bar_ms].update(counts)
    starts_ms = range(first_ms - first_ms % bar_ms, last_ms + 1, bar_ms)
    chart = build_outcome_chart(title, states, bars, starts_ms)
    return None if chart is None else TimeChart(chart, bar_ms, _build_ticks(starts_ms[0], len(starts_ms) * bar_ms))


def _build_ticks(first_ms: int, span_ms: int) -> list[Tick]:
    """Return labels at round UTC times, omitting those that would be clipped at the edges."""
    base_step_ms = choose_interval_ms(span_ms, 4 * _MAX_TICKS)
    steps_ms = (step for step in count(base_step_ms, base_step_ms) if _DAY_MS % step == 0 or step % _DAY_MS == 0)
    step_ms = next(step for step in steps_ms if span_ms <= step * _MAX_TICKS)
    ticks = []
    for tick_ms in range(first_ms - first_ms % step_ms, first_ms + span_ms, step_ms):
        percent = round(100 * (tick_ms - first_ms) / span_ms, 2)
        if _TICK_MARGIN_PERCENT <= percent <= 100 - _TICK_MARGIN_PERCENT:
            ticks.append(Tick(percent, _format_tick(tick_ms, step_ms)))
    return ticks


def _format_tick(tick_ms: int, step_ms: int) -> str:
    tick_time = datetime.fromtimestamp(tick_ms / 1000, UTC)
    if tick_ms % _DAY_MS == 0:
        return f"{tick_time:%b} {tick_time.day}"
    return f"{tick_time:%H:%M:%S}" if step_ms % 60_000 else f"{tick_time:%H:%M}"
