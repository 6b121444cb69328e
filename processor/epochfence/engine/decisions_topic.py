"""Search one partition of the `decisions` topic for what `startup_recovery` needs to resume.

Decisions are numbered by `seq`, from 1. The decisions of one Kafka transaction are a *run*, and its last one carries a
*checkpoint* of the processor's position.

The newest record cannot simply be trusted, because a transaction can be *torn*, only partly visible. A run counts only
once it is *sealed* by a checkpoint that continues the previous one (protocol/seal.py).
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from epochfence.engine.table_topic import PROGRESS_EVERY, ProgressCallback, startup_error
from epochfence.errors import LogError
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory, iter_search_starts
from epochfence.log.replay.sealed_runs import DecisionReader, LoggedDecision
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.seal import Seal
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError

_T = TypeVar("_T")
_Runs = Iterator[list[LoggedDecision]]

RESTORE_HINT = (
    "restore a backup into new topics with `epochfence import`, or begin with an empty log under another topic_prefix"
)


class Tail(NamedTuple):
    last_sealed: Decision | None
    has_unsealed: bool
    """Whether the scan saw decisions that are not sealed, which is the sign of a torn transaction."""


@dataclass
class _WindowScan:
    sealed_run_count: int = 0
    last_sealed: LogRecord | None = None
    lost_seq: int | None = None
    """The start of a gap before a sealed decision. The missing decisions are certainly lost."""
    trailing_gap_seq: int | None = None
    """The start of a gap after the last sealed decision. It may be just a torn transaction."""
    has_unsealed: bool = False


class DecisionsTopic:
    """Throughout, `bounds` is the topic's offset range. Methods raise LogError for lost or invalid decisions."""

    def __init__(
        self,
        partition_id: int,
        history: PartitionHistory,
        topic: str,
        decoder: OutputDecoder,
        on_progress: ProgressCallback,
    ) -> None:
        self._partition_id = partition_id
        self._history = history
        self._topic = topic
        self._decoder = decoder
        self._on_progress = on_progress

    def scan_tail(self, bounds: Bounds, *, allow_trailing_gap: bool) -> Tail:
        """Find the last sealed decision, and check that no seq is missing around it."""
        scan = self._scan_backwards(bounds)
        missing_seq = scan.lost_seq if allow_trailing_gap else (scan.lost_seq or scan.trailing_gap_seq)
        if missing_seq is not None:
            raise self.build_gap_error(f"seq {missing_seq} is missing")
        if scan.last_sealed is None:
            return Tail(last_sealed=None, has_unsealed=scan.has_unsealed)
        return Tail(self._decode_or_raise(scan.last_sealed, self._decoder.decode_decision), scan.has_unsealed)

    def _scan_backwards(self, bounds: Bounds) -> _WindowScan:
        """Widen the window until it has two sealed runs, since `Seal` cannot verify the first one that it sees."""
        for start in iter_search_starts(bounds):
            scan = self._scan_window(start, bounds.high_watermark)
            if scan.sealed_run_count > 1 or start == bounds.earliest:
                return scan
        return _WindowScan()  # the topic is empty

    def _scan_window(self, start: int, end: int) -> _WindowScan:
        scan = _WindowScan()
        seal: Seal[LogRecord] = Seal()
        for record in self._history.read(self._topic, start, end):
            preview = self._decode_or_raise(record, self._decoder.peek)
            if seal.add(record, preview.seq, preview.checkpoint):  # this decision seals a run
                scan.last_sealed = record
                scan.sealed_run_count += 1
                scan.lost_seq = scan.lost_seq or seal.lost_seq
        scan.trailing_gap_seq = seal.trailing_gap_seq
        scan.has_unsealed = bool(seal.unsealed or seal.drain_void())  # still without a checkpoint, or discarded
        return scan

    def require_no_lost_start(self, bounds: Bounds) -> None:
        """Raise LogError if `decisions` does not start at seq 1, unless its oldest records were deleted."""
        if bounds.earliest > 0:
            return
        record = next(iter(self._history.read(self._topic, 0, bounds.high_watermark)), None)
        if record is not None:
            first = self._decode_or_raise(record, self._decoder.peek)
            if first.seq != 1:
                raise self.build_gap_error(f"seq {first.seq} is its first decision, at offset {record.offset}")

    def find_runs_after(self, base: Checkpoint | None, bounds: Bounds) -> _Runs | None:
        """Return the sealed runs after `base`, the checkpoint of the saved state (`epoch-table`), or all without one.

        Return None if `base` was never sealed. Raise LogError if decisions after it were deleted.
        """
        base_seq = 0 if base is None else base.seq
        window_starts = [bounds.earliest] if base is None else iter_search_starts(bounds)  # ever further back
        oldest_seq = None
        for start in window_starts:
            oldest_seq, following_runs = self._search_window(start, bounds, base, base_seq)
            if following_runs is not None:
                return following_runs
            if oldest_seq is not None and oldest_seq <= base_seq:
                return None  # the window reaches back far enough, yet no sealed run ends with `base`
        # The last window was the entire topic, and all of it is newer than `base`. It must follow without a gap.
        if oldest_seq != base_seq + 1:
            reason = f"epoch-table ends at seq {base_seq}, and the decisions after it are gone: offsets begin at"
            raise self.build_error(f"{reason} {bounds.earliest}")
        return self._read_sealed_runs(bounds.earliest, bounds)

    def _search_window(
        self, start: int, bounds: Bounds, base: Checkpoint | None, base_seq: int
    ) -> tuple[int | None, _Runs | None]:
        """Return the first sealed seq from offset `start`, and the runs after `base` if a sealed run ends with it."""
        oldest_seq = None
        runs = self._read_sealed_runs(start, bounds)
        for run in runs:
            first, last = run[0].decision, run[-1].decision
            assert first is not None
            assert last is not None
            if oldest_seq is None:
                oldest_seq = first.seq
            if last.checkpoint == base:
                return oldest_seq, runs  # the rest of the iterator
            if last.seq > base_seq:
                break
        return oldest_seq, None

    def _read_sealed_runs(self, start: int, bounds: Bounds) -> _Runs:
        """Yield the sealed runs from offset `start`. The first one may be truncated."""
        topic, end = self._topic, bounds.high_watermark
        count, next_report_at = 0, 0
        for run in DecisionReader(self._history, topic, self._decoder).read_runs(Bounds(start, end)):
            last = run.decisions[-1]
            if last.decision is None:
                raise self._invalid_decision_error(last.offset, last.error)
            if count >= next_report_at:
                self._on_progress(topic, last.offset - start, end - start)
                next_report_at = count + PROGRESS_EVERY
            count += len(run.decisions)
            if run.is_sealed:
                yield run.decisions

    def peek_seq(self, record: LogRecord) -> int:
        return self._decode_or_raise(record, self._decoder.peek).seq

    def _decode_or_raise(self, record: LogRecord, decode: Callable[[bytes | None], _T]) -> _T:
        try:
            return decode(record.value)
        except DecodeError as error:
            raise self._invalid_decision_error(record.offset, error) from None

    def _invalid_decision_error(self, offset: int, reason: object) -> LogError:
        return self.build_error(
            f"offset {offset} is not a decision: {reason}",
            "only the processor may write there, so revoke the WRITE ACL of all other clients",
        )

    def build_gap_error(self, reason: str) -> LogError:
        hint = f"`epochfence audit verify` lists all faults. To go on, {RESTORE_HINT}"
        return self.build_error(f"{reason}: decisions were lost", hint)

    def build_error(self, reason: str, hint: str = RESTORE_HINT) -> LogError:
        return startup_error(self._topic, self._partition_id, reason, hint)
