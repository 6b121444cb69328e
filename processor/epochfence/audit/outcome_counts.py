"""A temporary index of the state of every call in a range of the log, for reports and searches.

"How many bookings were undone last week?" may involve more calls than fit in memory. So only running calls stay there,
and the rest go into a temporary SQLite database, which spills to disk as it grows:

1. The caller passes each decision to `CallIndex.add`, which applies it to the call's `CallView` (its state so far).
2. Once a call has stopped running, it is buffered, and `_flush` writes the buffer in batches.
3. The counting and filtering methods flush, and then query the SQL view `calls`.

Two things complicate the counting. A call_id can be reused after it expires, so its uses are told apart by their
*incarnation*, the offset of the event that opened the call. And a successful call is rolled back by a separate *undo
call*, possibly in another partition. The two must count as one call, so `calls` joins them at query time.
"""

import pickle
import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, cast

from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS
from epochfence.errors import UsageError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Outcome, Status, Verdict
from epochfence.stories.call_view import CallView
from epochfence.stories.causes import format_group_reason, has_cause
from epochfence.stories.sentences import matches_tool_name
from epochfence.stories.states import State
from epochfence.wire.call_names import UNDO_PREFIX, is_undo, to_undo_id
from epochfence.wire.event_ids import parse_result_source

_BATCH_SIZE = 2_000
_MAX_UNHASHED_ID_CHARS = 60
"""Up to this length, the id of a call's undo is simply UNDO_PREFIX + call_id, so it need not be stored."""
_NEVER_OPENED = -1
"""Stands in for the incarnation of a call that was cancelled before it opened."""

_COLUMNS = "call_id, incarnation, tool, state, reason, outcome_unknown, recovered, began_ms"

# Most calls are plain successes. Their state is final, so a small row is enough. The other stopped calls keep a pickle,
# to which later decisions can be applied. `running` is copied from memory before each query of `calls`.
# `undo_id` is the id that the call's undo call would have. In `stopped_calls`, only successes have one.
_TABLES = f"""
PRAGMA journal_mode = OFF;
CREATE TABLE plain_successes (call_id, tool, began_ms, undo_id);
CREATE TABLE stopped_calls ({_COLUMNS}, is_undo, undo_id, pickled_call, PRIMARY KEY (call_id, incarnation));
CREATE TABLE running (call_id, tool, began_ms);
CREATE TABLE text_matches (call_id PRIMARY KEY, timestamp_ms, is_whole_word) WITHOUT ROWID;"""

# Every call that an undo call could roll back.
_SUCCESSES_VIEW = f"""
CREATE VIEW successes (call_id, tool, state, reason, recovered, began_ms, undo_id) AS
    SELECT call_id, tool, '{State.DONE}', '' AS reason, 0 AS recovered, began_ms,
        ifnull(undo_id, '{UNDO_PREFIX}' || call_id) FROM plain_successes
    UNION ALL SELECT call_id, tool, state, reason, recovered, began_ms, undo_id
        FROM stopped_calls WHERE undo_id IS NOT NULL;"""

# Each undo call, with the start time of the success that it rolls back. If the id was reused, that is the last success
# before the undo. Brokers' clocks differ, so if there is none, take the first that seems to start shortly after it.
_UNDOS_VIEW = f"""
CREATE VIEW undos AS
    SELECT undo.call_id, undo.incarnation, undo.state, undo.reason,
        ifnull(max(CASE WHEN success.began_ms <= undo.began_ms THEN success.began_ms END), min(success.began_ms))
            AS success_ms
    FROM successes AS success CROSS JOIN stopped_calls AS undo
    WHERE undo.call_id = success.undo_id AND success.began_ms <= undo.began_ms + {MAX_CLOCK_SKEW_MS}
    GROUP BY 1, 2;"""

# One row per call, as the union of:
# 1. the successes, each in the state of its undo call, unless that is FAILED (it ended without doing anything);
# 2. the running calls;
# 3. the rest. An undo call gets a row of its own only if its success is not in the index.
_CALLS_VIEW = f"""
CREATE VIEW calls ({_COLUMNS}) AS
    SELECT success.call_id, 0 AS incarnation, success.tool, ifnull(undo.state, success.state),
        ifnull(undo.reason, success.reason), 0 AS outcome_unknown, success.recovered, success.began_ms
    FROM successes AS success LEFT JOIN undos AS undo
        ON undo.call_id = success.undo_id AND undo.success_ms = success.began_ms AND undo.state != '{State.FAILED}'
    UNION ALL SELECT call_id, 0 AS incarnation, tool, '{State.RUNNING}', '' AS reason, 1 AS outcome_unknown,
        0 AS recovered, began_ms FROM running
    UNION ALL SELECT {_COLUMNS} FROM stopped_calls WHERE undo_id IS NULL
        AND (NOT is_undo OR (call_id, incarnation) IN (
            SELECT call_id, incarnation FROM stopped_calls WHERE is_undo EXCEPT SELECT call_id, incarnation FROM undos
        ));
"""
_SCHEMA = _TABLES + _SUCCESSES_VIEW + _UNDOS_VIEW + _CALLS_VIEW


