"""The calls' summaries in the outcome publisher's state file. The caller has begun a transaction.

`stories` has the newest call of each id, and `earlier_stories` the calls whose ids were reused. Statements take many
ids at once, because each one costs more than its rows.
"""

import sqlite3
from collections.abc import Collection, Iterable, Iterator

from pydantic import TypeAdapter

from epochfence.protocol.conventions.relations import UNDO_PREFIX, to_undo_id
from epochfence.protocol.events import MAX_CALL_ID_BYTES
from epochfence.stories.story import CallSummary

TABLES = {
    "stories": "call_id BLOB PRIMARY KEY, story BLOB, answer BLOB",
    "earlier_stories": "call_id BLOB, seq INTEGER, story BLOB, answer BLOB, PRIMARY KEY (call_id, seq)",
}
_ADAPTER = TypeAdapter(CallSummary)
_BODIES = {"arguments", "answer"}
_IDS_PER_STATEMENT = 500  # SQLite before 3.32 allows 999 parameters

Row = tuple[bytes, bytes | None]
"""A summary's JSON, and its result."""


class SummaryTable:
    def __init__(self, database: sqlite3.Connection, *, stores_results: bool) -> None:
        self._database = database
        self._stores_results = stores_results

    def load_newest_rows(self, call_ids: Collection[str]) -> dict[str, Row]:
        return dict(self._select("stories", call_ids, ""))

    def load_all(self, call_ids: Collection[str]) -> dict[str, list[CallSummary]]:
        """Return every call that has used each id, oldest first."""
        summaries: dict[str, list[CallSummary]] = {}
        has_earlier = self._database.execute("SELECT 1 FROM earlier_stories").fetchone()
        earlier = self._select("earlier_stories", call_ids if has_earlier else (), "ORDER BY seq")
        for call_id, row in (*earlier, *self._select("stories", call_ids, "")):
            summaries.setdefault(call_id, []).append(parse_row(row))
        return summaries

    def _select(self, table: str, call_ids: Collection[str], order: str) -> Iterator[tuple[str, Row]]:
        keys = sorted(map(str.encode, call_ids))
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

    def iter_with_results(self) -> Iterator[CallSummary]:
        for table in TABLES:
            yield from map(parse_row, self._database.execute(f"SELECT story, answer FROM {table} WHERE answer NOTNULL"))

    def to_row(self, summary: CallSummary) -> Row:
        encoded = _ADAPTER.serializer.to_json(summary, exclude=_BODIES, exclude_defaults=True)
        return encoded, summary.answer if self._stores_results else None

    def save(self, summaries: Iterable[CallSummary]) -> None:
        rows = [(summary.call_id.encode(), *self.to_row(summary)) for summary in summaries]
        update = "ON CONFLICT (call_id) DO UPDATE SET story = excluded.story, answer = excluded.answer"
        self._database.executemany(f"INSERT INTO stories VALUES (?, ?, ?) {update}", rows)

    def move_to_earlier(self, summary: CallSummary) -> None:
        """Retain a call whose id was reused, because its undo may still be unread in another partition."""
        key = summary.call_id.encode()
        statement = "REPLACE INTO earlier_stories VALUES (?, ?, ?, ?)"
        self._database.execute(statement, (key, summary.seq, *self.to_row(summary)))
        self._database.execute("DELETE FROM stories WHERE call_id = ?", (key,))

    def add_result(self, found: CallSummary) -> bool:
        """Give the stored summary of the same call the result of `found`. Return whether there is one."""
        for table in TABLES:
            statement = f"SELECT rowid, story FROM {table} WHERE call_id = ?"
            for rowid, story in self._database.execute(statement, (found.call_id.encode(),)).fetchall():
                if parse_row((story, None)).incarnation == found.incarnation:
                    self._database.execute(f"UPDATE {table} SET answer = ? WHERE rowid = ?", (found.answer, rowid))
                    return True
        return False

    def delete_results(self) -> None:
        self._database.execute("PRAGMA secure_delete = ON")
        for table in TABLES:
            self._database.execute(f"UPDATE {table} SET answer = NULL WHERE answer NOTNULL")

    def delete(self, call_ids: Collection[str]) -> None:
        for table in TABLES:
            self._database.executemany(f"DELETE FROM {table} WHERE call_id = ?", [(one.encode(),) for one in call_ids])


def parse_row(row: Row) -> CallSummary:
    summary: CallSummary = _ADAPTER.validator.validate_json(row[0])
    summary.answer = row[1]
    return summary
