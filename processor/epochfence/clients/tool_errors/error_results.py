"""Recognizes a value with which a function reports a failure instead of raising it.

Many tools end in `except Exception as error: return f"Error: {error}"`. Only the shape of the value is judged here;
`error_texts.py` reads its cause. Every result of every tool passes through, so no property of an unknown object is
read: it could send a request.
"""

import ast
import dataclasses
import json
import re
from collections.abc import Mapping
from contextlib import suppress
from subprocess import CompletedProcess
from typing import Any, NamedTuple

from epochfence.clients.tool_errors.error_texts import (
    is_transient_status,
    iter_texts,
    reports_absence,
    reports_not_found,
    reports_transient_cause,
)
from epochfence.clients.tool_errors.responses import find_status, find_text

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
