"""Prints lines with columns, and JSON Lines. Colours are used only on a terminal.

A rich Table needs all rows at once. These lines are printed one by one, also while a subcommand follows the log. On a
narrow terminal, a row takes several lines.
"""

import io
import re
import sys
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from shutil import get_terminal_size
from typing import NamedTuple

from rich.cells import cell_len, set_cell_size
from rich.console import Console
from rich.table import Table
from rich.text import Text

from epochfence.cli._streams import print_json
from epochfence.protocol.vocabulary import Status
from epochfence.stories import State
from epochfence.text.printable import printable

LINE_CELLS = 100
_UUID_CELLS = 36
"""The width of the column of ids if there is room. It fits the ids of `call_ids.mint`."""
_MOST_ID_CELLS = 80
_TABLE_MIN_CELLS = 72
"""On a narrower terminal, a table's columns would have only a few letters."""
_INDENT = "    "
STATUS_STYLES = {
    Status.INFLIGHT: "cyan",
    Status.COMPENSATING: "yellow",
    Status.COMMITTED: "green",
    Status.CANCELLED: "dim",
    Status.ESCALATED: "bold red",
}
UNSETTLED_STYLE = "bold red"
STATE_STYLES = {
    State.RUNNING: "cyan",
    State.DONE: "green",
    State.FAILED: "dim",
    State.BEING_UNDONE: "yellow",
    State.UNDONE: "blue",
    State.KEPT: "magenta",
    State.NEEDS_A_PERSON: "bold red",
}
STATE_CELLS = max(map(len, State))


class Cell(NamedTuple):
    """One column of a line. `text` must be printable. `width` 0 means the width of the text.

    `yields` marks the id that users copy. At most one cell of a line has it. The id is never cropped.
    """

    text: str
    width: int = 0
    style: str = ""
    right: bool = False
    yields: bool = False


class Lines:
    """Prints to standard output, line by line."""

    def __init__(self) -> None:
        # No markup, because [red] in an id is a part of the id.
        self._console = Console(markup=False, highlight=False, emoji=False, soft_wrap=True)
        self._id_cells = _UUID_CELLS

    def make_room_for(self, call_ids: Iterable[str]) -> None:
        """Widen the column of ids for ids like these. Call it before the header."""
        self._id_cells = max([_UUID_CELLS, *(cells for cells in map(cell_len, call_ids) if cells <= _MOST_ID_CELLS)])

    def row(self, cells: Iterable[Cell]) -> None:
        """Print a row with a space between its columns. On a narrow terminal it takes several lines."""
        room = None
        if self._console.is_terminal:
            room = self._console.width
        cells = list(cells)
        line = laid_out(cells, room, self._id_cells)
        # The widths decide, not the texts, so that all rows with ids of one length look alike.
        if room is None or max(line.cell_len, sum(cell.width + 1 for cell in cells) - 1) <= room:
            self.text(line)
            return
        for line in stacked(cells, room):
            self.text(line)

    def text(self, text: Text | str) -> None:
        """Print a line. On a narrow terminal it breaks between words, unless it is `to_copy`."""
        if not self._console.is_terminal:
            sys.stdout.write(f"{text}\n")
            return
        line = Text(text) if isinstance(text, str) else text
        if line.no_wrap:
            self._console.print(line)
            return
        for part in broken(line, self._console.width):
            self._console.print(part)

    def table(self, table: Table) -> None:
        """Print a whole table, at most 100 cells wide. On a narrow terminal, each row takes several lines."""
        wanted = self._console.measure(table, options=self._console.options.update(width=LINE_CELLS)).maximum
        if self._console.is_terminal and self._console.width < min(wanted, _TABLE_MIN_CELLS):
            for cells in zip(*(column.cells for column in table.columns), strict=True):
                named = zip((str(column.header) for column in table.columns), cells, strict=True)
                self.row(Cell(f"{name} {cell}".strip(), yields=name == "CALL") for name, cell in named)
            return
        if self._console.is_terminal:
            self._console.print(table, width=min(LINE_CELLS, self._console.width), soft_wrap=False)
            return
        plain = Console(file=io.StringIO(), width=LINE_CELLS, color_system=None, markup=False, emoji=False)
        with plain.capture() as captured:
            plain.print(table)
        sys.stdout.writelines(f"{line.rstrip()}\n" for line in captured.get().splitlines())

    def json(self, line: bytes) -> None:
        """Print a line of JSON, which ends with a line feed."""
        print_json(line)

    def flush(self) -> None:
        """Write buffered output."""
        sys.stdout.flush()


