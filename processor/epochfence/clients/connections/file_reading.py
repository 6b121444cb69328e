"""The functions by which a client reads a log's file directly.

Each function blocks, so the connection calls it in a thread.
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
"""The newest decisions of a partition are never skipped. They show the calls whose late answers may still come."""


class SentEvent(NamedTuple):
    """An event that was sent to a processor. If it is in the log, its offset is `start` or later."""

    message: EventToAppend
    topic: str
    partition: int
    start: int


class FileState(NamedTuple):
    """The state of the file when a connection begins, or begins again."""

    facts: TopicFacts
    positions: dict[int, int]
    """Partition -> end offset of `decisions`."""
    input_ends: dict[tuple[str, int], int]
    missed: list[DecisionRecord]
    """Decisions about watched calls since the last positions."""
    offsets_of_sent: dict[int, int]
    """The number of an unacknowledged event -> its offset, if it is in the log."""


def read_state(
    positions: Mapping[int, int],
    is_watched: Callable[[bytes], bool],
    unacknowledged: Iterable[SentEvent],
    log: LogFile,
) -> FileState:
    """Read what has happened since a connection lost its processor. It had the decisions up to `positions`."""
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
    """Some decisions from these positions on, and the end offset of each partition. Raises LogError if one is missing.

    A new reader gets the kept decisions in place of archived ones, and so knows every call in the table. Any other
    reader may remember a dispatch whose answer is archived, and must not go on.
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
        # A client must not act on a decision that a loss of power could undo, and no processor may be running.
        log.sync()
    return records, ends


def _without_gap(log: LogFile, number: int, start: int, end: int) -> list[DecisionRecord]:
    """The decisions of a partition from offset `start` to before `end`. Raises LogError if one is missing."""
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
    """The decisions about unfinished calls from these positions on, and the offsets up to which they were searched.

    The table is read after the end of the decisions. So a call that it shows as finished has no open dispatch, unless
    a later decision releases one.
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
        log.sync()  # a client must not act on a decision that a loss of power could undo
    return records, next_offsets


def read_decisions_before(
    later: CommittedDecision,
    enough: Callable[[CommittedDecision], bool],
    decode: Callable[[DecisionRecord], CommittedDecision],
    log: LogFile,
) -> list[CommittedDecision]:
    """The decisions about the same incarnation of a call as `later`, from its first up to one that is `enough`."""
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
    """The records with the call_id of `later` among the `back` decisions before it, up to NEARBY_BYTES."""
    number = later.partition
    key = later.decision.call_id.encode()
    start = max(later.offset - back, log.begin("decisions", number))
    rows = log.of_keys("decisions", number, start, later.offset, [key])
    return newest_of_key((CommittedRecord(number, *row) for row in rows), key)


def read_newest_checkpoint(decoder: OutputDecoder, log: LogFile) -> Checkpoint | None:
    """The newest of the partitions' checkpoints in the epoch table, or None if nothing is decided yet."""
    checkpoints = []
    for number in range(log.facts.partition_count):
        checkpoints += [decoder.checkpoint(row[1]) for row in log.in_table(number, '"key" = ?', CHECKPOINT_KEY)]
    return max(checkpoints, key=lambda checkpoint: checkpoint.stream_time_ms, default=None)


def read_call_records(decoder: OutputDecoder, log: LogFile) -> Iterator[CallRecord]:
    """The calls in the epoch table. Its checkpoints and ledgers are left out."""
    for number in range(log.facts.partition_count):
        for _, _, key, value in log.table_rows(number):
            if key != CHECKPOINT_KEY and not is_ledger_row(key):
                yield decoder.record(value)
