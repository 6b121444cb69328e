"""The errors of this program. Their class says who can solve the problem.

A mistake in a sender's event leads to a decision, never to an error. Each class has its exit code of the command line
(docs/reference/cli.md). The message is for a user: it names the topic, partition and offset if there is one, and what
to do next.
"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, ClassVar


class PortableError(Exception):
    """An exception that can be sent to another process, whatever arguments its `__init__` takes.

    To unpickle an exception, Python calls its class with `args`. If the class makes its own text, that fails and breaks
    a process pool. This class is restored from its parts instead.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return _put_together, (type(self), self.args, self.__dict__)


def _put_together(kind: type[Exception], args: tuple[object, ...], found: dict[str, object]) -> Exception:
    error = kind.__new__(kind, *args)
    error.__dict__.update(found)
    return error


class EpochfenceError(PortableError):
    """An error with a message of one line for a user."""

    exit_code: ClassVar[int] = 1


class UsageError(EpochfenceError):
    """The caller made a mistake: a wrong option, setting, topic or file."""

    exit_code: ClassVar[int] = 2


class MisplacedError(UsageError):
    """A client is used in a place where it would wait for itself for ever. The text contains no user data."""


class AccessError(UsageError):
    """The cluster refuses the user or the request. The message names the setting or the missing permission."""


class PlatformError(UsageError, ImportError):
    """A part of epochfence is imported on a system on which it cannot work."""


class ClusterError(EpochfenceError):
    """The cluster does not answer, or its answer to a request was lost."""

    exit_code: ClassVar[int] = 3


class LogError(EpochfenceError):
    """The log contradicts itself, or is not the log that was decided before. Nothing was written."""

    exit_code: ClassVar[int] = 4


class TableFaultError(LogError):
    """Only `epoch-table` is wrong. It can be built again."""


class FencedError(EpochfenceError):
    """Another process has the slot or the partitions of this one, so this one must end."""

    exit_code: ClassVar[int] = 5


class StoreError(EpochfenceError):
    """The processor's store on the disk failed. No data is lost, because the next start fills it again."""

    exit_code: ClassVar[int] = 3


@contextmanager
def starting_a_thread() -> Iterator[None]:
    """Wrap this around a call that may start a thread. Raises ClusterError if the system gives none, because a later
    try can work."""
    try:
        yield
    except RuntimeError as error:
        if "new thread" not in str(error):
            raise
        raise ClusterError(f"the system gives this process no more threads: {error}") from None


def install_command(extra_name: str) -> str:
    """The command that installs the packages of an extra.

    It names these packages and not epochfence, because epochfence is on no package index. So it works whether
    epochfence came from a folder, a wheel or a git address.
    """
    from importlib.metadata import PackageNotFoundError, requires  # slow to import

    try:
        requirements = [line.partition(";") for line in requires("epochfence") or ()]
    except PackageNotFoundError:
        requirements = []
    marker = f"extra == '{extra_name}'"
    wanted = [f"'{package.strip()}'" for package, _, when in requirements if marker in when.replace('"', "'")]
    if wanted:
        return f"pip install {' '.join(wanted)}"
    return f"pip install '.[{extra_name}]' in a checkout of epochfence"


def require_posix() -> None:
    """Raise PlatformError on Windows. Call this before an import that needs fork or fcntl."""
    if not hasattr(os, "register_at_fork"):
        raise PlatformError("epochfence needs a POSIX system, such as Linux or macOS. On Windows, use WSL or Docker")


@contextmanager
def extra(name: str) -> Iterator[None]:
    """Wrap this around imports that need the extra `name`. Its error names the command that installs the packages."""
    try:
        yield
    except ModuleNotFoundError as error:
        message = f"{error.name} is not installed: this needs the extra `{name}`: {install_command(name)}"
        raise ModuleNotFoundError(message, name=error.name) from None


_HALF_OF_A_CHARACTER = re.compile(r"[\ud800-\udfff]")
_SHOWN = 60


def must_be(*kinds: type, **given: object) -> None:
    """Raise UsageError for a value of another type: `call_id is 12: it must be a str`."""
    for name, value in given.items():
        if not isinstance(value, kinds):
            asked = " or ".join(f"{'an' if kind.__name__[0] in 'aeiou' else 'a'} {kind.__name__}" for kind in kinds)
            _refuse_value(name, value, asked)


def must_be_text(**given: object) -> None:
    """Raise UsageError for a value that is no str, or that the log cannot store because it has half of a character."""
    for name, value in given.items():
        if not isinstance(value, str):
            _refuse_value(name, value, "a str")
        elif not value.isascii() and _HALF_OF_A_CHARACTER.search(value):
            raise UsageError(f"{name} is not valid Unicode")


def must_be_function(function: object, name: str = "function") -> None:
    """Raise UsageError if the value cannot be called."""
    if not callable(function):
        _refuse_value(name, function, "a function")


def _refuse_value(name: str, value: object, asked: str) -> None:
    raise UsageError(f"{name} is {value!r:.{_SHOWN}}: it must be {asked}")
