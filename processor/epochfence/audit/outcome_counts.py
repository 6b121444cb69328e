"""A temporary index of the state of every call in a range of the log, for reports, searches and the console.

Running calls are held in memory. The others go into a temporary SQLite database, which spills to disk as it grows.

A call is identified by its call_id and incarnation, since ids can be reused after they expire. A successful call and
the separate *undo call* that rolls it back are counted as one call.
"""

import pickle
import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS
from epochfence.errors import UsageError
from epochfence.protocol.conventions.finishing import parse_finished_by
from epochfence.protocol.conventions.relations import UNDO_PREFIX, is_undo, to_undo_id
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Outcome, Status, Verdict
from epochfence.stories.call_view import CallView
from epochfence.stories.sentences import format_group_reason, matches_tool_name
from epochfence.stories.states import State

_BATCH_SIZE = 2_000
_MAX_UNHASHED_ID_CHARS = 60
"""Up to this length, the id of a call's undo is simply UNDO_PREFIX + call_id, so it need not be stored."""
# `unchecked` and `finished` back the `unanswered` and `finished` conditions of `OutcomeFilter`.
_COLUMNS = "call_id, incarnation, tool, state, reason, unchecked, finished, at_ms"
# Tables: `done` has a compact row per plain success (most calls), `running` the calls in flight, `others` all remaining
# calls with their pickled view, and `matches` the results of a text search.
# Views: `undos` assigns each undo call to the last success with that id that started before it. `calls` merges the two,
# like `CallView.with_undo`. An undo call gets its own row only if its success is outside the range.
_SCHEMA = f"""
PRAGMA journal_mode = OFF;
CREATE TABLE done (call_id, tool, at_ms, undo_id);
CREATE TABLE others ({_COLUMNS}, is_undo, undo_id, view, PRIMARY KEY (call_id, incarnation));
CREATE TABLE running (call_id, tool, at_ms);
CREATE TABLE matches (call_id PRIMARY KEY, at_ms, is_whole_word) WITHOUT ROWID;
CREATE VIEW successes (call_id, tool, state, reason, finished, at_ms, undo_id) AS
    SELECT call_id, tool, '{State.DONE}', '', 0, at_ms, ifnull(undo_id, '{UNDO_PREFIX}' || call_id) FROM done
    UNION ALL SELECT call_id, tool, state, reason, finished, at_ms, undo_id FROM others WHERE undo_id IS NOT NULL;
CREATE VIEW undos AS
    SELECT undo.call_id, undo.incarnation, undo.state, undo.reason,
        ifnull(max(CASE WHEN success.at_ms <= undo.at_ms THEN success.at_ms END), min(success.at_ms)) AS success_ms
    FROM successes AS success CROSS JOIN others AS undo
    WHERE undo.call_id = success.undo_id AND success.at_ms <= undo.at_ms + {MAX_CLOCK_SKEW_MS} GROUP BY 1, 2;
CREATE VIEW calls ({_COLUMNS}) AS
    SELECT success.call_id, 0, success.tool, ifnull(undo.state, success.state), ifnull(undo.reason, success.reason), 0,
        success.finished, success.at_ms
    FROM successes AS success LEFT JOIN undos AS undo
        ON undo.call_id = success.undo_id AND undo.success_ms = success.at_ms AND undo.state != '{State.FAILED}'
    UNION ALL SELECT call_id, 0, tool, '{State.RUNNING}', '', 1, 0, at_ms FROM running
    UNION ALL SELECT {_COLUMNS} FROM others WHERE undo_id IS NULL
        AND (NOT is_undo OR (call_id, incarnation) IN (
            SELECT call_id, incarnation FROM others WHERE is_undo EXCEPT SELECT call_id, incarnation FROM undos
        ));
"""


class OutcomeFilter(NamedTuple):
    """Conditions that a call must meet. The defaults match every call."""

    tool: str | None = None
    state: State | None = None
    unanswered: bool = False
    """Only calls whose tool has reported no definite result, and which no operator has closed."""
    finished: bool = False
    """Only calls whose outcome was in doubt, and that were then completed or kept instead of undone."""
    unresolved: bool = False
    """Only calls that are being undone or escalated."""

    def matches(self, view: CallView) -> bool:
        return (
            (self.tool is None or matches_tool_name(view.tool, self.tool))
            and self.state in (None, view.state)
            and (view.is_unchecked or not self.unanswered)
            and (view.is_finished or not self.finished)
            and (view.state in (State.BEING_UNDONE, State.NEEDS_A_PERSON) or not self.unresolved)
        )


class Group(NamedTuple):
    """The calls that share a tool, state and reason. `example` is the id of the newest."""

    tool: str
    state: State
    reason: str
    calls: int
    example: str


