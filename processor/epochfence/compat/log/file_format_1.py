"""Migrates the tables of a file log of 0.2.0, which has neither packs nor loans."""

import sqlite3

from epochfence.log.file.records import PACKED_TOPICS, Records


def migrate_format_1(db: sqlite3.Connection, records: Records, partitions: int) -> None:
    """Add the tables and columns of format 2, in the open transaction."""
    for number in range(partitions):
        records.create_packs(number)
        db.execute(f'ALTER TABLE "epoch-table-{number}" ADD COLUMN loan BLOB')
        # A reader of 0.2.0 may have the file open. Without this column it fails, and does not skip the packs.
        for topic in (*PACKED_TOPICS, "epoch-table"):
            db.execute(f'ALTER TABLE "{topic}-{number}" RENAME COLUMN timestamp_ms TO time_ms')
