"""Read user-written text: events on stdin, trace files and settings.

Accepts UTF-8 and UTF-16 with any line endings, and enforces size limits. In the streaming functions, None means "no
input available yet" and is passed through, so that the consumer can do other work.
"""

import codecs
import os
import select
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, cast

import webencodings

from epochfence.errors import UsageError

CONFIG_VARIABLE = "EPOCHFENCE_CONFIG"
"""The environment variable with the path of the settings file (default: ./epochfence.toml)."""
LINE_MAX_BYTES = 16 << 20
"""Enough for any event that fits its topic, even if every byte is JSON-escaped."""
FILE_MAX_BYTES = 16 << 20
BLANK_LINES_MAX = 100_000  # consecutive ones
NUL_ERROR_MESSAGE = "it has NUL characters, as UTF-16 without a byte order mark has: save it as UTF-8"
_CHUNK_BYTES = 1 << 16
_SQLITE_HEADER = b"SQLite format 3\0"
_MARK_INVALID = "epochfence.mark_invalid"
"""An error handler for decoding. Its mark becomes the byte 0xFF, so only the line with the error is invalid UTF-8."""
codecs.register_error(_MARK_INVALID, lambda error: ("\udcff", cast(UnicodeDecodeError, error).end))


class TextError(ValueError):
    """The input is wrongly encoded or too long."""


def decode_text(data: bytes) -> str:
    """Decode UTF-8 (with or without a BOM) or UTF-16 (with a BOM). Raise TextError for anything else."""
    try:
        decoded_text: str = webencodings.decode(data, "utf-8", errors="strict")[0]
    except UnicodeDecodeError as error:
        line_number = error.object.count(b"\n", 0, error.start) + 1
        raise TextError(f"line {line_number} is not in {error.encoding.upper()}: save it as UTF-8") from None
    if "\0" in decoded_text:
        raise TextError(NUL_ERROR_MESSAGE)
    return decoded_text


def is_database(path: Path) -> bool:
    """Whether this is a SQLite file. Closing a file drops the process's locks on it, so ask before opening a log."""
    try:
        if not path.is_file():  # a named pipe would block
            return False
        with path.open("rb") as file:
            return file.read(len(_SQLITE_HEADER)) == _SQLITE_HEADER
    except OSError:
        return False


def expand_home(path: Path) -> Path:
    """Expand a leading `~`. Raise UsageError if the home directory is unknown."""
    try:
        return path.expanduser()
    except RuntimeError:
        raise UsageError(f"{path}: the home directory is not known: set HOME, or write the whole path") from None


def read_file(path: Path, advice: str = "") -> str:
    """Read a text file, normalizing line endings to LF. On failure, raise UsageError with the path and `advice`."""
    suffix = f". {advice}" if advice else ""
    try:
        with path.open("rb") as file:
            data = file.read(FILE_MAX_BYTES + 1)
        if data.startswith(_SQLITE_HEADER):
            raise TextError("it is a database, not text. To name a log file, use --log file:PATH")
        if len(data) > FILE_MAX_BYTES:
            raise TextError(f"it is longer than {FILE_MAX_BYTES >> 20} MiB")
        return decode_text(data).replace("\r\n", "\n").replace("\r", "\n")
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}{suffix}") from None
    except TextError as error:
        raise UsageError(f"cannot read {path}: {error}{suffix}") from None


def iter_lines(chunks: Iterable[bytes | None]) -> Iterator[bytes | None]:
    """Yield UTF-8 lines without LF, CR or CRLF, dropping trailing blank ones. Raise TextError if one is too long."""
    pending_blank_lines = 0
    for line in _split_lines(_transcode_to_utf_8(chunks)):
        if line is None:
            yield None
        elif line.strip() in (b"", codecs.BOM_UTF8):
            pending_blank_lines += 1
            if pending_blank_lines > BLANK_LINES_MAX:
                raise TextError(f"blank, as are {BLANK_LINES_MAX:,} before it")
        else:
            for _ in range(pending_blank_lines):
                yield b""
            pending_blank_lines = 0
            yield line


def _split_lines(chunks: Iterable[bytes | None]) -> Iterator[bytes | None]:
    buffer = bytearray()
    for chunk in chunks:
        if chunk is None:
            yield None
            continue
        *lines, partial_line = chunk.split(b"\n")
        for line in lines:
            buffer += line
            yield from _split_on_carriage_returns(bytes(buffer))
            buffer.clear()
        buffer += partial_line
        if len(buffer) > LINE_MAX_BYTES:
            raise TextError(f"longer than {LINE_MAX_BYTES >> 20} MiB")
    yield from _split_on_carriage_returns(bytes(buffer))


def _split_on_carriage_returns(line: bytes) -> list[bytes]:
    """Unlike universal newlines, this takes CR CR LF for one line end. A line's number is its event's default id."""
    return line.rstrip(b"\r").split(b"\r")


def _transcode_to_utf_8(chunks: Iterable[bytes | None]) -> Iterator[bytes | None]:
    decoder = webencodings.IncrementalDecoder("utf-8", errors=_MARK_INVALID)
    for chunk in chunks:
        yield None if chunk is None else decoder.decode(chunk).encode("utf-8", "surrogateescape")
    yield decoder.decode(b"", final=True).encode("utf-8", "surrogateescape")


class LineInput:
    """Iterates over the lines of a file, pipe or terminal as they arrive.

    While no input is ready, it yields None if `is_busy()` is true, and otherwise blocks, even on a non-blocking pipe.
    Raises TextError like `iter_lines`, and UsageError if the descriptor cannot be read.
    """

    def __init__(self, descriptor: int, is_busy: Callable[[], bool] = lambda: False) -> None:
        self._descriptor = descriptor
        self._is_busy = is_busy

    def __iter__(self) -> Iterator[bytes | None]:
        return iter_lines(self._read_chunks())

    def _read_chunks(self) -> Iterator[bytes | None]:
        while True:
            while not self._is_readable(0) and self._is_busy():
                yield None
            self._is_readable(None)  # block until there is input
            try:
                chunk = os.read(self._descriptor, _CHUNK_BYTES)
            except BlockingIOError:  # another process has read from the shared pipe
                continue
            except OSError as error:
                raise UsageError(f"cannot read the input: {error.strerror}") from None
            if not chunk:
                return
            yield chunk

    def _is_readable(self, timeout_s: float | None) -> bool:
        return bool(select.select([self._descriptor], [], [], timeout_s)[0])


def iter_chunks(file: BinaryIO) -> Iterator[bytes]:
    while chunk := file.read(_CHUNK_BYTES):
        yield chunk
