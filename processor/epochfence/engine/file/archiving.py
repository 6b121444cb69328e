"""The processor's side of `epochfence archive` for a file log: which calls may expire, and which records may go.

Archiving expires old closed calls from the table, then truncates each partition. Records that a call or a ledger (a
named list in the log) in the table still needs are *retained* as individual rows before the partition's start offset,
where clients can read them by offset. A later sweep deletes them once they are unneeded.

The parameters of `truncate_partition` and `sweep_retained` after `decoder` are the JSON keys of their commands;
`number` is the partition.
"""

from collections.abc import Callable

from epochfence.engine.closed_calls_on_disk import has_lingering_effect
from epochfence.errors import LogError
from epochfence.log import retention_needs
from epochfence.log.archive_marks import needs_only_newest_entry
from epochfence.log.file.archive_commands import ARCHIVE_DIRECTORY_KEY, ArchiveCommandResult, archived_checkpoint_key
from epochfence.log.file.database import LogFile, Row
from epochfence.log.file.records import PACKED_TOPICS
from epochfence.protocol.ledgers import LEDGER_PREFIX, parse_ledger_response, to_ledger_state, to_table_key
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, encode_checkpoint, is_ledger_row
from epochfence.wire.routing import partition_for_key

_EXPIRE_BATCH_SIZE = 5_000
_SWEEP_BATCH_SIZE = 2_000
_LEDGER_KEY_PREFIX = LEDGER_PREFIX.encode()


def find_open_call_dependencies(
    log: LogFile, decoder: OutputDecoder, cutoff_ms: int
) -> list[retention_needs.RetentionNeed]:
    """Return the dependencies of open calls on records older than `cutoff_ms`, oldest first."""
    partition_count = log.topic_metadata.partition_count
    open_calls = []
    retention_ms = 0
    for partition in range(partition_count):
        for key, value, _ in log.query_table(partition, "closed_at_ms IS NULL"):
            if key == CHECKPOINT_KEY:
                retention_ms = max(retention_ms, decoder.decode_checkpoint(value).retention_ms)
            else:
                open_calls.append(decoder.decode_record(value))
    table = {}
    for call in open_calls:
        for table_key in retention_needs.get_dependency_keys(call):
            partition = partition_for_key(table_key.removeprefix(to_table_key("")).encode(), partition_count)
            for _, value, _ in log.query_table(partition, '"key" = ?', table_key.encode()):
                table[table_key] = decoder.decode_record(value)
    needs = retention_needs.find_retention_needs(open_calls, table, retention_ms)
    return [need for need in needs if need.since_ms < cutoff_ms]


def find_safe_cutoff_ms(log: LogFile, decoder: OutputDecoder, cutoff_ms: int) -> int:
    """Return the latest stream time (log clock), at most `cutoff_ms`, before which every closed call may expire.

    Expiry goes by closing time alone, so any of these also blocks the expiry of all later calls:
    - a closed call whose side effect may still exist, and which needs an operator
    - a call or ledger that is newer than its closing time suggests, because stream time stalls after a clock jump
    - a closed call or ledger that an open call depends on
    """
    limits_ms = [cutoff_ms]
    condition = "closed_at_ms < ?1 AND (is_late OR time_ms >= ?1)"  # `is_late`: its side effect may still exist
    limits_ms += [dependency.since_ms for dependency in find_open_call_dependencies(log, decoder, cutoff_ms)]
    for partition in range(log.topic_metadata.partition_count):
        for key, value, closed_at_ms in log.query_table(partition, condition, cutoff_ms):
            # A recent `time_ms` is not conclusive, because a state query also rewrites the call's row.
            record = decoder.decode_record(value)
            if has_lingering_effect(record) or is_ledger_row(key) or record.live_since_ms >= cutoff_ms:
                limits_ms.append(closed_at_ms or 0)
    return min(limits_ms)


def find_batch_cutoff_ms(log: LogFile, before_ms: int) -> int:
    """Return a cutoff, at most `before_ms`, that expires few enough calls for one transaction."""
    partitions = range(log.topic_metadata.partition_count)
    limits_ms = (log.read_nth_close_time(partition, _EXPIRE_BATCH_SIZE) for partition in partitions)
    return min([before_ms, *(time_ms + 1 for time_ms in limits_ms if time_ms is not None)])


def truncate_partition(
    log: LogFile, decoder: OutputDecoder, number: int, to: int, chain: str, folder: str
) -> ArchiveCommandResult:
    """Delete a partition's records before offset `to` of `decisions`. They must be archived in `folder`.

    `chain` is the archive's hash chain value at that offset, in hex. Raises LogError if the log's differs.
    """
    with log.transaction():
        if to > log.start_offset("decisions", number):
            last_row = next(log.read_rows("decisions", number, to - 1, to), None)
            checkpoint = None if last_row is None else decoder.peek(last_row[3]).checkpoint  # [3] is the value
            if (
                checkpoint is None
                or checkpoint.chain.decisions.hex() != chain
                or to >= log.end_offset("decisions", number)
            ):
                raise LogError(f"{folder} does not have the decisions of partition {number}. Nothing was deleted")
            ends = [*(position.next_offset for position in checkpoint.inputs), to]
            is_needed = _make_retention_filter(log, decoder, number)
            log.drop_before(number, dict(zip(PACKED_TOPICS, ends, strict=True)), is_needed)
            log.set_metadata(archived_checkpoint_key(number), encode_checkpoint(checkpoint).hex())
        log.set_metadata(ARCHIVE_DIRECTORY_KEY, folder)
    return ArchiveCommandResult(has_more=False)


def sweep_retained(log: LogFile, decoder: OutputDecoder, number: int, topic: str, start: int) -> ArchiveCommandResult:
    """Delete one batch of unneeded retained records from offset `start`. The result is the offset to resume at."""
    with log.transaction():
        is_needed = _make_retention_filter(log, decoder, number)
        count, unneeded_offsets = 0, []
        for row in log.read_rows(topic, number, start, log.start_offset(topic, number)):
            offset = row[0]
            count, start = count + 1, offset + 1
            if not is_needed(topic, row):
                unneeded_offsets.append(offset)
            if count == _SWEEP_BATCH_SIZE:
                break
        log.delete_retained(topic, number, unneeded_offsets)
    return ArchiveCommandResult(has_more=count == _SWEEP_BATCH_SIZE, result=start)


def _make_retention_filter(log: LogFile, decoder: OutputDecoder, partition: int) -> Callable[[str, Row], bool]:
    """Return a predicate for rows to retain: all records of calls in the table, and the entries of ledgers in it."""

    def is_needed(topic: str, row: Row) -> bool:
        _, _, key, value = row
        key = key or b""
        if log.is_in_table(partition, key):
            return True
        if topic != "decisions" or not key.startswith(_LEDGER_KEY_PREFIX):
            return False
        ledger_rows = log.query_table(partition, '"key" = ?', to_table_key("").encode() + key)
        response = parse_ledger_response(decoder.decode_decision(value)) if ledger_rows else None
        if response is None or response.body is None:  # the decision appended no entry
            return False
        ledger = to_ledger_state(decoder.decode_record(ledger_rows[0][1]))
        if needs_only_newest_entry(LEDGER_PREFIX + response.name):
            return response.state.newest_seq == ledger.newest_seq
        return response.state.incarnation == ledger.incarnation  # false for an expired ledger of the same name

    return is_needed
