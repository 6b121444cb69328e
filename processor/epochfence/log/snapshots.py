"""Finds the newest snapshot of a partition, and the decisions that it lists (protocol, *Snapshots*).

A snapshot only saves time. If none is found, or if it does not agree with the log, the reader reads everything.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from epochfence.errors import LogError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory, RecordWithSnapshot
from epochfence.logger import Log
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.seal import Seal
from epochfence.protocol.snapshot import Snapshot
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError
from epochfence.wire.snapshots import decode_snapshot

log = Log()

_SEARCH_OFFSETS = (2_100, 3_200, 4_800, 7_200, 11_000, 16_000, 32_000, 64_000, 128_000)
"""How far back each step reads. The first covers the usual interval of snapshots, with a marker for each decision.
The last covers the longest interval and a full transaction."""

LookUp = Callable[[list[int]], list[CommittedDecision]]
"""Returns the decisions of one partition with these ascending `seq`. Raises LogError if one is missing."""


class FoundSnapshot(NamedTuple):
    """A snapshot, and the offset of the decision that carries it."""

    snapshot: Snapshot
    offset: int


class _Glance(NamedTuple):
    """What the search keeps of a decision. `carrier` is its record, if that has a snapshot."""

    seq: int
    checkpoint: Checkpoint | None
    carrier: RecordWithSnapshot | None


class OpenWork(NamedTuple):
    """The decisions about unfinished calls before the offset `read_from`, in their order."""

    decisions: list[CommittedDecision]
    read_from: int


def newest_snapshot(
    history: PartitionHistory, topic: str, decoder: OutputDecoder, bounds: Bounds
) -> FoundSnapshot | None:
    """The newest readable snapshot within `bounds` whose decision counts. None if there is none near the end."""
    glances: list[_Glance] = []
    end = bounds.high_watermark
    for back in _SEARCH_OFFSETS:
        start = max(bounds.earliest, bounds.high_watermark - back)
        try:
            glances[:0] = [_glance_at(record, decoder) for record in history.read(topic, start, end)]
        except DecodeError:
            return None  # the full read reports it
        end = start
        for record in reversed(_carriers(glances, is_whole=start == 0)):
            try:
                snapshot = decode_snapshot(record.snapshot, decoder.glance(record.value).checkpoint)
            except DecodeError as error:
                log.warning("a snapshot is ignored", topic=topic, offset=record.offset, why=str(error))
            else:
                return FoundSnapshot(snapshot, record.offset)
        if start == bounds.earliest:
            break
    return None


def _glance_at(record: LogRecord, decoder: OutputDecoder) -> _Glance:
    seq, checkpoint = decoder.glance(record.value)
    return _Glance(seq, checkpoint, record if isinstance(record, RecordWithSnapshot) else None)


def _carriers(glances: Iterable[_Glance], *, is_whole: bool) -> list[RecordWithSnapshot]:
    """The records with a snapshot that are known to count.

    A reading that begins in the middle takes its first run on trust. So a later run must continue it, and the log must
    not end with runs that contradict it.
    """
    seal: Seal[int] = Seal()
    carriers = []
    runs = 0
    is_contradicted = False
    for seq, checkpoint, carrier in glances:
        if seal.take(seq, seq, checkpoint):
            if seal.missing is not None:
                return []
            runs += 1
            is_contradicted = False
            if carrier is not None:
                carriers.append(carrier)
        elif checkpoint is not None:
            is_contradicted = True
    if is_whole or (runs > 1 and not is_contradicted):
        return carriers
    return []


def listed_work(found: FoundSnapshot, look_up: LookUp, tool_prefix: str = "", first_seq: int = 0) -> OpenWork | None:
    """Read the listed decisions of some tools from `first_seq` on. None if the log has other decisions there."""
    snapshot = found.snapshot
    listed_for = {seq: entry.incarnation for entry in snapshot.entries for seq in entry.seqs}
    read_from = found.offset
    try:
        decisions = look_up([seq for seq in snapshot.seqs_to_look_up(tool_prefix) if seq >= first_seq])
        if snapshot.read_from_seq < snapshot.seq:
            read_from = look_up([snapshot.read_from_seq])[0].offset
    except LogError as error:
        log.warning("a snapshot is ignored", offset=found.offset, why=str(error))
        return None
    if any(listed.decision.incarnation != listed_for[listed.decision.seq] for listed in decisions):
        log.warning("a snapshot is ignored", offset=found.offset, why="it lists a decision about another call")
        return None
    return OpenWork(decisions, read_from)
