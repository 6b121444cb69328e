"""Encodes rows for the `epoch-table` topic, and schedules when to write them.

The table caches each call's state, and recovery replays any decisions that it is missing, so writes can be deferred.
Writing it in every transaction would double the partitions per commit, which slows the commit, and would write a call
once per change. Instead, changes are buffered and a later transaction flushes them, usually for one partition at a
time. When no events arrive, a table-only transaction flushes the rest.
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from epochfence.log.interface import TABLE_MAX_LAG
from epochfence.log.table_checksum import with_checksum
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.partition import TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.protocol.table_checksum import TableChecksum
from epochfence.wire.bundled_codecs import get_encoder
from epochfence.wire.codec import CHECKPOINT_KEY, encode_checkpoint, get_frame

_BASE_MAX_LAG: Final = 2_000
"""The lag limit, in decisions, while transactions are small. A large flush would delay readers."""
_MAX_LAG_BYTES: Final = 32 << 20
_MAX_LAG_S: Final = 2.0
_EARLY_FLUSH_RATIO: Final = 0.5
"""A table may be flushed at this fraction of a lag limit. Doing one per transaction keeps transactions short."""
TABLE_IDLE_FLUSH_S: Final = 0.05
"""Idle time after which a table-only transaction is unlikely to delay a decision."""
_FRAME: Final = get_frame("call_record")
_ENCODE: Final = get_encoder("call_record")

KeyValueRow = tuple[bytes, bytes | None]
"""(key, value). None deletes the key."""


class ChangedCall:
    """The new state of a call or ledger. `record` is None if it has expired.

    The encoded record is cached, because the topic and the closed-call store need it at different times.
    """

    def __init__(self, call_id: str, record: CallRecord | None) -> None:
        self.call_id = call_id
        self.record = record
        self._body: bytes | None = None

    def encode_body(self) -> bytes:
        """Return the Avro record without the frame header."""
        body = self._body
        if body is None:
            body = self._body = _ENCODE(self.record)
        return body

    def to_row(self) -> KeyValueRow:
        return self.call_id.encode(), None if self.record is None else _FRAME + self.encode_body()


def encode_table_row(call_id: str, record: CallRecord | None) -> KeyValueRow:
    return ChangedCall(call_id, record).to_row()


def encode_table_rows(
    changes: Mapping[str, CallRecord | None], checkpoint: Checkpoint, checksum: TableChecksum | None = None
) -> list[KeyValueRow]:
    changed_calls = [ChangedCall(call_id, record) for call_id, record in changes.items()]
    return list(iter_table_rows(changed_calls, checkpoint, checksum))


def iter_table_rows(
    changes: list[ChangedCall], checkpoint: Checkpoint, checksum: TableChecksum | None
) -> Iterator[KeyValueRow]:
    """Yield a transaction's rows. They are encoded lazily, so each is still in the CPU cache when it is produced.

    The first row deletes the old checkpoint and the last writes the new one. If only part of the transaction becomes
    visible, the table thus has no checkpoint and is rebuilt (docs/protocol.md, "The seal").
    """
    yield (CHECKPOINT_KEY, None)
    for change in changes:
        yield change.to_row()
    yield (CHECKPOINT_KEY, with_checksum(encode_checkpoint(checkpoint), checksum))


def to_changed_calls(table_changes: TableChanges) -> list[ChangedCall]:
    changes = [ChangedCall(call_id, record) for call_id, record in table_changes.changed.items()]
    changes += [ChangedCall(call_id, None) for call_id in dict.fromkeys(table_changes.expired)]
    return changes


class TableWriteBuffer:
    """A partition's committed changes that are not in `epoch-table` yet."""

    def __init__(self) -> None:
        self._pending: dict[str, ChangedCall] = {}
        self.is_behind = False
        """True even if no call changed in the buffered transactions, because the table's checkpoint is outdated."""

    def with_changes(self, changes: list[ChangedCall]) -> list[ChangedCall]:
        """Return the buffered changes merged with `changes`, ordered by last change."""
        if not self._pending:
            return changes
        older = self._pending.copy()
        for change in changes:
            if change.call_id in older:
                del older[change.call_id]
        return [*older.values(), *changes]

    def add(self, changes: list[ChangedCall]) -> None:
        self.is_behind = True
        for change in changes:
            if change.call_id in self._pending:
                del self._pending[change.call_id]  # to move it to the end
            self._pending[change.call_id] = change

    def clear(self) -> None:
        self._pending = {}
        self.is_behind = False


class TableBacklog(NamedTuple):
    """The count and size of the decisions not reflected in a partition's table, including uncommitted ones."""

    decisions: int
    bytes: int


class TableFlushScheduler:
    """Chooses the partitions whose tables a worker's transaction writes. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._behind_since_s: dict[int, float] = {}
        self._committed_at_s = 0.0

    @property
    def is_behind(self) -> bool:
        return bool(self._behind_since_s)

    def select_due(self, backlogs: Mapping[int, TableBacklog], transaction_decisions: int, now_s: float) -> set[int]:
        """Return the partitions to flush: all that reached a lag limit, or the closest if it is halfway there."""
        max_lag = min(TABLE_MAX_LAG, max(_BASE_MAX_LAG, 4 * transaction_decisions))
        ratios = {
            partition: self._get_lag_ratio(partition, backlog, max_lag, now_s)
            for partition, backlog in backlogs.items()
        }
        due = {partition for partition, ratio in ratios.items() if ratio >= 1}
        most_behind = max(ratios, key=ratios.__getitem__, default=None)
        if most_behind is not None and ratios[most_behind] >= _EARLY_FLUSH_RATIO:
            due.add(most_behind)
        return due

    def _get_lag_ratio(self, partition: int, backlog: TableBacklog, max_lag: int, now_s: float) -> float:
        behind_s = now_s - self._behind_since_s.get(partition, now_s)
        return max(backlog.decisions / max_lag, backlog.bytes / _MAX_LAG_BYTES, behind_s / _MAX_LAG_S)

    def is_idle_flush_due(self, now_s: float) -> bool:
        return self.is_behind and now_s - self._committed_at_s >= TABLE_IDLE_FLUSH_S

    def on_commit(self, behind: set[int], now_s: float) -> None:
        """Record a commit. `behind` is the partitions that still have unwritten changes."""
        self._committed_at_s = now_s
        self._behind_since_s = {partition: self._behind_since_s.get(partition, now_s) for partition in behind}
