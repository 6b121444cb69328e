"""Count and list the calls of a `RecentCalls` index. `_select` alone applies the filter, so all the results agree."""

import json
import re
import sqlite3
from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Any, NamedTuple

from epochfence.audit.console.charts import choose_interval_ms
from epochfence.audit.console.filters import Happening, PageFilter
from epochfence.audit.console.recent_calls import RecentCalls
from epochfence.audit.search import parse_uuid_prefix
from epochfence.audit.text_matcher import Match, TextMatcher
from epochfence.stories import State

MAX_LISTED_CALLS = 10_000
_MAX_BUCKETS = 3_000
"""Far more than a chart has bars, because the charts go on until now, and merge buckets as they need."""

_HAPPENING, _AT_MS = "json_extract(value, '$[0]')", "json_extract(value, '$[1]')"
_IS_IN_RANGE = f"{_AT_MS} >= :since_ms AND {_AT_MS} < :until_ms"
_IS_SELECTED = f"""
    (:tool IS NULL OR tool = :tool OR (NOT :is_tool_exact AND substr(tool, -length(:tool) - 1) = '/' || :tool))
    AND (:tenant IS NULL OR tenant = :tenant)
    AND (:cause IS NULL OR instr(cause || '.', :cause || '.') = 1)
    AND (:state IS NULL OR state = :state) AND (state != '{State.DONE}' OR NOT :not_done)
    AND (:problem IS NULL OR problem = :problem)
    AND (unanswered OR NOT :unanswered) AND (finished OR NOT :finished)
    AND CASE :happening
        WHEN '{Happening.ACTIVE}' THEN last_ms >= :since_ms AND began_ms < :until_ms
        WHEN '{Happening.BEGAN}' THEN began_ms >= :since_ms AND began_ms < :until_ms
        ELSE happenings IS NOT NULL
            AND EXISTS (SELECT 1 FROM json_each(happenings) WHERE {_HAPPENING} = :happening AND {_IS_IN_RANGE}) END"""
_OPEN_STATES = ", ".join(f"'{state}'" for state in State if state.is_open)


class Problem(NamedTuple):
    """The calls of a tool that ended alike. `key` is their `reason` with its ids masked."""

    tool: str
    state: State
    key: str
    reason: str
    calls: int
    tenants: int
    first_ms: int
    last_ms: int


class Counts(NamedTuple):
    """About the calls that a filter selects."""

    by_tool: dict[str, Counter[State]]
    by_tenant: dict[str, Counter[State]]
    first_ms: int
    last_ms: int
    """When the first and the last of them began."""
    open_keys: set[str]
    partial_matches: int
    """The number of calls left out because they have the text only inside a longer word or number."""
    has_only_partial_matches: bool
    """Whether such calls are selected although `anywhere` is not set, because no call has the whole word."""

    @property
    def by_state(self) -> Counter[State]:
        return sum(self.by_tool.values(), Counter())


class Overview(NamedTuple):
    """The two series have buckets of `width_ms`."""

    counts: Counts
    problems: list[Problem]
    width_ms: int
    began: dict[int, Counter[State]]
    happenings: dict[int, Counter[Happening]]


class Found(NamedTuple):
    counts: Counts
    keys: list[str]
    """Of the newest calls, newest first."""


def search(index: RecentCalls, page_filter: PageFilter) -> Found:
    with index.connect() as db:
        counts = _select(db, page_filter)
        rows = db.execute(f"SELECT key FROM selected ORDER BY 1 DESC LIMIT {MAX_LISTED_CALLS}")
        return Found(counts, [key for (key,) in rows])


def count_calls(index: RecentCalls, page_filter: PageFilter) -> Overview:
    """With an `at`, only its own series is filled. A bar of another could not link to its calls with one time range."""
    values = _to_values(page_filter)
    if not index.has_whole_log:  # before its start, the index has only the open calls
        values["since_ms"] = max(values["since_ms"], index.since_ms)
    with index.connect() as db:
        counts = _select(db, page_filter)
        (last_ms,) = db.execute("SELECT ifnull(max(last_ms), 0) FROM selected").fetchone()
        span_ms = min(last_ms, values["until_ms"]) - max(counts.first_ms, values["since_ms"])
        width_ms = choose_interval_ms(span_ms, _MAX_BUCKETS)
        bucket = f"/ {width_ms} * {width_ms}"
        began = f"""
            SELECT began_ms {bucket}, state, count(*) FROM selected
            WHERE :happening IN ('', '{Happening.BEGAN}') AND began_ms >= :since_ms GROUP BY 1, 2"""
        happenings = f"""
            SELECT {_AT_MS} {bucket}, {_HAPPENING}, count(*) FROM selected, json_each(happenings)
            WHERE happenings IS NOT NULL AND :happening IN ('', {_HAPPENING}) AND {_IS_IN_RANGE} GROUP BY 1, 2"""
        series = _tally(db.execute(began, values), State), _tally(db.execute(happenings, values), Happening)
        return Overview(counts, _list_problems(db), width_ms, *series)


