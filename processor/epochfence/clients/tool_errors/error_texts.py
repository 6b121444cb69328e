"""Reads the cause of a failure from its message, for errors that are returned as text and have no class or status.

    cause                          may the request have run?    may a retry succeed?
    timeout, or an empty reason    yes                          yes
    broken connection, 5xx         yes                          yes
    no connection, rate limit      no                           yes
    401, 403                       no                           yes, with new credentials
    not found, already exists      no                           no

Words are only a heuristic, so a match may make an outcome unknown, but never proves one. URLs and text echoed from the
request, as in "cannot open timeout.txt", are ignored. A number counts only where a status stands.
"""

import re
from collections.abc import Iterator, Mapping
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
_EMPTY_REASON = re.compile(r"[^\n]*:\s*")
_BROKEN_CONNECTION = re.compile(
    r"\bconnection (\w+ ){0,3}(reset|aborted|closed|lost|broken|dropped|terminated)\b|\blost connection\b"
    r"|\b(server|remote|peer) ?disconnected|\bclosed (the )?(connection|unexpectedly)|\bother side closed\b"
    r"|\bbroken ?pipe|\bsocket (hang up|closed)\b|\bE(CONNRESET|CONNABORTED|PIPE)\b|\bserver has gone away\b"
    r"|\b(ConnectionReset|ConnectionAborted|(Remote)?Protocol|ChunkedEncoding|Read|Write)Error\b|\bIncompleteRead"
    r"|\bunexpected[ _]EOF(?! while parsing)|: EOF$|\bEOF occurred|\bpremature close|\bended prematurely"
    r"|\bempty reply from\b",
    re.IGNORECASE,
)
_NETWORK_FAILURE = re.compile(r"(connection|network)[ _]?(error|failure|failed)\b|\bfetch failed\b", re.IGNORECASE)
"""Libraries use these both before and after they have sent the request."""
_NO_CONNECTION = re.compile(
    r"\bconnection ?refused|\bE(CONNREFUSED|NOTFOUND|AI_AGAIN|HOSTUNREACH|NETUNREACH)\b|\bConnectError\b"
    r"|\b(failed to|unable to|could not|couldn't|cannot|can't) (connect|establish|resolve host)\b|\bis unreachable\b"
    r"|\bconnection attempts failed|\bname (or service not known|resolution)|\bno (such|route to) host\b",
    re.IGNORECASE,
)
_SERVER_ERROR = re.compile(
    r"\b(internal[ _]?server[ _]?error|bad[ _]?gateway|(service|temporarily)[ _]?unavailable|5\d\d server error)"
    r"|\btoo many 5\d\d error responses",
    re.IGNORECASE,
)
_RATE_LIMIT = re.compile(
    r"\brate[ _-]?limit|\btoo[ _]?many[ _]?(requests|429 error)|\bthrottl(ed|ing)|\bdatabase is (locked|busy)\b"
    r"|\btry again later\b",
    re.IGNORECASE,
)
_NOT_FOUND = re.compile(
    r"(?<![a-z])not[ _]?found|(?-i:NotFound)|n[o']t (be found|find|exist)\b|\bno such (?!host)|\bENOENT\b",
    re.IGNORECASE,
)
PERHAPS_NOT_FOUND = re.compile(
    r"not? (\w+ )?found|n[o']t (be found|find|exist|set)|no such|no (value|data|entry|result)|unknown (key|id|name)"
    r'|"(found|exists)": *false|"value": *null'
    r"|not_?found|enoent|missing|^\W*(null|nil|none|undefined|empty)?\W*$",
    re.IGNORECASE,
)
"""Loose enough to match data too, so it can only cast doubt on a record."""
_FAILURE_PREFIX = re.compile(r"\s*(error|failed|cannot|could not)\b", re.IGNORECASE)
_CONFLICT = re.compile(
    r"already[ _]?(exist|(been )?taken)|unique constraint|duplicate (key|entry)|\bEEXIST\b|Errno 17\]|FileExistsError",
    re.IGNORECASE,
)
_TRANSIENT_CAUSES = (_TIMEOUT_PHRASE, _BROKEN_CONNECTION, _NETWORK_FAILURE, _NO_CONNECTION, _SERVER_ERROR, _RATE_LIMIT)
_CAUSES = (*_TRANSIENT_CAUSES, _TIMEOUT_WORD, _NOT_FOUND, _CONFLICT)
_LABELLED_STATUS = re.compile(
    r"\b(?:http(?:/[\d.]+|[ _]?(?:error|status|code))?|status(?:[ _]?code)?|(?:error|response)[ _]?code)"
    r"\W{1,5}([45]\d\d)(?![\w-]|[.,]\d)",
    re.IGNORECASE,
)
_BARE_STATUS = re.compile(
    # "Failed to delete: 502" and "API error (502)", but not "Error: 500 rows are locked" or "no seat 503".
    r"(?:^|: |(?i:\b(?:error|failed|failed with|returned|responded with)) ?['(\[]?)"
    r"(40[1348]|410|429|50[0-4]|52\d)(?![\w-]|[.,]\d| (?:[a-z]*s|not|already)\b)",
    re.MULTILINE,
)
_URL = re.compile(r"\b[a-z]{2,12}://[^\s'\"]+|\burl: /\S*", re.IGNORECASE)
_REMOVED = "…"


