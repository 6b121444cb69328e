"""Implements `epochfence audit find`: searches calls by text, tool and state.

The text is matched against ids, labels, arguments, results and errors. Matches go into a temporary SQLite index, so
memory use does not grow with the log. Summaries (`Story`) are then read for the newest ones only.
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
from epochfence.audit.outcome_counts import Overview, Wanted
from epochfence.audit.stories import CLOCKS_DIFFER_MS, read_stories
from epochfence.audit.time_ranges import ALL_TIME, TimeRange, bounds_in
from epochfence.errors import UsageError
from epochfence.protocol.conventions.relations import OWN_LABELS
from epochfence.protocol.conventions.remarks import remark_of
from epochfence.protocol.events import Compensation, Event, Result, ToolCall
from epochfence.protocol.ledgers import is_request
from epochfence.stories import Story
from epochfence.stories.bodies import arguments_in, as_text
from epochfence.stories.sentences import function_name, is_named
from epochfence.text.printable import printable
from epochfence.wire.call_uuid import uuid_of
from epochfence.wire.codec import event_decoders

MOST = 50
MOST_TEXT_CHARACTERS = 1_000
_FEW = 1_000
"""Up to this many matches, reading their summaries is faster than indexing the state of every call."""
_BETWEEN_WORDS = r"""[\s"=:,{}\\]+"""
"""Lets the query `order 4711` also match `order=4711` and `"order":4711`."""
_MOST_TOOLS = 10_000
_NAMED_TOOLS = 8


class Found(NamedTuple):
    stories: list[Story]
    """The newest matching calls, ordered by start time."""
    calls: int
    within_words: int = 0
    """The number of calls omitted because they contain the text only inside a longer word or number."""


def find(
    archive: Archive,
    text: str = "",
    wanted: Wanted = Wanted(),  # noqa: B008 - a tuple
    within: TimeRange = ALL_TIME,
    *,
    most: int = MOST,
    anywhere: bool = False,
) -> Found:
    """Find the calls with `text` in an event of the range or, without a text, all calls that changed in it.

    Matching is case-insensitive. If there are whole-word matches, substring matches are omitted unless `anywhere` is
    set. Raises UsageError for an overlong text or an unknown tool, and the errors of `read_decisions`.
    """
    uuid = as_call_uuid(text)
    by_uuid = [] if uuid is None else list(_marks_by_uuid(archive, uuid, within))
    with Overview() as overview:
        if text:
            marks = chain(_marks(archive, _Text(text), within), by_uuid)
            marked, whole = overview.mark(marks)
        else:
            marked = 0
            whole = 0
        whole_word = whole > 0 and not anywhere
        count = whole if whole_word else marked
        # Call states need indexing only without a text, or to filter a large number of matches.
        if text and (count <= _FEW or wanted == Wanted()):
            chosen = overview.newest_marked(max(most, _FEW) if count <= _FEW else most, whole_word=whole_word)
        else:
            for number in archive.partitions:
                for decided in read_decisions(archive, number, TimeRange(within.since_ms) if text else within):
                    overview.take(decided.decision)
            chosen, count = overview.newest(wanted, most, whole_word=whole_word if text else None)
    since_ms = max(0, min((at_ms for _, at_ms in chosen), default=0) - CLOCKS_DIFFER_MS)
    stories = list(filter(wanted.fits, read_stories(archive, [call_id for call_id, _ in chosen], since_ms)))
    ids_by_uuid = {call_id for call_id, _, _ in by_uuid}
    # A call_id that is reused after expiry gets a different UUID.
    stories = [story for story in stories if story.call_id not in ids_by_uuid or story.uuid == uuid]
    if not stories and wanted.tool is not None:
        require_known_tool(wanted.tool, tools_in(archive))
    calls = len(stories) if len(chosen) == count else count
    return Found(stories[-most:], calls, marked - whole if whole_word else 0)


class _Text:
    """Matches a query against lowercased bytes, in its literal, JSON-escaped and URL-quoted forms."""

    def __init__(self, text: str) -> None:
        if len(text) > MOST_TEXT_CHARACTERS:
            raise UsageError(f"the text is too long: it may have {MOST_TEXT_CHARACTERS:,} characters")
        words = list(filter(None, re.split(_BETWEEN_WORDS, text))) or [text]
        try:
            apart = _BETWEEN_WORDS.encode().join(_either(word) for word in words)
            either = _either(text) + (b"|" + apart if words[1:] else b"")
        except UnicodeEncodeError:
            raise UsageError("the text is not UTF-8") from None
        # Prefilter on the most selective word: prefer one with digits, then the longest.
        self._needed = _forms(max(words, key=lambda word: (any(map(str.isdigit, word)), len(word))))
        self._anywhere = re.compile(either)
        # An escape sequence such as %20 or \n also counts as a word boundary.
        begins = rb"(?:(?<![a-z0-9])|(?<=%[0-9a-f]{2})|(?<=\\[nrt]))"
        self._word = re.compile(begins + b"(?:" + either + rb")(?![a-z0-9])")

    def may_be_in(self, lowered: bytes) -> bool:
        for form in self._needed:  # noqa: SIM110 - any() takes twice as long, and this runs for each record
            if form in lowered:
                return True
        return False

    def is_in(self, lowered: bytes) -> bool:
        return self._anywhere.search(lowered) is not None

    def is_word_in(self, lowered: bytes) -> bool:
        return self._word.search(lowered) is not None


def _forms(text: str) -> tuple[bytes, ...]:
    forms = set[str]()
    for case in {text, text.lower(), text.upper(), text.title()}:  # bytes.lower() knows only ASCII
        forms.update(json.dumps(case, ensure_ascii=is_ascii)[1:-1] for is_ascii in (True, False))
        forms.update((case, quote(case, safe=":@+=,-._"), case.replace("%", "%25").replace("/", "%2F")))
    return tuple(sorted({form.encode().lower() for form in forms}))


def _either(text: str) -> bytes:
    return b"(?:" + b"|".join(map(re.escape, _forms(text))) + b")"


def _marks(archive: Archive, text: _Text, within: TimeRange) -> Iterator[tuple[str, int, bool]]:
    """Yield (call_id, timestamp_ms, is_whole_word) for each matching input event."""
    for number in archive.partitions:
        history = archive.partition(number)
        for topic, decode in zip(archive.facts.input_topics, event_decoders(archive.lookup), strict=True):
            for _, timestamp_ms, key, value in history.read(topic, *bounds_in(history, topic, within)):
                if value is not None and text.may_be_in(value.lower()) and (event := decode(key, value)) is not None:
                    said = b"\0".join(_texts(event)).lower()
                    if text.is_in(said):
                        yield event.call_id, timestamp_ms, text.is_word_in(said)


def as_call_uuid(text: str) -> str | None:
    """Return the canonical form of `text` if it is a version 5 UUID, as call UUIDs are. Otherwise return None."""
    try:
        uuid = UUID(text.lower())
    except ValueError:
        return None
    return str(uuid) if uuid.version == 5 else None


def _marks_by_uuid(archive: Archive, uuid: str, within: TimeRange) -> Iterator[tuple[str, int, bool]]:
    """Like `_scan_for_text`, for a call UUID. The log does not store it, so it is derived from idempotency keys."""
    for number in archive.partitions:
        for decided in read_decisions(archive, number, within):
            dispatch = decided.decision.dispatch
            if dispatch is not None and uuid_of(dispatch.call_idempotency_key or dispatch.idempotency_key) == uuid:
                yield decided.decision.call_id, decided.decision.input.timestamp_ms, True


def _texts(event: Event) -> list[bytes]:
    if is_request(event):
        return []
    if isinstance(event, ToolCall):
        labels = (value if name in OWN_LABELS else f"{name}={value}" for name, value in event.labels.items())
        arguments = event.arguments or b""
        # Strip the MCP proxy's envelope, whose own ids would cause false matches.
        if b'"request":' in arguments:
            arguments = as_text(arguments_in(arguments)).encode()
        return [*map(str.encode, (event.call_id, event.tool, event.idempotency_key, *labels)), arguments]
    if isinstance(event, Result | Compensation):
        return [event.payload or b"", *map(str.encode, remark_of(event.event_id))]
    return []


def tools_in(archive: Archive) -> set[str]:
    topic = archive.facts.input_topics[0]
    decode = event_decoders(archive.lookup)[0]
    tools = set[str]()
    for number in archive.partitions:
        history = archive.partition(number)
        for record in history.read(topic, *history.bounds(topic)):
            call = decode(record.key, record.value)
            if isinstance(call, ToolCall) and not is_request(call) and len(tools) < _MOST_TOOLS:
                tools.add(call.tool)
    return tools


def require_known_tool(name: str, tools: Collection[str]) -> None:
    """Raise UsageError, suggesting similar names, unless `name` matches one of `tools`."""
    if any(is_named(tool, name) for tool in tools):
        return
    short = function_name(name).lower()
    alike = get_close_matches(short, {function_name(tool).lower() for tool in tools}, n=3)
    near = [tool for tool in sorted(tools) if function_name(tool).lower() in alike or short in tool.lower()]
    named = ", ".join(printable(tool) for tool in (near or sorted(tools))[:_NAMED_TOOLS])
    hint = f"Did you mean {named}?" if near else f"It has {named}" if tools else "It has no calls yet"
    raise UsageError(f"the log has no call of a tool {name!r:.100}. {hint}")
