"""Read the processor's compacted state topic, the *table*, to find out what the Kafka archiver must keep.

Each partition has a row per unexpired call or ledger (an append-only list), both stored as `CallRecord`. One more row
holds a *checkpoint*: the input offsets that the table reflects. The newest record of a key wins, and a null deletes it.
"""

from collections.abc import Iterator

from epochfence.audit.live_sources import ClusterSource
from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS
from epochfence.audit.time_ranges import fetch_offset_for_time
from epochfence.errors import LogError
from epochfence.log import retention_needs
from epochfence.log.interface import LogRecord, iter_search_starts
from epochfence.log.table_checksum import RowCounter
from epochfence.operations.archiving.segments import read_checkpoints
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder
from epochfence.wire.errors import DecodeError

NO_LIMIT = 1 << 62


class TableReader:
    def __init__(self, log: ClusterSource, decoder: OutputDecoder) -> None:
        self._log = log
        self._topic_layout = log.facts
        self._decoder = decoder

    def read_retention_needs(self, cutoff_ms: int) -> list[retention_needs.RetentionNeed]:
        """Return the open calls that depend on records from before `cutoff_ms`, oldest dependency first."""
        open_calls: dict[str, CallRecord] = {}
        retention_ms = 0
        for partition, record in self._read_all_table_records():
            key = (record.key or b"").decode(errors="replace")
            open_calls.pop(key, None)
            if record.key == CHECKPOINT_KEY:
                if (checkpoint := self._decode_checkpoint(partition, record)) is not None:
                    retention_ms = checkpoint.retention_ms
            elif record.value is not None and (call := self._decode_call(partition, record)).closed_at_ms is None:
                open_calls[key] = call
        # Second pass: load only the records that the open calls depend on.
        dependency_keys = {key for call in open_calls.values() for key in retention_needs.get_dependency_keys(call)}
        dependencies = self._read_calls(dependency_keys) if dependency_keys else {}
        needs = retention_needs.find_retention_needs(open_calls.values(), dependencies, retention_ms)
        return [need for need in needs if need.since_ms < cutoff_ms]

    def _read_calls(self, keys: set[str]) -> dict[str, CallRecord]:
        calls: dict[str, CallRecord] = {}
        for partition, record in self._read_all_table_records():
            if (key := (record.key or b"").decode(errors="replace")) in keys:
                calls.pop(key, None)
                if record.value is not None:
                    calls[key] = self._decode_call(partition, record)
        return calls

    def _read_all_table_records(self) -> Iterator[tuple[int, LogRecord]]:
        topic = self._topic_layout.table_topic
        for partition in self._log.partitions:
            history = self._log.partition(partition)
            for record in history.read(topic, *history.bounds(topic)):
                yield partition, record

    def read_retained_call_ids(self, cutoff_ms: int, now_ms: int) -> set[str]:
        """Return the ids of all calls that opened before roughly `cutoff_ms` and have not expired by `now_ms`."""
        retained_ids = set[str]()
        for partition in self._log.partitions:
            history = self._log.partition(partition)
            end = fetch_offset_for_time(history, self._topic_layout.decisions_topic, cutoff_ms + MAX_CLOCK_SKEW_MS)
            table_checkpoint, records = self.read_old_rows(partition, end)
            retained_since_ms = 0 if table_checkpoint is None else now_ms - table_checkpoint.retention_ms
            retained_ids.update(call.call_id for call in records if (call.closed_at_ms or now_ms) >= retained_since_ms)
        return retained_ids

    def covers_input(self, topic: str | None, partition: int, offset: int) -> bool:
        """Return whether the table's latest checkpoint covers the input record at `offset`."""
        history, table = self._log.partition(partition), self._topic_layout.table_topic
        bounds = history.bounds(table)
        for start in iter_search_starts(bounds):
            records = history.read(table, start, bounds.high_watermark)
            if checkpoint_records := [record for record in records if record.key == CHECKPOINT_KEY]:
                checkpoint = self._decode_checkpoint(partition, checkpoint_records[-1])
                positions = () if checkpoint is None else checkpoint.inputs
                return any(position.topic == topic and position.next_offset > offset for position in positions)
        return False

    def read_old_rows(self, partition: int, end: int) -> tuple[Checkpoint | None, list[CallRecord]]:
        """Return the table's checkpoint, and the calls and ledgers that may have a decision before offset `end`."""
        table_checkpoint, old_calls, loss = self._scan_old_rows(partition, end)
        if loss:  # compaction may have removed a row whose successor was written during the read
            table_checkpoint, old_calls, loss = self._scan_old_rows(partition, end)
        if loss:  # the records of the missing calls are the only way to get them back
            raise LogError(
                f"{self._topic_layout.table_topic}[{partition}] is incomplete: {loss}. Nothing more is archived: run "
                "`epochfence repair` to see whether the table can be rebuilt, before you stop a processor"
            )
        return table_checkpoint, old_calls

    def _scan_old_rows(self, partition: int, end: int) -> tuple[Checkpoint | None, list[CallRecord], str | None]:
        history, topic = self._log.partition(partition), self._topic_layout.table_topic
        log_end = history.bounds(self._topic_layout.decisions_topic).high_watermark
        # A row's `incarnation` is the `tool-calls` offset of the event that created it. If the processor had not
        # reached that event by the first checkpoint from `end` on, the row has no decision before `end`.
        later_checkpoints = read_checkpoints(self._log, partition, end, log_end)
        max_incarnation = next((get_next_call_offset(checkpoint) for _, checkpoint in later_checkpoints), NO_LIMIT)
        table_checkpoint = None
        old_calls: dict[bytes | None, CallRecord] = {}
        counter = RowCounter(self._decoder)
        for record in history.read(topic, *history.bounds(topic)):
            counter.add(record.key, record.value)
            old_calls.pop(record.key, None)
            if record.key == CHECKPOINT_KEY:
                table_checkpoint = self._decode_checkpoint(partition, record)
            elif record.value is not None:
                call = self._decode_call(partition, record)
                if (call.incarnation or 0) <= max_incarnation:
                    call.arguments = call.evidence = None  # saves memory
                    old_calls[record.key] = call
        return table_checkpoint, list(old_calls.values()), counter.find_loss()

    def _decode_call(self, partition: int, record: LogRecord) -> CallRecord:
        try:
            return self._decoder.decode_record(record.value or b"")
        except DecodeError:
            raise self._unreadable_record_error(partition, record) from None

    def _decode_checkpoint(self, partition: int, record: LogRecord) -> Checkpoint | None:
        try:
            return None if record.value is None else self._decoder.decode_checkpoint(record.value)
        except DecodeError:
            raise self._unreadable_record_error(partition, record) from None

    def _unreadable_record_error(self, partition: int, record: LogRecord) -> LogError:
        where = f"{self._topic_layout.table_topic}[{partition}]@{record.offset}"
        return LogError(f"{where} cannot be read, so nothing is archived: run `epochfence repair` to rebuild the table")


def get_next_call_offset(checkpoint: Checkpoint) -> int:
    return checkpoint.inputs[0].next_offset  # of `tool-calls`
