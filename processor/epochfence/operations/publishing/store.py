"""The outcome publisher's SQLite state file.

It holds each call's summary (`Story`), an outbox of the calls that are *due* for publishing, and the offsets read from
`decisions`. One transaction updates all three. The file can be rebuilt from the log, so it needs no backup.

A call id can be reused after it expires, but `outcomes` is keyed by id. The published record shows the newest call
whose effect is in place, else the newest whose effect is in doubt, else simply the newest.
"""

import os
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from pydantic import TypeAdapter

from epochfence.audit.stories import merge_undos
from epochfence.errors import StoreError, UsageError
from epochfence.log.kafka.topic_facts import NO_TOPIC_ID
from epochfence.logger import Log
from epochfence.operations.publishing.state_files import warn_of_other_log
from epochfence.protocol.conventions.relations import is_undo, undo_id
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.stories import State, Story

log = Log()

_APPLICATION_ID = 0x45465042
_STORY = TypeAdapter(Story)
_TABLES = {
    "purpose": "text TEXT",
    "topic_prefix": "text TEXT",
    "positions": "number INTEGER PRIMARY KEY, next_offset INTEGER",
    "stories": "call_id BLOB PRIMARY KEY, story BLOB, answer BLOB",
    "earlier_stories": "call_id BLOB, seq INTEGER, story BLOB, answer BLOB, PRIMARY KEY (call_id, seq)",
    "due": "call_id BLOB PRIMARY KEY",
}


class _Purpose(NamedTuple):
    """The settings that the file's contents depend on, stored space-separated in the `purpose` table."""

    topics: str
    schema_id: str
    keeps_answers: str

    @property
    def decisions_topic_id(self) -> str:
        return self.topics.partition(" ")[0]

    @classmethod
    def parse(cls, text: str) -> "_Purpose | None":
        # Release 0.3.0 appended a list of Story's fields. It can be ignored, because newer fields have defaults.
        parts = text.partition(" [")[0].rsplit(" ", 2)
        if len(parts) != len(cls._fields):
            return None
        return cls(*parts)


