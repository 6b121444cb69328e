"""Bar charts over time for the console's dashboard. They show when an incident began and whether it is over.

The inputs map the start of each time bucket to its counts. DONE means succeeded, and NEEDS_A_PERSON means escalated.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from itertools import count
from typing import Any, NamedTuple

from epochfence.audit.console.filters import Happening
from epochfence.audit.render.report_charts import Chart, build_chart
from epochfence.audit.report import BUCKET_WIDTHS_MS
from epochfence.stories import State

_MAX_BARS = 80
_MAX_TICKS = 5
_TICK_MARGIN_PERCENT = 9
_MIN_WIDTH_MS = 1_000
_DAY_MS = 86_400_000
_NOT_DONE = [state for state in reversed(State) if state is not State.DONE]
"""Reversed, so that escalated calls are at the bottom of each bar."""
_SERIES_BY_HAPPENING = {
    Happening.UNDO_FAILED: ("Failed undos", "attempts", State.BEING_UNDONE),
    Happening.UNDO_SUCCEEDED: ("Successful undos", "undos", State.UNDONE),
    Happening.ESCALATED: ("Escalations", "escalated", State.NEEDS_A_PERSON),
}
"""A chart's title, the name of its series, and the state whose colour that has."""


class Tick(NamedTuple):
    """A label on the time axis, at `percent` of its width."""

    percent: float
    text: str


class TimeChart(NamedTuple):
    """Each bar covers `bar_ms`. A search with `parameters` and the bar's times finds its calls."""

    chart: Chart
    bar_ms: int
    ticks: list[Tick]
    parameters: dict[str, str]


class _Series(NamedTuple):
    key: State | Happening
    name: str
    colour: State


def choose_interval_ms(span_ms: int, max_intervals: int, min_ms: int = _MIN_WIDTH_MS) -> int:
    """Return the shortest round interval that divides the span into fewer than `max_intervals` parts."""
    candidates = (width for width in BUCKET_WIDTHS_MS if width >= min_ms and span_ms < width * max_intervals)
    return next(candidates, BUCKET_WIDTHS_MS[-1])


def build_time_charts(
    buckets: Mapping[int, Counter[State]],
    happenings: Mapping[int, Counter[Happening]],
    bucket_ms: int,
    since_ms: int,
    until_ms: int,
) -> list[TimeChart]:
    """Chart the calls that began, the undos and the escalations, over one range. Empty charts are left out.

    Done calls would dwarf the rest, hence a second chart without them.
    """
    starts_ms = [*buckets, *happenings]
    if not starts_ms:
        return []
    range_ms = max(min(starts_ms), since_ms), max(*starts_ms, until_ms)
    *not_done, done = (_Series(state, state, state) for state in (*_NOT_DONE, State.DONE))
    began = {"at": str(Happening.BEGAN)}
    charts = [_build_time_chart("Calls by outcome", [*not_done, done], began, buckets, bucket_ms, range_ms)]
    if any(counts[State.DONE] for counts in buckets.values()):
        parameters = began | {"outcome": "not-done"}
        charts.append(_build_time_chart("Without the done calls", not_done, parameters, buckets, bucket_ms, range_ms))
    for happening, (title, name, colour) in _SERIES_BY_HAPPENING.items():
        series = [_Series(happening, name, colour)]
        charts.append(_build_time_chart(title, series, {"at": str(happening)}, happenings, bucket_ms, range_ms))
    return [chart for chart in charts if chart is not None]


def _build_time_chart(
    title: str,
    series: Sequence[_Series],
    parameters: dict[str, str],
    buckets: Mapping[int, Counter[Any]],
    bucket_ms: int,
    range_ms: tuple[int, int],
) -> TimeChart | None:
    first_ms, last_ms = range_ms
    bar_ms = choose_interval_ms(last_ms - first_ms, _MAX_BARS, bucket_ms)
    bars: dict[int, Counter[Any]] = defaultdict(Counter)
    for start_ms, counts in buckets.items():
        bars[start_ms - start_ms % bar_ms].update(counts)
    starts_ms = range(first_ms - first_ms % bar_ms, last_ms + 1, bar_ms)
    counts_by_start = {start_ms: [bars[start_ms][one.key] for one in series] for start_ms in starts_ms}
    styles = [f"of-state {one.colour.replace(' ', '-')}" for one in series]
    chart = build_chart(title, [str(one.name) for one in series], counts_by_start, styles)
    if chart is None:
        return None
    return TimeChart(chart, bar_ms, _build_ticks(starts_ms[0], len(starts_ms) * bar_ms), parameters)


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
