"""Count and search the calls in a `RecentCalls` index. Charts, tables and lists share one filter, so they agree."""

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
"""Far more than a chart has bars, to leave resolution for zooming in."""

_CALL_CONDITION = f"""
    (:tool IS NULL OR tool = :tool OR substr(tool, -length(:tool) - 1) = '/' || :tool)
    AND (:tenant IS NULL OR tenant = :tenant)
    AND (:state IS NULL OR state = :state) AND (state != '{State.DONE}' OR NOT :not_done)
    AND (:problem IS NULL OR problem = :problem)
    AND (unanswered OR NOT :unanswered) AND (finished OR NOT :finished)"""
_IN_RANGE = "at_ms >= :since_ms AND at_ms < :until_ms"
_HAPPENED_IN_RANGE = f"key IN (SELECT key FROM happenings WHERE happening = :happening AND {_IN_RANGE})"
_TIME_CONDITIONS = {
    Happening.ACTIVE: "last_ms >= :since_ms AND began_ms < :until_ms",
    Happening.BEGAN: "began_ms >= :since_ms AND began_ms < :until_ms",
    Happening.UNDO_FAILED: _HAPPENED_IN_RANGE,
    Happening.ESCALATED: _HAPPENED_IN_RANGE,
}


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


class Overview(NamedTuple):
    """The counts of the calls that began in a range. The two series over time have buckets of `width_ms`."""

    by_tool: dict[str, Counter[State]]
    by_tenant: dict[str, Counter[State]]
    problems: list[Problem]
    width_ms: int
    over_time: dict[int, Counter[State]]
    happenings: dict[int, Counter[Happening]]
    """Also those of calls that began earlier."""


class Found(NamedTuple):
    keys: list[str]
    """Of the newest calls, newest first."""
    by_state: Counter[State]
    by_tenant: Counter[str]
    first_ms: int
    last_ms: int
    partial_matches: int
    """The number of calls left out because they have the text only inside a longer word or number."""


def count_calls(index: RecentCalls, page_filter: PageFilter) -> Overview:
    values = _to_values(page_filter)
    calls = f"FROM calls WHERE {_CALL_CONDITION} AND {_TIME_CONDITIONS[Happening.BEGAN]}"
    happenings = f"FROM happenings CROSS JOIN calls USING (key) WHERE {_CALL_CONDITION} AND {_IN_RANGE}"
    with index.connect() as db:
        counts = db.execute(
            f"SELECT tool, tenant, state, count(*), min(began_ms), max(began_ms) {calls} GROUP BY 1, 2, 3", values
        ).fetchall()
        times_ms = [time_ms for row in counts for time_ms in row[4:]]
        times_ms += filter(None, db.execute(f"SELECT min(at_ms), max(at_ms) {happenings}", values).fetchone())
        width_ms = choose_interval_ms(max(times_ms, default=0) - min(times_ms, default=0), _MAX_BUCKETS)
        bucket = f"/ {width_ms} * {width_ms}"
        over_time = _tally(
            db.execute(f"SELECT began_ms {bucket}, state, count(*) {calls} GROUP BY 1, 2", values), State
        )
        happened = db.execute(f"SELECT at_ms {bucket}, happening, count(*) {happenings} GROUP BY 1, 2", values)
        happenings_over_time = _tally(happened, Happening)
        problems = _list_problems(db, calls, values)
    by_tool = _tally(((tool, state, count) for tool, _, state, count, *_ in counts), State)
    by_tenant = _tally(((tenant, state, count) for _, tenant, state, count, *_ in counts if tenant), State)
    return Overview(_worst_first(by_tool), _worst_first(by_tenant), problems, width_ms, over_time, happenings_over_time)


def _list_problems(db: sqlite3.Connection, calls: str, values: dict[str, Any]) -> list[Problem]:
    """Escalated calls are left out, because groups.py groups those of all times."""
    statement = f"""
        SELECT tool, state, problem, CASE WHEN min(reason) = max(reason) THEN reason ELSE problem END,
            count(*), count(DISTINCT tenant), min(began_ms), max(began_ms)
        {calls} AND reason != '' AND state != '{State.NEEDS_A_PERSON}' GROUP BY 1, 2, 3"""
    problems = [Problem(row[0], State(row[1]), *row[2:]) for row in db.execute(statement, values)]
    return sorted(problems, key=lambda problem: (not problem.state.is_open, -problem.calls, problem))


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


def search(index: RecentCalls, page_filter: PageFilter) -> Found:
    """As in `audit find`, whole-word matches hide the others. Raises UsageError for an invalid text."""
    values = _to_values(page_filter)
    calls = f"calls WHERE {_CALL_CONDITION} AND {_TIME_CONDITIONS[page_filter.happening]}"
    columns = "key, state, tenant, began_ms"
    with index.connect() as db:
        db.execute("DROP TABLE IF EXISTS found")
        if page_filter.text:
            match = _prepare_match(db, page_filter.text, values)
            statement = f"SELECT {columns}, {match} AS match FROM texts JOIN (SELECT * FROM {calls}) USING (key)"
        else:
            statement = f"SELECT {columns}, {Match.WHOLE_WORD:d} AS match FROM {calls}"
        db.execute(f"CREATE TABLE found AS {statement}", values)
        matches = Counter(dict(db.execute("SELECT match, count(*) FROM found WHERE match GROUP BY 1")))
        hides_partial = matches[Match.WHOLE_WORD] > 0 and not page_filter.anywhere
        listed = f"FROM found WHERE match >= {Match.WHOLE_WORD if hides_partial else Match.INSIDE:d}"
        keys = [key for (key,) in db.execute(f"SELECT key {listed} ORDER BY 1 DESC LIMIT {MAX_LISTED_CALLS}")]
        counts = db.execute(
            f"SELECT state, tenant, count(*), min(began_ms), max(began_ms) {listed} GROUP BY 1, 2"
        ).fetchall()
    by_state, by_tenant = Counter[State](), Counter[str]()
    for state, tenant, count, *_ in counts:
        by_state[State(state)] += count
        by_tenant.update({tenant: count} if tenant else {})
    times_ms = [time_ms for row in counts for time_ms in row[3:]] or [0]
    return Found(keys, by_state, by_tenant, min(times_ms), max(times_ms), matches[Match.INSIDE] * hides_partial)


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
        return [key for (key,) in db.execute("SELECT key FROM conversations WHERE name = ?", [name])]


def list_tools(index: RecentCalls) -> set[str]:
    with index.connect() as db:
        return {tool for (tool,) in db.execute("SELECT DISTINCT tool FROM calls")}


def _to_values(page_filter: PageFilter) -> dict[str, Any]:
    return page_filter._asdict() | {"since_ms": page_filter.since_ms or 0, "until_ms": page_filter.until_ms or 2**62}
