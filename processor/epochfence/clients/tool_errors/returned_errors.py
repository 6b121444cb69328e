"""The options `refused` and `failed`, and what an error means if a function returns it instead of raising it.

    returned by   the value                                         means
    a tool        is covered by `refused`                           no effect
                  is covered by `failed`                            in doubt, as if the tool had raised
    an undo       is the old state that it was given                done, whatever it looks like
                  is an error that says only "not found"            done: a second run finds nothing
                  is any other error                                a failed attempt
    a lookup      is covered by `failed`, or is an error with a     unknown
                  transient cause, or one that says "not found"

Any other value is taken at its word. With `failed=None`, so is every value of the tool itself.

`failed` itself is not applied to an undo's value: `lambda result: result != "booked"` would fail every undo.
"""

import inspect
import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.clients.lazy_results import to_sync_bool
from epochfence.clients.tool_errors.error_results import (
    is_doubtful_result,
    read_error_or_detail,
    read_error_result,
)
from epochfence.errors import UsageError
from epochfence.logger import Logger

log = Logger()

ResultPredicate = Callable[[Any], object]


class ToolReportedError(Exception):
    """A function returned an error, possibly after having an effect. `result` is the value that it returned."""

    result: Any = None


def build_reported_error(result: Any) -> ToolReportedError:
    error = ToolReportedError(_describe(result))
    error.result = result
    return error


def _describe(result: Any) -> str:
    error = None if isinstance(result, str | bytes | dict) else read_error_result(result)
    if error is not None and error.status is not None:
        return f"HTTP {error.status} {error.reason or ''}".rstrip()
    if error is not None and error.reason:
        return error.reason
    with suppress(NoBodyError):
        return as_bytes(result).decode(errors="replace")
    return str(result) if isinstance(result, str | dict) else f"it returned a {type(result).__name__}"


def require_predicate(option: str, predicate: object) -> None:
    is_exception_class = isinstance(predicate, type) and issubclass(predicate, BaseException)
    if not callable(predicate) or is_exception_class or inspect.iscoroutinefunction(predicate):
        raise UsageError(f"{option} is {predicate!r:.60}: it must be a plain function. Write {option}=lambda result: …")


class ResultDeclaration:
    """Applies the module's table for one tool. Each `check_` method raises ToolReportedError for a failure."""

    def __init__(
        self, tool: str, refused: ResultPredicate | None = None, failed: ResultPredicate | None = None
    ) -> None:
        self._tool = tool
        self._refused = refused
        self._failed = failed
        self._read_error = read_error_or_detail if failed is is_doubtful_result else read_error_result
        self._warned: set[str] = set()

    def is_refused(self, result: Any) -> bool:
        return self._refused is not None and to_sync_bool(self._refused(result))

    def is_failed(self, result: Any) -> bool:
        return self._failed is not None and to_sync_bool(self._failed(result))

    def check_tool_result(self, result: Any) -> None:
        """Check a result that `refused` does not cover."""
        if self.is_failed(result):
            raise build_reported_error(result)

    def check_undo_result(
        self, result: Any, arguments: bytes | None, *, load_old_state: Callable[[], Any] | None = None
    ) -> None:
        """`load_old_state` decodes the value of `before` anew, since the undo may have changed its copy."""
        error = self._read_error(result)
        if error is None or (load_old_state is not None and _is_equal(result, load_old_state())):
            return
        if not error.reports_absence(parse_arguments(arguments)):
            raise build_reported_error(result)

    def check_lookup_result(self, result: Any, arguments: bytes | None) -> None:
        """Ask `refused` only after the cause: a rate limit that it covers may be the lookup's own."""
        if self.is_failed(result):
            raise build_reported_error(result)
        error = read_error_result(result)
        if error is None:
            return
        echoed = parse_arguments(arguments)
        if error.is_transient(echoed):
            raise build_reported_error(result)
        if self.is_refused(result):
            return
        if error.is_not_found(echoed):
            advice = "let the lookup return None if it finds nothing, and raise if it fails"
            self._warn_once('this tool\'s lookup returned a "not found" error, so the effect is unknown', advice)
            raise build_reported_error(result)

    def check_old_state(self, state: Any) -> None:
        """Check the value of `before`. Real data can look like an error, so refuse it only if `failed` agrees."""
        error = self._read_error(state)
        if error is not None and error.is_transient() and self.is_failed(state):
            raise build_reported_error(state)

    def _warn_once(self, message: str, advice: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            log.warning(message, tool=self._tool, what_to_do=advice)


def _is_equal(first: Any, second: Any) -> bool:
    with suppress(Exception):  # a user's `__eq__` may raise, or return an array
        return bool(first == second)
    return False


def parse_arguments(arguments: bytes | None) -> Any:
    with suppress(ValueError, RecursionError):
        return json.loads(arguments or b"")
    return arguments
