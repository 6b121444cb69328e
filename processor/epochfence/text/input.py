"""Reads text that users type and save: it handles byte order marks and all line ends, and limits the length.

Events on standard input, trace files and settings are all read here. Records from Kafka are not text (see `wire/`).
"""

import codecs
import os
import select
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from epochfence.errors import UsageError

CONFIG_VARIABLE = "EPOCHFENCE_CONFIG"
"""The variable that names the settings file. The default is epochfence.toml in the working directory."""
LINE_MAX_BYTES = 16 << 20
"""The longest line. Any event that fits its topic is shorter, even with each byte written as \\u0000."""
FILE_MAX_BYTES = 16 << 20
"""The longest file that is read at once, such as settings."""
BLANK_LINES_MAX = 100_000
"""The most blank lines at the end of a text."""
NUL_CAUSE = "it has NUL characters, as UTF-16 without a byte order mark has: save it as UTF-8"
_CHUNK_BYTES = 1 << 16
_MARK = codecs.BOM_UTF8
_DOS_END = b"\x1a"
"""`copy a+b c` on Windows adds this to the end of a text."""
_UTF_16_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)


class TextError(ValueError):
    """The reason why a text or a line cannot be read."""


def decoded(text: bytes) -> str:
    """A whole text: UTF-8 with or without a byte order mark, or UTF-16 with one. Raises TextError."""
    encoding = "utf-16" if text.startswith(_UTF_16_MARKS) else "utf-8-sig"
    try:
        found = text.decode(encoding)
    except UnicodeDecodeError as error:
        line = text.count(b"\n", 0, error.start) + 1
        raise TextError(f"line {line} is not in {encoding.removesuffix('-sig').upper()}: save it as UTF-8") from None
    if "\0" in found:
        raise TextError(NUL_CAUSE)
    return found


def at_home(path: Path) -> Path:
    """The path with the home directory in place of a `~` at its beginning, if no shell has replaced it."""
    try:
        return path.expanduser()
    except RuntimeError:
        raise UsageError(f"{path}: the home directory is not known: set HOME, or write the whole path") from None


def read_file(path: Path) -> str:
    """The text of a file that a user writes. Each line ends with a line feed.

    Raises UsageError with the name of the file if it cannot be read.
    """
    try:
        with path.open("rb") as file:
            text = file.read(FILE_MAX_BYTES + 1)
        if len(text) > FILE_MAX_BYTES:
            raise TextError(f"it is longer than {FILE_MAX_BYTES >> 20} MiB")
        return decoded(text).replace("\r\n", "\n").replace("\r", "\n")
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}") from None
    except TextError as error:
        raise UsageError(f"cannot read {path}: {error}") from None


def lines_of(chunks: Iterable[bytes | None]) -> Iterator[bytes | None]:
    """The lines of a text that comes in chunks, in UTF-8 and without line ends.

    Lines end with a line feed, a carriage return, or both. Blank lines at the end are left out, others are kept. A None
    among the chunks is passed on. Raises TextError for a line that is too long.
    """
    blank = 0
    for line in _ended(_in_utf_8(chunks)):
        if line is None:
            yield None
        elif line.strip() in (b"", _MARK, _DOS_END):
            blank += 1
            if blank > BLANK_LINES_MAX:
                raise TextError(f"blank, as are {BLANK_LINES_MAX:,} before it")
        else:
            for _ in range(blank):
                yield b""
            blank = 0
            yield line


def _ended(chunks: Iterable[bytes | None]) -> Iterator[bytes | None]:
    rest = bytearray()
    for chunk in chunks:
        if chunk is None:
            yield None
            continue
        *lines, last = chunk.split(b"\n")
        for line in lines:
            rest += line
            yield from _without_returns(bytes(rest))
            rest.clear()
        rest += last
        if len(rest) > LINE_MAX_BYTES:
            raise TextError(f"longer than {LINE_MAX_BYTES >> 20} MiB")
    yield from _without_returns(bytes(rest))


def _without_returns(line: bytes) -> Iterator[bytes]:
    """The line, or several lines if carriage returns separate them."""
    line = line.rstrip(b"\r")
    if b"\r" in line:
        yield from line.split(b"\r")
    else:
        yield line


def _in_utf_8(chunks: Iterable[bytes | None]) -> Iterator[bytes | None]:
    """The text in UTF-8. A mark at the beginning says if it is UTF-16."""
    chunks = iter(chunks)
    first = b""
    for chunk in chunks:
        first += chunk or b""
        if chunk is None:
            yield None
        elif len(first) > 1 or first[:1] not in (b"\xff", b"\xfe"):
            break
    if not first.startswith(_UTF_16_MARKS):
        yield first
        yield from chunks
        return
    # With this, half a character makes only its own line unreadable.
    decoder = codecs.getincrementaldecoder("utf-16")("surrogatepass")
    yield decoder.decode(first).encode("utf-8", "surrogatepass")
    for chunk in chunks:
        yield None if chunk is None else decoder.decode(chunk).encode("utf-8", "surrogatepass")
    if decoder.getstate()[0]:
        yield b"\xff"  # half a character at the end, which is not UTF-8 either


class LineInput:
    """The lines of a file, pipe or terminal, each as soon as it arrives. See `lines_of`.

    If no input is there, `busy` says whether there is other work. If so, None comes in place of a line. Otherwise this
    waits for input, also on a non-blocking pipe.

    Raises TextError like `lines_of`, and UsageError if the descriptor cannot be read.
    """

    def __init__(self, descriptor: int, busy: Callable[[], bool] = lambda: False) -> None:
        self._descriptor = descriptor
        self._busy = busy

    def __iter__(self) -> Iterator[bytes | None]:
        return lines_of(self._chunks())

    def _chunks(self) -> Iterator[bytes | None]:
        while True:
            while not self._is_readable(0) and self._busy():
                yield None
            self._is_readable(None)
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


def chunks_of(file: BinaryIO) -> Iterator[bytes]:
    """A file in chunks, for `lines_of`."""
    while chunk := file.read(_CHUNK_BYTES):
        yield chunk
