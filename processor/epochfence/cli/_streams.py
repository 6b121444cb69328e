"""Standard streams that cope with broken pipes, full disks, closed descriptors and limited encodings.

`cli.main` calls `install_streams` at startup and `flush_output` at exit. In between, subcommands print as usual. A
failed write to standard output aborts the subcommand, unless it has chosen another `WriteErrorPolicy`.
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
from epochfence.text.formatting import printable, printable_json
from epochfence.text.input import LineInput, iter_lines

_ENCODING_ERROR_HANDLER = "epochfence.legible"
_ASCII_FALLBACKS = str.maketrans("…─━│┃╷╵╶╴┼╇╪▁▂▃▄▅▆▇█→–’‘“”", "~--||||--+++12345678>-''\"\"")
"""Substitutes for decorative characters that the terminal's encoding cannot represent."""


class OutputLostError(UsageError):
    """Output was lost, because the disk is full or the output is closed."""


class ReaderLeftError(EpochfenceError):
    """The reader closed the pipe, as `| head` does. The command exits without a message."""

    exit_code: ClassVar[int] = 141  # 128 + SIGPIPE, as shells report it for other programs


class WriteErrorPolicy(Enum):
    ABORT = auto()
    REPORT_AT_EXIT = auto()  # keep working without output, then exit with the error
    IGNORE = auto()


class _RawOutput(io.RawIOBase):
    """A raw writer that blocks even if its descriptor is non-blocking.

    After the first failure it discards all output, so that the final flush does not fail again.
    """

    def __init__(self, descriptor: int, policy: WriteErrorPolicy) -> None:
        self._descriptor = descriptor
        self.policy = policy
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
                self.failure = _translate_write_error(error)
                if self.policy is WriteErrorPolicy.ABORT:
                    raise self.failure from None
        return len(data)


def _translate_write_error(error: OSError) -> EpochfenceError:
    """Wrap the error, because typer and rich would intercept an OSError from an output stream."""
    if error.errno in (errno.EPIPE, errno.ECONNRESET):
        return ReaderLeftError("the reader of the output has gone")
    return OutputLostError(f"cannot write the output: {error.strerror}")


def install_streams() -> None:
    """Wrap standard output and error, unless an embedding program has already replaced them."""
    _reserve_standard_descriptors()
    codecs.register_error(_ENCODING_ERROR_HANDLER, _replace_unencodable)
    if sys.stdout is sys.__stdout__:
        sys.stdout = _wrap_stream(sys.stdout, 1, WriteErrorPolicy.ABORT)
    if sys.stderr is sys.__stderr__:
        sys.stderr = _wrap_stream(sys.stderr, 2, WriteErrorPolicy.IGNORE)


def _reserve_standard_descriptors() -> None:
    """Point closed standard descriptors at /dev/null, so that a later file or socket cannot reuse their numbers.

    Each is opened in the opposite direction, so using it still fails.
    """
    for descriptor, opposite_mode in ((0, os.O_WRONLY), (1, os.O_RDONLY), (2, os.O_RDONLY)):
        try:
            os.fstat(descriptor)
        except OSError:
            os.open(os.devnull, opposite_mode)


def _wrap_stream(stream: Any, descriptor: int, policy: WriteErrorPolicy) -> io.TextIOWrapper:
    line_buffered = getattr(stream, "line_buffering", False) or getattr(stream, "write_through", False)
    buffer = io.BufferedWriter(_RawOutput(descriptor, policy))
    encoding = getattr(stream, "encoding", "utf-8")
    return io.TextIOWrapper(buffer, encoding, _ENCODING_ERROR_HANDLER, line_buffering=line_buffered)


def _replace_unencodable(error: UnicodeError) -> tuple[str, int]:
    """Codec error handler that substitutes an ASCII look-alike, or else a backslash escape."""
    assert isinstance(error, UnicodeEncodeError)
    text = error.object[error.start : error.end].translate(_ASCII_FALLBACKS)
    return text.encode("ascii", "backslashreplace").decode("ascii"), error.end


def set_write_error_policy(policy: WriteErrorPolicy) -> None:
    output = _get_raw_stdout()
    if output is not None:
        output.policy = policy


def flush_output() -> EpochfenceError | None:
    """Flush standard output, and return the write error to report, if any."""
    try:
        sys.stdout.flush()
    except EpochfenceError as error:
        return error
    output = _get_raw_stdout()
    return output.failure if output is not None and output.policy is not WriteErrorPolicy.IGNORE else None


def raise_if_pipe_closed() -> None:
    """Raise ReaderLeftError if the output pipe is closed. An idle subcommand never writes, so it has to poll."""
    # On Windows this import fails, and main() must be running by then to print the advice.
    from epochfence.system.hangups import is_reader_gone

    output = _get_raw_stdout()
    if output is not None and is_reader_gone(output.fileno()):
        raise ReaderLeftError("the reader of the output has gone")


def _get_raw_stdout() -> _RawOutput | None:
    raw = getattr(getattr(sys.stdout, "buffer", None), "raw", None)
    return raw if isinstance(raw, _RawOutput) else None


def read_stdin_lines(is_busy: Callable[[], bool] = lambda: False) -> Iterator[bytes | None]:
    """Yield lines as they arrive, or None instead of blocking while `is_busy()`. See `LineInput` for the errors."""
    try:
        descriptor = 0 if sys.stdin is None else sys.stdin.fileno()
    except (AttributeError, OSError):  # sys.stdin was replaced by an object without a file descriptor
        return iter_lines(sys.stdin.buffer)
    return iter(LineInput(descriptor, is_busy))


def notify(line: str) -> None:
    """Print a message to standard error, with control characters escaped."""
    print(f"epochfence: {printable(line)}", file=sys.stderr, flush=True)


def print_json(value: object, *, ensure_ascii: bool = False) -> None:
    print_json_line(json.dumps(value, ensure_ascii=ensure_ascii).encode() + b"\n")


def print_json_line(line: bytes) -> None:
    """Print one newline-terminated line of JSON. Pipes always get UTF-8; terminals get control characters escaped."""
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
