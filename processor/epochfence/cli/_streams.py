"""Standard input, output and error for all subcommands. They may be a terminal, a pipe, a full disk or closed.

`main` connects them once. After that a subcommand prints as usual.
"""

import codecs
import errno
import io
import json
import os
import select
import sys
from collections.abc import Callable, Iterator
from enum import Enum, auto
from functools import cache
from typing import Any, ClassVar

from epochfence.errors import EpochfenceError, UsageError
from epochfence.text.input import LineInput, lines_of
from epochfence.text.printable import printable, printable_json

_LEGIBLE = "epochfence.legible"
_ALIKE = str.maketrans("…─━│┃╷╵╶╴┼╇╪▁▂▃▄▅▆▇█→–’‘“”", "~--||||--+++12345678>-''\"\"")
"""Replacements for decorative characters that a terminal's encoding does not have."""


class OutputLostError(UsageError):
    """Output was lost, because the disk is full or the output is closed."""


class ReaderLeftError(EpochfenceError):
    """The reader of the output has ended, such as `| head`. No message is printed."""

    exit_code: ClassVar[int] = 141
    """128 + SIGPIPE, as shells report it for other programs."""


class Loss(Enum):
    """The reaction of a subcommand to lost output."""

    ENDS_IT = auto()
    IS_TOLD_AT_THE_END = auto()
    """The subcommand has other work than printing, so it goes on."""
    IS_IGNORED = auto()


class _Descriptor(io.RawIOBase):
    """A file descriptor for output. If it does not block, `write` waits.

    After the first failure, output is dropped, so that nothing fails again at the end.
    """

    def __init__(self, descriptor: int, loss: Loss) -> None:
        self._descriptor = descriptor
        self.loss = loss
        self.failure: EpochfenceError | None = None

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def write(self, data: Any) -> int:
        while self.failure is None:
            try:
                return os.write(self._descriptor, data)
            except BlockingIOError:
                select.select([], [self._descriptor], [])
            except OSError as error:
                self.failure = _failure(error)
                if self.loss is Loss.ENDS_IT:
                    raise self.failure from None
        return len(data)


def _failure(error: OSError) -> EpochfenceError:
    """Convert the error, because typer and rich handle an OSError of an output themselves."""
    if error.errno in (errno.EPIPE, errno.ECONNRESET):
        return ReaderLeftError("the reader of the output has gone")
    return OutputLostError(f"cannot write the output: {error.strerror}")


def connect() -> None:
    """Connect standard output and error. If a program has replaced them, its own objects stay."""
    _occupy()
    codecs.register_error(_LEGIBLE, _legible)
    if sys.stdout is sys.__stdout__:
        sys.stdout = _text(sys.stdout, 1, Loss.ENDS_IT)
    if sys.stderr is sys.__stderr__:
        sys.stderr = _text(sys.stderr, 2, Loss.IS_IGNORED)


def _occupy() -> None:
    """Open closed standard descriptors. Otherwise the next file or socket would get their number, and the output."""
    for number, wrong_way in ((0, os.O_WRONLY), (1, os.O_RDONLY), (2, os.O_RDONLY)):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, wrong_way)


def _text(stream: Any, descriptor: int, loss: Loss) -> io.TextIOWrapper:
    at_once = getattr(stream, "line_buffering", False) or getattr(stream, "write_through", False)
    buffer = io.BufferedWriter(_Descriptor(descriptor, loss))
    return io.TextIOWrapper(buffer, getattr(stream, "encoding", "utf-8"), _LEGIBLE, line_buffering=at_once)


def _legible(error: UnicodeError) -> tuple[str, int]:
    """A similar character in place of one that the encoding does not have, or its escape."""
    assert isinstance(error, UnicodeEncodeError)
    text = error.object[error.start : error.end].translate(_ALIKE)
    return text.encode("ascii", "backslashreplace").decode("ascii"), error.end


def output_loss(loss: Loss) -> None:
    """Set the reaction of this subcommand to lost output. The default is to end."""
    descriptor = _output()
    if descriptor is not None:
        descriptor.loss = loss


def finished() -> EpochfenceError | None:
    """Write buffered output. Returns the error if output was lost and the user must know."""
    try:
        sys.stdout.flush()
    except EpochfenceError as error:
        return error
    descriptor = _output()
    if descriptor is not None and descriptor.loss is not Loss.IS_IGNORED:
        return descriptor.failure
    return None


def end_if_reader_left() -> None:
    """Raise ReaderLeftError if the output is a pipe without a reader. An idle subcommand would not notice it."""
    descriptor = _output()
    if descriptor is not None:
        poll = select.poll()
        poll.register(descriptor, select.POLLERR)
        if any(happened & (select.POLLERR | select.POLLHUP) for _, happened in poll.poll(0)):
            raise ReaderLeftError("the reader of the output has gone")


def _output() -> _Descriptor | None:
    raw = getattr(getattr(sys.stdout, "buffer", None), "raw", None)
    if not isinstance(raw, _Descriptor):
        return None
    return raw


def input_lines(busy: Callable[[], bool] = lambda: False) -> Iterator[bytes | None]:
    """The lines of standard input, each as soon as it is there. Raises the errors of `LineInput`."""
    try:
        descriptor = 0
        if sys.stdin is not None:
            descriptor = sys.stdin.fileno()
    except (AttributeError, OSError):  # a program has replaced it by an object that is not a file
        return lines_of(sys.stdin.buffer)
    return iter(LineInput(descriptor, busy))


def notify(line: str) -> None:
    """Print a message for a user to standard error."""
    print(f"epochfence: {printable(line)}", file=sys.stderr, flush=True)


def print_json(line: bytes) -> None:
    """Print a line of JSON, which ends with a line feed. On a terminal, control characters are escaped."""
    is_utf_8 = _is_utf_8(sys.stdout.encoding)
    if sys.stdout.isatty():
        text = printable_json(line.decode())
        sys.stdout.write(text if is_utf_8 else json.dumps(json.loads(text)) + "\n")
    elif is_utf_8:
        sys.stdout.write(line.decode())
    else:
        sys.stdout.flush()
        sys.stdout.buffer.write(line)


@cache
def _is_utf_8(encoding: str) -> bool:
    return codecs.lookup(encoding).name == "utf-8"
