"""The `no_effect` option, which declares the exceptions after which a tool has changed nothing.

After any other exception the call is in doubt: it may have had an effect. A broad declaration could also match a lost
request, such as a read timeout, so trust depends on who defined the exception:
1. A user-defined class is always trusted.
2. A framework class that user code raises, such as ModelRetry, is trusted regardless of its cause.
3. Any other class, including a built-in such as ValueError, is trusted unless its chain indicates a lost request.
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any

from epochfence.clients.returned_work import truth_of
from epochfence.clients.tool_errors.authorship import (
    is_authors_class,
    is_general_class,
    is_raised_by_author,
    note_declaring_package,
)
from epochfence.clients.tool_errors.classification import (
    classify,
    is_refusal,
    own_kind_of,
    shows_lost_request,
)
from epochfence.clients.tool_errors.messages import add_advice
from epochfence.clients.tool_errors.responses import http_response_of
from epochfence.clients.tool_errors.table import ErrorKind, package_of
from epochfence.errors import UsageError
from epochfence.logger import Log

log = Log()

ErrorTest = type[Exception] | Callable[[Any], object]
"""A class of exceptions, or a predicate that gets an exception."""
NoEffectOption = ErrorTest | tuple[ErrorTest, ...]

_DECLARE_IT = "The request was not carried out. If the tool's only write is its last request, add no_effect=is_refusal."
_DECLARE_THE_STATUS = (
    "an earlier request of the SDK could explain this status. If its retries are off, and the tool's only write is its "
    "last request, add a predicate for this status to no_effect"
)
_DECLARE_A_PREDICATE = "if the library also raises it for a timeout or a 5xx, declare a predicate for its refusals"
_DECLARE_YOUR_OWN = (
    "if the status is the backend's, and the tool's only write is its last request, add no_effect=is_refusal. Declare "
    "a class with a constant status itself, and raise it only where the tool cannot have written yet"
)
_RAISE_YOUR_OWN = "where the tool cannot have written yet, raise an exception class of your own, and declare that one"


def error_tests(option: object) -> tuple[ErrorTest, ...]:
    """Flatten the option into exception classes and predicates. Raises UsageError for anything else."""
    parts = option if isinstance(option, tuple | list) else getattr(option, "__args__", None)  # also `A | B`
    if parts is not None:
        return tuple(test for part in parts for test in error_tests(part))
    if option is None:
        return ()
    is_other_class = isinstance(option, type) and not issubclass(option, BaseException)
    if not callable(option) or is_other_class or inspect.iscoroutinefunction(option):
        raise UsageError(f"no_effect takes exception classes and plain predicates such as is_refusal: {option!r:.60}")
    note_declaring_package()
    return (option,)


def _apply(test: ErrorTest, error: BaseException) -> bool | type[Exception]:
    """Return whether the error matches or, if the predicate itself raises, the class of that exception."""
    if isinstance(test, type):
        return isinstance(error, test)
    try:
        return isinstance(error, Exception) and truth_of(test(error))
    except Exception as failure:  # noqa: BLE001 - a user's predicate may raise anything
        return type(failure)


class NoEffectDeclaration:
    """One tool's `no_effect` option."""

    def __init__(self, tool: str, tests: tuple[ErrorTest, ...]) -> None:
        self._tool = tool
        self._tests = tests
        self.has_is_refusal = is_refusal in tests
        self._warned: set[str] = set()

    def covers(self, error: BaseException) -> bool:
        """Return whether this error can be trusted to mean that the tool had no effect."""
        matching = [test for test in self._tests if _apply(test, error) is True]
        if not matching:
            return False
        named = [test if isinstance(test, type) else type(error) for test in matching]
        if any(map(is_authors_class, named)):
            return True
        is_deliberate = is_raised_by_author(error) and http_response_of(error) is None
        if is_deliberate and not all(map(is_general_class, named)):
            return own_kind_of(error) is not ErrorKind.LOST
        return not shows_lost_request(error, is_deliberate=is_deliberate)

    def warn_if_unchecked(self, error: BaseException) -> None:
        """Warn if a covered error matched only an SDK class and has no readable status, so it could hide a 5xx."""
        matching = [test for test in self._tests if _apply(test, error) is True]
        if not all(isinstance(test, type) and not is_authors_class(test) for test in matching):
            return
        is_local = package_of(type(error)) in (*sys.stdlib_module_names, "pydantic_core")
        if not is_local and not is_raised_by_author(error) and classify(error) == (ErrorKind.UNKNOWN, None):
            message = "no_effect names a library's class whose status cannot be read, so a 5xx would pass as no effect"
            self._warn_once(message, type(error), _DECLARE_A_PREDICATE)

    def advise_on(self, error: BaseException) -> None:
        """Log a hint on what to declare, after an error that `covers` rejected."""
        results = [_apply(test, error) for test in self._tests]
        for result in results:
            if isinstance(result, type):
                self._warn_once("a predicate of no_effect has raised", result, "let it return a bool for any exception")
        classified = classify(error)
        kind, response = classified
        if True in results:
            message = "no_effect names what may be the error of a lost request, so its call is in doubt"
            self._warn_once(message, type(error), _RAISE_YOUR_OWN)
        elif kind is ErrorKind.UNKNOWN and own_kind_of(error) is ErrorKind.REFUSED:
            message = "the status of your own exception may not be the backend's, so its call is in doubt"
            self._warn_once(message, type(error), _DECLARE_YOUR_OWN)
        elif classified.is_refusal and response is not None and response.answers_read:
            self._warn_once("a refused read leaves its call in doubt", type(error), _RAISE_YOUR_OWN)
        elif classified.is_refusal:
            add_advice(error, _DECLARE_IT)
            self._warn_once("a refused request leaves its call in doubt", type(error), _DECLARE_IT)
        elif self.has_is_refusal and kind is ErrorKind.UNKNOWN:
            if response is None:
                message = "is_refusal does not know this error, so its call is in doubt"
                self._warn_once(message, type(error), _RAISE_YOUR_OWN)
            else:
                message = f"is_refusal does not cover this {response.label}, so its call is in doubt"
                self._warn_once(message, type(error), _DECLARE_THE_STATUS)

    def _warn_once(self, message: str, error_class: type, advice: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            log.warning(message, tool=self._tool, error=error_class.__name__, what_to_do=advice)


def strip_advice(detail: str) -> str:
    """Remove the developer hint from a stored error detail, leaving the message."""
    return detail.removeprefix(_DECLARE_IT).lstrip()
