"""Deletes records from a SQLite log once `epochfence archive` has copied them to an archive.

The log has input topics, a `decisions` topic with the processor's response to each input, and a state table. The table
has a row for each unexpired call and each *ledger* (a named list whose entries are stored in decisions).

The records behind those rows must stay readable, however old: if the undo of last month's booking is still waiting for
an operator, it will need that booking's arguments. So `drop_archived` *retains* them below the new start offset,
where clients can still read them by offset. `sweep_retained` deletes them later, once their row has expired.
"""

from functools import partial
from itertools import islice

from epochfence.errors import LogError
from epochfence.log.archive_marks import needs_only_newest_entry
from epochfence.log.file.archive_commands import ARCHIVE_DIRECTORY_KEY, ArchiveCommandResult, archived_checkpoint_key
from epochfence.log.file.database import LogFile
from epochfence.log.file.packs import Row
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.ledgers import LEDGER_PREFIX, LEDGER_ROW_PREFIX, parse_ledger_response, to_ledger_state
from epochfence.wire.codec import OutputDecoder, encode_checkpoint
from epochfence.wire.schemas import INPUT_TOPICS

_SWEEP_BATCH_SIZE = 2_000


def drop_archived(
    log: LogFile, decoder: OutputDecoder, partition: int, new_start: int, archive_hash: str, directory: str
) -> ArchiveCommandResult:
    """Delete the decisions before offset `new_start`, and their inputs. All must be archived in `directory`.

    As proof, `archive_hash` is the running hash of the archive's decisions, in hex. Raises LogError on a mismatch.
    """
    with log.transaction():
        if new_start > log.start_offset("decisions", partition):
            checkpoint = _read_checkpoint_before(log, decoder, partition, new_start)
            if (
                checkpoint is None  # the cut would split a transaction
                or checkpoint.chain.decisions.hex() != archive_hash
                or new_start >= log.end_offset("decisions", partition)  # startup needs the last transaction
            ):
                raise LogError(f"{directory} does not have the decisions of partition {partition}. Nothing was deleted")
            input_starts = [position.next_offset for position in checkpoint.inputs]
            start_by_topic = dict(zip(INPUT_TOPICS, input_starts, strict=True), decisions=new_start)
            log.drop_before(partition, start_by_topic, partial(_should_retain, log, decoder, partition))
            log.set_metadata(archived_checkpoint_key(partition), encode_checkpoint(checkpoint).hex())
        log.set_metadata(ARCHIVE_DIRECTORY_KEY, directory)
    return ArchiveCommandResult(has_more=False)


def _read_checkpoint_before(log: LogFile, decoder: OutputDecoder, partition: int, offset: int) -> Checkpoint | None:
    """Return the input offsets and running hash in the decision at `offset - 1`, if that one ends a transaction."""
    row = next(log.read_rows("decisions", partition, offset - 1, offset), None)
    if row is None:
        return None
    _, _, _, value = row
    return decoder.peek(value).checkpoint


def sweep_retained(
    log: LogFile, decoder: OutputDecoder, partition: int, topic: str, start: int
) -> ArchiveCommandResult:
    """Delete one batch of unneeded retained records from offset `start`. The result is the offset to resume at."""
    count, next_offset, unneeded_offsets = 0, start, []
    with log.transaction():
        retained_end = log.start_offset(topic, partition)
        for row in islice(log.read_rows(topic, partition, start, retained_end), _SWEEP_BATCH_SIZE):
            offset, _, _, _ = row
            count += 1
            next_offset = offset + 1
            if not _should_retain(log, decoder, partition, topic, row):
                unneeded_offsets.append(offset)
        log.delete_retained(topic, partition, unneeded_offsets)
    return ArchiveCommandResult(has_more=count == _SWEEP_BATCH_SIZE, result=next_offset)


def _should_retain(log: LogFile, decoder: OutputDecoder, partition: int, topic: str, row: Row) -> bool:
    _, _, key, value = row
    key = key or b""
    if log.is_in_table(partition, key):  # the record belongs to an unexpired call
        return True
    is_ledger_response = topic == "decisions" and key.startswith(LEDGER_PREFIX.encode())
    return is_ledger_response and _holds_needed_ledger_entry(log, decoder, partition, key, value)


def _holds_needed_ledger_entry(
    log: LogFile, decoder: OutputDecoder, partition: int, key: bytes, decision: bytes
) -> bool:
    table_rows = log.query_table(partition, '"key" = ?', LEDGER_ROW_PREFIX.encode() + key)
    if not table_rows:
        return False  # the ledger has expired
    response = parse_ledger_response(decoder.decode_decision(decision))
    if response is None or response.body is None:
        return False  # the request appended nothing
    _, stored_state, _ = table_rows[0]
    current = to_ledger_state(decoder.decode_record(stored_state))
    # Some kinds of ledger, recognized by name, stay in use for years. Only their newest entry has to be retained.
    if needs_only_newest_entry(LEDGER_PREFIX + response.name):
        return response.state.newest_seq == current.newest_seq
    # A ledger that expired and was created again under the same name has another `incarnation`.
    return response.state.incarnation == current.incarnation
