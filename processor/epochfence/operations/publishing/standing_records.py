"""The records of `outcomes` that show an effect, as read by a publisher whose state file began after an archive.

Order 7 succeeded and was archived. Then a late Timeout with its id arrives, and the processor logs a cancelled call.
The file knows only that call, but the topic remembers the first, whose record must stay (choice.py).
"""

import sqlite3
from collections.abc import Collection, Iterable

from epochfence.operations.publishing.records import RecordHead
from epochfence.operations.publishing.target import replace_nul
from epochfence.stories import State

TABLES = {
    "standing": "call_id BLOB, incarnation INTEGER, changed_at_ms INTEGER, PRIMARY KEY (call_id, incarnation)",
    "standing_positions": "topic_id TEXT, number INTEGER, next_offset INTEGER, PRIMARY KEY (topic_id, number)",
}
_UNKNOWN_INCARNATION = -1


class StandingRecords:
    """The caller has begun a transaction."""

    def __init__(self, database: sqlite3.Connection) -> None:
        self._database = database

    def load_positions(self, topic_id: str) -> dict[int, int]:
        statement = "SELECT number, next_offset FROM standing_positions WHERE topic_id = ?"
        return dict(self._database.execute(statement, (topic_id,)))

    def save_position(self, topic_id: str, partition: int, offset: int) -> None:
        self._database.execute("REPLACE INTO standing_positions VALUES (?, ?, ?)", (topic_id, partition, offset))

    def add(self, heads: Iterable[RecordHead]) -> None:
        for head in heads:
            key = head.call_id.encode(), _UNKNOWN_INCARNATION if head.incarnation is None else head.incarnation
            if head.outcome in (State.DONE, State.KEPT):
                self._database.execute("REPLACE INTO standing VALUES (?, ?, ?)", (*key, head.changed_at_ms))
            else:
                self._database.execute("DELETE FROM standing WHERE call_id = ? AND incarnation = ?", key)

    def load_incarnations(self, call_id: str, since_ms: int) -> Collection[int | None]:
        statement = "SELECT incarnation FROM standing WHERE call_id = ? AND changed_at_ms >= ?"
        rows = self._database.execute(statement, (replace_nul(call_id).encode(), since_ms))
        return [None if incarnation == _UNKNOWN_INCARNATION else incarnation for (incarnation,) in rows]
