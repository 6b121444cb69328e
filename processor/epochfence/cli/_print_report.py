"""Terminal rendering for `epochfence audit report`.

The content comes from `audit/render/report_sections.py`, which also feeds the HTML report.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from textwrap import wrap

from rich import box
from rich.table import Table
from rich.text import Text

from epochfence.audit.outcome_counts import Group
from epochfence.audit.render.report_sections import ReportSections, build_report_sections
from epochfence.audit.render.sections import CallList, CellKind, Column, CountTable, Figure
from epochfence.audit.report import Buckets, Report
from epochfence.audit.time_ranges import format_duration
from epochfence.cli._lines import LINE_CELLS, STATE_STYLES, cropped, moment, room, to_copy
from epochfence.protocol.vocabulary import Verdict
from epochfence.stories import State
from epochfence.stories.commands import command
from epochfence.text.printable import printable

_CALLS = 10
_TOOLS = 3
_GROUPS = 20
_TOOL_CELLS = 16
_BESIDE_A_SPARKLINE = 30
_STEPS = " ▁▂▃▄▅▆▇█"
_NAME_OF_CALL = (Column("call", CellKind.TEXT), Column("tool", CellKind.TEXT), Column("p"))

Part = Table | Text | str


def report_parts(report: Report, source: str = "", log: str = "", *, calls: bool = False) -> Iterator[Part]:
    """Yield the report's tables and lines in print order, with untrusted text escaped.

    Suggested `audit` commands get `source_options`, which may select an export. Suggested `resolve` commands get
    `live_options`. `list_calls` adds the tables of individual calls.
    """
    sections = build_report_sections(report, _CALLS, log)
    yield from _may_stand(sections)
    yield from wrap(printable(f"{report.log_name}: {sections.range}"), room())
    if not report.decisions:
        return
    yield from ("", _outcomes(report.outcomes), "")
    yield from _groups(report.groups, source)
    for warning in sections.not_final[:_TOOLS]:
        yield from (*wrap(warning, room()), "")
    yield "In the protocol's words. A call may be in several of these counts:"
    yield from (_figures(sections.figures), "")
    yield from _over_time(report.over_time)
    for counts in sections.counts:
        yield from ("", _counts(counts))
    if not calls:
        return
    for listed in sections.lists:
        yield from _calls(listed)
    named = list(report.named(_CALLS))
    if named:
        yield from ("", "timelines of the calls named here:")
    for call in named:
        yield to_copy(f"  {command('audit timeline', call.call_id, source)}")


def _may_stand(sections: ReportSections) -> Iterator[Part]:
    if not sections.may_stand:
        return
    yield from wrap(sections.may_stand, room())
    for advice in sections.advice:
        yield from wrap(f"{advice.when}:", room())
        yield to_copy(f"  {advice.command}")
    yield from wrap(sections.flagged, room())
    yield ""


def _outcomes(by_tool: Mapping[str, Counter[State]]) -> Table:
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False, collapse_padding=True)
    table.add_column("TOOL", overflow="fold")
    for name in ("calls", *State):
        table.add_column(name.upper(), justify="right")
    tools = list(by_tool.items())
    rows = tools[:_GROUPS]
    if len(tools) > _GROUPS:
        rows.append(("(other tools)", sum((counts for _, counts in tools[_GROUPS:]), Counter[State]())))
    if len(tools) > 1:
        rows.append(("(all)", sum(by_tool.values(), Counter[State]())))
    for tool, counts in rows:
        cells = (Text(f"{counts[state]:,}", STATE_STYLES[state] if counts[state] else "dim") for state in State)
        table.add_row(cropped(tool, LINE_CELLS) or "(unknown)", f"{counts.total():,}", *cells)
    return table


def _groups(groups: Sequence[Group], source: str) -> Iterator[Part]:
    for group in groups[:_GROUPS]:
        tool = cropped(group.tool, LINE_CELLS) or "an unknown tool"
        words = f"{group.state}, {group.calls:,} of {tool}: {printable(group.reason)}"
        for line in map(Text, wrap(words, room(), subsequent_indent="    ")):
            line.highlight_regex(f"^{group.state}", STATE_STYLES[group.state])
            yield line
        if group.state.is_open:
            yield to_copy(f"  {command('audit timeline', group.example, source)}")
    if len(groups) > _GROUPS:
        yield f"and {len(groups) - _GROUPS:,} smaller groups (--json has all)"
    if groups:
        yield from ("`epochfence audit find --tool TOOL --outcome WORD` lists such calls.", "")


def _figures(figures: Iterable[Figure]) -> Table:
    table = _table(Column("", CellKind.TEXT), Column("count"), Column("", CellKind.TEXT))
    for figure in figures:
        table.add_row(figure.name, Text(f"{figure.number:,}", "bold red" if figure.is_alarm else ""), figure.meaning)
    return table


def _over_time(over_time: Buckets) -> Iterator[str]:
    buckets = list(over_time)
    # Merge adjacent buckets until the sparkline fits. -(-a // b) is ceiling division.
    together = -(-len(buckets) // max(1, room() - _BESIDE_A_SPARKLINE))
    yield f"from {moment(buckets[0].start_ms)}, {format_duration(together * over_time.width_ms)} for each column:"
    for name, verdicts in (("decisions", set(Verdict)), ("fences", {Verdict.FENCE}), ("rejections", {Verdict.REJECT})):
        counts = [sum(n for (verdict, _), n in bucket.counts.items() if verdict in verdicts) for bucket in buckets]
        columns = [sum(counts[start : start + together]) for start in range(0, len(counts), together)]
        yield f"  {name:<10} {_sparkline(columns)}  at most {max(columns):,}"


def _sparkline(counts: Sequence[int]) -> str:
    highest = max(*counts, 1)
    steps = len(_STEPS) - 1
    # Round up, so that any non-zero count is visible.
    return "".join(_STEPS[-(-count * steps // highest)] for count in counts)


def _counts(counts: CountTable) -> Table:
    table = _table(Column(counts.name, CellKind.TEXT), Column("count"))
    for what, count in counts.rows:
        table.add_row(what, f"{count:,}")
    return table


def _calls(listed: CallList) -> Iterator[Part]:
    if not listed.rows:
        return
    yield ""
    if listed.total > len(listed.rows):
        yield f"{listed.title}, {len(listed.rows)} of {listed.total:,} (--json has all):"
    else:
        yield f"{listed.title}:"
    table = _table(*_NAME_OF_CALL, *(column for column in listed.columns if not column.is_wide))
    for call, cells in listed.rows:
        narrow = (cell for cell, column in zip(cells, listed.columns, strict=True) if not column.is_wide)
        table.add_row(printable(call.call_id), cropped(call.tool or "", _TOOL_CELLS), str(call.partition), *narrow)
    yield table


def _table(*columns: Column) -> Table:
    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False)
    for column in columns:
        is_number = column.kind is CellKind.NUMBER
        table.add_column(column.name.upper(), justify="right" if is_number else "left", overflow="fold")
    return table