def _select(db: sqlite3.Connection, page_filter: PageFilter) -> Counts:
    """Fill the table `selected`. As in `audit find`, a whole-word match hides the others, even if it is filtered out.

    Raises UsageError for an invalid text.
    """
    values = _to_values(page_filter)
    match = _prepare_match(db, page_filter.text, values) if page_filter.text else f"{Match.WHOLE_WORD:d}"
    columns = f"key, tool, tenant, state, reason, problem, began_ms, last_ms, happenings, {match} AS match"
    db.execute("DROP TABLE IF EXISTS selected")
    db.execute(f"CREATE TABLE selected AS SELECT {columns} FROM calls WHERE {_IS_SELECTED}", values)
    partial_matches, has_only_partial_matches = 0, False
    if page_filter.text:
        db.execute("DELETE FROM selected WHERE NOT match")
        if not page_filter.anywhere:
            has_whole_word = f"EXISTS (SELECT 1 FROM calls WHERE {match} = {Match.WHOLE_WORD:d})"
            statement = f"DELETE FROM selected WHERE match = {Match.INSIDE:d} AND {has_whole_word}"
            partial_matches = db.execute(statement, values).rowcount
            remaining = db.execute(f"SELECT 1 FROM selected WHERE match = {Match.INSIDE:d} LIMIT 1").fetchall()
            has_only_partial_matches = bool(remaining)
    rows = db.execute(
        "SELECT tool, tenant, state, count(*), min(began_ms), max(began_ms) FROM selected GROUP BY 1, 2, 3"
    ).fetchall()
    by_tool = _tally(((tool, state, count) for tool, _, state, count, *_ in rows), State)
    by_tenant = _tally(((tenant, state, count) for _, tenant, state, count, *_ in rows if tenant), State)
    times_ms = [time_ms for row in rows for time_ms in row[4:]] or [0]
    open_keys = {key for (key,) in db.execute(f"SELECT key FROM selected WHERE state IN ({_OPEN_STATES})")}
    return Counts(
        _worst_first(by_tool),
        _worst_first(by_tenant),
        min(times_ms),
        max(times_ms),
        open_keys,
        partial_matches,
        has_only_partial_matches,
    )


def _list_problems(db: sqlite3.Connection) -> list[Problem]:
    """Open calls come first, and then those whose undo had failed. groups.py groups the escalated calls."""
    statement = f"""
        SELECT tool, state, problem, CASE WHEN min(reason) = max(reason) THEN reason ELSE problem END,
            count(*), count(DISTINCT tenant), min(began_ms), max(began_ms)
        FROM selected WHERE reason != '' AND state != '{State.NEEDS_A_PERSON}' GROUP BY 1, 2, 3
        ORDER BY state NOT IN ({_OPEN_STATES}), NOT max(ifnull(instr(happenings, '{Happening.UNDO_FAILED}'), 0)),
            5 DESC, 1, 2, 3"""
    return [Problem(row[0], State(row[1]), *row[2:]) for row in db.execute(statement)]


def _tally(rows: Iterable[tuple[Any, str, int]], kind: Any) -> dict[Any, Counter[Any]]:
    tally: dict[Any, Counter[Any]] = defaultdict(Counter)
    for name, value, count in rows:
        tally[name][kind(value)] += count
    return dict(tally)


def _worst_first(counts_by_name: dict[str, Counter[State]]) -> dict[str, Counter[State]]:
    def rank(name: str) -> tuple[int, int, int, str]:
        counts = counts_by_name[name]
        unresolved = counts[State.NEEDS_A_PERSON] + counts[State.BEING_UNDONE]
        return -unresolved, counts[State.DONE] + counts[State.RUNNING] - counts.total(), -counts.total(), name

    return {name: counts_by_name[name] for name in sorted(counts_by_name, key=rank)}


def _prepare_match(db: sqlite3.Connection, text: str, values: dict[str, Any]) -> str:
    """Return the SQL for a row's `Match`, and add the function and the values that it needs."""
    matcher = TextMatcher(text)
    db.create_function("find_match", 1, lambda haystack: int(matcher.find(haystack)))
    needles = {f"needle_{number}": needle for number, needle in enumerate(matcher.needles)}
    values.update(needles, uuid=parse_uuid_prefix(text))

    def match_in(column: str) -> str:
        may_match = " OR ".join(f"instr({column}, :{name})" for name in needles)
        return f"CASE WHEN {may_match} THEN find_match({column}) ELSE 0 END"

    # A number alone is not sought in the page's words, or order 47 would find each call that took 47 ms.
    in_words = match_in("words") if re.search(r"[^\W\d]", text) else "0"
    whole_word, inside = int(Match.WHOLE_WORD), int(Match.INSIDE)
    return f"""
        CASE CASE WHEN instr(uuid, :uuid) = 1 THEN {whole_word} ELSE {match_in("data")} END
        WHEN {whole_word} THEN {whole_word} WHEN {inside} THEN max({inside}, {in_words}) ELSE {in_words} END"""


def list_conversation(index: RecentCalls, name: str) -> list[str]:
    with index.connect() as db:
        rows = db.execute("SELECT key, conversations FROM calls WHERE instr(conversations, ?)", [json.dumps(name)])
        return [key for key, conversations in rows if name in json.loads(conversations)]


def _to_values(page_filter: PageFilter) -> dict[str, Any]:
    until_ms = 2**62 if page_filter.until_ms is None else page_filter.until_ms
    return page_filter._asdict() | {"since_ms": page_filter.since_ms or 0, "until_ms": until_ms}
