"""The option `no_effect`: the author's word that a tool has done nothing if it raises certain errors.

The word is believed, with one exception. A lost request may have an effect, so no class of a library covers it.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any

from epochfence.clients.tool_errors.classification import classify, is_refusal
from epochfence.clients.tool_errors.messages import add_advice
from epochfence.clients.tool_errors.table import LIBRARIES, ErrorKind, package_of
from epochfence.errors import UsageError
from epochfence.logger import Log

log = Log()

ErrorTest = type[Exception] | Callable[[Any], object]
"""A class of exceptions, or a predicate that gets an exception."""
NoEffectOption = ErrorTest | tuple[ErrorTest, ...]

_DECLARE_IT = "The request was not carried out. If the tool writes nothing before it, add no_effect=is_refusal."


def error_tests(option: object) -> tuple[ErrorTest, ...]:
    """The classes and predicates of the option. Raises UsageError for anything else."""
    parts = option if isinstance(option, tuple | list) else getattr(option, "__args__", None)  # also `A | B`
    if parts is not None:
        return tuple(test for part in parts for test in error_tests(part))
    if option is None:
        return ()
    is_other_class = isinstance(option, type) and not issubclass(option, BaseException)
    if not callable(option) or is_other_class or inspect.iscoroutinefunction(option):
        raise UsageError(f"no_effect takes exception classes and plain predicates such as is_refusal: {option!r:.60}")
    return (option,)


def is_users_class(kind: type) -> bool:
    """Whether a class belongs neither to Python nor to a library that the table knows."""
    package = package_of(kind)
    return package not in LIBRARIES and package not in sys.stdlib_module_names


def _apply(test: ErrorTest, error: BaseException) -> bool | type[Exception]:
    """Whether the error passes the test. For a predicate that raises, the class of its exception."""
    if isinstance(test, type):
        return isinstance(error, test)
    try:
        return isinstance(error, Exception) and bool(test(error))
    except Exception as failure:  # noqa: BLE001 - the user's predicate cannot tell
        return type(failure)


class NoEffectDeclaration:
    """The `no_effect` of the tool with this name."""

    def __init__(self, tool: str, tests: tuple[ErrorTest, ...]) -> None:
        self._tool = tool
        self._tests = tests
        self._warned: set[str] = set()

    def covers(self, error: BaseException) -> bool:
        """Whether the tool has had no effect, if it has raised this error."""
        matching = [test for test in self._tests if _apply(test, error) is True]
        if not matching:
            return False
        named = [test if isinstance(test, type) else type(error) for test in matching]
        return any(map(is_users_class, named)) or classify(error).kind is not ErrorKind.LOST

    def advise_on(self, error: BaseException) -> None:
        """Tell the author what to declare, after an error that is not covered."""
        results = [_apply(test, error) for test in self._tests]
        for result in results:
            if isinstance(result, type):
                self._warn_once("a predicate of no_effect has raised", result, "let it accept any exception")
        if True in results:
            advice = "use no_effect=is_refusal"
            self._warn_once("no_effect names the error of a lost request, so it is ignored for it", type(error), advice)
        elif is_refusal(error):
            add_advice(error, _DECLARE_IT)
            self._warn_once("a refused request leaves its call in doubt", type(error), _DECLARE_IT)
        elif is_refusal in self._tests and classify(error).kind is ErrorKind.UNKNOWN:
            advice = "if this error is a refusal, add its class or a predicate of your own to no_effect"
            self._warn_once("is_refusal does not know this error, so its call is in doubt", type(error), advice)

    def _warn_once(self, message: str, error_class: type, advice: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            log.warning(message, tool=self._tool, error=error_class.__name__, what_to_do=advice)
