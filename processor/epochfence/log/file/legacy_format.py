"""Migrate a SQLite log from format 1 (release 0.2.0) to format 2.

Format 2 adds packs (compressed batches of records) and the `loan` column, a back-reference to bytes stored in an event.
"""

import sqlite3

from epochfence.log.file.records import PACKED_TOPICS, RecordStore


def migrate_format_1(db: sqlite3.Connection, records: RecordStore, partition_count: int) -> None:
    """Add the tables and columns of format 2, in the open transaction."""
    for partition in range(partition_count):
        records.create_pack_tables(partition)
        db.execute(f'ALTER TABLE "epoch-table-{partition}" ADD COLUMN loan BLOB')
        # A 0.2.0 reader may still have the file open. Renaming a column makes it fail instead of silently missing the
        # packed records.
        for topic in (*PACKED_TOPICS, "epoch-table"):
            db.execute(f'ALTER TABLE "{topic}-{partition}" RENAME COLUMN timestamp_ms TO time_ms')
