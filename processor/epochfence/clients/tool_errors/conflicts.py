"""Recognizes an error that says "already exists", whether it was raised or returned.

Only words are read, so a match never proves anything. It only keeps an undo from deleting an older record.
"""

from collections.abc import Sequence
from contextlib import suppress
from subprocess import CalledProcessError
from typing import Any

from epochfence.clients.tool_errors.error_results import read_error_or_detail
from epochfence.clients.tool_errors.error_texts import iter_texts, reports_conflict
from epochfence.clients.tool_errors.messages import iter_linked_errors, safe_str
from epochfence.clients.tool_errors.responses import extract_http_response
from epochfence.clients.tool_errors.returned_errors import ToolReportedError, parse_arguments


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
