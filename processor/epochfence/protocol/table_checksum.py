"""The rule by which a processor knows that its table is complete (docs/protocol.md, "The table's checksum").

The table has a row for each call and ledger, and a checkpoint. If the topic is recreated or its oldest records are
deleted, rows vanish while the newest checkpoint stays valid. A call whose row is missing would be opened again.

So the writer of a checkpoint adds a checksum of all rows, and a reader compares it with that of the rows it has. Every
change of a row raises its `seq`. A missing row thus lowers the count, and an outdated row lowers the sum.
"""

from enum import Enum, auto
from typing import Final, NamedTuple


class TableChecksum(NamedTuple):
    row_count: int
    seq_sum: int


EMPTY_TABLE: Final = TableChecksum(0, 0)


class Completeness(Enum):
    COMPLETE = auto()
    INCOMPLETE = auto()
    UNKNOWN = auto()
    """The checkpoint has no checksum: it comes from a release before 0.9.0, an import, or a file log."""


def judge_table(found: TableChecksum | None, written: TableChecksum | None) -> Completeness:
    """Compare the checksum of the rows that were `found` with the one that was `written` with their checkpoint."""
    if written is None:
        return Completeness.UNKNOWN
    return Completeness.COMPLETE if found == written else Completeness.INCOMPLETE


def describe_difference(found: TableChecksum | None, written: TableChecksum | None) -> str:
    if found is not None and written is not None and found.row_count != written.row_count:
        return f"its checkpoint was written for {written.row_count} rows, and it has {found.row_count}"
    return "its rows are not those that its checkpoint was written for"
