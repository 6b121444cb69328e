"""Errors that a function returns instead of raising them: how to recognize one, and what it means.

Many tools end in `except Exception as error: return f"Error: {error}"`. `read_error_result` judges only the shape of a
value, and `error_texts.py` reads its cause. Every result of every tool passes through, so no property of an unknown
object is read: it could send a request. The options `refused` and `failed` say what such a value means:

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

import ast
import dataclasses
import inspect
import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from subprocess import CalledProcessError, CompletedProcess
from typing import Any, NamedTuple

from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.clients.lazy_results import to_sync_bool
from epochfence.clients.tool_errors.error_texts import (
    is_transient_status,
    iter_texts,
    reports_absence,
    reports_conflict,
    reports_not_found,
    reports_transient_cause,
)
from epochfence.clients.tool_errors.messages import iter_linked_errors, safe_str
from epochfence.clients.tool_errors.responses import extract_http_response, find_status, find_text
from epochfence.errors import UsageError
from epochfence.logger import Logger

_MAX_DEPTH = 6
_MAX_PHRASE_CHARS = 200
_MAX_LITERAL_CHARS = 10_000
_ERROR_PHRASE = re.compile(
    r"""\W*(
        (
            (database\ |http\ ?|unexpected\ )?error | an?\ (\w+\ ){0,2}(error|exception)\ (has\ )?occurr?ed
            | (failed|unable)\ to | could\ not | rate\ limit\ (exceeded|reached) | (the\ )?request\ (failed|timed\ out)
            | something\ went\ wrong | (function\ \S+\ )?execution\ timed\ out
        )(?![\w/=-]|\.\w)                                   # but not "errors.csv" or "error.log"
        | (?!no\ |(?!unhandled|failed)\w+ed\ )              # but not "Created ticket Build failed: main"
          (?!(\w+\ ){0,2}(?<!not\ )(successfully|sent|created|added|posted|saved|updated|deleted)\ )(
            ([a-z][\w.]*\ ){0,5}failed(:(?!\ 0\b)|\ with\ )
            | ([a-z]\w*\ ){0,3}(error|exception)((\ \(?\d+\)?)?:|\ (while|occurr?ed)\b)
        )
        | [\w.]+(?-i:Error|Exception)[:(]
        # `str` of the errors of requests, httpx, urllib and the operating system:
        | \d{3}\ (client|server)\ error: | (client|server)\ error\ '\d{3}
        | connection\ (aborted\.'|broken:) | https?connectionpool\( | urlopen\ error | errno\ -?\d+\]
        | server\ disconnected\ without | remote\ end\ closed | all\ connection\ attempts\ failed
        | (the\ \w+\ operation\ )?timed\ out\Z
    )""",
    re.IGNORECASE | re.VERBOSE,
)
_RESPONSE_AS_TEXT = re.compile(
    r"(?:status[ _]code: ?|HTTP/[\d.]+ )([45]\d\d)\b"
    r"|<(?:!doctype|html).*<title>([45]\d\d) (?:bad|gateway|internal|service|too many|forbidden|not found)\b",
    re.IGNORECASE | re.DOTALL,
)
_STATUS_FIELDS = ("status", "status_code", "statusCode", "http_status")
_REASON_FIELD = re.compile(r"err|message|msg|detail|reason|exception|^code$", re.IGNORECASE)


class ErrorResult(NamedTuple):
    """`reason` is None if the value has no place for one, like `{"ok": False}`."""

    reason: str | None
    status: int | None = None

    def is_transient(self, arguments: Any = None) -> bool:
        """Whether the request failed on its way, or its credentials did. `arguments` may be echoed in the reason."""
        if self.status is not None and is_transient_status(self.status):
            return True
        if self.reason is None or self.status in (404, 410):
            return False
        if not self.reason.strip():  # the async errors of httpx have no message
            return self.status is None
        return reports_transient_cause(self.reason, arguments)

    def is_not_found(self, arguments: Any = None) -> bool:
        return self.status in (404, 410) or reports_not_found(self.reason or "", arguments)

    def reports_absence(self, arguments: Any = None) -> bool:
        """Whether it says "not found", and names no transient cause beside that."""
        if self.is_transient(arguments):
            return False
        return self.status in (404, 410) or reports_absence(self.reason or "", arguments)


def is_error_result(result: object) -> bool:
    """Return whether a returned value looks like an error. Use as `failed=is_error_result`.

    It recognizes:

    - an exception, a process with a nonzero exit code, or a response with a status of 400 or above;
    - a mapping, its JSON text or an object with a non-empty `error`, a false `success` or `ok`, `status: "error"`, an
      HTTP error status and no `id`, or an error as the first text of `content` or as `result`;
    - a text that begins with a phrase such as "Error", "Failed to" or "Upload failed:", or that is the message of
      an HTTP client's exception.

    Write your own predicate for a tool whose successes can look like that, or whose errors do not.
    """
    return read_error_result(result) is not None


def is_doubtful_result(result: object) -> bool:
    """Return whether a returned value may report a failure. Use as `failed=is_doubtful_result`.

    It matches what `is_error_result` does, and also `False`, and a mapping with only `detail` or its JSON text. FastAPI
    and Django REST framework send their errors in that form.

    Use `is_error_result` for a tool that returns `False` for "nothing to do".
    """
    return result is False or read_error_or_detail(result) is not None


def is_transient_error_result(result: object, arguments: Any = None) -> bool:
    error = read_error_result(result)
    return error is not None and error.is_transient(arguments)


def read_error_result(value: object) -> ErrorResult | None:
    try:
        return _read_value(value, depth=0)
    except Exception:  # noqa: BLE001 - a user's mapping may raise anything, which must not fail its call
        return None


def read_error_or_detail(value: object) -> ErrorResult | None:
    """Like `read_error_result`, but a mapping with only `detail` is an error too."""
    if (error := read_error_result(value)) is not None:
        return error
    with suppress(Exception):  # as above
        fields = _parse_structure(value)
        if isinstance(fields, list) and fields and _get_fields(fields[0]).get("type") == "text":  # content blocks
            fields = _parse_structure(_find_first_text(fields))
        if isinstance(fields, Mapping) and list(fields) == ["detail"]:
            return ErrorResult("\n".join(iter_texts(fields)) or None)
    return None


def _parse_structure(value: object) -> object:
    """Parse a text that is JSON or a Python literal. Return any other text or value as it is."""
    if isinstance(value, bytes):
        value = value.decode(errors="replace")
    if not isinstance(value, str):
        return value
    head = value[:_MAX_PHRASE_CHARS].lstrip()
    if head.startswith(("{", "[", '"')):
        with suppress(ValueError, RecursionError):
            return json.loads(value)
    if head.startswith(("{'", "[{'", "['")):  # `str` of a dict or a list
        with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            return ast.literal_eval(value[:_MAX_LITERAL_CHARS])
    return value


def _read_value(value: object, depth: int) -> ErrorResult | None:
    if value is None or depth > _MAX_DEPTH:
        return None
    if isinstance(value, str):
        return _read_text(value, depth)
    if isinstance(value, bytes):
        return _read_text(value.decode(errors="replace"), depth)
    if isinstance(value, Mapping):
        return _read_fields(value, depth)
    if isinstance(value, BaseException):
        return ErrorResult(f"{type(value).__name__}: {value}", find_status(value))
    if isinstance(value, CompletedProcess):
        return ErrorResult("".join(iter_texts(value.stderr)).strip() or None) if value.returncode else None
    if (status := _find_response_status(value)) is not None:
        return ErrorResult(find_text(value, "_content _body"), status) if status >= 400 else None
    if type(value) is tuple and len(value) == 2:  # a flag and a message, or LangChain's content and artifact
        return _read_value(value[1] if value[0] is False else value[0], depth + 1)
    if isinstance(value, list):
        return _read_list(value, depth)
    return _read_fields(_get_fields(value), depth)


def _read_list(items: list[Any], depth: int) -> ErrorResult | None:
    """Read content blocks, or the `[{"error": …}]` of a tool that must return a list."""
    first = _get_fields(items[0]) if items else {}
    if first.get("type") == "text":
        return _read_value(_find_first_text(items), depth + 1)
    return _read_fields(first, depth) if len(items) == 1 and list(first) == ["error"] else None


def _find_response_status(value: object) -> int | None:
    is_response = any(base.__name__.endswith("Response") for base in type(value).__mro__)
    has_headers = is_response and ("headers" in _get_fields(value) or hasattr(type(value), "headers"))
    return find_status(value) if has_headers else None


def _read_text(text: str, depth: int) -> ErrorResult | None:
    if (structure := _parse_structure(text)) is not text:
        return _read_value(structure, depth + 1)
    head = text[:_MAX_PHRASE_CHARS].lstrip()
    if response := _RESPONSE_AS_TEXT.match(head):
        return ErrorResult(text, int(response[1] or response[2]))
    return ErrorResult(text) if _ERROR_PHRASE.match(head) else None


def _read_fields(fields: Mapping[Any, Any], depth: int) -> ErrorResult | None:
    status = _find_error_status(fields)
    content = _find_first_text(fields.get("content")) or _find_first_text([fields.get("result")])
    if not _has_error_flag(fields):
        if "id" in fields and "tool_call_id" not in fields:
            return None  # a record, whose status and content are data
        if status is None:
            return _read_value(content, depth + 1)
    status = status or _find_error_status(_get_fields(fields.get("error")))
    parts = [part for name, part in fields.items() if _REASON_FIELD.search(str(name))]
    parts = [repr(part) if isinstance(part, BaseException) else _get_fields(part) or part for part in parts]
    reasons = list(iter_texts([*parts, content])) or list(filter(None, iter_texts(fields)))
    return ErrorResult("\n".join(reasons) if reasons else None, status)


def _has_error_flag(fields: Mapping[Any, Any]) -> bool:
    if any(fields.get(name) is False for name in ("success", "successful", "ok")):
        return True
    if fields.get("isError") is True or fields.get("is_error") is True:
        return True
    status = fields.get("status")
    error_states = ("error",) if "id" in fields else ("error", "exception", "failed", "failure")
    if isinstance(status, str) and status.lower() in error_states:
        return True
    error = fields.get("error")
    if fields.get("data") is None and all(name in ("errors", "data", "extensions") for name in fields):  # GraphQL
        error = fields.get("errors")
    if error is None:
        return False
    return bool(error if isinstance(error, str | int | list | BaseException) else _get_fields(error))


def _find_error_status(fields: Mapping[Any, Any]) -> int | None:
    for name in _STATUS_FIELDS:
        status = fields.get(name)
        if isinstance(status, str) and len(status) == 3 and status.isdecimal():
            status = int(status)
        if isinstance(status, int) and 400 <= status < 600:
            return int(status)
    return None


def _find_first_text(content: object) -> str | None:
    if not isinstance(content, list):
        return content if isinstance(content, str) else None
    texts = (block if isinstance(block, str) else _get_fields(block).get("text") for block in content)
    return next((text for text in texts if isinstance(text, str)), None)


def _get_fields(value: Any) -> Mapping[Any, Any]:
    if isinstance(value, Mapping):
        return value
    if isinstance(value, tuple):
        return dict(zip(getattr(value, "_fields", ()), value, strict=False))
    if dataclasses.is_dataclass(type(value)):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    with suppress(AttributeError):
        attributes: Mapping[Any, Any] = object.__getattribute__(value, "__dict__")
        return attributes
    return {}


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


# ---- "already exists", raised or returned ----------------------------------------------------------------------------
# Only words are read, so a match never proves anything. It only keeps an undo from deleting an older record.


def is_conflict_error(error: BaseException, arguments: bytes | None, ignored: Sequence[BaseException] = ()) -> bool:
    """Read the class name, the message, and the response body or a command's output, of each error in the chain.

    The chain ends at an `ignored` error.
    """
    echoed = parse_arguments(arguments)
    texts = (text for linked in iter_linked_errors(error, ignored) for text in _list_texts(linked))
    return any(reports_conflict(text, echoed) for text in texts)


def is_conflict_result(result: Any, arguments: bytes | None) -> bool:
    """Judge a value that counts as a success, because no `failed` covers it."""
    error = read_error_or_detail(result)
    return error is not None and reports_conflict(error.reason or "", parse_arguments(arguments))


def may_report_conflict(result: Any, payload: bytes, arguments: bytes | None) -> bool:
    """Like `is_conflict_result` for a stored result, whose JSON in `payload` may not look like an error."""
    return is_conflict_result(result, arguments) or reports_conflict(payload.decode(errors="replace"))


def _list_texts(error: BaseException) -> list[str]:
    texts = [type(error).__name__, safe_str(error)]
    if isinstance(error, ToolReportedError) and (returned := read_error_or_detail(error.result)) is not None:
        texts.append(returned.reason or "")
    if isinstance(error, CalledProcessError):
        texts += iter_texts([error.stderr, error.stdout])
    if (response := extract_http_response(error)) is not None:
        with suppress(Exception):  # a streamed body that was not read
            texts.append(response.read_body())
    return texts
