"""Text that people type and save: decoded, in lines, each when it is there, and never without end."""

import contextlib
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from epochfence.errors import UsageError
from epochfence.text.input import (
    BLANK_LINES_MAX,
    FILE_MAX_BYTES,
    LINE_MAX_BYTES,
    LineInput,
    TextError,
    iter_lines,
    read_file,
)


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    ends = os.pipe()
    yield ends
    for end in ends:
        with contextlib.suppress(OSError):  # the test closed it
            os.close(end)


def test_a_file_gives_its_lines_and_the_last_one_without_a_line_feed(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    path.write_bytes(b"a\n\n\xff\r\nlast")
    with path.open("rb") as file:
        assert list(LineInput(file.fileno(), lambda: True)) == [b"a", b"", b"\xff", b"last"]


def test_an_empty_file_gives_no_line(tmp_path: Path) -> None:
    path = tmp_path / "empty"
    path.touch()
    with path.open("rb") as file:
        assert list(LineInput(file.fileno())) == []


def test_a_line_that_comes_in_pieces_is_one_line(pipe: tuple[int, int]) -> None:
    reader, writer = pipe
    pieces = [b'{"ty', b'pe"', b':1}\n{"x', b'"']
    busy = iter([*(lambda piece=piece: os.write(writer, piece) for piece in pieces), lambda: os.close(writer)])

    def other_work() -> bool:
        next(busy)()
        return True

    assert [line for line in LineInput(reader, other_work) if line is not None] == [b'{"type":1}', b'{"x"']


def test_quiet_input_lets_other_work_be_done_and_then_waits(pipe: tuple[int, int]) -> None:
    reader, writer = pipe
    left = [True, True, False]
    lines = iter(LineInput(reader, lambda: left.pop(0) if left else False))
    assert [next(lines), next(lines)] == [None, None]
    # Now nothing else is to be done: it must wait here, and give the line once there is one.
    timer = threading.Timer(0.05, os.write, (writer, b"typed\n"))
    timer.start()
    assert next(lines) == b"typed"
    timer.join()


def test_a_line_without_an_end_is_refused_before_it_fills_the_memory(tmp_path: Path) -> None:
    path = tmp_path / "endless"
    with path.open("wb") as file:
        file.write(b"first\n")
        file.truncate(10 * LINE_MAX_BYTES)
    with path.open("rb") as file:
        lines = iter(LineInput(file.fileno()))
        assert next(lines) == b"first"
        with pytest.raises(TextError, match="longer than 16 MiB"):
            next(lines)
        assert file.seek(0, os.SEEK_CUR) < 2 * LINE_MAX_BYTES


TEXT = 'é\n\n{"a": "\U0001f512"}\nlast'
LINES = [line.encode() for line in TEXT.split("\n")]
SAVED = {
    "as it is": TEXT.encode(),
    "with a byte order mark": "\ufeff".encode() + TEXT.encode(),
    "by Windows": TEXT.replace("\n", "\r\n").encode(),
    "by Windows, twice": TEXT.replace("\n", "\r\r\n").encode(),
    "by an old Mac": TEXT.replace("\n", "\r").encode(),
    "with blank lines at the end": TEXT.encode() + b"\n \r\n\t\n\n",
    "by PowerShell": TEXT.replace("\n", "\r\n").encode("utf-16"),
    "in UTF-16 with its high bytes first": b"\xfe\xff" + TEXT.encode("utf-16-be"),
}


@pytest.mark.parametrize("saved", SAVED.values(), ids=SAVED.keys())
@pytest.mark.parametrize("length", [1, 2, 3, 1000])
def test_a_text_has_the_same_lines_however_it_was_saved_and_arrives(saved: bytes, length: int) -> None:
    pieces = [saved[start : start + length] for start in range(0, len(saved), length)]
    found = [line for line in iter_lines(pieces) if line is not None]
    assert found == LINES


@pytest.mark.parametrize("text", [b"", b"\n", b"\r\n \n", b"\xef\xbb\xbf", b"\xff\xfe", "\n".encode("utf-16")])
def test_a_text_with_nothing_in_it_has_no_line(text: bytes) -> None:
    assert list(iter_lines([text])) == []


def test_invalid_utf_16_spoils_only_one_line() -> None:
    first, second, third = iter_lines(["a\n".encode("utf-16") + b"\x00\xd8" + "\nb".encode("utf-16-le"), b"\0"])
    assert (first, third) == (b"a", b"b\xff")
    with pytest.raises(UnicodeDecodeError):
        str(second, "utf-8")


def test_a_lone_surrogate_whose_bytes_are_valid_utf_8_is_not_misread() -> None:
    assert list(iter_lines([b"\xfe\xff\xd8\x80" + "a\nb".encode("utf-16-be")])) == [b"\xffa", b"b"]


def test_blank_lines_without_an_end_are_refused() -> None:
    with pytest.raises(TextError, match="blank"):
        next(iter_lines([b"\n" * (BLANK_LINES_MAX + 1)]))


def test_a_pipe_that_does_not_block_is_waited_for(pipe: tuple[int, int]) -> None:
    reader, writer = pipe
    os.set_blocking(reader, False)
    timer = threading.Timer(0.05, os.write, (writer, b"typed\n"))
    timer.start()
    assert next(iter(LineInput(reader))) == b"typed"
    timer.join()


def test_an_unreadable_file_is_a_usage_error(tmp_path: Path) -> None:
    directory = os.open(tmp_path, os.O_RDONLY)
    try:
        with pytest.raises(UsageError, match="cannot read the input: Is a directory"):
            list(LineInput(directory))
    finally:
        os.close(directory)


def test_a_file_that_a_person_wrote(tmp_path: Path) -> None:
    path = tmp_path / "settings"
    for line_end in ("\n", "\r\n", "\r"):
        for encoding in ("utf-8", "utf-8-sig", "utf-16"):
            path.write_bytes(f"# é\U0001f512{line_end}{line_end}a = 1".encode(encoding))
            assert read_file(path) == "# é\U0001f512\n\na = 1"


@pytest.mark.parametrize(
    ("content", "why"),
    [
        ("a\né".encode("cp1252"), "line 2 is not in UTF-8"),
        ("a".encode("utf-16") + b"\0", "line 1 is not in UTF-16"),
        ("a".encode("utf-16-le"), "UTF-16 without a byte order mark"),
        (b"x" * (FILE_MAX_BYTES + 1), "longer than 16 MiB"),
    ],
    ids=range(4),
)
def test_a_file_that_cannot_be_read_is_named_with_the_cause(tmp_path: Path, content: bytes, why: str) -> None:
    path = tmp_path / "settings"
    path.write_bytes(content)
    with pytest.raises(UsageError) as raised:
        read_file(path)
    assert str(path) in str(raised.value)
    assert why in str(raised.value)
