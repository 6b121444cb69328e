"""Read a partition's decisions and group them into sealed and void runs.

A delayed commit or abort can expose part of a Kafka transaction. So a *run* of consecutive decisions is valid only once
the checkpoint on its last decision *seals* it. Otherwise it is *void*. protocol/seal.py implements that rule. A `head`
argument is the checkpoint that precedes the range being read, if known.
"""

from collections.abc import Callable, Iterator

from epochfence.log.interface import Bounds, LogRecord, PartitionHistory
from epochfence.protocol.decisions import Decision
from epochfence.protocol.seal import Seal, SealHead
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError


class LoggedDecision:
    """A record from the `decisions` topic. If it is corrupt, `decision` is None and `error` gives the reason."""

    def __init__(self, record: LogRecord, decision: Decision | None, error: str | None) -> None:
        self.record = record
        self.offset, self.timestamp_ms, _, value = record
        self.value = value or b""
        self.decision = decision
        self.error = error


def decode_logged_decision(record: LogRecord, decoder: OutputDecoder) -> LoggedDecision:
    """Decode a record and check its key. Raises ClusterError if the schema source is unavailable."""
    try:
        decision = decoder.decode_decision(record.value)
    except DecodeError as error:
        return LoggedDecision(record, None, str(error))
    if record.key != decision.call_id.encode():
        return LoggedDecision(record, None, "its key is not the call_id that it names")
    return LoggedDecision(record, decision, None)


class DecisionRun:
    """Consecutive decisions that are either all sealed by one checkpoint or all void."""

    def __init__(self, decisions: list[LoggedDecision], is_sealed: bool, trailing_gap_seq: int | None = None) -> None:
        self.decisions = decisions
        self.is_sealed = is_sealed
        self.trailing_gap_seq = trailing_gap_seq
        """The missing seq that has made all later runs void, if any."""


MarkedDecision = tuple[LoggedDecision, bool]
"""A record, and whether it seals a run."""


class DecisionReader:
    """Reads the decisions of one partition. `topic` is the full name of `decisions`."""

    def __init__(self, history: PartitionHistory, topic: str, decoder: OutputDecoder) -> None:
        self._history, self._topic, self._decoder = history, topic, decoder

    def read(self, bounds: Bounds) -> Iterator[LoggedDecision]:
        """Stream the committed decisions within `bounds`, including void ones."""
        for record in self._history.read(self._topic, bounds.earliest, bounds.high_watermark):
            yield decode_logged_decision(record, self._decoder)

    def read_to_checkpoint(self, start: int) -> Iterator[LoggedDecision]:
        """Yield decisions from offset `start` up to and including the next one with a checkpoint.

        This completes a transaction that was only partly written when the high watermark was fetched.
        """
        while (end := self._history.bounds(self._topic).high_watermark) > start:
            for logged in self.read(Bounds(start, end)):
                yield logged
                if logged.decision is not None and logged.decision.checkpoint is not None:
                    return
            start = end

    def read_runs(
        self, bounds: Bounds, head: SealHead | None = None, on_incomplete: Callable[[], None] | None = None
    ) -> Iterator[DecisionRun]:
        """Yield the runs within `bounds`, buffering one transaction at a time.

        A corrupt record is yielded as its own sealed run, so that callers see it. If `bounds` ends mid-transaction and
        `on_incomplete` is given, call it and then read the rest of that transaction.
        """
        seal: Seal[LoggedDecision] = Seal(head)
        for logged in self.read(bounds):
            if runs := _add_to_seal(seal, logged):
                yield from runs
        if seal.unsealed and on_incomplete is not None:
            on_incomplete()
            for logged in self.read_to_checkpoint(bounds.high_watermark):
                yield from _add_to_seal(seal, logged)
        if seal.unsealed:
            yield DecisionRun(seal.unsealed, is_sealed=False, trailing_gap_seq=seal.trailing_gap_seq)

    def read_complete_transactions(self, bounds: Bounds, head: SealHead | None) -> Iterator[MarkedDecision]:
        """Yield all records in log order, void ones too, reading past `bounds` to finish the last transaction."""
        seal: Seal[None] = Seal(head)
        for logged in self.read(bounds):
            yield _mark_decision(seal, logged)
        if seal.unsealed:
            for logged in self.read_to_checkpoint(bounds.high_watermark):
                yield _mark_decision(seal, logged)


def _mark_decision(seal: Seal[None], logged: LoggedDecision) -> MarkedDecision:
    if logged.decision is None:
        return logged, False
    sealed = seal.add(None, logged.decision.seq, logged.decision.checkpoint)
    return logged, bool(sealed)


def _add_to_seal(seal: Seal[LoggedDecision], logged: LoggedDecision) -> list[DecisionRun]:
    """Return the runs that this record completes."""
    if logged.decision is None:
        return [DecisionRun([logged], is_sealed=True, trailing_gap_seq=seal.trailing_gap_seq)]
    runs = []
    sealed = seal.add(logged, logged.decision.seq, logged.decision.checkpoint)
    if void := seal.drain_void():
        runs.append(DecisionRun(void, is_sealed=False, trailing_gap_seq=seal.trailing_gap_seq))
    if sealed:
        runs.append(DecisionRun(sealed, is_sealed=True))
    return runs