class OutcomeFilter(NamedTuple):
    """Conditions that a call must meet. The defaults match every call."""

    tool: str | None = None
    state: State | None = None
    outcome_unknown: bool = False
    """Only calls whose tool has reported no definite result, and which no operator has closed."""
    recovered: bool = False
    """Only calls whose result was recovered after a timeout or crash, so that they needed no undo."""
    undoing_or_escalated: bool = False
    cause: str | None = None
    """Only escalated calls with this cause key. `CallIndex` does not know causes, and selects all escalated calls."""
    tenant: str | None = None
    """Only this tenant's calls. `CallIndex` does not know tenants, so give it only that tenant's decisions."""

    def matches(self, call: CallView) -> bool:
        return (
            (self.tool is None or matches_tool_name(call.tool, self.tool))
            and self.state in (None, call.state)
            and self.tenant in (None, call.tenant)
            and (call.is_unchecked or not self.outcome_unknown)
            and (call.is_finished or not self.recovered)
            and (call.state in (State.BEING_UNDONE, State.NEEDS_A_PERSON) or not self.undoing_or_escalated)
            and (self.cause is None or (call.state is State.NEEDS_A_PERSON and has_cause(call, self.cause)))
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
        self._pending_stopped_calls: dict[tuple[str, int], CallView] = {}
        self._pending_successes: list[tuple[str, str, int, str | None]] = []

    def __enter__(self) -> "CallIndex":
        return self

    def __exit__(self, *_: object) -> None:
        self._db.close()

    def add(self, decision: Decision) -> None:
        """Apply the next decision. A call is indexed only if its state changes within the range."""
        if decision.status is None:  # not about a known call
            return
        if decision.committed_outcome is not Outcome.SUCCESS:
            self._update_call(decision)
        elif decision.verdict is not Verdict.COMMIT:
            return  # the call had already succeeded, and a duplicate or late event must not count it again
        elif parse_result_source(decision) is None:
            self._add_plain_success(decision)
        else:  # the result was recovered after a timeout or crash
            self._update_call(decision)

    def _update_call(self, decision: Decision) -> None:
        key = decision.call_id, _NEVER_OPENED if decision.incarnation is None else decision.incarnation
        is_first_of_call = decision.call_seq == 1
        if decision.incarnation is None and is_first_of_call:
            # An expired call with this id may never have opened either, and would be overwritten. Give it a negative
            # incarnation that no other call has.
            self._rekey_previous(key, _NEVER_OPENED - decision.seq)
        call = CallView(decision.call_id) if is_first_of_call else self._pop_or_load_call(key)
        call.take(decision)
        if not call.has_state:  # no decision in the range has changed its state yet
            return
        if call.status is Status.INFLIGHT:
            self._running[call.call_id] = call
            return
        self._pending_stopped_calls[key] = call
        if len(self._pending_stopped_calls) >= _BATCH_SIZE:
            self._flush()

    def _rekey_previous(self, key: tuple[str, int], incarnation: int) -> None:
        if key in self._pending_stopped_calls:
            self._pending_stopped_calls[key[0], incarnation] = self._pending_stopped_calls.pop(key)
        self._execute(
            "UPDATE stopped_calls SET incarnation = ? WHERE call_id = ? AND incarnation = ?", incarnation, *key
        )

    def _add_plain_success(self, decision: Decision) -> None:
        call_id = decision.call_id
        call = self._running.pop(call_id, None)
        started_ms = decision.input.timestamp_ms if call is None else call.began_ms
        tool = decision.tool or ("" if call is None else call.tool)
        undo_id = None if len(call_id) <= _MAX_UNHASHED_ID_CHARS else to_undo_id(call_id)
        self._pending_successes.append((call_id, tool, started_ms, undo_id))
        if len(self._pending_successes) >= _BATCH_SIZE:
            self._flush()

    def _pop_or_load_call(self, key: tuple[str, int]) -> CallView:
        """Return the call as indexed so far, or a new one if it opened before the range."""
        call_id, _ = key
        call = self._running.pop(call_id, None) or self._pending_stopped_calls.get(key)
        if call is not None:
            return call
        rows = self._execute("SELECT pickled_call FROM stopped_calls WHERE call_id = ? AND incarnation = ?", *key)
        # Safe to unpickle: only this object writes to the database.
        return cast(CallView, pickle.loads(rows[0][0])) if rows else CallView(call_id)

    def _flush(self) -> None:
        rows = ((*key, *_to_columns(call)) for key, call in self._pending_stopped_calls.items())
        self._execute_many("INSERT OR REPLACE INTO stopped_calls VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)
        self._execute_many("INSERT INTO plain_successes VALUES (?, ?, ?, ?)", self._pending_successes)
        self._pending_stopped_calls = {}
        self._pending_successes = []

    def _flush_and_execute(self, statement: str, *values: object, **named_values: object) -> list[Any]:
        self._flush()
        self._execute("DELETE FROM running")
        running = ((call.call_id, call.tool, call.began_ms) for call in self._running.values())
        self._execute_many("INSERT INTO running VALUES (?, ?, ?)", running)
        return self._execute(statement, *values, **named_values)

    def _execute(self, statement: str, *values: object, **named_values: object) -> list[Any]:
        with translate_disk_errors():
            return self._db.execute(statement, named_values or values).fetchall()

    def _execute_many(self, statement: str, rows: Iterable[tuple[object, ...]]) -> None:
        with translate_disk_errors():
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

    def count_over_time(self, width_ms: int) -> dict[int, Counter[State]]:
        """Count calls by start time and state. Keys are the start times of the non-empty buckets."""
        buckets: dict[int, Counter[State]] = {}
        statement = "SELECT began_ms / ?, state, count(*) FROM calls GROUP BY 1, 2 ORDER BY 1"
        for bucket_index, state, count in self._flush_and_execute(statement, width_ms):
            buckets.setdefault(bucket_index * width_ms, Counter())[State(state)] = count
        return buckets

    def count_by_reason(self) -> list[Group]:
        """Group the calls that are neither running nor plain successes. Escalated calls come first."""
        # With max(), SQLite takes the bare column call_id from the row that has the maximum.
        statement = (
            "SELECT tool, state, reason, count(*), call_id, max(began_ms) FROM calls "
            "WHERE reason != '' GROUP BY 1, 2, 3"
        )
        groups = [Group(row[0], State(row[1]), *row[2:5]) for row in self._flush_and_execute(statement)]
        return sorted(groups, key=lambda group: (-list(State).index(group.state), -group.calls, group))

    # ---- search ------------------------------------------------------------------------------------------------------

    def add_matches(self, matches: Iterable[tuple[str, int, bool]]) -> tuple[int, int]:
        """Store (call_id, timestamp_ms, is_whole_word) matches. Return how many calls match: (at all, whole word)."""
        statement = (
            "INSERT INTO text_matches VALUES (?, ?, ?) ON CONFLICT DO UPDATE "
            "SET timestamp_ms = min(timestamp_ms, excluded.timestamp_ms), "
            "is_whole_word = is_whole_word OR excluded.is_whole_word"
        )
        self._execute_many(statement, matches)
        return tuple(self._execute("SELECT count(*), ifnull(sum(is_whole_word), 0) FROM text_matches")[0])

    def find_newest_matches(self, limit: int, *, whole_word: bool) -> list[tuple[str, int]]:
        """Return (call_id, timestamp_ms) for the newest text matches."""
        statement = "SELECT call_id, timestamp_ms FROM text_matches WHERE is_whole_word >= ? ORDER BY 2 DESC LIMIT ?"
        return self._execute(statement, whole_word, limit)

    def find_newest(
        self, call_filter: OutcomeFilter, limit: int, *, whole_word: bool | None = None
    ) -> tuple[list[tuple[str, int]], int]:
        """Return (call_id, timestamp_ms) for the newest calls that pass the filter, and the total count.

        `whole_word` True requires a whole-word text match, False accepts any text match, and None ignores the text.
        """
        source = (
            "FROM calls WHERE (:state IS NULL OR state = :state)"
            " AND (outcome_unknown OR NOT :outcome_unknown) AND (recovered OR NOT :recovered)"
            f" AND (state IN ('{State.BEING_UNDONE}', '{State.NEEDS_A_PERSON}') OR NOT :undoing_or_escalated)"
            f" AND (:cause IS NULL OR state = '{State.NEEDS_A_PERSON}')"
            " AND (:tool IS NULL OR matches_tool(tool, :tool))"
            " AND (:whole_word IS NULL"
            " OR call_id IN (SELECT call_id FROM text_matches WHERE is_whole_word >= :whole_word))"
        )
        values = {**call_filter._asdict(), "whole_word": whole_word, "limit": limit}
        newest = self._flush_and_execute(f"SELECT call_id, began_ms {source} ORDER BY 2 DESC LIMIT :limit", **values)
        total = len(newest) if len(newest) < limit else self._execute(f"SELECT count(*) {source}", **values)[0][0]
        return newest, total


def _to_columns(call: CallView) -> tuple[object, ...]:
    return (
        call.tool,
        call.state,
        format_group_reason(call),
        call.is_unchecked,
        call.is_finished,
        call.began_ms,
        is_undo(call.call_id),
        to_undo_id(call.call_id) if call.is_success else None,
        pickle.dumps(call),
    )


@contextmanager
def translate_disk_errors() -> Iterator[None]:
    try:
        yield
    except sqlite3.OperationalError as error:
        raise UsageError(
            f"cannot write a temporary file ({error}): set TMPDIR to a directory with free space"
        ) from None
