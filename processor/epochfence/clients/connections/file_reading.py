"""Blocking queries on a log's SQLite file, which `FileConnection` runs in a thread.

Live decisions arrive over the processor's socket. These functions read everything else: history, what was missed during
a reconnect, and the epoch table, which stores the latest state of each call. `positions` always maps a partition to the
next offset to read in `decisions`.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from epochfence.errors import LogError
from epochfence.log.committed_decision import CommittedDecision, newest_of_key
from epochfence.log.file.database import LogFile
from epochfence.log.file.messages import DecisionRecord, EventToAppend
from epochfence.log.interface import CommittedRecord, TopicFacts
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, is_ledger_row
from epochfence.wire.schemas import INPUT_TOPICS

_BATCH = 2_000
_READ_IN_FULL = 1_000
"""This many of a partition's newest decisions are never skipped, as their calls may still get late results."""


class SentEvent(NamedTuple):
    """An event sent to the processor. If it was written, its offset is at least `min_offset`."""

    message: EventToAppend
    topic: str
    partition: int
    start: int


class FileState(NamedTuple):
    """What a connection reads from the file when it connects or reconnects."""

    facts: TopicFacts
    positions: dict[int, int]
    """Partition -> end offset of `decisions`."""
    input_ends: dict[tuple[str, int], int]
    missed: list[DecisionRecord]
    """Decisions about watched calls since the last positions."""
    offsets_of_sent: dict[int, int]
    """The offsets of events that were written but never acknowledged."""


def read_state(
    positions: Mapping[int, int],
    is_watched: Callable[[bytes], bool],
    unacknowledged: Iterable[SentEvent],
    log: LogFile,
) -> FileState:
    """Read what a disconnected client has missed since `positions`."""
    numbers = range(log.facts.partition_count)
    ends = {number: log.end("decisions", number) for number in numbers}
    missed = []
    for number, start in positions.items():
        since_then = (DecisionRecord(number, *row) for row in log.rows("decisions", number, start, ends[number]))
        missed += [record for record in since_then if is_watched(record.key)]
    offsets_of_sent = {}
    for message, topic, partition, start in unacknowledged:
        offset = log.find(topic.removeprefix(log.prefix), partition, start, message.key, message.value)
        if offset is not None:
            offsets_of_sent[message.number] = offset
    input_ends = {(topic, number): log.end(topic, number) for topic in INPUT_TOPICS for number in numbers}
    return FileState(log.facts, ends, input_ends, missed, offsets_of_sent)


def read_decisions_from(
    positions: Mapping[int, int], log: LogFile, *, is_new: bool
) -> tuple[list[DecisionRecord], dict[int, int]]:
    """Return the next batch of decisions and each partition's end offset. Raises LogError on a gap.

    Only a first read may start in an archived range. It gets the decisions that archiving left in the file, which cover
    every call in the epoch table. A reader that is already running must fail instead: it may consider a tool or undo
    pending although its result is in the archive.
    """
    records: list[DecisionRecord] = []
    ends = {number: log.end("decisions", number) for number in positions}
    for number, start in positions.items():
        if start > ends[number]:
            raise LogError(
                f"{log.facts.decisions_topic}[{number}] ends at offset {ends[number]}, before {start}, where the "
                "reading was to go on: the log is an older copy, or another one"
            )
        if is_new and start < (begin := log.begin("decisions", number)):
            records += (DecisionRecord(number, *row) for row in log.kept_decisions(number, start))
            start = begin
        records += _without_gap(log, number, start, min(ends[number], start + _BATCH))
    if records:
        # Clients must act only on durable decisions, and there may be no processor running to sync the file.
        log.sync()
    return records, ends


def _without_gap(log: LogFile, number: int, start: int, end: int) -> list[DecisionRecord]:
    """Read the decisions at offsets [start, end). Raises LogError on a gap."""
    records: list[DecisionRecord] = []
    expected = start
    for row in log.rows("decisions", number, start, end, whole=True):
        record = DecisionRecord(number, *row)
        if record.offset != expected:
            break
        records.append(record)
        expected += 1
    if expected < end:
        raise LogError(
            f"{log.facts.decisions_topic}[{number}] has no decision at offset {expected}, and has later ones: "
            "another program has deleted it. Restore the log from a copy"
        )
    return records


def read_unfinished_from(positions: Mapping[int, int], log: LogFile) -> tuple[list[DecisionRecord], dict[int, int]]:
    """Return the decisions about unfinished calls, and the offsets at which normal reading should resume.

    The end offset is read before the epoch table. So if the table shows a call as finished, any pending work for it can
    only come from a decision after that offset.
    """
    records: list[DecisionRecord] = []
    next_offsets = {}
    for number in range(log.facts.partition_count):
        start = positions.get(number, 0)
        begin = log.begin("decisions", number)
        until = log.end("decisions", number) - _READ_IN_FULL
        if until <= max(start, begin):
            continue
        keys = {key for _, _, key, _ in log.unfinished_rows(number)} - {CHECKPOINT_KEY}
        if keys:
            records += (
                DecisionRecord(number, *row)
                for row in log.of_keys("decisions", number, start, until, keys, whole=False)
            )
        next_offsets[number] = until
    if records:
        # Clients must act only on durable decisions.
        log.sync()
    return records, next_offsets


def read_decisions_before(
    later: CommittedDecision,
    enough: Callable[[CommittedDecision], bool],
    decode: Callable[[DecisionRecord], CommittedDecision],
    log: LogFile,
) -> list[CommittedDecision]:
    """Read the call's decisions before `anchor`, oldest first, until `should_stop` is true for one.

    Earlier calls that used the same call_id have a different incarnation and are ignored.
    """
    newest_first: list[CommittedDecision] = []
    for row in log.of_key("decisions", later.partition, later.decision.call_id.encode(), later.offset):
        committed = decode(DecisionRecord(later.partition, *row))
        if committed.decision.incarnation == later.decision.incarnation:
            newest_first.append(committed)
            if committed.decision.call_seq == 1:
                break
    before: list[CommittedDecision] = []
    for committed in reversed(newest_first):
        before.append(committed)
        if enough(committed):
            break
    return before


def read_records_near(later: CommittedDecision, back: int, log: LogFile) -> list[CommittedRecord]:
    """Read the records with `anchor`'s call_id among the `lookback` records before it, up to NEARBY_BYTES."""
    number = later.partition
    key = later.decision.call_id.encode()
    start = max(later.offset - back, log.begin("decisions", number))
    rows = log.of_keys("decisions", number, start, later.offset, [key])
    return newest_of_key((CommittedRecord(number, *row) for row in rows), key)


def read_newest_checkpoint(decoder: OutputDecoder, log: LogFile) -> Checkpoint | None:
    """Read the newest checkpoint of any partition, or None if there are no decisions yet."""
    checkpoints = []
    for number in range(log.facts.partition_count):
        checkpoints += [decoder.checkpoint(row[1]) for row in log.in_table(number, '"key" = ?', CHECKPOINT_KEY)]
    return max(checkpoints, key=lambda checkpoint: checkpoint.stream_time_ms, default=None)


def read_call_records(decoder: OutputDecoder, log: LogFile) -> Iterator[CallRecord]:
    """Yield the calls in the epoch table, skipping its checkpoint and ledger rows."""
    for number in range(log.facts.partition_count):
        for _, _, key, value in log.table_rows(number):
            if key != CHECKPOINT_KEY and not is_ledger_row(key):
                yield decoder.record(value)
