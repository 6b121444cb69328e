"""Aligned tables of calls that fit a terminal. Piped output has fixed columns instead, which scripts parse.

The first two columns are the call id and the tool. Optional columns are dropped from the right until the table fits.
Users copy ids, so an id that is too long for its column is not truncated, but gets a line of its own.
"""

from collections.abc import Iterable, Iterator, Sequence
from shutil import get_terminal_size
from typing import NamedTuple

from rich.cells import cell_len
from rich.text import Text

from epochfence.cli._line_printer import Cell, format_row, format_stacked_row, truncate

BATCH_SIZE = 1_000
_GAP = 2
_UUID_WIDTH = 36
_MIN_NAME_WIDTH = 12


class CallRow(NamedTuple):
    """Escaped cells, and lines to print below them."""

    cells: Sequence[Cell]
    notes: Sequence[Text] = ()


def render_columns(
    required: Sequence[str], optional: Sequence[str], rows: Iterable[CallRow], batch_size: int = BATCH_SIZE
) -> Iterator[Text]:
    """Yield a table with these headers. Rows are measured in batches, and the header repeats if the layout changes."""
    header = [Cell(name, style="bold") for name in (*required, *optional)]
    seen_widths = [{len(cell.text)} for cell in header]
    widths: list[int] = []
    for batch in _iter_batches(rows, batch_size):
        terminal_width = get_terminal_size().columns
        for row in batch:
            for column_widths, cell in zip(seen_widths, row.cells, strict=True):
                column_widths.add(max(cell.width, cell_len(cell.text)))
        if (new_widths := _fit_widths(seen_widths, len(required), terminal_width)) != widths:
            widths = new_widths
            yield from _render_cells(header, widths, terminal_width)
        for row in batch:
            yield from _render_cells(row.cells, widths, terminal_width)
            yield from (Text("  ").append(note) for note in row.notes if note)


def _iter_batches(rows: Iterable[CallRow], size: int) -> Iterator[list[CallRow]]:
    batch: list[CallRow] = []
    try:
        for row in rows:
            batch.append(row)
            if len(batch) == size:
                yield batch
                batch = []
    except Exception:
        if batch:  # show the rows that precede a corrupt record
            yield batch
        raise
    if batch:
        yield batch


def _fit_widths(seen_widths: Sequence[set[int]], required_count: int, terminal_width: int) -> list[int]:
    """Return the widths of the columns that fit. Only the id (0) and the tool (1) can shrink."""
    widths = [max(column_widths) for column_widths in seen_widths]
    id_and_tool_width = terminal_width - _GAP - sum(width + _GAP for width in widths[2:required_count])
    widths[1] = min(widths[1], max(_MIN_NAME_WIDTH, id_and_tool_width - min(widths[0], _MIN_NAME_WIDTH)))
    max_id_width = id_and_tool_width - widths[1]
    first_optional_width = widths[required_count] + _GAP if len(widths) > required_count else 0
    if first_optional_width + _UUID_WIDTH <= max_id_width:
        # Unusually long ids must not displace the first optional column.
        max_id_width -= first_optional_width
    widths[0] = max((width for width in seen_widths[0] if width <= max_id_width), default=widths[0])
    while len(widths) > required_count and _total_width(widths) > terminal_width:
        widths.pop()
    return widths


def _total_width(widths: Sequence[int]) -> int:
    return sum(widths) + _GAP * (len(widths) - 1)


def _render_cells(cells: Sequence[Cell], widths: Sequence[int], terminal_width: int) -> Iterator[Text]:
    call, tool, *others = cells[: len(widths)]
    if _total_width(widths) > terminal_width:
        yield from format_stacked_row([call._replace(is_id=True), tool, *others], terminal_width)
        return
    if cell_len(call.text) > widths[0]:
        yield Text(call.text, call.style, no_wrap=True)
        call = Cell("")
    cells = [call, tool._replace(text=truncate(tool.text, widths[1])), *others]
    # `format_row` adds one space of the gap.
    yield format_row((cell._replace(width=width + _GAP - 1) for cell, width in zip(cells, widths, strict=True)), None)
