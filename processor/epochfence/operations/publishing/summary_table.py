"""The calls' summaries in the outcome publisher's state file. The caller has begun a transaction.

`stories` has the newest call of each id, and `earlier_stories` the calls whose ids were reused. Statements take many
ids at once, because each one costs more than its rows.

A call that has just changed will soon be published, or change again. So the newest rows are cached with their parsed
summaries. The cache is write-through: it has only what the file has, or will have when the transaction commits.
"""

import sqlite3
from collections.abc import Callable, Collection, Iterator
from dataclasses import fields
from enum import EnumType
from itertools import islice
from operator import attrgetter
from typing import Any, Final, get_args, get_type_hints

from pydantic_core import from_json, to_json

from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import MAX_CALL_ID_BYTES, Event
from epochfence.stories.call_fold import apply_decision
from epochfence.stories.story import Story
from epochfence.wire.call_names import UNDO_PREFIX, to_undo_id

TABLES = {
    "stories": "call_id BLOB PRIMARY KEY, story BLOB, answer BLOB",
    "earlier_stories": "call_id BLOB, seq INTEGER, story BLOB, answer BLOB, PRIMARY KEY (call_id, seq)",
}
_STORED_FIELDS: Final = [
    field.name
    for field in fields(Story)
    if field.name not in ("arguments", "answer") and not field.metadata.get("exclude")
]
_get_stored_values: Final = attrgetter(*_STORED_FIELDS)
_DEFAULTS: Final[tuple[Any, ...]] = _get_stored_values(Story(""))
_MAX_CACHED_ROW_BYTES: Final = 2_000
_IDS_PER_STATEMENT: Final = 500  # SQLite before 3.32 allows 999 parameters


def _index_enum_members(hint: Any) -> dict[Any, Any] | None:
    """For a field whose type is an enum, optional or not, return its members by their values."""
    enums: list[Any] = [kind for kind in (hint, *get_args(hint)) if type(kind) is EnumType]
    return {None: None, **{member.value: member for member in enums[0]}} if enums else None


_HINTS: Final = get_type_hints(Story)
_READERS: Final = {name: (name, _index_enum_members(_HINTS[name])) for name in _STORED_FIELDS}
"""The name is repeated because `setattr` is faster with this interned string than with a parsed one."""

Row = tuple[bytes, bytes | None]
"""A summary's JSON, and its result."""


class _StoredCall:
    def __init__(self, summary: Story, row: Row) -> None:
        self.summary = summary
        self.row = row


