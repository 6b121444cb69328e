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
from epochfence.logger import Logger
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.seal import Seal
from epochfence.protocol.snapshot import Snapshot
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError
from epochfence.wire.snapshots import decode_snapshot

log = Logger()

_SEARCH_DISTANCES = (2_100, 3_200, 4_800, 7_200, 11_000, 16_000, 32_000, 64_000, 128_000)
"""How many offsets back from the end each search step reads.

The first covers the usual snapshot interval with a commit marker after every decision. The last covers the longest
interval plus a full transaction.
"""

FetchDecisions = Callable[[list[int]], list[CommittedDecision]]
"""Returns the decisions of one partition with these ascending `seq`. Raises LogError if one is missing."""


class LocatedSnapshot(NamedTuple):
    """A snapshot, and the offset of the decision that carries it."""

    snapshot: Snapshot
    offset: int


class _ScannedDecision(NamedTuple):
    seq: int
    checkpoint: Checkpoint | None
    snapshot_record: RecordWithSnapshot | None


class OpenWork(NamedTuple):
    """The decisions about unfinished calls before offset `read_from`, where the caller resumes normal reading."""

    decisions: list[CommittedDecision]
    read_from: int


def find_newest_snapshot(
    history: PartitionHistory, topic: str, decoder: OutputDecoder, bounds: Bounds
) -> LocatedSnapshot | None:
    """Return the newest valid snapshot within `bounds`, or None if there is none near the end."""
    scanned: list[_ScannedDecision] = []
    end = bounds.high_watermark
    for distance in _SEARCH_DISTANCES:
        start = max(bounds.earliest, bounds.high_watermark - distance)
        try:
            scanned[:0] = [_scan_decision(record, decoder) for record in history.read(topic, start, end)]
        except DecodeError:
            return None  # the full read reports it
        end = start
        for record in reversed(_select_valid_snapshots(scanned, from_log_start=start == 0)):
            try:
                snapshot = decode_snapshot(record.snapshot, decoder.peek(record.value).checkpoint)
            except DecodeError as error:
                log.warning("a snapshot is ignored", topic=topic, offset=record.offset, why=str(error))
            else:
                return LocatedSnapshot(snapshot, record.offset)
        if start == bounds.earliest:
            break
    return None


def _scan_decision(record: LogRecord, decoder: OutputDecoder) -> _ScannedDecision:
    seq, checkpoint = decoder.peek(record.value)
    return _ScannedDecision(seq, checkpoint, record if isinstance(record, RecordWithSnapshot) else None)


def _select_valid_snapshots(scanned: Iterable[_ScannedDecision], *, from_log_start: bool) -> list[RecordWithSnapshot]:
    """Return the snapshot records whose transactions are sealed, that is, continue the chain of checkpoints.

    A scan that starts mid-log cannot verify its first transaction. It is trusted only if a later one continues it, and
    the log does not end in transactions that contradict it.
    """
    seal: Seal[int] = Seal()
    snapshot_records = []
    sealed_transactions = 0
    is_contradicted = False
    for seq, checkpoint, snapshot_record in scanned:
        if seal.add(item=seq, seq=seq, checkpoint=checkpoint):  # a transaction's last decision carries a checkpoint
            if seal.lost_seq is not None:  # the chain of checkpoints has a gap
                return []
            sealed_transactions += 1
            is_contradicted = False
            if snapshot_record is not None:
                snapshot_records.append(snapshot_record)
        elif checkpoint is not None:
            is_contradicted = True
    is_trusted = from_log_start or (sealed_transactions > 1 and not is_contradicted)
    return snapshot_records if is_trusted else []


def fetch_snapshot_work(
    located: LocatedSnapshot, fetch_decisions: FetchDecisions, tool_prefix: str = "", first_seq: int = 0
) -> OpenWork | None:
    """Fetch the snapshot's decisions for matching tools, from `first_seq` on. Return None if the log disagrees."""
    snapshot = located.snapshot
    # A call id can be reused, so a call is identified by its incarnation.
    incarnation_by_seq = {seq: entry.incarnation for entry in snapshot.entries for seq in entry.seqs}
    read_from = located.offset
    try:
        decisions = fetch_decisions([seq for seq in snapshot.seqs_to_look_up(tool_prefix) if seq >= first_seq])
        if snapshot.read_from_seq < snapshot.seq:  # the snapshot covers only the decisions before `read_from_seq`
            read_from = fetch_decisions([snapshot.read_from_seq])[0].offset
    except LogError as error:
        log.warning("a snapshot is ignored", offset=located.offset, why=str(error))
        return None
    if any(committed.decision.incarnation != incarnation_by_seq[committed.decision.seq] for committed in decisions):
        log.warning("a snapshot is ignored", offset=located.offset, why="it lists a decision about another call")
        return None
    return OpenWork(decisions, read_from)
