"""Chooses up to what time `epochfence archive` may expire rows from a SQLite log's state table.

The table has a row for each call and each *ledger* (a named list that clients share). The processor expires all rows
whose `closed_at_ms` is before a cutoff, and cannot skip one. So the cutoff moves back to the oldest row that must stay.
If the user asks for 30 days, but the undo of a 40-day-old booking still waits for an operator, it becomes 40 days.
"""

from epochfence.engine.closed_calls_on_disk import has_lingering_effect
from epochfence.log import retention_needs
from epochfence.log.file.database import LogFile
from epochfence.protocol.ledgers import LEDGER_ROW_PREFIX
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, is_ledger_row
from epochfence.wire.routing import partition_for_key

_EXPIRE_BATCH_SIZE = 5_000


def find_safe_cutoff_ms(log: LogFile, decoder: OutputDecoder, cutoff_ms: int) -> int:
    """Return the latest time, at most `cutoff_ms`, such that everything that closed before it may expire."""
    limits_ms = [dependency.since_ms for dependency in find_open_call_dependencies(log, decoder, cutoff_ms)]
    lingering_effect_sql = "is_late"  # the column that caches `has_lingering_effect`
    recently_written_sql = "time_ms >= ?1"
    candidates_sql = f"closed_at_ms < ?1 AND ({lingering_effect_sql} OR {recently_written_sql})"
    for partition in range(log.topic_metadata.partition_count):
        for key, value, closed_at_ms in log.query_table(partition, candidates_sql, cutoff_ms):
            record = decoder.decode_record(value)
            # A lingering effect, such as a booking that succeeded after its undo, still needs an operator.
            if has_lingering_effect(record) or _is_recently_used(key, record, cutoff_ms):
                limits_ms.append(closed_at_ms or 0)
    return min([cutoff_ms, *limits_ms])


def _is_recently_used(key: bytes, record: CallRecord, cutoff_ms: int) -> bool:
    """Whether a row that was written after the cutoff was really in use then.

    Its `closed_at_ms` cannot tell. That comes from a clock that lags after a forward jump of the wall clock, so a row
    that closed just now can look weeks old.
    """
    # Merely querying a call rewrites its row, so for a call go by the start of its latest attempt or undo.
    return is_ledger_row(key) or record.live_since_ms >= cutoff_ms


def find_open_call_dependencies(
    log: LogFile, decoder: OutputDecoder, cutoff_ms: int
) -> list[retention_needs.RetentionNeed]:
    """Return (since_ms, call_id) for each open call that needs records from before `cutoff_ms`, oldest first.

    For example, an undo needs everything since the call that it undoes, which may be in another partition.
    """
    partition_count = log.topic_metadata.partition_count
    open_calls = []
    retention_ms = 0
    for partition in range(partition_count):
        for key, value, _ in log.query_table(partition, "closed_at_ms IS NULL"):
            if key == CHECKPOINT_KEY:  # the one row that describes the partition itself
                retention_ms = max(retention_ms, decoder.decode_checkpoint(value).retention_ms)
            else:
                open_calls.append(decoder.decode_record(value))
    dependencies = {}
    for call in open_calls:
        for table_key in retention_needs.get_dependency_keys(call):
            # Rows are partitioned by the key of their log records, which lacks the prefix of a ledger's row.
            record_key = table_key.removeprefix(LEDGER_ROW_PREFIX).encode()
            partition = partition_for_key(record_key, partition_count)
            for _, value, _ in log.query_table(partition, '"key" = ?', table_key.encode()):
                dependencies[table_key] = decoder.decode_record(value)
    needs = retention_needs.find_retention_needs(open_calls, dependencies, retention_ms)
    return [need for need in needs if need.since_ms < cutoff_ms]


def find_batch_cutoff_ms(log: LogFile, before_ms: int) -> int:
    """Return a cutoff, at most `before_ms`, that expires few enough calls for one transaction."""
    partitions = range(log.topic_metadata.partition_count)
    limits_ms = (log.read_nth_close_time(partition, _EXPIRE_BATCH_SIZE) for partition in partitions)
    return min([before_ms, *(time_ms + 1 for time_ms in limits_ms if time_ms is not None)])