class SummaryTable:
    def __init__(self, database: sqlite3.Connection, *, stores_results: bool, cached_calls: int) -> None:
        self._database = database
        self._stores_results = stores_results
        self._cached_calls = cached_calls
        self._cache: dict[str, _StoredCall] = {}  # in the order of their last write

    def clear_cache(self) -> None:
        """Call it after a rollback, and after changing `stories` in another way."""
        self._cache.clear()

    def apply(self, decisions: list[tuple[Decision, Event | None]]) -> list[Story]:
        """Fold (decision, input event) pairs into the summaries. Return those whose published form has changed."""
        stored = self._load_newest({decision.call_id for decision, _ in decisions})
        stored_states = {call_id: call.summary.state for call_id, call in stored.items()}
        summaries: dict[str, Story] = {}
        replaced: list[Story] = []
        for decision, event in decisions:
            call_id = decision.call_id
            summary = summaries.get(call_id)
            if summary is None and call_id in stored:
                summary = stored[call_id].summary
            if summary is not None and not summary.is_continued_by(decision):
                if summary.has_state:
                    self._move_to_earlier(summary)
                    replaced.append(summary)
                summary = None
            if summary is None:
                summary = Story(call_id)
            apply_decision(summary, decision, event)
            summaries[call_id] = summary
        current = [summary for summary in summaries.values() if summary.has_state]
        self._save(current)
        return [
            summary
            for summary in replaced + current
            if summary.state is not stored_states.get(summary.call_id) or _differs(summary, stored[summary.call_id].row)
        ]

    def _load_newest(self, call_ids: Collection[str]) -> dict[str, _StoredCall]:
        cache = self._cache
        calls = {call_id: cache[call_id] for call_id in call_ids if call_id in cache}
        for call_id, row in self._select("stories", [call_id for call_id in call_ids if call_id not in calls], ""):
            calls[call_id] = _StoredCall(parse_row(row), row)
        return calls

    def load_newest_rows(self, call_ids: Collection[str]) -> dict[str, Row]:
        return dict(self._select("stories", call_ids, ""))

    def load_all(self, call_ids: Collection[str]) -> dict[str, list[Story]]:
        """Return every call that has used each id, oldest first. The next `apply` may change them."""
        summaries: dict[str, list[Story]] = {}
        has_earlier = self._database.execute("SELECT 1 FROM earlier_stories").fetchone()
        earlier = self._select("earlier_stories", call_ids if has_earlier else (), "ORDER BY seq")
        for call_id, row in earlier:
            summaries.setdefault(call_id, []).append(parse_row(row))
        for call_id, call in self._load_newest(call_ids).items():
            summaries.setdefault(call_id, []).append(call.summary)
        return summaries

    def _select(self, table: str, call_ids: Collection[str], order: str) -> Iterator[tuple[str, Row]]:
        keys = sorted([call_id.encode() for call_id in call_ids])
        for start in range(0, len(keys), _IDS_PER_STATEMENT):
            some = keys[start : start + _IDS_PER_STATEMENT]
            statement = f"SELECT call_id, story, answer FROM {table} WHERE call_id IN ({','.join('?' * len(some))})"
            for key, story, result in self._database.execute(f"{statement} {order}", some).fetchall():
                yield key.decode(), (story, result)

    def iter_ids(self) -> Iterator[str]:
        return (key.decode() for (key,) in self._database.execute("SELECT call_id FROM stories"))

    def find_by_undo_id(self, undo_ids: Collection[str]) -> dict[str, str]:
        """Return the ids whose undos have these hashed ids. It scans the table."""
        statement = "SELECT call_id FROM stories WHERE length(call_id) > ?"
        rows = self._database.execute(statement, (MAX_CALL_ID_BYTES - len(UNDO_PREFIX),)) if undo_ids else ()
        long_ids = (key.decode() for (key,) in rows)
        return {undo_id: call_id for call_id in long_ids if (undo_id := to_undo_id(call_id)) in undo_ids}

    def iter_with_results(self) -> Iterator[Story]:
        for table in TABLES:
            yield from map(parse_row, self._database.execute(f"SELECT story, answer FROM {table} WHERE answer NOTNULL"))

    def _to_row(self, summary: Story) -> Row:
        """Also remove from the summary the bodies that the row lacks."""
        summary.arguments = None
        if not self._stores_results:
            summary.answer = None
        return _dump_json(summary), summary.answer

    def _save(self, summaries: list[Story]) -> None:
        rows = []
        for summary in summaries:
            story, result = row = self._to_row(summary)
            rows.append((summary.call_id.encode(), story, result))
            self._cache.pop(summary.call_id, None)
            if len(story) + len(result or b"") <= _MAX_CACHED_ROW_BYTES:
                self._cache[summary.call_id] = _StoredCall(summary, row)
        for call_id in list(islice(self._cache, max(0, len(self._cache) - self._cached_calls))):
            del self._cache[call_id]
        update = "ON CONFLICT (call_id) DO UPDATE SET story = excluded.story, answer = excluded.answer"
        self._database.executemany(f"INSERT INTO stories VALUES (?, ?, ?) {update}", rows)

    def _move_to_earlier(self, summary: Story) -> None:
        """Retain a call whose id was reused, because its undo may still be unread in another partition."""
        key = summary.call_id.encode()
        story, result = self._to_row(summary)
        self._database.execute("REPLACE INTO earlier_stories VALUES (?, ?, ?, ?)", (key, summary.seq, story, result))
        self._database.execute("DELETE FROM stories WHERE call_id = ?", (key,))
        self._cache.pop(summary.call_id, None)

    def add_result(self, found: Story) -> bool:
        """Give the stored summary of the same call the result of `found`. Return whether there is one."""
        self._cache.pop(found.call_id, None)
        for table in TABLES:
            statement = f"SELECT rowid, story FROM {table} WHERE call_id = ?"
            for rowid, story in self._database.execute(statement, (found.call_id.encode(),)).fetchall():
                if parse_row((story, None)).incarnation == found.incarnation:
                    self._database.execute(f"UPDATE {table} SET answer = ? WHERE rowid = ?", (found.answer, rowid))
                    return True
        return False

    def delete_results(self) -> None:
        self.clear_cache()
        self._database.execute("PRAGMA secure_delete = ON")
        for table in TABLES:
            self._database.execute(f"UPDATE {table} SET answer = NULL WHERE answer NOTNULL")

    def keep_only(self, is_needed: Callable[[str], bool]) -> None:
        self.clear_cache()
        self._database.create_function("is_needed", 1, lambda key: is_needed(key.decode()))
        for table in TABLES:
            self._database.execute(f"DELETE FROM {table} WHERE NOT is_needed(call_id)")

    def delete(self, call_ids: Collection[str]) -> None:
        for call_id in call_ids:
            self._cache.pop(call_id, None)
        for table in TABLES:
            self._database.executemany(f"DELETE FROM {table} WHERE call_id = ?", [(one.encode(),) for one in call_ids])


def parse_row(row: Row) -> Story:
    """Compiled, this is faster than pydantic's validator. It ignores a field that only another release has."""
    stored: dict[str, Any] = from_json(row[0], cache_strings="keys")
    summary = Story(stored["call_id"])
    for key, value in stored.items():
        reader = _READERS.get(key)
        if reader is not None:
            name, members = reader
            setattr(summary, name, value if members is None else members[value])
    summary.answer = row[1]
    return summary


def _dump_json(summary: Story) -> bytes:
    """Write the fields that differ from their defaults. Compiled, this is faster than pydantic's serializer."""
    values: tuple[Any, ...] = _get_stored_values(summary)
    stored: dict[str, Any] = {"call_id": summary.call_id}
    for index in range(len(values)):
        value, default = values[index], _DEFAULTS[index]
        if value is not default and value != default:
            is_enum = type(type(value)) is EnumType  # `isinstance` is slow for them, and so is `to_json`
            stored[_STORED_FIELDS[index]] = value._value_ if is_enum else value
    return to_json(stored)


def _differs(summary: Story, stored: Row) -> bool:
    """Whether its published form differs from that of the stored row."""
    previous = parse_row(stored)
    return (previous.to_json(), previous.answer) != (summary.to_json(), summary.answer)
