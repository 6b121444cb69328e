"""Implements `epochfence audit find`: searches calls by text, tool and state.

To find "order 4711", `find_calls` takes three steps:

1. Scan the events' ids, labels, arguments, results and errors. Matches go into a temporary SQLite index, so memory use
   does not grow with the log.
2. Pick the newest candidates from the index.
3. Read their summaries, and filter these by tool, state and cause.
"""

import re
import sys
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from difflib import get_close_matches
from typing import NamedTuple
from uuid import UUID

from epochfence.audit.archive import LogSource, read_decisions
from epochfence.audit.decrypting import get_key_reader
from epochfence.audit.outcome_counts import CallIndex, OutcomeFilter
from epochfence.audit.successors import read_successors
from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS, build_summaries, fetch_input_events, read_summaries
from epochfence.audit.tenant_decisions import read_tenant_decisions
from epochfence.audit.text_matcher import Match, TextMatcher
from epochfence.audit.time_ranges import ALL_TIME, TimeRange, fetch_offset_bounds
from epochfence.clients.encryption.records import decrypt_event
from epochfence.conventions.encrypted import ENCRYPTED, describe_unreadable, may_have_ciphertext
from epochfence.conventions.relations import RESERVED_LABELS
from epochfence.errors import UsageError
from epochfence.protocol.events import Compensation, Event, Result, ToolCall
from epochfence.protocol.ledgers import is_ledger_request
from epochfence.stories.bodies import decode_call_arguments, format_body
from epochfence.stories.sentences import matches_tool_name, short_tool_name
from epochfence.stories.story import Story
from epochfence.text.formatting import printable
from epochfence.wire.call_names import derive_call_uuid
from epochfence.wire.codec import build_event_decoders
from epochfence.wire.event_ids import parse_event_reason

DEFAULT_LIMIT = 50
_MAX_DIRECT_READS = 1_000
"""Up to this many matches, reading their summaries is faster than indexing the state of every call."""
_MAX_TOOLS = 10_000
_MAX_SUGGESTIONS = 8
_NO_FILTER = OutcomeFilter()


class SearchResult(NamedTuple):
    summaries: list[Story]
    """The newest matching calls, ordered by start time."""
    total: int
    partial_matches: int = 0
    """The number of calls omitted for having the text only inside a longer word or number, before any filter."""
    encrypted_calls: int = 0
    """The number of calls whose values were not searched, because their keys are missing. Erased ones do not count."""
    has_only_partial_matches: bool = False
    """Whether longer words are listed although `anywhere` was not set, because no call has the whole word."""


class _Candidates(NamedTuple):
    newest: list[tuple[str, int]]
    """(call_id, timestamp_ms) of the calls whose summaries are read."""
    total: int
    """How many calls they were picked from."""
    partial_matches: int = 0
    has_only_partial_matches: bool = False


def find_calls(
    log: LogSource,
    text: str = "",
    call_filter: OutcomeFilter = _NO_FILTER,
    within: TimeRange = ALL_TIME,
    *,
    limit: int = DEFAULT_LIMIT,
    anywhere: bool = False,
) -> SearchResult:
    """Find the calls with `text` in an event of the range or, without a text, all calls that changed in it.

    Matching is case-insensitive. A whole-word match, even one that `call_filter` rejects, hides all substring matches
    unless `anywhere` is set. `limit` must be positive.

    Raises UsageError for an overlong text or an unknown tool, and the errors of `read_decisions`.
    """
    uuid = parse_uuid_prefix(text)
    uuid_matches: list[tuple[str, int, bool]] = []
    unreadable = Counter[str | None]()
    read_limit = limit if call_filter.cause is None else sys.maxsize  # only a summary shows the cause
    with CallIndex() as index:
        if text:
            _, whole_word_count = index.add_matches(_scan_for_text(log, TextMatcher(text), within, unreadable))
            is_known_number = text.isdecimal() and whole_word_count > 0  # spares an order number the second scan
            if uuid is not None and not is_known_number:
                uuid_matches += _scan_for_uuid(log, uuid, within)
            candidates = _pick_newest_matches(
                index, log, uuid_matches, call_filter, within, read_limit, anywhere=anywhere
            )
        else:
            _index_call_states(index, log, within, call_filter.tenant)
            candidates = _Candidates(*index.find_newest(call_filter, read_limit))
    since_ms = max(0, min((timestamp_ms for _, timestamp_ms in candidates.newest), default=0) - MAX_CLOCK_SKEW_MS)
    call_ids = [call_id for call_id, _ in candidates.newest]
    summaries = list(filter(call_filter.matches, read_summaries(log, call_ids, since_ms)))
    uuid_call_ids = {call_id for call_id, _, _ in uuid_matches}
    # Summaries are read by call_id, which a new call can reuse after expiry. A search by UUID means just one of them.
    summaries = [one for one in summaries if one.call_id not in uuid_call_ids or _has_prefix(one.uuid, uuid)]
    if not summaries and call_filter.tool is not None:
        require_known_tool(call_filter.tool, read_tool_names(log))
    has_read_all = len(candidates.newest) == candidates.total
    total = len(summaries) if has_read_all else candidates.total
    return SearchResult(
        read_successors(log, summaries[-limit:]),
        total,
        candidates.partial_matches,
        unreadable[ENCRYPTED],
        candidates.has_only_partial_matches and bool(summaries),
    )