class CallIndex:
    """Pass each partition's decisions to `add` in order, then query. A context manager; not thread-safe.

    Methods raise UsageError if the temporary directory is full.
    """

    def __init__(self) -> None:
        self._db = sqlite3.connect("", isolation_level=None)
        self._db.create_function("matches_tool", 2, matches_tool_name, deterministic=True)
        self._db.executescript(_SCHEMA)
        self._running: dict[str, CallView] = {}
        self._pending_views: dict[tuple[str, int], CallView] = {}
        self._pending_successes: list[tuple[str, str, int, str | None]] = []

    def __enter__(self) -> "CallIndex":
        return self

    def __exit__(self, *_: object) -> None:
        self._db.close()

    def add(self, decision: Decision) -> None:
        """Apply the next decision. A call is indexed only if its state changes within the range."""
        if decision.status is None:  # not about a known call
            return
        if decision.committed_outcome is Outcome.SUCCESS:
            if decision.verdict is not Verdict.COMMIT:
                return
            # Fast path for a plain success.
            if parse_finished_by(decision) is None:  # it was never in doubt
                self._add_success(decision)
                return
        key = decision.call_id, -1 if decision.incarnation is None else decision.incarnation
        if decision.incarnation is None and decision.call_seq == 1:  # cancelled before it opened
            self._rekey_previous(key, -1 - decision.seq)
        view = self._load_view(key, decision) or CallView(decision.call_id)
        view.take(decision)
        if not view.has_state:
            return
        if view.status is Status.INFLIGHT:
            self._running[view.call_id] = view
            return
        self._pending_views[key] = view
        if len(self._pending_views) >= _BATCH_SIZE:
            self._flush()

    def _rekey_previous(self, key: tuple[str, int], placeholder: int) -> None:
        """Move an earlier call to a unique key. All calls cancelled before opening share the incarnation -1."""
        if key in self._pending_views:
            self._pending_views[key[0], placeholder] = self._pending_views.pop(key)
        self._execute("UPDATE others SET incarnation = ? WHERE call_id = ? AND incarnation = ?", placeholder, *key)

    def _add_success(self, decision: Decision) -> None:
        call_id = decision.call_id
        view = self._running.pop(call_id, None)
        started_ms = decision.input.timestamp_ms if view is None else view.began_ms
        tool = decision.tool or ("" if view is None else view.tool)
        undo_id = None if len(call_id) <= _MAX_UNHASHED_ID_CHARS else to_undo_id(call_id)
        self._pending_successes.append((call_id, tool, started_ms, undo_id))
        if len(self._pending_successes) >= _BATCH_SIZE:
            self._flush()

    def _load_view(self, key: tuple[str, int], decision: Decision) -> CallView | None:
        """Return the existing view of the decision's call, if any, and remove it from `_running`."""
        if decision.call_seq == 1:  # the call's first decision
            return None
        view = self._running.pop(decision.call_id, None) or self._pending_views.get(key)
        if view is not None:
            return view
        rows = self._execute("SELECT view FROM others WHERE call_id = ? AND incarnation = ?", *key)
        # Safe to unpickle: only this object writes to the database.
        return pickle.loads(rows[0][0]) if rows else None

    def _flush(self) -> None:
        rows = ((*key, *_to_columns(view)) for key, view in self._pending_views.items())
        self._execute_many("INSERT OR REPLACE INTO others VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)
        self._execute_many("INSERT INTO done VALUES (?, ?, ?, ?)", self._pending_successes)
        self._pending_views = {}
        self._pending_successes = []

    def _flush_and_execute(self, statement: str, *values: object, **named_values: object) -> list[Any]:
        self._flush()
        self._execute("DELETE FROM running")
        running = ((view.call_id, view.tool, view.began_ms) for view in self._running.values())
        self._execute_many("INSERT INTO running VALUES (?, ?, ?)", running)
        return self._execute(statement, *values, **named_values)

    def _execute(self, statement: str, *values: object, **named_values: object) -> list[Any]:
        with _translate_disk_errors():
            return self._db.execute(statement, named_values or values).fetchall()

    def _execute_many(self, statement: str, rows: Iterable[tuple[object, ...]]) -> None:
        with _translate_disk_errors():
            self._db.execute("BEGIN")
            try:
                self._db.executemany(statement, rows)
            finally:
                self._db.commit()

    # ---- counts -----------------------------------------------------------------------------------------------------

    def count_by_tool(self) -> dict[str, Counter[State]]:
        """Count each tool's calls by state, busiest tool first."""
        tools: dict[str, Counter[State]] = {}
        for tool, state, count in self._flush_and_execute("SELECT tool, state, count(*) FROM calls GROUP BY 1, 2"):
            tools.setdefault(tool, Counter())[State(state)] = count
        return dict(sorted(tools.items(), key=lambda pair: (-pair[1].total(), pair[0])))

    def span_ms(self) -> int:
        """Return the time between the starts of the first and the last call."""
        return int(self._flush_and_execute("SELECT ifnull(max(at_ms) - min(at_ms), 0) FROM calls")[0][0])

    def count_over_time(self, width_ms: int) -> dict[int, Counter[State]]:
        """Count calls by start time and state. Keys are the start times of the non-empty buckets."""
        buckets: dict[int, Counter[State]] = {}
        statement = "SELECT at_ms / ?, state, count(*) FROM calls GROUP BY 1, 2 ORDER BY 1"
        for bucket_index, state, count in self._flush_and_execute(statement, width_ms):
            buckets.setdefault(bucket_index * width_ms, Counter())[State(state)] = count
        return buckets

    def count_by_reason(self) -> list[Group]:
        """Group the calls that are neither running nor plain successes. Escalated calls come first."""
        # With max(), SQLite takes the bare column call_id from the row that has the maximum.
        statement = (
            "SELECT tool, state, reason, count(*), call_id, max(at_ms) FROM calls WHERE reason != '' GROUP BY 1, 2, 3"
        )
        groups = [Group(row[0], State(row[1]), *row[2:5]) for row in self._flush_and_execute(statement)]
        return sorted(groups, key=lambda group: (-list(State).index(group.state), -group.calls, group))

    def evict(self, before_ms: int) -> None:
        """Drop the calls that started before `before_ms` and are no longer running."""
        self._flush_and_execute("DELETE FROM done WHERE at_ms < ?", before_ms)
        self._execute("DELETE FROM others WHERE at_ms < ?", before_ms)

    # ---- search ------------------------------------------------------------------------------------------------------

    def add_matches(self, matches: Iterable[tuple[str, int, bool]]) -> tuple[int, int]:
        """Store (call_id, timestamp_ms, is_whole_word) matches. Return how many calls match: (at all, whole word)."""
        statement = (
            "INSERT INTO matches VALUES (?, ?, ?) ON CONFLICT DO UPDATE "
            "SET at_ms = min(at_ms, excluded.at_ms), is_whole_word = is_whole_word OR excluded.is_whole_word"
        )
        self._execute_many(statement, matches)
        return tuple(self._execute("SELECT count(*), ifnull(sum(is_whole_word), 0) FROM matches")[0])

    def find_newest_matches(self, limit: int, *, whole_word: bool) -> list[tuple[str, int]]:
        """Return (call_id, timestamp_ms) for the newest text matches."""
        statement = "SELECT call_id, at_ms FROM matches WHERE is_whole_word >= ? ORDER BY 2 DESC LIMIT ?"
        return self._execute(statement, whole_word, limit)

    def find_newest(
        self, call_filter: OutcomeFilter, limit: int, *, whole_word: bool | None
    ) -> tuple[list[tuple[str, int]], int]:
        """Return (call_id, timestamp_ms) for the newest calls that pass the filter, and the total count.

        `whole_word` True requires a whole-word text match, False accepts any text match, and None ignores the text.
        """
        source = (
            "FROM calls WHERE (:state IS NULL OR state = :state)"
            " AND (unchecked OR NOT :unanswered) AND (finished OR NOT :finished)"
            f" AND (state IN ('{State.BEING_UNDONE}', '{State.NEEDS_A_PERSON}') OR NOT :unresolved)"
            " AND (:tool IS NULL OR matches_tool(tool, :tool))"
            " AND (:whole_word IS NULL OR call_id IN (SELECT call_id FROM matches WHERE is_whole_word >= :whole_word))"
        )
        values = {**call_filter._asdict(), "whole_word": whole_word, "limit": limit}
        newest = self._flush_and_execute(f"SELECT call_id, at_ms {source} ORDER BY 2 DESC LIMIT :limit", **values)
        total = len(newest) if len(newest) < limit else self._execute(f"SELECT count(*) {source}", **values)[0][0]
        return newest, total


def _to_columns(view: CallView) -> tuple[object, ...]:
    """Return the non-key columns of a row in `others`."""
    columns = view.tool, view.state, format_group_reason(view), view.is_unchecked, view.is_finished, view.began_ms
    return *columns, is_undo(view.call_id), to_undo_id(view.call_id) if view.is_success else None, pickle.dumps(view)


@contextmanager
def _translate_disk_errors() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        raise UsageError(f"cannot write a temporary file ({error}): name a folder with room in TMPDIR") from None
