"""Reads the decisions of a partition in runs. A checkpoint seals each run (protocol, *The seal*)."""

from collections.abc import Callable, Iterator
from typing import NamedTuple

from epochfence.log.interface import Bounds, LogRecord, PartitionHistory
from epochfence.protocol.decisions import Decision
from epochfence.protocol.seal import Head, Seal
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.errors import DecodeError


class LoggedDecision(NamedTuple):
    """A record of `decisions` with its offset, the broker's timestamp in ms and the decision in it.

    If the value does not decode, or the key is not its call_id, `decision` is None and `wrong` says why.
    """

    offset: int
    timestamp_ms: int
    decision: Decision | None
    wrong: str | None
    record: LogRecord

    @property
    def value(self) -> bytes:
        """The bytes of the value."""
        return self.record.value or b""


def logged_decision(record: LogRecord, decoder: OutputDecoder) -> LoggedDecision:
    """Decode a record of `decisions`. Raises ClusterError if the source of the writer's schema does not answer."""
    try:
        decision = decoder.decision(record.value)
    except DecodeError as error:
        return LoggedDecision(record.offset, record.timestamp_ms, None, str(error), record)
    if record.key != decision.call_id.encode():
        why = "its key is not the call_id that it names"
        return LoggedDecision(record.offset, record.timestamp_ms, None, why, record)
    return LoggedDecision(record.offset, record.timestamp_ms, decision, None, record)


class DecisionRun(NamedTuple):
    """Decisions that one checkpoint seals, or void decisions (protocol, *The seal*)."""

    decisions: list[LoggedDecision]
    counts: bool
    cut_off: int | None = None
    """The first missing seq, if everything since is void because of it (`Seal.cut_off`)."""


class MarkedDecision(NamedTuple):
    """A record of `decisions`, and whether it has a checkpoint that counts."""

    logged: LoggedDecision
    seals_a_run: bool


class DecisionReader:
    """Reads the decisions of one partition. `topic` is the full name of `decisions`."""

    def __init__(self, history: PartitionHistory, topic: str, decoder: OutputDecoder) -> None:
        self._history, self._topic, self._decoder = history, topic, decoder

    def read(self, bounds: Bounds) -> Iterator[LoggedDecision]:
        """The committed decisions in these offsets, in order, including void ones. Holds one in memory at a time."""
        for record in self._history.read(self._topic, bounds.earliest, bounds.high_watermark):
            yield logged_decision(record, self._decoder)

    def read_to_checkpoint(self, start: int) -> Iterator[LoggedDecision]:
        """The decisions from offset `start` to the next checkpoint, including its own.

        Use it if a transaction was only partly written when the high watermark was read. The rest of it comes later.
        """
        while (end := self._history.bounds(self._topic).high_watermark) > start:
            for logged in self.read(Bounds(start, end)):
                yield logged
                if logged.decision is not None and logged.decision.checkpoint is not None:
                    return
            start = end

    def runs(
        self, bounds: Bounds, head: Head | None = None, goes_on: Callable[[], None] | None = None
    ) -> Iterator[DecisionRun]:
        """The decisions in these offsets, one run at a time. A record that is no decision is a run of its own.

        `head` is the checkpoint before them, if it is known. If `goes_on` is given and the last transaction is not
        complete, it is called, and then the rest of the transaction is read. Holds one transaction in memory.
        """
        seal = Seal[LoggedDecision](head)
        for logged in self.read(bounds):
            yield from _completed_runs(seal, logged)
        if seal.unsealed and goes_on is not None:
            goes_on()
            for logged in self.read_to_checkpoint(bounds.high_watermark):
                yield from _completed_runs(seal, logged)
        if seal.unsealed:
            yield DecisionRun(seal.unsealed, False, seal.cut_off)

    def whole_transactions(self, bounds: Bounds, head: Head | None) -> Iterator[MarkedDecision]:
        """Every record in these offsets and in the rest of their last transaction, void ones too, in the log's order.

        `head` is the checkpoint before them, if it is known.
        """
        seal = Seal[None](head)
        for logged in self.read(bounds):
            yield _mark(seal, logged)
        if seal.unsealed:
            for logged in self.read_to_checkpoint(bounds.high_watermark):
                yield _mark(seal, logged)


def _mark(seal: Seal[None], logged: LoggedDecision) -> MarkedDecision:
    """Give the next record to the seal, and note whether it seals a run."""
    if logged.decision is None:
        return MarkedDecision(logged, seals_a_run=False)
    sealed = seal.take(None, logged.decision.seq, logged.decision.checkpoint)
    return MarkedDecision(logged, seals_a_run=bool(sealed))


def _completed_runs(seal: Seal[LoggedDecision], logged: LoggedDecision) -> Iterator[DecisionRun]:
    """The runs that this decision completes."""
    if logged.decision is None:
        yield DecisionRun([logged], True, seal.cut_off)
        return
    sealed = seal.take(logged, logged.decision.seq, logged.decision.checkpoint)
    void = seal.take_void()
    if void:
        yield DecisionRun(void, False, seal.cut_off)
    if sealed:
        yield DecisionRun(sealed, True)