class OutcomeStore:
    """The state file, locked to one process. Use it as a context manager.

    `topic_ids` is "<source id> <target id>". Changing it, `prefix` or `stores_results` resets the file. Changing
    `schema_id` makes all calls due again.

    Raises UsageError if the file is in use or is not a state file, and StoreError if it cannot be read or written.
    """

    def __init__(
        self, path: Path, purpose: str, *, keeps_answers: bool, schema_id: int | None = None, prefix: str = ""
    ) -> None:
        self._prefix = prefix
        self._path = path
        self._keeps_answers = keeps_answers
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
            self._prepare(_Purpose(purpose, str(schema_id), str(keeps_answers)))
        except BaseException:
            self._database.close()
            raise

    def __enter__(self) -> "OutcomeStore":
        return self

    def __exit__(self, *_: object) -> None:
        self._database.close()

    def _prepare(self, purpose: _Purpose) -> None:
        """Lock the file, create its tables, and apply any change of configuration."""
        with self._transaction() as run:
            run.execute("PRAGMA locking_mode = EXCLUSIVE")
            is_ours = run.execute("PRAGMA application_id").fetchone() == (_APPLICATION_ID,)
            if not is_ours and run.execute("SELECT 1 FROM sqlite_master").fetchone():
                raise UsageError(f"{self._path} is not a file of `epochfence publish`: name another one with --state")
            run.execute("BEGIN EXCLUSIVE")
            run.execute(f"PRAGMA application_id = {_APPLICATION_ID}")
            for name, columns in _TABLES.items():
                run.execute(f"CREATE TABLE IF NOT EXISTS {name} ({columns})")
            run.execute("CREATE TABLE IF NOT EXISTS partition_counts (topic_id TEXT PRIMARY KEY, count INTEGER)")
            row = run.execute("SELECT text FROM purpose").fetchone()
            earlier = None if row is None else _Purpose.parse(row[0])
            if earlier is not None and self._is_of_other_log(earlier, purpose):
                warn_of_other_log(self._path)
                run.execute("DELETE FROM partition_counts WHERE topic_id = ?", (NO_TOPIC_ID,))
                earlier = None
            # Start over if anything but the schema id has changed.
            if earlier is None or earlier._replace(schema_id=purpose.schema_id) != purpose:
                for name in _TABLES:
                    run.execute(f"DELETE FROM {name}")
            if earlier != purpose:
                log.info("every call will be published", state=str(self._path))
                call_ids = (key.decode() for (key,) in run.execute("SELECT call_id FROM stories"))
                run.executemany("REPLACE INTO due VALUES (?)", ((c.encode(),) for c in call_ids if not is_undo(c)))
            run.execute("DELETE FROM purpose")
            run.execute("INSERT INTO purpose VALUES (?)", (" ".join(purpose),))
            run.execute("REPLACE INTO topic_prefix (rowid, text) VALUES (1, ?)", (self._prefix,))

    def _is_of_other_log(self, earlier: _Purpose, purpose: _Purpose) -> bool:
        """Compare the topic id and the prefix. Files from release 0.6.0 and earlier store no prefix."""
        row = self._database.execute("SELECT text FROM topic_prefix").fetchone()
        return row not in (None, (self._prefix,)) or earlier.decisions_topic_id != purpose.decisions_topic_id

    def pin_partition_count(self, topic_id: str, present_count: int) -> int:
        """Return the topic's partition count at first use. A changed count would break per-call ordering."""
        with self._transaction() as run:
            run.execute("INSERT OR IGNORE INTO partition_counts VALUES (?, ?)", (topic_id, present_count))
            (count,) = run.execute("SELECT count FROM partition_counts WHERE topic_id = ?", (topic_id,)).fetchone()
        return int(count)

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        try:
            with self._database:
                yield self._database
        except sqlite3.Error as error:
            if error.sqlite_errorcode == sqlite3.SQLITE_BUSY:
                raise UsageError(f"another `epochfence publish` uses {self._path}: one is enough") from None
            if error.sqlite_errorcode == sqlite3.SQLITE_NOTADB:
                raise UsageError(f"{self._path} is not a file of `epochfence publish`, or is damaged") from None
            raise StoreError(f"{self._path}: {error}. If it is damaged, delete it: a start fills it again") from None

    def positions(self) -> dict[int, int]:
        """Return the next offset to read for each partition of `decisions`."""
        with self._transaction() as run:
            return dict(run.execute("SELECT number, next_offset FROM positions"))

    def take(self, decided: Iterable[tuple[Decision, Event | None]], positions: Mapping[int, int]) -> None:
        """Apply (decision, input event) pairs to the summaries, and save the offsets that follow them."""
        stories: dict[str, Story] = {}
        with self._transaction() as run:
            for decision, event in decided:
                story = stories.get(decision.call_id) or self._story(decision.call_id)
                if story is not None and not story.is_continued_by(decision):
                    self._set_aside(story)
                    story = None
                if story is None:
                    story = Story(decision.call_id)
                story.take(decision, event)
                stories[decision.call_id] = story
            for story in stories.values():
                self._keep(story)
            run.executemany("REPLACE INTO positions VALUES (?, ?)", positions.items())

    def _set_aside(self, story: Story) -> None:
        """Retain a call whose id was reused, because its undo may still be unread in another partition."""
        self._keep(story)
        key = story.call_id.encode()
        copy = "REPLACE INTO earlier_stories SELECT call_id, ?, story, answer FROM stories WHERE call_id = ?"
        self._database.execute(copy, (story.seq, key))
        self._database.execute("DELETE FROM stories WHERE call_id = ?", (key,))

    def _keep(self, story: Story) -> None:
        """Save the summary. If its published form changed, mark the call, or the call that it undoes, as due."""
        if not story.has_state:
            return
        answer = story.answer if self._keeps_answers else None
        written = _STORY.dump_json(replace(story, arguments=None, answer=None), exclude_defaults=True)
        earlier = self._story(story.call_id)
        self._database.execute("REPLACE INTO stories VALUES (?, ?, ?)", (story.call_id.encode(), written, answer))
        if earlier is not None and (earlier.to_json(), earlier.answer) == (story.to_json(), answer):
            return
        if is_undo(story.call_id):
            self._mark_due(story.undoes)
        elif _has_record(story):
            self._mark_due(story.call_id)

    def _mark_due(self, call_id: str | None) -> None:
        if call_id is not None:
            self._database.execute("REPLACE INTO due VALUES (?)", (call_id.encode(),))

    def _row(self, call_id: str) -> tuple[bytes, bytes | None] | None:
        cursor = self._database.execute("SELECT story, answer FROM stories WHERE call_id = ?", (call_id.encode(),))
        row: tuple[bytes, bytes | None] | None = cursor.fetchone()
        return row

    def _story(self, call_id: str) -> Story | None:
        row = self._row(call_id)
        if row is None:
            return None
        return _parsed(*row)

    def _all_stories(self, call_id: str) -> list[Story]:
        """Return every call that has used this id, oldest first."""
        statement = "SELECT story, answer FROM earlier_stories WHERE call_id = ? ORDER BY seq"
        rows = self._database.execute(statement, (call_id.encode(),)).fetchall()
        return [_parsed(*row) for row in (*rows, self._row(call_id)) if row is not None]

    def due(self, most: int) -> dict[str, Story | None]:
        """Return the due calls' summaries, merged with their undos, oldest change first.

        A summary is None if only the undo has been read so far. That call becomes due again when it finishes.
        """
        with self._transaction() as run:
            rows = run.execute("SELECT call_id FROM due ORDER BY rowid LIMIT ?", (most,)).fetchall()
            return {key.decode(): self._whole(key.decode()) for (key,) in rows}

    def _whole(self, call_id: str) -> Story | None:
        joined = merge_undos([*self._all_stories(call_id), *self._all_stories(undo_id(call_id))])
        calls = [story for story in joined if story.call_id == call_id and _has_record(story)]
        return max(calls, key=_precedence, default=None)

    def published(self, call_ids: Iterable[str]) -> None:
        with self._transaction() as run:
            run.executemany("DELETE FROM due WHERE call_id = ?", [(call_id.encode(),) for call_id in call_ids])


def _parsed(written: bytes, answer: bytes | None) -> Story:
    return replace(_STORY.validate_json(written), answer=answer)


def _precedence(story: Story) -> tuple[bool, bool, int]:
    return story.state in (State.DONE, State.KEPT), story.state.is_open, story.seq


def _has_record(story: Story) -> bool:
    """Return whether the call has completed or was aborted. A call in forward recovery is still running."""
    return story.state is not State.RUNNING
