"""Reads the epoch table: the newest committed record of each call.

The table is a cache of the decisions and may be a second older. Use it to look at calls. To act on a call, read the
decisions.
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
from epochfence.wire.routing import key_of, partition_of

Value = TypeVar("Value")


class Standing(NamedTuple):
    """The status of a call, and whether it is unsettled."""

    status: Status
    unsettled: bool


class CallInTable(NamedTuple):
    """A call's record and its partition."""

    partition: int
    record: CallRecord


@dataclass
class TablePartition:
    """One partition of the table, at the time of the reading.

    The wanted records are kept as bytes and decoded one at a time. Of the others only the `Standing` is kept.
    """

    number: int
    topic: str
    decoder: OutputDecoder
    checkpoint: Checkpoint | None = None
    """The table's checkpoint. None if nothing was decided yet, or if the table is being rebuilt."""
    _values: dict[bytes, bytes | Standing] = field(default_factory=dict, repr=False)
    """Key of a call -> its record if it is wanted, else its standing. In the order of the last changes."""

    def calls(self) -> Iterator[CallRecord]:
        """The wanted records, in the order of their last changes. Raises LogError if one is damaged."""
        for key, value in self._values.items():
            if isinstance(value, bytes):
                yield self._record(key, value)

    def others(self) -> Counter[Standing]:
        """The standings of the other records."""
        return Counter(value for value in self._values.values() if not isinstance(value, bytes))

    @property
    def has_calls(self) -> bool:
        """Whether the partition has any call, wanted or not."""
        return bool(self._values)

    def take(self, record: CommittedRecord, wanted: Callable[[CallRecord], bool] | None) -> None:
        """Add the next record of the topic. It replaces the earlier record with its key."""
        key = record.key or b""
        value = record.value
        if key == CHECKPOINT_KEY:
            self.checkpoint = None if value is None else self._decode(key, value, self.decoder.checkpoint)
            return
        if is_ledger_row(key):
            return
        self._values.pop(key, None)  # so that the new record is the last
        if value is not None:
            if wanted is None:
                self._values[key] = value
            else:
                self._values[key] = self._to_keep(key, value, wanted)

    def _to_keep(self, key: bytes, value: bytes, wanted: Callable[[CallRecord], bool]) -> bytes | Standing:
        """The bytes of a wanted record. Of any other record only its standing."""
        record = self._record(key, value)
        if wanted(record):
            return value
        return standing_of(record)

    def _record(self, key: bytes, value: bytes) -> CallRecord:
        """Decode the record of a call. Raises LogError if it is damaged."""
        return self._decode(key, value, self.decoder.record)

    def _decode(self, key: bytes, value: bytes, decode: Callable[[bytes | None], Value]) -> Value:
        """Decode a value of the table with `decode`. Raises LogError, which names the key, if it is damaged."""
        try:
            return decode(value)
        except DecodeError as error:
            raise LogError(
                f"{self.topic}[{self.number}]: the value of the key {key!r} cannot be read: {error}. Only the "
                "processor may write to this topic. `epochfence repair` builds it again from the decisions"
            ) from None


@cache
def _standing(status: Status, unsettled: bool) -> Standing:
    # A million calls share about ten of these objects.
    return Standing(status, unsettled)


def standing_of(record: CallRecord) -> Standing:
    """The status of a call, and whether it is unsettled."""
    return _standing(record.status, record.unsettled)


def read_table(
    settings: Settings,
    bootstrap: str,
    *,
    wanted: Callable[[CallRecord], bool] | None = None,
    notify: Callable[[str], None] = lambda line: None,
) -> Iterator[TablePartition]:
    """Read the table, one partition after the other.

    Only one partition is in memory, with the records that are `wanted` (None: all). `notify` gets a line for a user
    when this waits. Raises UsageError if the topic is missing, ClusterError if the cluster does not answer, and
    LogError if a record cannot be read.
    """
    with open_topic(settings, bootstrap, EPOCH_TABLE, notify=notify) as log:
        decoder = OutputDecoder(log.lookup)
        for number in range(log.partition_count):
            partition = TablePartition(number, log.topic, decoder)
            for record in log.read(log.all_of([number])):
                partition.take(record, wanted)
            yield partition


def read_call(
    settings: Settings, bootstrap: str, call_id: str, *, notify: Callable[[str], None] = lambda line: None
) -> CallInTable | None:
    """One call's record, or None. Only the call's partition is read.

    Raises the errors of `read_table`.
    """
    key = key_of(call_id)
    with open_topic(settings, bootstrap, EPOCH_TABLE, notify=notify) as log:
        number = partition_of(key, log.partition_count)
        partition = TablePartition(number, log.topic, OutputDecoder(log.lookup))
        for record in log.read(log.all_of([number])):
            if record.key == key and key != CHECKPOINT_KEY:
                partition.take(record, None)
        return next((CallInTable(number, record) for record in partition.calls()), None)