def _pick_newest_matches(
    index: CallIndex,
    log: LogSource,
    more_matches: Iterable[tuple[str, int, bool]],
    call_filter: OutcomeFilter,
    within: TimeRange,
    limit: int,
    *,
    anywhere: bool,
) -> _Candidates:
    match_count, whole_word_count = index.add_matches(more_matches)
    whole_word = whole_word_count > 0 and not anywhere
    total = whole_word_count if whole_word else match_count
    partial_matches = match_count - total
    if total <= _MAX_DIRECT_READS:  # take all, since the filter may yet reject the newest ones
        newest = index.find_newest_matches(max(limit, _MAX_DIRECT_READS), whole_word=whole_word)
    elif call_filter == _NO_FILTER:
        newest = index.find_newest_matches(limit, whole_word=whole_word)
    else:
        # Too many to read, so filter in SQL. A matching call may have reached its state after the range ended.
        _index_call_states(index, log, TimeRange(within.since_ms), call_filter.tenant)
        newest, total = index.find_newest(call_filter, limit, whole_word=whole_word)
    return _Candidates(newest, total, partial_matches, has_only_partial_matches=not whole_word and not anywhere)


def _index_call_states(index: CallIndex, log: LogSource, within: TimeRange, tenant: str | None) -> None:
    for partition in log.partitions:
        for decided in read_tenant_decisions(log, partition, within, tenant):
            index.add(decided.decision)


def _scan_for_text(
    log: LogSource, matcher: TextMatcher, within: TimeRange, unreadable: Counter[str | None]
) -> Iterator[tuple[str, int, bool]]:
    """Yield (call_id, timestamp_ms, is_whole_word) for each matching input event. Count the `unreadable` calls."""
    get_key = get_key_reader(log)
    for partition in log.partitions:
        history = log.partition(partition)
        for topic, decode in zip(log.facts.input_topics, build_event_decoders(log.lookup), strict=True):
            for _, timestamp_ms, key, value in history.read(topic, *fetch_offset_bounds(history, topic, within)):
                is_candidate = value is not None and (matcher.may_match(value.lower()) or may_have_ciphertext(value))
                if is_candidate and (event := decode(key, value)) is not None:
                    event = decrypt_event(event, get_key)
                    if isinstance(event, ToolCall):
                        unreadable[describe_unreadable(event.arguments)] += 1
                    if match := matcher.find(b"\0".join(list_searchable_fields(event)).lower()):
                        yield event.call_id, timestamp_ms, match is Match.WHOLE_WORD


def parse_call_uuid(text: str) -> str | None:
    """Return the canonical form of `text` if it is a version 5 UUID, as call UUIDs are. Otherwise return None."""
    try:
        uuid = UUID(text.lower())
    except ValueError:
        return None
    return str(uuid) if uuid.version == 5 else None


def parse_uuid_prefix(text: str) -> str | None:
    """Return the hex digits if `text` may be a call's UUID, or at least its first eight digits."""
    digits = (parse_call_uuid(text) or text).lower().replace("-", "")
    return digits if re.fullmatch("[0-9a-f]{8,12}|[0-9a-f]{12}5[0-9a-f]{0,19}", digits) else None


def _has_prefix(uuid: str | None, digits: str | None) -> bool:
    return uuid is not None and digits is not None and uuid.replace("-", "").startswith(digits)


def _scan_for_uuid(log: LogSource, uuid: str, within: TimeRange) -> Iterator[tuple[str, int, bool]]:
    """Like `_scan_for_text`, for the start of a call UUID, which has to be derived from each idempotency key."""
    for partition in log.partitions:
        never_dispatched = []  # they were undecided at a recovery point
        for decided in read_decisions(log, partition, within):
            dispatch = decided.decision.dispatch
            key = dispatch and (dispatch.call_idempotency_key or dispatch.idempotency_key)
            if key and _has_prefix(derive_call_uuid(key), uuid):
                yield decided.decision.call_id, decided.decision.input.timestamp_ms, True
            if dispatch is None and decided.decision.opens_call:
                never_dispatched.append(decided.decision)
        for summary in build_summaries(fetch_input_events(log, partition, never_dispatched)):
            if _has_prefix(summary.uuid, uuid):
                yield summary.call_id, summary.began_ms, True


def list_searchable_fields(event: Event) -> list[bytes]:
    if is_ledger_request(event):
        return []
    if isinstance(event, ToolCall):
        labels = (value if name in RESERVED_LABELS else f"{name}={value}" for name, value in event.labels.items())
        arguments = _omit_unreadable(event.arguments)
        # Strip the MCP proxy's envelope, whose own ids would cause false matches.
        if b'"request":' in arguments:
            arguments = format_body(decode_call_arguments(arguments)).encode()
        return [*map(str.encode, (event.call_id, event.tool, event.idempotency_key, *labels)), arguments]
    if isinstance(event, Result | Compensation):
        return [_omit_unreadable(event.payload), *map(str.encode, parse_event_reason(event.event_id))]
    return []


def _omit_unreadable(body: bytes | None) -> bytes:
    """Ciphertext would match a short text by chance."""
    return b"" if body is None or describe_unreadable(body) else body


def read_tool_names(log: LogSource) -> set[str]:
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
    hint = f"Did you mean {suggestions}?" if similar else f"Known tools: {suggestions or 'none yet'}"
    if any(character in name for character in ",|*"):
        hint = f"Name one tool, not a list or a pattern. {hint}"
    raise UsageError(f"the log has no calls of the tool {name!r:.100}. {hint}")
