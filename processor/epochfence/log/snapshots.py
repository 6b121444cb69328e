"""Find a partition's unfinished calls from a snapshot, without reading the whole log.

The processor periodically attaches a *snapshot* to a decision's header. It lists the sequence numbers (`seq`) of the
decisions about unfinished calls (docs/protocol.md, "Snapshots"). This is only an optimization: if there is no snapshot,
or it disagrees with the log, the caller falls back to a full read.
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
"""How many offsets back from the end each search step reads.

The first covers the usual snapshot interval with a commit marker after every decision. The last covers the longest
interval plus a full transaction.
"""

LookUp = Callable[[list[int]], list[CommittedDecision]]
"""Returns the decisions of one partition with these ascending `seq`. Raises LogError if one is missing."""


class FoundSnapshot(NamedTuple):
    """A snapshot, and the offset of the decision that carries it."""

    snapshot: Snapshot
    offset: int


class _Glance(NamedTuple):
    seq: int
    checkpoint: Checkpoint | None
    carrier: RecordWithSnapshot | None


class OpenWork(NamedTuple):
    """The decisions about unfinished calls before offset `read_from`, where the caller resumes normal reading."""

    decisions: list[CommittedDecision]
    read_from: int


def newest_snapshot(
    history: PartitionHistory, topic: str, decoder: OutputDecoder, bounds: Bounds
) -> FoundSnapshot | None:
    """Return the newest valid snapshot within `bounds`, or None if there is none near the end."""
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
    """Return the snapshot records whose transactions are sealed, that is, continue the chain of checkpoints.

    A scan that starts mid-log cannot verify its first transaction. It is trusted only if a later one continues it, and
    the log does not end in transactions that contradict it.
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
    """Fetch the snapshot's decisions for matching tools, from `first_seq` on. Return None if the log disagrees."""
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
