"""Reads the epoch table, a compacted topic with the latest record of each call.

The table is derived from the decisions and may lag them by a second. Use it to inspect calls, but read the decisions
before acting on one. Besides calls, it holds each partition's checkpoint and the ledgers (lists that clients share).
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cache
from typing import NamedTuple, TypeVar

from epochfence.errors import LogError
from epochfence.log.committed_topic import open_topic
from epochfence.log.interface import CommittedRecord
from epochfence.log.topics import EPOCH_TABLE
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status
from epochfence.settings import Settings
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, is_ledger_row
from epochfence.wire.errors import DecodeError
from epochfence.wire.routing import key_of, partition_for_key

Value = TypeVar("Value")


class StatusKey(NamedTuple):
    """The fields by which calls are counted. `unsettled` means that a late effect has yet to be undone."""

    status: Status
    unsettled: bool


class LocatedCall(NamedTuple):
    partition: int
    record: CallRecord


@dataclass
class TablePartition:
    """A snapshot of one partition of the table.

    To save memory, records selected by the reader's predicate stay encoded until iterated, and the rest are reduced to
    a `StatusKey`.
    """

    partition_id: int
    topic: str
    decoder: OutputDecoder
    checkpoint: Checkpoint | None = None  # None if nothing was decided yet, or if the table is being rebuilt
    _value_by_key: dict[bytes, bytes | StatusKey] = field(default_factory=dict, repr=False)  # ordered by last update

    def calls(self) -> Iterator[CallRecord]:
        """Yield the selected records, least recently updated first. Raises LogError if one is corrupt."""
        for key, value in self._value_by_key.items():
            if isinstance(value, bytes):
                yield self._decode_record(key, value)

    def count_unselected(self) -> Counter[StatusKey]:
        return Counter(value for value in self._value_by_key.values() if not isinstance(value, bytes))

    @property
    def has_calls(self) -> bool:
        """Whether the partition has any call, selected or not."""
        return bool(self._value_by_key)

    def apply(self, record: CommittedRecord, predicate: Callable[[CallRecord], bool] | None) -> None:
        key = record.key or b""
        value = record.value
        if key == CHECKPOINT_KEY:
            self.checkpoint = None if value is None else self._decode(key, value, self.decoder.decode_checkpoint)
            return
        if is_ledger_row(key):
            return
        self._value_by_key.pop(key, None)  # so that reinserting the key moves it to the end
        if value is None:
            return
        if predicate is None:
            self._value_by_key[key] = value
        else:
            call = self._decode_record(key, value)
            self._value_by_key[key] = value if predicate(call) else to_status_key(call)

    def _decode_record(self, key: bytes, value: bytes) -> CallRecord:
        return self._decode(key, value, self.decoder.decode_record)

    def _decode(self, key: bytes, value: bytes, decode: Callable[[bytes | None], Value]) -> Value:
        try:
            return decode(value)
        except DecodeError as error:
            raise LogError(
                f"{self.topic}[{self.partition_id}]: the value of the key {key!r} cannot be read: {error}. Only the "
                "processor may write to this topic. `epochfence repair` builds it again from the decisions"
            ) from None


_intern_status_key = cache(StatusKey)  # a million calls share about ten of these objects


def to_status_key(record: CallRecord) -> StatusKey:
    return _intern_status_key(record.status, record.unsettled)


def read_table(
    settings: Settings,
    bootstrap: str,
    *,
    predicate: Callable[[CallRecord], bool] | None = None,
    notify: Callable[[str], None] = lambda line: None,
) -> Iterator[TablePartition]:
    """Yield the table one partition at a time, selecting the records that match `predicate` (default: all).

    `notify` receives a status message when the read has to wait. Raises UsageError if the topic is missing,
    ClusterError if the cluster does not respond, and LogError if a record is unreadable.
    """
    with open_topic(settings, bootstrap, EPOCH_TABLE, notify=notify) as log:
        decoder = OutputDecoder(log.schema_lookup)
        for partition_id in range(log.partition_count):
            partition = TablePartition(partition_id, log.topic, decoder)
            spans = log.fetch_full_spans([partition_id])
            for record in log.read(spans):
                if record.offset < spans[partition_id].end:  # the next write begins by deleting the checkpoint
                    partition.apply(record, predicate)
            yield partition


def read_call(
    settings: Settings, bootstrap: str, call_id: str, *, notify: Callable[[str], None] = lambda line: None
) -> LocatedCall | None:
    """Find a call's record by reading only its partition. Raises the same errors as `read_table`."""
    key = key_of(call_id)
    with open_topic(settings, bootstrap, EPOCH_TABLE, notify=notify) as log:
        partition_id = partition_for_key(key, log.partition_count)
        partition = TablePartition(partition_id, log.topic, OutputDecoder(log.schema_lookup))
        for record in log.read(log.fetch_full_spans([partition_id])):
            if record.key == key and key != CHECKPOINT_KEY:
                partition.apply(record, predicate=None)
        return next((LocatedCall(partition_id, record) for record in partition.calls()), None)
