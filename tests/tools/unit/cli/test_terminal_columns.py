"""Layout on terminals of various widths."""

import sys
from collections.abc import Iterator

import pytest
from rich.cells import cell_len

from epochfence.cli._line_printer import Cell, LinePrinter
from epochfence.cli._print_columns import CallRow, render_columns
from epochfence.demo.runner import DemoPrinter
from epochfence.errors import LogError

HEADERS = ("CALL", "TOOL", "OUTCOME")


@pytest.mark.parametrize("width", [40, 80, 120])
@pytest.mark.parametrize("batch_size", [1, 100])
def test_only_an_id_may_exceed_the_terminal(monkeypatch: pytest.MonkeyPatch, width: int, batch_size: int) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    tool_by_id = {"7": "book", "語" * 20: "語" * 90, "x" * 200: "book"}
    rows = [CallRow([Cell(call_id), Cell(tool), Cell("done"), Cell("t" * 19)]) for call_id, tool in tool_by_id.items()]
    lines = [line.plain for line in render_columns(HEADERS, ["TIME"], rows, batch_size)]
    assert [line for line in lines if cell_len(line) > width] == ["x" * 200]
    assert set(tool_by_id) <= set(" ".join(lines).split())


def test_rows_before_a_corrupt_record_are_shown() -> None:
    def iter_rows() -> Iterator[CallRow]:
        yield CallRow([Cell("7"), Cell("book"), Cell("done")])
        raise LogError("corrupt")

    lines = render_columns(HEADERS, (), iter_rows())
    assert [next(lines).plain, next(lines).plain] == ["CALL  TOOL  OUTCOME", "7     book  done"]
    with pytest.raises(LogError):
        next(lines)


def test_the_demo_wraps_between_words(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    DemoPrinter(quiet=False).print("compensation " * 8)
    assert [line.split() for line in capsys.readouterr().out.splitlines()] == [["compensation"] * n for n in (6, 2)]


def test_a_dumb_terminal_keeps_its_width(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setenv("COLUMNS", "120")
    monkeypatch.delenv("LINES", raising=False)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    row = CallRow([Cell("7" * 50), Cell("b" * 50), Cell("done")])
    LinePrinter().print_lines(render_columns(HEADERS, (), [row]))
    assert [len(line.split()) for line in capsys.readouterr().out.splitlines()] == [3, 3]
