"""Detects errors in which an MCP server reports its own timeout, after which the work may still complete.

MCP has no error code for this, so the message is matched heuristically. A false positive only marks a failed call as in
doubt. Text echoed from the request, as in "cannot open timeout.txt", is ignored.
"""

import re
from collections.abc import Iterator
from typing import Any

_HEAD_TAIL_CHARS = 2_000
"""The middle of a long error is usually program output or a traceback, and is not searched."""
_MAX_ECHOED_ARGUMENTS = 100
_TIMEOUT_PHRASE = re.compile(
    r"\btimed[ _-]?out\b|\bE(SOCKET)?TIMEDOUT\b|deadline[ _]?(exceeded|has elapsed)|timeout ?(error|exception|expired)"
    r"|\b(read|write|request|gateway|operation|command|execution|connection|i/o) ?time-?out\b(?! must| should)"
    r"|\btime-?out (after|while|waiting|reached|occurred)\b|\bdue to (a )?time-?out"
    r"|\b(time-?out|time limit) (\S+ ){0,4}exceeded|\bexceeded (\S+ ){0,4}(time-?out|time limit)"
    r"|\b(not|n't) (respond|answer|finish|complete) (within|in time)|\bno (response|answer) (within|after)"
    r"|\btook too long|\b(http|status|code|error)\W{1,3}(408|504)\b",
    re.IGNORECASE,
)
_TIMEOUT_WORD = re.compile(r"time-?out", re.IGNORECASE)
_STANDALONE_TIMEOUT_WORD = re.compile(r"(?<![/\\.-])time-?out(?![\w/\\=-]|\.\w)", re.IGNORECASE)
_TIMEOUT_SETTING_ERROR = re.compile(
    r"\b(invalid|missing|unknown|unexpected|unrecognized|required)\W+(\w+\W+){0,2}\w*timeout"
    r"|timeout\W+(\w+ )?(must|should|cannot|expected|is (not|required|a required|too|out of)|field required)",
    re.IGNORECASE,
)
_EMPTY_EXCEPTION = re.compile(r"Error (executing|calling) tool \S+:\s*")
"""Python servers append the exception's message, and the timeouts of asyncio and httpx have none."""


def reports_timeout(error: str, arguments: Any = None) -> bool:
    if _EMPTY_EXCEPTION.fullmatch(error):
        return True
    if not _mentions_timeout(_trim_middle(error)):
        return False
    timeout_arguments = {text for text in _iter_strings(arguments) if _mentions_timeout(_trim_middle(text))}
    for text in sorted(timeout_arguments, key=len, reverse=True)[:_MAX_ECHOED_ARGUMENTS]:
        error = _remove_echoed_argument(error, text)
    error = _trim_middle(error)
    if _TIMEOUT_PHRASE.search(error):
        return True
    # The word alone may name a setting, or a column of the request's SQL.
    is_in_request = any(map(_TIMEOUT_WORD.search, timeout_arguments))
    is_name = is_in_request or _TIMEOUT_SETTING_ERROR.search(error)
    return not is_name and _STANDALONE_TIMEOUT_WORD.search(error) is not None


def _mentions_timeout(text: str) -> bool:
    return bool(_TIMEOUT_WORD.search(text) or _TIMEOUT_PHRASE.search(text))


def _remove_echoed_argument(error: str, argument: str) -> str:
    if _TIMEOUT_PHRASE.fullmatch(argument) or _TIMEOUT_WORD.fullmatch(argument):
        # Removing every "timed out" could erase the server's own message. Remove it only where it is used as a name.
        escaped = re.escape(argument)
        return re.sub(rf"['`/]{escaped}['`/]|{escaped}\"? (not found|does not exist|already exists)", " ", error)
    return error.replace(argument, " ")


def _trim_middle(text: str) -> str:
    return text if len(text) <= 2 * _HEAD_TAIL_CHARS else f"{text[:_HEAD_TAIL_CHARS]}\n{text[-_HEAD_TAIL_CHARS:]}"


def _iter_strings(arguments: Any) -> Iterator[str]:
    pending = [arguments]
    while pending:
        value = pending.pop()
        if isinstance(value, str):
            yield value
        elif isinstance(value, dict):
            pending += value.values()
        elif isinstance(value, list):
            pending += value
