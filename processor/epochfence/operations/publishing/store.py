"""The outcome publisher's SQLite state file.

It holds each call's summary, an outbox of the calls that are *due* for publishing, and the offsets read from
`decisions`. One transaction updates all three. The file can be rebuilt from the log, so it needs no backup.

A call id can be reused after it expires, but `outcomes` is keyed by id. The published record shows the newest call
whose effect is in place, else the newest whose effect is in doubt, else simply the newest.
"""

import os
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from pydantic import TypeAdapter

from epochfence.audit.summaries import merge_undos
from epochfence.errors import StoreError, UsageError
from epochfence.log.kafka.topic_metadata import NO_TOPIC_ID
from epochfence.logger import Logger
from epochfence.operations.publishing.retention import get_refresh_interval_ms, review_call, summarize_expired_call
from epochfence.operations.publishing.state_files import warn_state_reset
from epochfence.protocol.conventions.relations import is_undo, to_undo_id
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.stories import State
from epochfence.stories.story import CallSummary

log = Logger()

_APPLICATION_ID = 0x45465042  # "EFPB" in the SQLite header marks a publisher's file
_SUMMARY_ADAPTER = TypeAdapter(CallSummary)
_MAX_REVIEWS = 20_000  # in one transaction
_TABLES = {
    "purpose": "text TEXT",  # the `_StoreConfig`
    "topic_prefix": "text TEXT",
    "positions": "number INTEGER PRIMARY KEY, next_offset INTEGER",  # by partition number
    "stories": "call_id BLOB PRIMARY KEY, story BLOB, answer BLOB",  # each call's summary and result
    # The same for expired calls whose ids were reused.
    "earlier_stories": "call_id BLOB, seq INTEGER, story BLOB, answer BLOB, PRIMARY KEY (call_id, seq)",
    "due": "call_id BLOB PRIMARY KEY",
    # The last seq read. It holds only at `next_offset`, because releases before 0.8.0 advance without it.
    "seqs": "number INTEGER PRIMARY KEY, next_offset INTEGER, seq INTEGER",
    "log_retention": "ms INTEGER",  # the processor's `retention_ms`
}


class _StoreConfig(NamedTuple):
    """The settings that the file's contents depend on, stored space-separated in the `purpose` table."""

    topic_ids: str
    schema_id: str
    stores_results: str

    @property
    def decisions_topic_id(self) -> str:
        return self.topic_ids.partition(" ")[0]

    @classmethod
    def parse(cls, text: str) -> "_StoreConfig | None":
        # Release 0.3.0 appended a list of CallSummary's fields. It can be ignored, because newer fields have defaults.
        parts = text.partition(" [")[0].rsplit(" ", 2)
        return cls(*parts) if len(parts) == len(cls._fields) else None


