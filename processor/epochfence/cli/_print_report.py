"""Terminal rendering for `epochfence audit report`. The content comes from `audit/render/report_sections.py`."""

import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import ceil
from textwrap import wrap

from rich import box
from rich.table import Table
from rich.text import Text

from epochfence.audit.outcome_counts import Group
from epochfence.audit.render.report_sections import ReportSections, build_report_sections
from epochfence.audit.render.sections import CallList, CellKind, Column, CountTable, Metric
from epochfence.audit.report import Buckets, Report
from epochfence.audit.time_ranges import format_duration
from epochfence.cli._line_printer import (
    MAX_LINE_WIDTH,
    Cell,
    fix_plurals,
    format_utc_time,
    get_output_width,
    no_wrap,
    truncate,
)
from epochfence.cli._print_columns import CallRow, render_columns
from epochfence.cli._styles import STATE_STYLES
from epochfence.protocol.vocabulary import Verdict
from epochfence.stories import State
from epochfence.stories.commands import format_command
from epochfence.text.formatting import printable

_MAX_CALLS = 10
_MAX_TOOL_WARNINGS = 3
_MAX_ROWS = 20
_TOOL_WIDTH = 16
_SPARKLINE_LABELS_WIDTH = 30
_SPARKLINE_BARS = " ▁▂▃▄▅▆▇█"
_CALL_COLUMNS = (Column("call", CellKind.TEXT), Column("tool", CellKind.TEXT), Column("p"))  # p: partition

ReportPart = Table | Text | str


def render_report(
    report: Report, source_options: str = "", live_options: str = "", *, list_calls: bool = False
) -> Iterator[ReportPart]:
    """Yield the report's tables and lines in print order, with untrusted text escaped.

    Suggested `audit` commands get `source_options`, which may select an export. Suggested `resolve` commands get
    `live_options`. `list_calls` adds the tables of individual calls.
    """
    sections = build_report_sections(report, _MAX_CALLS, live_options)
    yield from _render_unresolved_effects(sections)
    yield from wrap(printable(f"{report.log_name}: {fix_plurals(sections.range)}"), get_output_width())
    if not report.decisions:
        return
    yield from ("", _build_outcome_table(report.outcomes), "")
    yield from _render_cause_groups(report.groups, source_options)
    for warning in sections.tool_warnings[:_MAX_TOOL_WARNINGS]:  # tools that succeeded after their final undo
        yield from (*wrap(warning, get_output_width()), "")
    yield "In the protocol's words. A call may be in several of these counts:"
    yield from (_build_statistics_table(sections.metrics), "")
    yield from _render_histogram(report.over_time)
    for counts in sections.counts:
        yield from ("", _build_count_table(counts))
    if not list_calls:
        return
    for call_list in sections.lists:
        yield from _render_call_list(call_list)
    if listed_calls := list(report.named(_MAX_CALLS)):
        yield from ("", "timelines of the calls named here:")
    for call in listed_calls:
        yield no_wrap(f"  {format_command('audit timeline', call.call_id, source_options)}")


def _render_unresolved_effects(sections: ReportSections) -> Iterator[ReportPart]:
    if not sections.headline:
        return
    yield from wrap(sections.headline, get_output_width())
    for advice in sections.advice:
        yield from wrap(f"{advice.when}:", get_output_width())
        yield no_wrap(f"  {advice.command}")
    yield from wrap(sections.manual_undo_advice, get_output_width())
    yield ""


def _build_outcome_table(counts_by_tool: Mapping[str, Counter[State]]) -> Table:
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, collapse_padding=True)
    table.add_column("TOOL", overflow="fold")
    for name in ("calls", *State):
        table.add_column(name.upper(), justify="right")
    tools = list(counts_by_tool.items())
    rows = tools[:_MAX_ROWS]
    if len(tools) > _MAX_ROWS:
        rows.append(("(other tools)", sum((counts for _, counts in tools[_MAX_ROWS:]), Counter[State]())))
    if len(tools) > 1:
        rows.append(("(all)", sum(counts_by_tool.values(), Counter[State]())))
    for tool, counts in rows:
        cells = (Text(f"{counts[state]:,}", STATE_STYLES[state] if counts[state] else "dim") for state in State)
        table.add_row(truncate(tool, MAX_LINE_WIDTH) or "(unknown)", f"{counts.total():,}", *cells)
    return table


