"""Implements `epochfence audit find`: searches calls by text, tool and state.

To find "order 4711", `find_calls` takes three steps:

1. Scan the events' ids, labels, arguments, results and errors. Matches go into a temporary SQLite index, so memory use
   does not grow with the log.
2. Pick the newest candidates from the index.
3. Read their summaries (`Story`), and filter these by tool and state.
"""

import json
import re
from collections.abc import Collection, Iterator
from difflib import get_close_matches
from itertools import chain
from typing import NamedTuple
from urllib.parse import quote
from uuid import UUID

from epochfence.audit.archive import Archive, read_decisions
from epochfence.audit.outcome_counts import CallIndex, OutcomeFilter
from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS, read_summaries
from epochfence.audit.time_ranges import ALL_TIME, TimeRange, fetch_offset_bounds
from epochfence.errors import UsageError
from epochfence.protocol.conventions.reason_codes import parse_event_reason
from epochfence.protocol.conventions.relations import RESERVED_LABELS
from epochfence.protocol.events import Compensation, Event, Result, ToolCall
from epochfence.protocol.ledgers import is_ledger_request
from epochfence.stories import Story
from epochfence.stories.bodies import decode_call_arguments, format_body
from epochfence.stories.sentences import matches_tool_name, short_tool_name
from epochfence.text.printable import printable
from epochfence.wire.call_uuid import derive_call_uuid
from epochfence.wire.codec import build_event_decoders

DEFAULT_LIMIT = 50
MAX_QUERY_CHARS = 1_000
_MAX_DIRECT_READS = 1_000
"""Up to this many matches, reading their summaries is faster than indexing the state of every call."""
_WORD_SEPARATOR = r"""[\s"=:,{}\\]+"""
"""Lets the query `order 4711` also match `order=4711` and `"order":4711`."""
_MAX_TOOLS = 10_000
_MAX_SUGGESTIONS = 8
_NO_FILTER = OutcomeFilter()


class SearchResult(NamedTuple):
    summaries: list[Story]
    """The newest matching calls, ordered by start time."""
    total: int
    partial_matches: int = 0
    """The number of calls omitted because they contain the text only inside a longer word or number."""


class _MatchingCalls(NamedTuple):
    total: int
    whole_word: bool


def find_calls(
    log: Archive,
    text: str = "",
    call_filter: OutcomeFilter = _NO_FILTER,
    within: TimeRange = ALL_TIME,
    *,
    limit: int = DEFAULT_LIMIT,
    anywhere: bool = False,
) -> SearchResult:
    """Find the calls with `text` in an event of the range or, without a text, all calls that changed in it.

    Matching is case-insensitive. If there are whole-word matches, substring matches are omitted unless `anywhere` is
    set. Raises UsageError for an overlong text or an unknown tool, and the errors of `read_decisions`.
    """
    uuid = parse_call_uuid(text)
    uuid_matches = [] if uuid is None else list(_scan_for_uuid(log, uuid, within))
    with CallIndex() as index:
        omitted_count = 0
        if text:
            matches = chain(_scan_for_text(log, _TextMatcher(text), within), uuid_matches)
            match_count, whole_word_count = index.add_matches(matches)
            whole_word = whole_word_count > 0 and not anywhere
            if whole_word:
                omitted_count = match_count - whole_word_count
            matching = _MatchingCalls(match_count - omitted_count, whole_word)
            candidates, total = _pick_newest_matches(index, log, matching, call_filter, within, limit)
        else:
            _index_call_states(index, log, within)
            candidates, total = index.find_newest(call_filter, limit, whole_word=None)  # ignore the text
    since_ms = max(0, min((timestamp_ms for _, timestamp_ms in candidates), default=0) - MAX_CLOCK_SKEW_MS)
    summaries = list(filter(call_filter.matches, read_summaries(log, [call_id for call_id, _ in candidates], since_ms)))
    uuid_call_ids = {call_id for call_id, _, _ in uuid_matches}
    # A call_id that is reused after expiry gets a different UUID.
    summaries = [summary for summary in summaries if summary.call_id not in uuid_call_ids or summary.uuid == uuid]
    if not summaries and call_filter.tool is not None:
        require_known_tool(call_filter.tool, read_tool_names(log))
    if len(candidates) == total:  # all were read, so count only those that passed the filter
        total = len(summaries)
    return SearchResult(summaries[-limit:], total, partial_matches=omitted_count)


def _pick_newest_matches(
    index: CallIndex, log: Archive, matching: _MatchingCalls, call_filter: OutcomeFilter, within: TimeRange, limit: int
) -> tuple[list[tuple[str, int]], int]:
    """Return (call_id, timestamp_ms) of the calls to read, and how many they were picked from."""
    total, whole_word = matching
    if total <= _MAX_DIRECT_READS:  # take all, since the filter may yet reject the newest ones
        return index.find_newest_matches(max(limit, _MAX_DIRECT_READS), whole_word=whole_word), total
    if call_filter == _NO_FILTER:
        return index.find_newest_matches(limit, whole_word=whole_word), total
    # Too many to read, so filter in SQL. A matching call may have reached its state after the range ended.
    _index_call_states(index, log, TimeRange(within.since_ms))
    return index.find_newest(call_filter, limit, whole_word=whole_word)


def _index_call_states(index: CallIndex, log: Archive, within: TimeRange) -> None:
    for partition in log.partitions:
        for decided in read_decisions(log, partition, within):
            index.add(decided.decision)