class OutcomeStore:
    """The state file, locked to one process. Use it as a context manager.

    `topic_ids` is "<source id> <target id>". Changing the source id, `prefix` or `stores_results` resets the file.
    Changing the target id or `schema_id` makes all calls due again. `retention_ms` is explained in retention.py.

    Raises UsageError if the file is in use or is not a state file, and StoreError if it cannot be read or written.
    """

    def __init__(
        self,
        path: Path,
        topic_ids: str,
        *,
        stores_results: bool,
        schema_id: int | None = None,
        prefix: str = "",
        retention_ms: int | None = None,
    ) -> None:
        self._retention_ms = retention_ms
        self._prefix = prefix
        self._path = path
        self._stores_results = stores_results
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            # Create it with private permissions. Skip an existing file: closing any descriptor would release this
            # process's POSIX locks on it.
            if not path.exists():
                os.close(os.open(path, os.O_CREAT | os.O_WRONLY, 0o600))
            self._database = sqlite3.connect(path, timeout=0)
        except (OSError, sqlite3.Error) as error:
            raise UsageError(f"cannot open {path}: {error}. Name another file with --state") from None
        try:
            self._initialize(_StoreConfig(topic_ids, str(schema_id), str(stores_results)))
        except BaseException:
            self._database.close()
            raise

    def __enter__(self) -> "OutcomeStore":
        return self

    def __exit__(self, *_: object) -> None:
        self._database.close()

    @property
    def purpose(self) -> str:
        """Two publishers with the same purpose write the same records."""
        return " ".join(self._config)

    def switch_topics(self, topic_ids: str) -> None:
        """Continue after a topic was recreated. In a log without topic ids, `topic_ids` does not show that."""
        self._initialize(self._config._replace(topic_ids=topic_ids), is_new_topic=True)

    def _initialize(self, config: _StoreConfig, *, is_new_topic: bool = False) -> None:
        self._config = config
        with self._transaction() as db:
            db.execute("PRAGMA locking_mode = EXCLUSIVE")
            is_publisher_file = db.execute("PRAGMA application_id").fetchone() == (_APPLICATION_ID,)
            if not is_publisher_file and db.execute("SELECT 1 FROM sqlite_master").fetchone():
                raise UsageError(
                    f"{self._path} is not a state file of `epochfence publish`: specify another file with --state"
                )
            db.execute("BEGIN EXCLUSIVE")
            db.execute(f"PRAGMA application_id = {_APPLICATION_ID}")
            for name, columns in _TABLES.items():
                db.execute(f"CREATE TABLE IF NOT EXISTS {name} ({columns})")
            # Not in `_TABLES`, because it must survive the reset below.
            db.execute("CREATE TABLE IF NOT EXISTS partition_counts (topic_id TEXT PRIMARY KEY, count INTEGER)")
            row = db.execute("SELECT text FROM purpose").fetchone()
            previous = None if row is None else _StoreConfig.parse(row[0])
            if previous is not None and self._belongs_to_other_log(previous, config):
                warn_state_reset(self._path)
                db.execute("DELETE FROM partition_counts WHERE topic_id = ?", (NO_TOPIC_ID,))  # not unique to one log
                previous = None
            if previous is None or previous.stores_results != config.stores_results:
                for name in _TABLES:
                    db.execute(f"DELETE FROM {name}")
            if previous != config or is_new_topic:
                log.info("every call will be published", state=str(self._path))
                call_ids = (key.decode() for (key,) in db.execute("SELECT call_id FROM stories"))
                db.executemany("REPLACE INTO due VALUES (?)", ((c.encode(),) for c in call_ids if not is_undo(c)))
            db.execute("DELETE FROM purpose")
            db.execute("INSERT INTO purpose VALUES (?)", (" ".join(config),))
            db.execute("REPLACE INTO topic_prefix (rowid, text) VALUES (1, ?)", (self._prefix,))
            self._initialize_reviews()

    def _initialize_reviews(self) -> None:
        """Schedule a review of every call that has none, or all of them if the retention has changed."""
        db = self._database
        self.log_retention_ms: int | None = db.execute("SELECT max(ms) FROM log_retention").fetchone()[0]
        if self._retention_ms is None:
            db.execute("DROP TABLE IF EXISTS reviews")
            return
        db.execute("CREATE TABLE IF NOT EXISTS reviews (call_id BLOB PRIMARY KEY, at_ms INTEGER, retention_ms INTEGER)")
        db.execute("CREATE INDEX IF NOT EXISTS reviews_by_time ON reviews (at_ms)")
        db.execute("DELETE FROM reviews WHERE retention_ms != ?", (self._retention_ms,))
        db.execute("INSERT OR IGNORE INTO reviews SELECT call_id, 0, ? FROM stories", (self._retention_ms,))

    def _belongs_to_other_log(self, previous: _StoreConfig, config: _StoreConfig) -> bool:
        """Compare the topic id and the prefix. Files from release 0.6.0 and earlier store no prefix."""
        row = self._database.execute("SELECT text FROM topic_prefix").fetchone()
        return row not in (None, (self._prefix,)) or previous.decisions_topic_id != config.decisions_topic_id

    def pin_partition_count(self, topic_id: str, current_count: int) -> int:
        """Return the topic's lowest known partition count. A changed count would break per-call ordering."""
        with self._transaction() as db:
            db.execute("INSERT OR IGNORE INTO partition_counts VALUES (?, ?)", (topic_id, current_count))
            statement = "UPDATE partition_counts SET count = min(count, ?) WHERE topic_id = ?"
            db.execute(statement, (current_count, topic_id))
            (count,) = db.execute("SELECT count FROM partition_counts WHERE topic_id = ?", (topic_id,)).fetchone()
        return int(count)

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        try:
            with self._database:
                yield self._database
        except sqlite3.Error as error:
            if error.sqlite_errorcode == sqlite3.SQLITE_BUSY:
                raise UsageError(
                    f"another `epochfence publish` uses {self._path}: stop it first, or use a separate --state for a "
                    "different log"
                ) from None
            if error.sqlite_errorcode == sqlite3.SQLITE_NOTADB:
                raise UsageError(
                    f"{self._path} is not a state file of `epochfence publish`, or is damaged: specify another file "
                    "with --state"
                ) from None
            raise StoreError(
                f"{self._path}: {error}. If it is damaged, delete it: it is rebuilt at the next start"
            ) from None

    def load_positions(self) -> dict[int, int]:
        """Return the next offset to read for each partition of `decisions`."""
        with self._transaction() as db:
            return dict(db.execute("SELECT number, next_offset FROM positions"))

    def load_seqs(self) -> dict[int, int]:
        """Return the seq of the decision before each position, where it is known."""
        with self._transaction() as db:
            return dict(db.execute("SELECT number, seq FROM seqs NATURAL JOIN positions"))

    def apply_decisions(
        self,
        decisions: Iterable[tuple[Decision, Event | None]],
        positions: Mapping[int, int],
        seqs: Mapping[int, int] | None = None,
    ) -> None:
        """Apply (decision, input event) pairs to the summaries, and save the offsets that follow them."""
        summaries: dict[str, CallSummary] = {}
        stored_states: dict[str, State | None] = {}
        with self._transaction() as db:
            for decision, event in decisions:
                summary = summaries.get(decision.call_id) or self._load_summary(decision.call_id)
                stored_states.setdefault(decision.call_id, None if summary is None else summary.state)
                if summary is not None and not summary.is_continued_by(decision):
                    self._move_to_history(summary)
                    summary = None
                if summary is None:
                    summary = CallSummary(decision.call_id)
                summary.take(decision, event)
                summaries[decision.call_id] = summary
            for summary in summaries.values():
                self._save_summary(summary, has_new_state=summary.state is not stored_states[summary.call_id])
            db.executemany("REPLACE INTO positions VALUES (?, ?)", positions.items())
            rows = [(number, positions[number], seq) for number, seq in (seqs or {}).items() if number in positions]
            db.executemany("REPLACE INTO seqs VALUES (?, ?, ?)", rows)
            db.execute("REPLACE INTO log_retention (rowid, ms) VALUES (1, ?)", (self.log_retention_ms,))

    def _move_to_history(self, summary: CallSummary) -> None:
        """Retain a call whose id was reused, because its undo may still be unread in another partition."""
        self._save_summary(summary)
        key = summary.call_id.encode()
        statement = "REPLACE INTO earlier_stories SELECT call_id, ?, story, answer FROM stories WHERE call_id = ?"
        self._database.execute(statement, (summary.seq, key))
        self._database.execute("DELETE FROM stories WHERE call_id = ?", (key,))

    def _save_summary(self, summary: CallSummary, *, has_new_state: bool = False) -> None:
        """Save the summary. If its published form changed, mark the call, or the call that it undoes, as due."""
        if not summary.has_state:  # no decision has set its state yet
            return
        result = summary.answer if self._stores_results else None
        encoded = _SUMMARY_ADAPTER.dump_json(summary, exclude={"arguments", "answer"}, exclude_defaults=True)
        previous = None if has_new_state else self._load_summary(summary.call_id)
        self._database.execute("REPLACE INTO stories VALUES (?, ?, ?)", (summary.call_id.encode(), encoded, result))
        if previous is not None and (previous.to_json(), previous.answer) == (summary.to_json(), result):
            return
        if self._retention_ms is not None:
            at_ms = summary.changed_at_ms + get_refresh_interval_ms(self._retention_ms)
            self._schedule_review(summary.undoes or summary.call_id, at_ms)
        if is_undo(summary.call_id):
            self._mark_due(summary.undoes)
        elif _is_publishable(summary):
            self._mark_due(summary.call_id)

    def _mark_due(self, call_id: str | None) -> None:
        if call_id is not None:
            self._database.execute("REPLACE INTO due VALUES (?)", (call_id.encode(),))

    def _load_summary(self, call_id: str) -> CallSummary | None:
        statement = "SELECT story, answer FROM stories WHERE call_id = ?"
        row = self._database.execute(statement, (call_id.encode(),)).fetchone()
        return None if row is None else _parse_summary(*row)

    def _load_all_summaries(self, call_id: str) -> list[CallSummary]:
        """Return every call that has used this id, oldest first."""
        statement = "SELECT story, answer FROM earlier_stories WHERE call_id = ? ORDER BY seq"
        rows = self._database.execute(statement, (call_id.encode(),)).fetchall()
        earlier = [_parse_summary(*row) for row in rows]
        return earlier if (newest := self._load_summary(call_id)) is None else [*earlier, newest]

    def load_due(self, limit: int) -> dict[str, CallSummary | None]:
        """Return the due calls' summaries, merged with their undos, oldest change first.

        A summary is None if only the undo has been read so far. That call becomes due again when it finishes.
        """
        with self._transaction() as db:
            rows = db.execute("SELECT call_id FROM due ORDER BY rowid LIMIT ?", (limit,)).fetchall()
            return {key.decode(): self._load_publishable_summary(key.decode()) for (key,) in rows}

    def _load_publishable_summary(self, call_id: str) -> CallSummary | None:
        merged = merge_undos([*self._load_all_summaries(call_id), *self._load_all_summaries(to_undo_id(call_id))])
        candidates = [summary for summary in merged if summary.call_id == call_id and _is_publishable(summary)]
        if self._retention_ms is not None and merged and all(is_undo(summary.call_id) for summary in merged):
            return summarize_expired_call(call_id, merged[-1])
        return max(candidates, key=_precedence, default=None)

    def mark_published(self, call_ids: Iterable[str]) -> None:
        with self._transaction() as db:
            db.executemany("DELETE FROM due WHERE call_id = ?", [(call_id.encode(),) for call_id in call_ids])

    def load_due_mark(self) -> int:
        """Return a mark for `mark_published_until`. A call that becomes due later, also again, lies beyond it."""
        with self._transaction() as db:
            return int(db.execute("SELECT max(rowid) FROM due").fetchone()[0] or 0)

    def mark_published_until(self, due_mark: int) -> None:
        with self._transaction() as db:
            db.execute("DELETE FROM due WHERE rowid <= ?", (due_mark,))

    def apply_retention(self, now_ms: int) -> bool:
        """Delete expired calls that are not due, and make unresolved ones due in time. Return whether more wait."""
        if self._retention_ms is None:
            return False
        statement = "SELECT call_id FROM reviews WHERE at_ms <= ? AND call_id NOT IN due LIMIT ?"
        with self._transaction() as db:
            rows = db.execute(statement, (now_ms, _MAX_REVIEWS)).fetchall()
            for (key,) in rows:
                db.execute("DELETE FROM reviews WHERE call_id = ?", (key,))
                self._review(key.decode(), now_ms, self._retention_ms)
        return len(rows) == _MAX_REVIEWS

    def _review(self, call_id: str, now_ms: int, retention_ms: int) -> None:
        if is_undo(call_id) and (undo := self._load_summary(call_id)) is not None:
            call_id = undo.undoes or call_id
        call_ids = (call_id, to_undo_id(call_id))
        summaries = [summary for one in call_ids for summary in self._load_all_summaries(one)]
        review = review_call(summaries, now_ms, retention_ms, self.log_retention_ms)
        if review.is_unresolved and not is_undo(call_id):
            self._mark_due(call_id)
        if review.next_at_ms is not None:
            self._schedule_review(call_id, review.next_at_ms)
        elif not self._database.execute("SELECT 1 FROM due WHERE call_id = ?", (call_id.encode(),)).fetchone():
            for table in ("stories", "earlier_stories"):
                self._database.execute(f"DELETE FROM {table} WHERE call_id IN (?, ?)", [*map(str.encode, call_ids)])

    def _schedule_review(self, call_id: str, at_ms: int) -> None:
        self._database.execute("REPLACE INTO reviews VALUES (?, ?, ?)", (call_id.encode(), at_ms, self._retention_ms))


def _parse_summary(summary_json: bytes, result: bytes | None) -> CallSummary:
    summary = _SUMMARY_ADAPTER.validate_json(summary_json)
    summary.answer = result
    return summary


def _precedence(summary: CallSummary) -> tuple[bool, bool, int]:
    has_effect = summary.state in (State.DONE, State.KEPT)  # KEPT: aborted, but its effect stays
    return has_effect, summary.state.is_open, summary.seq  # open: being undone or escalated, so in doubt


def _is_publishable(summary: CallSummary) -> bool:
    return summary.state is not State.RUNNING  # a call that is being retried or looked up is still RUNNING
