"""Blocking queries on a log's SQLite file, which `FileConnection` runs in a thread.

Live decisions arrive over the processor's socket. These functions read everything else: history, what was missed during
a reconnect, and the epoch table, which stores the latest state of each call. `positions` always maps a partition to the
next offset to read in `decisions`.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from epochfence.errors import LogError
from epochfence.log.committed_decision import CommittedDecision, collect_newest_by_key
from epochfence.log.file.database import LogFile
from epochfence.log.file.messages import DecisionRecord, EventToAppend
from epochfence.log.interface import CommittedRecord, TopicLayout
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, is_ledger_row
from epochfence.wire.schemas import INPUT_TOPICS

_BATCH_SIZE = 2_000
_TAIL_SIZE = 1_000
"""This many of a partition's newest decisions are never skipped, as their calls may still get late results."""


class SentEvent(NamedTuple):
    """An event sent to the processor. If it was written, its offset is at least `min_offset`."""

    message: EventToAppend
    topic: str
    partition: int
    min_offset: int


class CatchUpState(NamedTuple):
    topic_metadata: TopicLayout
    positions: dict[int, int]  # the end offsets of `decisions`
    input_ends: dict[tuple[str, int], int]
    missed_decisions: list[DecisionRecord]  # only those about watched calls
    offset_by_request_id: dict[int, int]  # the events that were written but never acknowledged


def read_catch_up_state(
    positions: Mapping[int, int], is_watched: Callable[[bytes], bool], unacknowledged: Iterable[SentEvent], log: LogFile
) -> CatchUpState:
    partitions = range(log.topic_metadata.partition_count)
    ends = {partition: log.end_offset("decisions", partition) for partition in partitions}
    missed = []
    for partition, start in positions.items():
        rows = log.read_rows("decisions", partition, start, ends[partition])
        records = (DecisionRecord(partition, *row) for row in rows)
        missed += [record for record in records if is_watched(record.key)]
    offset_by_request_id = {}
    for message, topic, partition, min_offset in unacknowledged:
        offset = log.find_offset(topic.removeprefix(log.prefix), partition, min_offset, message.key, message.value)
        if offset is not None:
            offset_by_request_id[message.request_id] = offset
    input_ends = {
        (topic, partition): log.end_offset(topic, partition) for topic in INPUT_TOPICS for partition in partitions
    }
    return CatchUpState(log.topic_metadata, ends, input_ends, missed, offset_by_request_id)


def read_decisions_from(
    positions: Mapping[int, int], log: LogFile, *, is_first_read: bool
) -> tuple[list[DecisionRecord], dict[int, int]]:
    """Return the next batch of decisions and each partition's end offset. Raises LogError on a gap.

    Only a first read may start in an archived range. It gets the decisions that archiving left in the file, which cover
    every call in the epoch table. A reader that is already running must fail instead: it may consider a tool or undo
    pending although its result is in the archive.
    """
    records: list[DecisionRecord] = []
    ends = {partition: log.end_offset("decisions", partition) for partition in positions}
    for partition, start in positions.items():
        if start > ends[partition]:
            raise LogError(
                f"{log.topic_metadata.decisions_topic}[{partition}] ends at offset {ends[partition]}, "
                f"before {start}, where the reading was to go on: the log is an older copy, or another one"
            )
        if is_first_read and start < (first_offset := log.start_offset("decisions", partition)):
            records += (DecisionRecord(partition, *row) for row in log.read_retained_decisions(partition, start))
            start = first_offset
        records += _read_contiguous(log, partition, start, min(ends[partition], start + _BATCH_SIZE))
    if records:
        # Clients must act only on durable decisions, and there may be no processor running to sync the file.
        log.sync()
    return records, ends