class _TextMatcher:
    """Matches a query against lowercased bytes, in its literal, JSON-escaped and URL-quoted forms."""

    def __init__(self, text: str) -> None:
        if len(text) > MAX_QUERY_CHARS:
            raise UsageError(f"the text is too long: it may have {MAX_QUERY_CHARS:,} characters")
        words = list(filter(None, re.split(_WORD_SEPARATOR, text))) or [text]
        try:
            separated_words = _WORD_SEPARATOR.encode().join(_build_variants_pattern(word) for word in words)
            pattern = _build_variants_pattern(text) + (b"|" + separated_words if words[1:] else b"")
        except UnicodeEncodeError:
            raise UsageError("the text is not UTF-8") from None
        # Prefilter on the most selective word: prefer one with digits, then the longest.
        best_word = max(words, key=lambda word: (any(map(str.isdigit, word)), len(word)))
        self._prefilter_needles = _encode_variants(best_word)
        self._substring_regex = re.compile(pattern)
        # An escape sequence such as %20 or \n also counts as a word boundary.
        word_start = rb"(?:(?<![a-z0-9])|(?<=%[0-9a-f]{2})|(?<=\\[nrt]))"
        self._whole_word_regex = re.compile(word_start + b"(?:" + pattern + rb")(?![a-z0-9])")

    def may_match(self, lowered: bytes) -> bool:
        for variant in self._prefilter_needles:  # noqa: SIM110 - any() takes twice as long, and this runs for each record
            if variant in lowered:
                return True
        return False

    def matches(self, lowered: bytes) -> bool:
        return self._substring_regex.search(lowered) is not None

    def matches_whole_word(self, lowered: bytes) -> bool:
        return self._whole_word_regex.search(lowered) is not None


def _encode_variants(text: str) -> tuple[bytes, ...]:
    variants = set[str]()
    for case in {text, text.lower(), text.upper(), text.title()}:  # bytes.lower() knows only ASCII
        variants.update(json.dumps(case, ensure_ascii=is_ascii)[1:-1] for is_ascii in (True, False))
        variants.update((case, quote(case, safe=":@+=,-._"), case.replace("%", "%25").replace("/", "%2F")))
    return tuple(sorted({variant.encode().lower() for variant in variants}))


def _build_variants_pattern(text: str) -> bytes:
    return b"(?:" + b"|".join(map(re.escape, _encode_variants(text))) + b")"


def _scan_for_text(log: Archive, matcher: _TextMatcher, within: TimeRange) -> Iterator[tuple[str, int, bool]]:
    """Yield (call_id, timestamp_ms, is_whole_word) for each matching input event."""
    for partition in log.partitions:
        history = log.partition(partition)
        for topic, decode in zip(log.facts.input_topics, build_event_decoders(log.lookup), strict=True):
            for _, timestamp_ms, key, value in history.read(topic, *fetch_offset_bounds(history, topic, within)):
                if value is not None and matcher.may_match(value.lower()) and (event := decode(key, value)) is not None:
                    haystack = b"\0".join(_get_searchable_fields(event)).lower()
                    if matcher.matches(haystack):
                        yield event.call_id, timestamp_ms, matcher.matches_whole_word(haystack)


def parse_call_uuid(text: str) -> str | None:
    """Return the canonical form of `text` if it is a version 5 UUID, as call UUIDs are. Otherwise return None."""
    try:
        uuid = UUID(text.lower())
    except ValueError:
        return None
    return str(uuid) if uuid.version == 5 else None


def _scan_for_uuid(log: Archive, uuid: str, within: TimeRange) -> Iterator[tuple[str, int, bool]]:
    """Like `_scan_for_text`, for a call UUID. The log does not store it, so it is derived from idempotency keys."""
    for partition in log.partitions:
        for decided in read_decisions(log, partition, within):
            dispatch = decided.decision.dispatch
            if dispatch and derive_call_uuid(dispatch.call_idempotency_key or dispatch.idempotency_key) == uuid:
                yield decided.decision.call_id, decided.decision.input.timestamp_ms, True


def _get_searchable_fields(event: Event) -> list[bytes]:
    if is_ledger_request(event):
        return []
    if isinstance(event, ToolCall):
        labels = (value if name in RESERVED_LABELS else f"{name}={value}" for name, value in event.labels.items())
        arguments = event.arguments or b""
        # Strip the MCP proxy's envelope, whose own ids would cause false matches.
        if b'"request":' in arguments:
            arguments = format_body(decode_call_arguments(arguments)).encode()
        return [*map(str.encode, (event.call_id, event.tool, event.idempotency_key, *labels)), arguments]
    if isinstance(event, Result | Compensation):
        return [event.payload or b"", *map(str.encode, parse_event_reason(event.event_id))]
    return []


def read_tool_names(log: Archive) -> set[str]:
    topic = log.facts.input_topics[0]  # tool-calls
    decode = build_event_decoders(log.lookup)[0]
    tools = set[str]()
    for partition in log.partitions:
        history = log.partition(partition)
        for record in history.read(topic, *history.bounds(topic)):
            call = decode(record.key, record.value)
            if isinstance(call, ToolCall) and not is_ledger_request(call) and len(tools) < _MAX_TOOLS:
                tools.add(call.tool)
    return tools


def require_known_tool(name: str, tools: Collection[str]) -> None:
    if any(matches_tool_name(tool, name) for tool in tools):
        return
    short_name = short_tool_name(name).lower()
    close_names = get_close_matches(short_name, {short_tool_name(tool).lower() for tool in tools}, n=3)
    similar = [tool for tool in tools if short_tool_name(tool).lower() in close_names or short_name in tool.lower()]
    suggestions = ", ".join(printable(tool) for tool in sorted(similar or tools)[:_MAX_SUGGESTIONS])
    hint = f"Did you mean {suggestions}?" if similar else f"It has {suggestions if tools else 'no calls yet'}"
    raise UsageError(f"the log has no call of a tool {name!r:.100}. {hint}")