def _render_cause_groups(groups: Sequence[Group], source_options: str) -> Iterator[ReportPart]:
    for group in groups[:_MAX_ROWS]:
        tool = truncate(group.tool, MAX_LINE_WIDTH) or "an unknown tool"
        description = f"{group.state}, {group.calls:,} of {tool}: {printable(group.reason)}"
        for line in map(Text, wrap(description, get_output_width(), subsequent_indent="    ")):
            line.highlight_regex(f"^{group.state}", STATE_STYLES[group.state])
            yield line
        if group.state.is_open:  # a program or an operator still has to act
            yield no_wrap(f"  {format_command('audit timeline', group.example, source_options)}")
    if len(groups) > _MAX_ROWS:
        yield f"and {len(groups) - _MAX_ROWS:,} smaller groups (--json has all)"
    if groups:
        yield from ("`epochfence audit find --tool TOOL --outcome WORD` lists such calls.", "")


def _build_statistics_table(figures: Iterable[Metric]) -> Table:
    table = _create_table(Column("", CellKind.TEXT), Column("count"), Column("", CellKind.TEXT))
    for figure in figures:
        table.add_row(figure.name, Text(f"{figure.number:,}", "bold red" if figure.is_alert else ""), figure.meaning)
    return table


def _render_histogram(histogram: Buckets) -> Iterator[str]:
    buckets = list(histogram)
    # Merge `step` adjacent buckets into each column, so that the sparkline fits.
    step = ceil(len(buckets) / max(1, get_output_width() - _SPARKLINE_LABELS_WIDTH))
    yield f"from {format_utc_time(buckets[0].start_ms)}, {format_duration(step * histogram.width_ms)} for each column:"
    for name, verdicts in (("decisions", set(Verdict)), ("fences", {Verdict.FENCE}), ("rejections", {Verdict.REJECT})):
        counts = [sum(n for (verdict, _), n in bucket.counts.items() if verdict in verdicts) for bucket in buckets]
        columns = [sum(counts[start : start + step]) for start in range(0, len(counts), step)]
        yield f"  {name:<10} {_format_sparkline(columns)}  at most {max(columns):,}"


def _format_sparkline(counts: Sequence[int]) -> str:
    highest = max(*counts, 1)
    max_level = len(_SPARKLINE_BARS) - 1
    # Round up, so that any non-zero count is visible.
    return "".join(_SPARKLINE_BARS[ceil(count * max_level / highest)] for count in counts)


def _build_count_table(counts: CountTable) -> Table:
    table = _create_table(Column(counts.name, CellKind.TEXT), Column("count"))
    for label, count in counts.rows:
        table.add_row(label, f"{count:,}")
    return table


def _render_call_list(call_list: CallList) -> Iterator[ReportPart]:
    if not call_list.rows:
        return
    yield ""
    is_partial = call_list.total > len(call_list.rows)
    extent = f", {len(call_list.rows)} of {call_list.total:,} (--json has all)" if is_partial else ""
    yield f"{call_list.title}{extent}:"
    columns = [column for column in call_list.columns if not column.is_wide]
    rows = [
        (call, [cell for cell, column in zip(cells, call_list.columns, strict=True) if not column.is_wide])
        for call, cells in call_list.rows
    ]
    if sys.stdout.isatty():
        headers = ["CALL", "TOOL", *(column.name.upper() for column in columns)]
        texts = ([printable(call.call_id), printable(call.tool or ""), *cells] for call, cells in rows)
        yield from render_columns(headers, (), (CallRow(list(map(Cell, row))) for row in texts))
        return
    table = _create_table(*_CALL_COLUMNS, *columns)
    for call, cells in rows:
        table.add_row(printable(call.call_id), truncate(call.tool or "", _TOOL_WIDTH), str(call.partition), *cells)
    yield table


def _create_table(*columns: Column) -> Table:
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False)
    for column in columns:
        is_number = column.kind is CellKind.NUMBER
        table.add_column(column.name.upper(), justify="right" if is_number else "left", overflow="fold")
    return table
