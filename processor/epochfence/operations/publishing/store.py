"""The outcome publisher's SQLite state file.

It holds each call's summary, the offsets read from `decisions`, and an outbox. One transaction updates all three. The
outbox has two parts. A call is *due* if it has changed, and a standby drops it once another publisher has written that
change. A *repeat* is a record that no other publisher is known to write, so it stays until this one has written it.
"""

import sqlite3
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from epochfence.errors import StoreError, UsageError
from epochfence.log.kafka.topic_metadata import NO_TOPIC_ID
from epochfence.logger import Logger
from epochfence.operations.publishing import standing_records, summary_table
from epochfence.operations.publishing.choice import NoRecord, choose_summary, is_publishable
from epochfence.operations.publishing.missing_history import MissingHistory, MissingStart
from epochfence.operations.publishing.records import RecordHead
from epochfence.operations.publishing.retention import get_refresh_interval_ms, review_call
from epochfence.operations.publishing.shards import ONLY_SHARD, Shard
from epochfence.operations.publishing.state_files import warn_state_reset
from epochfence.operations.publishing.summary_table import SummaryTable, parse_row
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.stories.story import Story
from epochfence.system.files import create_private
from epochfence.wire.call_names import is_undo, to_undo_id

log = Logger()

_APPLICATION_ID = 0x45465042  # "EFPB" in the SQLite header marks a publisher's file
_MAX_REVIEWS = 20_000  # in one transaction
_CACHE_KIB = 32_768
_CACHED_CALLS = 20_000
_TABLES = {
    **summary_table.TABLES,
    **standing_records.TABLES,
    "purpose": "text TEXT",  # the `_StoreConfig`
    # A shard's file has " I/N" after the prefix. So a release without shards resets it, and does not take it as whole.
    "topic_prefix": "text TEXT",
    "positions": "number INTEGER PRIMARY KEY, next_offset INTEGER",  # by partition number
    "due": "call_id BLOB PRIMARY KEY",
    "repeats": "call_id BLOB PRIMARY KEY",
    # The last seq read. It holds only at `next_offset`, because releases before 0.8.0 advance without it.
    "seqs": "number INTEGER PRIMARY KEY, next_offset INTEGER, seq INTEGER",
    "log_retention": "ms INTEGER",  # the processor's `retention_ms`
    "missing_starts": "number INTEGER PRIMARY KEY, noticed_at_ms INTEGER, last_seq INTEGER, until_ms INTEGER",
    "forgets": "flag INTEGER PRIMARY KEY",  # has a row if the file has ever had a retention
    "unproven": "flag INTEGER PRIMARY KEY",  # has a row if an earlier release may have begun the file after an archive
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
        # Release 0.3.0 appended a list of Story's fields. It can be ignored, because newer fields have defaults.
        parts = text.partition(" [")[0].rsplit(" ", 2)
        return cls(*parts) if len(parts) == len(cls._fields) else None


class OutcomeStore:
    """The state file, locked to one process. Use it as a context manager.

    `topic_ids` is "<source id> <target id>". Only a change of the source id or of `prefix` resets the file. Changing
    the target id or `schema_id`, or turning off `stores_results`, makes all calls due. After turning it on, the file
    `lacks_results` until `add_results` is called. `retention_ms` is explained in retention.py. The file of
    another `shard` goes on if it has all calls of this one, and they become due.

    Raises UsageError if the file is in use, lacks calls of the shard or is not a state file, and StoreError if it
    cannot be read or written.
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
        log_partition_count: int = 1,
        shard: Shard = ONLY_SHARD,
    ) -> None:
        self.shard = shard
        self._retention_ms = retention_ms
        self._prefix = prefix
        self.path = path
        self._log_partition_count = log_partition_count
        self.stores_results = stores_results
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            create_private(path)
            self._database = sqlite3.connect(path, timeout=0)
        except (OSError, sqlite3.Error) as error:
            raise UsageError(f"cannot open {path}: {error}. Name another file with --state") from None
        self._summaries = SummaryTable(self._database, stores_results=stores_results, cached_calls=_CACHED_CALLS)
        self._standing = standing_records.StandingRecords(self._database)
        self._expired_before_ms = 0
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

    @property
    def missing_history(self) -> MissingHistory:
        return MissingHistory(self.missing_starts, self._log_partition_count, self.log_retention_ms)

    def switch_topics(self, topic_ids: str, log_partition_count: int) -> None:
        """Continue after a topic was recreated. In a log without topic ids, `topic_ids` does not show that."""
        self._log_partition_count = log_partition_count
        self._initialize(self._config._replace(topic_ids=topic_ids), is_new_topic=True)

    def _initialize(self, config: _StoreConfig, *, is_new_topic: bool = False) -> None:
        self._config = config
        with self._transaction() as db:
            self._lock_and_create_tables()
            row = db.execute("SELECT text FROM purpose").fetchone()
            previous = None if row is None else _StoreConfig.parse(row[0])
            prefix, shard = self._load_scope()
            is_of_this_log = previous is None or previous.decisions_topic_id == config.decisions_topic_id
            if previous is not None and not (is_of_this_log and prefix == self._prefix):
                warn_state_reset(self.path)
                db.execute("DELETE FROM partition_counts WHERE topic_id = ?", (NO_TOPIC_ID,))  # not unique to one log
                previous = None
            if previous is None:
                self._summaries.clear_cache()
                for name in _TABLES:
                    db.execute(f"DELETE FROM {name}")
            is_narrowed = previous is not None and shard != self.shard
            if is_narrowed:
                self._narrow_from(shard)
            had_results = self.stores_results if previous is None else previous.stores_results == "True"
            self.lacks_results = self.stores_results and not had_results
            if had_results and not self.stores_results:
                self._summaries.delete_results()
            contents = config._replace(stores_results=str(self.stores_results and had_results))
            if previous != contents or is_new_topic or is_narrowed:
                self._queue_all("due")
            db.execute("DELETE FROM purpose")
            db.execute("INSERT INTO purpose VALUES (?)", (" ".join(contents),))
            scope = self._prefix if self.shard == ONLY_SHARD else f"{self._prefix} {self.shard}"
            db.execute("REPLACE INTO topic_prefix (rowid, text) VALUES (1, ?)", (scope,))
            self._load_missing_starts()
            self._initialize_reviews()
        with self._transaction() as db:
            db.execute("PRAGMA journal_size_limit = -1")

    def _lock_and_create_tables(self) -> None:
        db = self._database
        db.execute("PRAGMA locking_mode = EXCLUSIVE")
        is_publisher_file = db.execute("PRAGMA application_id").fetchone() == (_APPLICATION_ID,)
        if not is_publisher_file and db.execute("SELECT 1 FROM sqlite_master").fetchone():
            raise UsageError(
                f"{self.path} is not a state file of `epochfence publish`: specify another file with --state"
            )
        db.execute(f"PRAGMA cache_size = -{_CACHE_KIB}")
        db.execute("PRAGMA journal_size_limit = 0")  # else the journal would keep the results that are deleted now
        db.execute("BEGIN EXCLUSIVE")
        records_its_start = db.execute("SELECT 1 FROM sqlite_master WHERE name = 'missing_starts'").fetchone()
        db.execute(f"PRAGMA application_id = {_APPLICATION_ID}")
        for name, columns in _TABLES.items():
            db.execute(f"CREATE TABLE IF NOT EXISTS {name} ({columns})")
        if not records_its_start:
            db.execute("REPLACE INTO unproven VALUES (1)")
        # Not in `_TABLES`, because it must survive a reset.
        db.execute("CREATE TABLE IF NOT EXISTS partition_counts (topic_id TEXT PRIMARY KEY, count INTEGER)")

    def _load_missing_starts(self) -> None:
        rows = self._database.execute("SELECT number, noticed_at_ms, last_seq, until_ms FROM missing_starts")
        self.missing_starts = {number: MissingStart(*fields) for number, *fields in rows}
        """The caller narrows them as it reads, and `apply_decisions` saves them."""

    def _initialize_reviews(self) -> None:
        """Schedule a review of every call that has none, or all of them if the retention has changed."""
        db = self._database
        self.log_retention_ms: int | None = db.execute("SELECT max(ms) FROM log_retention").fetchone()[0]
        had_retention = db.execute("SELECT 1 FROM sqlite_master WHERE name = 'reviews'").fetchone()
        if had_retention or self._retention_ms is not None:
            db.execute("REPLACE INTO forgets VALUES (1)")
        self._has_forgotten_calls = db.execute("SELECT 1 FROM forgets").fetchone() is not None
        if self._retention_ms is None:
            db.execute("DROP TABLE IF EXISTS reviews")
            return
        db.execute("CREATE TABLE IF NOT EXISTS reviews (call_id BLOB PRIMARY KEY, at_ms INTEGER, retention_ms INTEGER)")
        db.execute("CREATE INDEX IF NOT EXISTS reviews_by_time ON reviews (at_ms)")
        db.execute("DELETE FROM reviews WHERE retention_ms != ?", (self._retention_ms,))
        db.execute("INSERT OR IGNORE INTO reviews SELECT call_id, 0, ? FROM stories", (self._retention_ms,))

    def _load_scope(self) -> tuple[str, Shard]:
        """Return the file's topic prefix and shard. Files from release 0.6.0 and earlier store neither."""
        (text,) = self._database.execute("SELECT text FROM topic_prefix").fetchone() or (self._prefix,)
        prefix, _, shard = text.partition(" ")
        return prefix, Shard.parse(shard) if shard else ONLY_SHARD

    def _narrow_from(self, previous: Shard) -> None:
        count = self._log_partition_count
        if not set(self.shard.list_partitions(count)).issubset(previous.list_partitions(count)):
            raise UsageError(
                f"{self.path} is the state file of shard {previous}, and lacks calls of shard {self.shard}: check "
                "--shard, or specify a new file with --state"
            )
        self._summaries.keep_only(self._is_needed)

    def _is_needed(self, call_id: str) -> bool:
        return self.shard.needs(call_id, self._log_partition_count)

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
        except BaseException as error:
            self._summaries.clear_cache()  # it may have what was rolled back
            if not isinstance(error, sqlite3.Error):
                raise
            if error.sqlite_errorcode == sqlite3.SQLITE_BUSY:
                raise UsageError(
                    f"another `epochfence publish` uses {self.path}: stop it first, or use a separate --state for a "
                    "different log"
                ) from None
            if error.sqlite_errorcode == sqlite3.SQLITE_NOTADB:
                raise UsageError(
                    f"{self.path} is not a state file of `epochfence publish`, or is damaged: specify another file "
                    "with --state"
                ) from None
            raise StoreError(
                f"{self.path}: {error}. If it is damaged, delete it: it is rebuilt from the log, and from --archive"
            ) from None

    def load_positions(self) -> dict[int, int]:
        """Return the next offset to read for each partition of `decisions`."""
        with self._transaction() as db:
            return dict(db.execute("SELECT number, next_offset FROM positions"))

    def load_seqs(self) -> dict[int, int]:
        """Return the seq of the decision before each position, where it is known."""
        with self._transaction() as db:
            return dict(db.execute("SELECT number, seq FROM seqs NATURAL JOIN positions"))

    # ---- reading the log --------------------------------------------------------------------------------------------

    def begin_partitions(self, offsets: Mapping[int, int], now_ms: int) -> None:
        """Give each partition that has no position this one. Unless it is 0, the partition's start is missing."""
        with self._transaction() as db:
            for number, offset in offsets.items():
                is_new = db.execute("INSERT OR IGNORE INTO positions VALUES (?, ?)", (number, offset)).rowcount
                if is_new and offset > 0:
                    db.execute("REPLACE INTO missing_starts VALUES (?, ?, NULL, NULL)", (number, now_ms))
            self._load_missing_starts()

    def record_whole_log(self) -> None:
        """Record that the log still has its start. Then the file, whichever release wrote it, began there."""
        with self._transaction() as db:
            db.execute("DELETE FROM unproven")

    def may_lack_start(self) -> bool:
        """Whether an earlier release wrote the file, and this release has never seen the log whole."""
        with self._transaction() as db:
            return db.execute("SELECT 1 FROM unproven").fetchone() is not None

    def filter_known(self, call_ids: Collection[str]) -> Collection[str]:
        with self._transaction():
            return self._summaries.load_newest_rows(call_ids).keys()

    def apply_decisions(
        self,
        decisions: Iterable[tuple[Decision, Event | None]],
        positions: Mapping[int, int],
        seqs: Mapping[int, int] | None = None,
    ) -> None:
        """Apply (decision, input event) pairs to the summaries, and save the offsets that follow them."""
        with self._transaction() as db:
            self._note_changes(self._summaries.apply(list(decisions)))
            db.executemany("REPLACE INTO positions VALUES (?, ?)", positions.items())
            rows = [(number, positions[number], seq) for number, seq in (seqs or {}).items() if number in positions]
            db.executemany("REPLACE INTO seqs VALUES (?, ?, ?)", rows)
            db.execute("REPLACE INTO log_retention (rowid, ms) VALUES (1, ?)", (self.log_retention_ms,))
            starts = [(number, *start) for number, start in self.missing_starts.items()]
            db.executemany("REPLACE INTO missing_starts VALUES (?, ?, ?, ?)", starts)

    def _note_changes(self, summaries: list[Story]) -> None:
        """Mark each call, or the call that it undoes, as due."""
        due: list[str] = []
        # A hashed id names its call only in a label, which the input topic may have lost.
        unlabeled = {summary.call_id for summary in summaries if is_undo(summary.call_id) and summary.undoes is None}
        targets = self._summaries.find_by_undo_id(unlabeled)
        for summary in summaries:
            if not is_undo(summary.call_id):
                due += [summary.call_id] if is_publishable(summary) else []
            elif (target := summary.undoes or targets.get(summary.call_id)) is not None:
                due.append(target)
            if self._retention_ms is not None:
                at_ms = summary.changed_at_ms + get_refresh_interval_ms(self._retention_ms)
                self._schedule_review(summary.undoes or summary.call_id, at_ms)
        self._execute_for_each("REPLACE INTO due VALUES (?)", due)

    def iter_summaries_with_results(self) -> Iterator[Story]:
        with self._transaction():
            yield from self._summaries.iter_with_results()

    def add_results(self, found: Iterable[Story]) -> None:
        """Take the results of these summaries, which were read up to this file's positions."""
        with self._transaction() as db:
            for summary in found:
                if self._summaries.add_result(summary) and not is_undo(summary.call_id):
                    self._execute_for_each("REPLACE INTO due VALUES (?)", [summary.call_id])
            db.execute("UPDATE purpose SET text = ?", (self.purpose,))
        self.lacks_results = False

    # ---- the outbox -------------------------------------------------------------------------------------------------

    def mark_all_due(self) -> None:
        with self._transaction():
            self._queue_all("due")

    def repeat_all(self) -> None:
        with self._transaction():
            self._queue_all("repeats")

    def _queue_all(self, table: str) -> None:
        log.info("every call will be published", state=str(self.path))
        call_ids = (self._get_target(call_id) for call_id in self._summaries.iter_ids())
        self._execute_for_each(f"INSERT OR IGNORE INTO {table} VALUES (?)", call_ids)

    def _get_target(self, call_id: str) -> str:
        """Return the id of the call that an undo rolls back, if it is known, and otherwise `call_id`."""
        row = self._summaries.load_newest_rows([call_id]).get(call_id) if is_undo(call_id) else None
        return call_id if row is None else parse_row(row).undoes or call_id

    def _execute_for_each(self, statement: str, call_ids: Iterable[str]) -> None:
        self._database.executemany(statement, zip(map(str.encode, call_ids)))

    def load_due(self, limit: int) -> dict[str, Story | NoRecord]:
        """Return what to publish for the due calls, oldest change first, or else for the repeats."""
        missing = self.missing_history
        with self._transaction():
            call_ids = self._load_queue("due", limit) or self._load_queue("repeats", limit)
            # An undo with a hashed id makes its call due in every shard.
            own_ids = call_ids if self.shard == ONLY_SHARD else filter(self._is_needed, call_ids)
            undo_ids = {call_id: to_undo_id(call_id) for call_id in own_ids if not is_undo(call_id)}
            summaries = self._summaries.load_all({*undo_ids, *undo_ids.values()})
            chosen: dict[str, Story | NoRecord] = dict.fromkeys(call_ids, NoRecord.NOT_ENDED)
            for call_id, undo_id in undo_ids.items():
                chosen[call_id] = choose_summary(
                    call_id,
                    summaries.get(call_id, ()),
                    summaries.get(undo_id, ()),
                    missing,
                    has_forgotten_calls=self._has_forgotten_calls,
                    standing=self._standing.load_incarnations(call_id, self._expired_before_ms)
                    if missing.starts
                    else (),
                )
        return chosen

    def _load_queue(self, table: str, limit: int) -> list[str]:
        rows = self._database.execute(f"SELECT call_id FROM {table} ORDER BY rowid LIMIT ?", (limit,))
        return [key.decode() for (key,) in rows]

    def mark_published(self, call_ids: Collection[str]) -> None:
        with self._transaction() as db:
            self._execute_for_each("DELETE FROM due WHERE call_id = ?", sorted(call_ids))  # as in the index
            if db.execute("SELECT 1 FROM repeats").fetchone():
                self._execute_for_each("DELETE FROM repeats WHERE call_id = ?", call_ids)

    def load_due_mark(self) -> int:
        """Return a mark for `mark_published_until`. A call that becomes due later, also again, lies beyond it."""
        with self._transaction() as db:
            return int(db.execute("SELECT max(rowid) FROM due").fetchone()[0] or 0)

    def mark_published_until(self, due_mark: int) -> None:
        with self._transaction() as db:
            db.execute("DELETE FROM due WHERE rowid <= ?", (due_mark,))

    def load_record_positions(self, topic_id: str) -> dict[int, int]:
        with self._transaction():
            return self._standing.load_positions(topic_id)

    def add_records(self, heads: Iterable[RecordHead], topic_id: str, partition: int, next_offset: int) -> None:
        """Note what `outcomes` says of calls that this file may not have read."""
        whole_since_ms = self.missing_history.whole_since_ms
        with self._transaction():
            self._standing.add(head for head in heads if (head.opened_at_ms or 0) < whole_since_ms)
            self._standing.save_position(topic_id, partition, next_offset)

    # ---- retention --------------------------------------------------------------------------------------------------

    def apply_retention(self, now_ms: int) -> bool:
        """Delete expired calls that are not due, and repeat unresolved ones in time. Return whether more wait."""
        if self._retention_ms is None:
            return False
        self._expired_before_ms = now_ms - self._retention_ms
        statement = "SELECT call_id FROM reviews WHERE at_ms <= ? AND call_id NOT IN due LIMIT ?"
        with self._transaction() as db:
            rows = db.execute(statement, (now_ms, _MAX_REVIEWS)).fetchall()
            for (key,) in rows:
                db.execute("DELETE FROM reviews WHERE call_id = ?", (key,))
                self._review(self._get_target(key.decode()), now_ms, self._retention_ms)
        return len(rows) == _MAX_REVIEWS

    def _review(self, call_id: str, now_ms: int, retention_ms: int) -> None:
        call_ids = (call_id, to_undo_id(call_id))
        summaries = [summary for calls in self._summaries.load_all(call_ids).values() for summary in calls]
        review = review_call(summaries, now_ms, retention_ms, self.log_retention_ms)
        if review.is_unresolved:
            self._execute_for_each("INSERT OR IGNORE INTO repeats VALUES (?)", [call_id])
        if review.next_at_ms is not None:
            self._schedule_review(call_id, review.next_at_ms)
        elif not self._database.execute("SELECT 1 FROM due WHERE call_id = ?", (call_id.encode(),)).fetchone():
            self._summaries.delete(call_ids)
            self._execute_for_each("DELETE FROM repeats WHERE call_id = ?", [call_id])

    def _schedule_review(self, call_id: str, at_ms: int) -> None:
        self._database.execute("REPLACE INTO reviews VALUES (?, ?, ?)", (call_id.encode(), at_ms, self._retention_ms))
