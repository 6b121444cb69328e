"""The processor's side of `epochfence archive` for a SQLite log: which calls may expire, and which records may go.

Archiving moves old records out of the file, but age alone does not make a record safe to delete. If the undo of last
month's booking is still waiting for an operator, it will need that booking's arguments and result. The processor's
state table decides: it has a row for each unexpired call and each *ledger* (a named list whose entries are stored in
decisions), and the records behind those rows must stay readable.

Only the processor writes to the file, so `epochfence archive` sends it commands, which `decider` runs:

1. Expire old closed calls from the table. `find_safe_cutoff_ms` says up to when, and `find_batch_cutoff_ms` divides
   the work into transactions.
2. `sweep_retained` deletes the records that step 3 of an earlier run retained, if the table no longer needs them.
3. Once old records are copied to the archive, `truncate_partition` moves the start offset past them and deletes them.
   Those that the table still needs are *retained* below the start offset, where clients can read them by offset.

In steps 2 and 3, the parameters after `decoder` are named by the command's JSON keys.
"""

from collections.abc import Callable

from epochfence.engine.closed_calls_on_disk import has_lingering_effect
from epochfence.errors import LogError
from epochfence.log import retention_needs
from epochfence.log.archive_marks import needs_only_newest_entry
from epochfence.log.file.archive_commands import ARCHIVE_DIRECTORY_KEY, ArchiveCommandResult, archived_checkpoint_key
from epochfence.log.file.database import LogFile, Row
from epochfence.log.file.records import PACKED_TOPICS
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.ledgers import LEDGER_PREFIX, parse_ledger_response, to_ledger_state, to_table_key
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, encode_checkpoint, is_ledger_row
from epochfence.wire.routing import partition_for_key

_EXPIRE_BATCH_SIZE = 5_000
_SWEEP_BATCH_SIZE = 2_000
_LEDGER_KEY_PREFIX = LEDGER_PREFIX.encode()
_LEDGER_ROW_PREFIX = to_table_key("")
"""A ledger's key in the table is this prefix plus the key of its records. A call has the same key in both places."""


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
            record_key = table_key.removeprefix(_LEDGER_ROW_PREFIX).encode()
            partition = partition_for_key(record_key, partition_count)
            for _, value, _ in log.query_table(partition, '"key" = ?', table_key.encode()):
                dependencies[table_key] = decoder.decode_record(value)
    needs = retention_needs.find_retention_needs(open_calls, dependencies, retention_ms)
    return [need for need in needs if need.since_ms < cutoff_ms]


def find_safe_cutoff_ms(log: LogFile, decoder: OutputDecoder, cutoff_ms: int) -> int:
    """Return the latest time, at most `cutoff_ms`, such that everything that closed before it may expire.

    The processor expires all rows with `closed_at_ms` before the cutoff, and cannot skip one. So the cutoff moves back
    to the oldest row that must stay, for one of three reasons:

    - An open call depends on it.
    - A late side effect of the call may still exist, and needs an operator. The column `is_late` marks these rows.
    - It only looks old. `closed_at_ms` is on the log's own clock, which ignores a forward jump of the wall clock for
      ten minutes. The column `time_ms`, the wall-clock time of the row's last write, reveals this.
    """
    limits_ms = [cutoff_ms]
    condition = "closed_at_ms < ?1 AND (is_late OR time_ms >= ?1)"
    limits_ms += [dependency.since_ms for dependency in find_open_call_dependencies(log, decoder, cutoff_ms)]
    for partition in range(log.topic_metadata.partition_count):
        for key, value, closed_at_ms in log.query_table(partition, condition, cutoff_ms):
            record = decoder.decode_record(value)
            # A recent write suffices to keep a ledger. But merely querying a call rewrites its row, so a call is
            # judged by `live_since_ms`, when its latest attempt or undo began.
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
    """Delete the decisions before offset `to`, and the inputs that they decided. All must be archived in `folder`.

    As proof, `chain` is the running hash of the archive's decisions, in hex. Raises LogError if the log's differs.
    """
    partition, new_start = number, to
    with log.transaction():
        if new_start > log.start_offset("decisions", partition):
            checkpoint = _read_checkpoint_before(log, decoder, partition, new_start)
            if (
                checkpoint is None  # the cut would split a transaction
                or checkpoint.chain.decisions.hex() != chain  # the archive has different decisions
                or new_start >= log.end_offset("decisions", partition)  # startup needs the last transaction
            ):
                raise LogError(f"{folder} does not have the decisions of partition {partition}. Nothing was deleted")
            new_starts = [*(position.next_offset for position in checkpoint.inputs), new_start]
            is_needed = _make_retention_filter(log, decoder, partition)
            log.drop_before(partition, dict(zip(PACKED_TOPICS, new_starts, strict=True)), is_needed)
            log.set_metadata(archived_checkpoint_key(partition), encode_checkpoint(checkpoint).hex())
        log.set_metadata(ARCHIVE_DIRECTORY_KEY, folder)
    return ArchiveCommandResult(has_more=False)


def _read_checkpoint_before(log: LogFile, decoder: OutputDecoder, partition: int, offset: int) -> Checkpoint | None:
    """Return the input offsets and running hash in the decision at `offset - 1`, if that one ends a transaction."""
    row = next(log.read_rows("decisions", partition, offset - 1, offset), None)
    if row is None:
        return None
    _, _, _, value = row
    return decoder.peek(value).checkpoint


def sweep_retained(log: LogFile, decoder: OutputDecoder, number: int, topic: str, start: int) -> ArchiveCommandResult:
    """Delete one batch of unneeded retained records from offset `start`. The result is the offset to resume at."""
    partition = number
    with log.transaction():
        is_needed = _make_retention_filter(log, decoder, partition)
        count, unneeded_offsets = 0, []
        for row in log.read_rows(topic, partition, start, log.start_offset(topic, partition)):
            offset = row[0]
            count, start = count + 1, offset + 1
            if not is_needed(topic, row):
                unneeded_offsets.append(offset)
            if count == _SWEEP_BATCH_SIZE:
                break
        log.delete_retained(topic, partition, unneeded_offsets)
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
        # This decision responds to a ledger request. It is needed only if it added an entry that can still be read.
        ledger_rows = log.query_table(partition, '"key" = ?', _LEDGER_ROW_PREFIX.encode() + key)
        response = parse_ledger_response(decoder.decode_decision(value)) if ledger_rows else None
        if response is None or response.body is None:  # the ledger has expired, or nothing was appended
            return False
        ledger = to_ledger_state(decoder.decode_record(ledger_rows[0][1]))
        if needs_only_newest_entry(LEDGER_PREFIX + response.name):
            return response.state.newest_seq == ledger.newest_seq
        return response.state.incarnation == ledger.incarnation  # false for an expired ledger of the same name

    return is_needed
