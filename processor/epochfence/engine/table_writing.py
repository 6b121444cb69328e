"""Decides what to write to `epoch-table`, and when.

The table is a cache: a start folds the decisions that it lacks again. Each partition that a transaction writes to makes
its commit longer, and half of these partitions would belong to the table. A call that changes three times in a second
would also be written three times. So most transactions do not write the tables. A later transaction writes the changes,
one partition at a time. If no events come, a transaction of its own does.
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from mypy_extensions import mypyc_attr

from epochfence.log.interface import TABLE_MAX_BEHIND
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.partition import TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import CHECKPOINT_KEY, encode_checkpoint, frame
from epochfence.wire.own_codecs import own_encoder

_SHORT_MAX_BEHIND: Final = 2_000
"""The limit while transactions are short. A long list of calls would delay the readers."""
_MAX_BYTES: Final = 32 << 20
_MAX_S: Final = 2.0
_DUE_FROM: Final = 0.5
"""From this share of a limit on, a transaction may write the table. It writes one at a time, so that no transaction is
long."""
TABLE_QUIET_S: Final = 0.05
"""After this time without events a transaction only for the tables delays no decision."""
_FRAME: Final = frame("call_record")
_ENCODE: Final = own_encoder("call_record")

Change = tuple[bytes, bytes | None]
"""(key, value). None deletes the key."""


@mypyc_attr(acyclic=True)
class ChangedCall:
    """The new state of a call or a ledger. A record of None means that it is forgotten.

    The topic and the closed calls in memory need the same bytes at different times, so they are kept here.
    """

    def __init__(self, call_id: str, record: CallRecord | None) -> None:
        self.call_id = call_id
        self.record = record
        self._body: bytes | None = None

    def body(self) -> bytes:
        """The Avro bytes of the record, without a header."""
        body = self._body
        if body is None:
            body = self._body = _ENCODE(self.record)
        return body

    def row(self) -> Change:
        """Its row in the topic."""
        return self.call_id.encode(), None if self.record is None else _FRAME + self.body()


def table_row(call_id: str, record: CallRecord | None) -> Change:
    """The row for a call. A record of None means that the call is forgotten."""
    return ChangedCall(call_id, record).row()


def table_rows(changes: Mapping[str, CallRecord | None], checkpoint: Checkpoint) -> list[Change]:
    """The rows for these records by call_id, between the two rows of the checkpoint."""
    return list(rows_of([ChangedCall(call_id, record) for call_id, record in changes.items()], checkpoint))


def rows_of(changes: list[ChangedCall], checkpoint: Checkpoint) -> Iterator[Change]:
    """The rows of a transaction with these changes. Each is made when it is needed, so it is still in the CPU's cache.

    The first row deletes the old checkpoint, and the last one writes the new checkpoint. So if only a part of the
    transaction becomes visible, the table has no checkpoint (protocol, *The seal*).
    """
    yield (CHECKPOINT_KEY, None)
    for change in changes:
        yield change.row()
    yield (CHECKPOINT_KEY, encode_checkpoint(checkpoint))


def changes_of(ended: TableChanges) -> list[ChangedCall]:
    """The changes of a transaction, changed calls before forgotten ones."""
    changes = [ChangedCall(call_id, record) for call_id, record in ended.changed.items()]
    changes += [ChangedCall(call_id, None) for call_id in dict.fromkeys(ended.forgotten)]
    return changes


class TableLag:
    """The committed changes that a partition's table lacks."""

    def __init__(self) -> None:
        self._lacks: dict[str, ChangedCall] = {}
        self.is_behind = False
        """Whether the table lacks a transaction, even one without changed calls, because its checkpoint is then old."""

    def with_changes(self, changes: list[ChangedCall]) -> list[ChangedCall]:
        """Everything that the table lacks, with these changes, in the order of the last change."""
        if not self._lacks:
            return changes
        older = self._lacks.copy()
        for change in changes:
            older.pop(change.call_id, None)
        return [*older.values(), *changes]

    def add(self, changes: list[ChangedCall]) -> None:
        """Add committed changes that the table does not have."""
        self.is_behind = True
        for change in changes:
            if change.call_id in self._lacks:
                del self._lacks[change.call_id]  # to move it to the end
            self._lacks[change.call_id] = change

    def clear(self) -> None:
        """The table is complete."""
        self._lacks = {}
        self.is_behind = False


class Lacks(NamedTuple):
    """The decisions that a partition's table lacks if the open transaction does not write it."""

    decisions: int
    bytes: int
    """The size of these decisions."""


class TablePace:
    """Chooses the tables that a worker's transactions write. Partitions are numbers, times are monotonic seconds."""

    def __init__(self) -> None:
        self._behind_since_s: dict[int, float] = {}
        self._committed_at_s = 0.0

    @property
    def is_behind(self) -> bool:
        """Whether any table is incomplete."""
        return bool(self._behind_since_s)

    def due(self, lacks: Mapping[int, Lacks], decisions: int, now_s: float) -> set[int]:
        """The tables that the next transaction writes: all at their limit, and the one nearest to it."""
        most = min(TABLE_MAX_BEHIND, max(_SHORT_MAX_BEHIND, 4 * decisions))
        shares = {number: self._share(number, lacking, most, now_s) for number, lacking in lacks.items()}
        due = {number for number, share in shares.items() if share >= 1}
        nearest = max(shares, key=shares.__getitem__, default=None)
        if nearest is not None and shares[nearest] >= _DUE_FROM:
            due.add(nearest)
        return due

    def _share(self, number: int, lacking: Lacks, most: int, now_s: float) -> float:
        waits_s = now_s - self._behind_since_s.get(number, now_s)
        return max(lacking.decisions / most, lacking.bytes / _MAX_BYTES, waits_s / _MAX_S)

    def is_due_alone(self, now_s: float) -> bool:
        """Whether a transaction only for the tables is due."""
        return self.is_behind and now_s - self._committed_at_s >= TABLE_QUIET_S

    def committed(self, behind: set[int], now_s: float) -> None:
        """A transaction is committed. The tables of the partitions in `behind` are still incomplete."""
        self._committed_at_s = now_s
        self._behind_since_s = {number: self._behind_since_s.get(number, now_s) for number in behind}