def reports_timeout(error: str, arguments: Any = None) -> bool:
    if _EMPTY_EXCEPTION.fullmatch(error):
        return True
    own_words = _extract_own_words(error, arguments)
    if _TIMEOUT_PHRASE.search(own_words):
        return True
    if not _STANDALONE_TIMEOUT_WORD.search(own_words):
        return False
    # The word alone may name a setting, or a column of the request's SQL.
    is_in_request = any(_TIMEOUT_WORD.search(_trim_middle(text)) for text in iter_texts(arguments))
    return not is_in_request and not _TIMEOUT_SETTING_ERROR.search(own_words)


def reports_doubt(error: str, arguments: Any = None) -> bool:
    """Whether the error names a timeout, a broken connection or a 5xx, after which the request may have run."""
    if reports_timeout(error, arguments):
        return True
    own_words = _extract_own_words(error, arguments)
    if _is_definite(own_words):
        return False
    if _BROKEN_CONNECTION.search(own_words) or _SERVER_ERROR.search(own_words):
        return True
    if _NETWORK_FAILURE.search(own_words) and not _NO_CONNECTION.search(own_words):
        return True
    return any(status == 408 or status >= 500 for status in _find_statuses(own_words, arguments))


def reports_transient_cause(error: str, arguments: Any = None) -> bool:
    """Whether the error is about the way to the backend, and so says nothing of the object that was asked for."""
    own_words = _extract_own_words(error, arguments)
    if _is_definite(own_words):
        return False
    if _EMPTY_REASON.fullmatch(own_words) or _NO_CONNECTION.search(own_words) or _RATE_LIMIT.search(own_words):
        return True
    return bool({401, 403, 429} & _find_statuses(own_words, arguments)) or reports_doubt(error, arguments)


def reports_gateway_error(error: str, arguments: Any = None) -> bool:
    """Whether the status is 502, 503 or 504. A "not found" beside it may be about a host, and not about the object."""
    own_words = _extract_own_words(error, arguments)
    if not_found := _NOT_FOUND.search(own_words):
        own_words = own_words[: not_found.end()]  # the object's name may follow, as in "Not found: 503"
    return bool({502, 503, 504} & _find_statuses(own_words, arguments))


def reports_not_found(error: str, arguments: Any = None) -> bool:
    return _NOT_FOUND.search(_extract_own_words(error, arguments)) is not None


def reports_absence(error: str, arguments: Any = None) -> bool:
    """Whether the object is gone. Beside a transient cause, a "not found" may be about a host or a token instead."""
    own_words = _extract_own_words(error, arguments)
    not_found = _NOT_FOUND.search(own_words)
    statuses = _find_statuses(own_words[: not_found.end()] if not_found else own_words, arguments)
    statuses.update(map(int, _LABELLED_STATUS.findall(own_words)))
    if any(map(is_transient_status, statuses)) or any(cause.search(own_words) for cause in _TRANSIENT_CAUSES):
        return False
    return not_found is not None or bool({404, 410} & statuses)


def is_transient_status(status: int) -> bool:
    return status in (401, 403, 408, 429) or status >= 500


def reports_conflict(error: str, arguments: Any = None) -> bool:
    return _CONFLICT.search(_extract_own_words(error, arguments)) is not None


def begins_like_failure(text: str) -> bool:
    return _FAILURE_PREFIX.match(text) is not None


def _is_definite(own_words: str) -> bool:
    return bool(_NOT_FOUND.search(own_words) or _CONFLICT.search(own_words))


def _find_statuses(own_words: str, arguments: Any) -> set[int]:
    bare = set(_BARE_STATUS.findall(own_words)).difference(iter_texts(arguments))
    return {int(status) for status in (*_LABELLED_STATUS.findall(own_words), *bare)}


def _extract_own_words(error: str, arguments: Any) -> str:
    """Remove URLs, and the arguments that could be mistaken for a cause."""
    if _mentions_cause(error):
        misleading = set(filter(_mentions_cause, iter_texts(arguments)))
        for argument in sorted(misleading, key=len, reverse=True)[:_MAX_ECHOED_ARGUMENTS]:
            error = _remove_echoed_argument(error, argument)
    return _URL.sub(_REMOVED, _trim_middle(error))


def _mentions_cause(text: str) -> bool:
    text = _trim_middle(text)
    return not text.isdigit() and any(cause.search(text) for cause in (*_CAUSES, _LABELLED_STATUS, _BARE_STATUS))


def _remove_echoed_argument(error: str, argument: str) -> str:
    if any(cause.fullmatch(argument) for cause in _CAUSES):
        # Removing every "timed out" could erase the server's own message. Remove it only where it is used as a name.
        escaped = re.escape(argument)
        as_name = rf"['`/]{escaped}['`/]|{escaped}(?=\"? (not found|does not exist|already exists))"
        return re.sub(as_name, _REMOVED, error)
    return error.replace(argument, _REMOVED)


def _trim_middle(text: str) -> str:
    return text if len(text) <= 2 * _HEAD_TAIL_CHARS else f"{text[:_HEAD_TAIL_CHARS]}\n{text[-_HEAD_TAIL_CHARS:]}"


def iter_texts(value: Any) -> Iterator[str]:
    """Yield the strings and the three-digit numbers in nested lists and mappings, in order."""
    pending = [value]
    seen: dict[int, object] = {}
    while pending:
        item = pending.pop()
        if isinstance(item, str) or (isinstance(item, int) and 100 <= item < 1000):
            yield str(item)
        elif isinstance(item, bytes):
            yield item.decode(errors="replace")
        elif isinstance(item, Mapping | list | tuple) and id(item) not in seen:
            seen[id(item)] = item
            pending += reversed(list(item.values()) if isinstance(item, Mapping) else item)