def _read_contiguous(log: LogFile, partition: int, start: int, end: int) -> list[DecisionRecord]:
    records: list[DecisionRecord] = []
    expected_offset = start
    for row in log.read_rows("decisions", partition, start, end, fail_if_archived=True):
        record = DecisionRecord(partition, *row)
        if record.offset != expected_offset:
            break
        records.append(record)
        expected_offset += 1
    if expected_offset < end:
        raise LogError(
            f"{log.topic_metadata.decisions_topic}[{partition}] has no decision at offset {expected_offset}, "
            "and has later ones: another program has deleted it. Restore the log from a copy"
        )
    return records


def read_unfinished_from(positions: Mapping[int, int], log: LogFile) -> tuple[list[DecisionRecord], dict[int, int]]:
    """Return the decisions about unfinished calls, and the offsets at which normal reading should resume.

    The end offset is read before the epoch table. So if the table shows a call as finished, any pending work for it can
    only come from a decision after that offset.
    """
    records: list[DecisionRecord] = []
    next_offsets = {}
    for partition in range(log.topic_metadata.partition_count):
        start = positions.get(partition, 0)
        first_offset = log.start_offset("decisions", partition)
        tail_start = log.end_offset("decisions", partition) - _TAIL_SIZE
        if tail_start <= max(start, first_offset):
            continue
        keys = {key for _, _, key, _ in log.read_unfinished(partition)} - {CHECKPOINT_KEY}
        if keys:
            rows = log.read_by_keys("decisions", partition, start, tail_start, keys, fail_if_archived=False)
            records += (DecisionRecord(partition, *row) for row in rows)
        next_offsets[partition] = tail_start
    if records:
        log.sync()  # clients must act only on durable decisions
    return records, next_offsets


def read_decisions_before(
    anchor: CommittedDecision,
    should_stop: Callable[[CommittedDecision], bool],
    decode: Callable[[DecisionRecord], CommittedDecision],
    log: LogFile,
) -> list[CommittedDecision]:
    """Read the call's decisions before `anchor`, oldest first, until `should_stop` is true for one.

    Earlier calls that used the same call_id have a different incarnation and are ignored.
    """
    newest_first: list[CommittedDecision] = []
    for row in log.read_newest_first("decisions", anchor.partition, anchor.decision.call_id.encode(), anchor.offset):
        committed = decode(DecisionRecord(anchor.partition, *row))
        if committed.decision.incarnation == anchor.decision.incarnation:
            newest_first.append(committed)
            if committed.decision.call_seq == 1:  # the call's first decision
                break
    oldest_first: list[CommittedDecision] = []
    for committed in reversed(newest_first):
        oldest_first.append(committed)
        if should_stop(committed):
            break
    return oldest_first


def read_records_near(anchor: CommittedDecision, lookback: int, log: LogFile) -> list[CommittedRecord]:
    """Read the records with `anchor`'s call_id among the `lookback` before it. A size limit drops the oldest."""
    partition = anchor.partition
    key = anchor.decision.call_id.encode()
    start = max(anchor.offset - lookback, log.start_offset("decisions", partition))
    rows = log.read_by_keys("decisions", partition, start, anchor.offset, [key])
    return collect_newest_by_key((CommittedRecord(partition, *row) for row in rows), key)


def read_newest_checkpoint(decoder: OutputDecoder, log: LogFile) -> Checkpoint | None:
    checkpoints = []
    for partition in range(log.topic_metadata.partition_count):
        rows = log.query_table(partition, '"key" = ?', CHECKPOINT_KEY)
        checkpoints += [decoder.decode_checkpoint(row[1]) for row in rows]
    return max(checkpoints, key=lambda checkpoint: checkpoint.stream_time_ms, default=None)


def read_call_records(decoder: OutputDecoder, log: LogFile) -> Iterator[CallRecord]:
    for partition in range(log.topic_metadata.partition_count):
        for _, _, key, value in log.read_table(partition):
            if key != CHECKPOINT_KEY and not is_ledger_row(key):
                yield decoder.decode_record(value)