def laid_out(cells: Iterable[Cell], room: int | None, id_cells: int = _UUID_CELLS) -> Text:
    """A line with columns. `room`: the terminal's width in cells. None if the output is not a terminal."""
    cells = list(cells)
    has_room = room is None or room >= sum(cell.width + 1 for cell in cells) + id_cells
    shown = [cell._replace(width=max(cell.width, id_cells)) if cell.yields and has_room else cell for cell in cells]
    text = Text(" ").join(Text(_filled(cell), cell.style) for cell in shown)
    text.rstrip()
    return text


def stacked(cells: Iterable[Cell], room: int) -> Iterator[Text]:
    """A row in several lines: first up to the id, then as many columns in a line as fit."""
    cells = list(cells)
    lines = [Text()]
    # The columns up to the id contain no blanks, so one blank separates them.
    between = " " if any(cell.yields for cell in cells) else "  "
    for cell in cells:
        if not cell.text.strip():
            continue
        word = Text(cell.text.strip(), cell.style)
        if lines[-1].plain.strip():
            if lines[-1].cell_len + len(between) + word.cell_len > room:
                lines.append(Text(_INDENT))
            else:
                lines[-1].append(between)
        lines[-1].append(word)
        if cell.yields:
            lines.append(Text(_INDENT))
            between = "  "
    return (line for line in lines if line.plain.strip())


def broken(line: Text, width: int) -> Iterable[Text]:
    """Break a line between words. The new lines have the same indentation. A word that is too long stays whole."""
    indent = len(line.plain) - len(line.plain.lstrip(" "))
    begins = indent
    ends = []
    for word in re.finditer(r"\S+", line.plain):
        if word.start() > begins and indent + cell_len(line.plain[begins : word.end()]) > width:
            begins = word.start()
            ends.append(begins)
    first, *others = line.divide(ends)
    for part in (first, *others):
        part.rstrip()
    return (first, *(Text(" " * indent).append(other) for other in others))


def to_copy(line: str) -> Text:
    """A line that users copy, such as a command. It is never broken."""
    return Text(line, no_wrap=True)


def room() -> int:
    """The width for text in cells: 100, or less on a narrow terminal."""
    if sys.stdout.isatty():
        return min(LINE_CELLS, get_terminal_size((LINE_CELLS, 0)).columns)
    return LINE_CELLS


def cropped(text: str, width: int) -> str:
    """A sender's text, printable and cropped to a width. `…` marks an omission."""
    shown = printable(text)
    if cell_len(shown) <= width:
        return shown
    return set_cell_size(shown, width - 1) + "…"


def size(body: bytes | None) -> str:
    """The size of a body. Its content is only printed in JSON."""
    if body is None:
        return "none"
    if len(body) < 10_000:
        return f"{len(body)} B"
    return f"{len(body) / 1000:,.0f} kB"


def moment(timestamp_ms: int) -> str:
    """Milliseconds since 1970 as a date and time in UTC."""
    try:
        when = datetime.fromtimestamp(timestamp_ms / 1000, UTC)
    except (ValueError, OverflowError, OSError):  # a sender's clock may have any value
        return f"{timestamp_ms} ms"
    return when.isoformat(sep=" ", timespec="milliseconds").replace("+00:00", " UTC")


def _filled(cell: Cell) -> str:
    missing = cell.width - cell_len(cell.text)
    if missing <= 0:
        return cell.text
    if cell.right:
        return " " * missing + cell.text
    return cell.text + " " * missing
