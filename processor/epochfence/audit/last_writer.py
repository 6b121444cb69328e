"""Compares the log with a simulated last-writer-wins planner, to show what fencing has prevented.

That naive planner has no epochs and applies every event as it arrives. If a booking times out, is undone ("released"),
and then reports a late success, the planner records it as held again. This is a *ghost write*.

Only `decisions` is read. Memory holds one state per call_id, plus the calls that differ.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from epochfence.audit.archive import Decided, LogSource, read_decisions
from epochfence.audit.missing_data import describe_missing_data
from epochfence.audit.time_ranges import ALL_TIME, TimeRange
from epochfence.audit.what_if import CAVEAT, Position
from epochfence.protocol.ledgers import is_ledger_decision
from epochfence.protocol.vocabulary import CommittedBy, EventType, Outcome, Reason, Status, Verdict
from epochfence.simulation.last_writer import LastWriter, NaiveState
from epochfence.wire.routing import partition_for_key

MAX_GHOSTS_PER_CALL = 20
"""Further ghost writes are counted but not stored."""

_STATE_BY_OUTCOME = {Outcome.SUCCESS: NaiveState.HELD, Outcome.FAILURE: NaiveState.FAILED}


class GhostWrite(NamedTuple):
    """A late success that the naive planner would have applied, with the processor's actual verdict on it."""

    seq: int
    position: Position
    timestamp_ms: int
    """When the broker appended the decision."""
    verdict: Verdict
    reason: Reason


@dataclass
class LastWriterCall:
    """A call that has a ghost write, or whose simulated final state differs from the committed one."""

    partition: int
    call_id: str
    first_seq: int
    """The seq of its first ghost write, or otherwise of its last decision."""
    count: int = 0
    ghosts: list[GhostWrite] = field(default_factory=list)
    """The first MAX_GHOSTS_PER_CALL of its `count` ghost writes."""
    naive_end: NaiveState | None = None
    """The final state if the last writer had won."""
    committed_end: NaiveState | None = None
    """The real outcome, expressed as a `NaiveState`. None if the call has not committed."""

    @property
    def ends_otherwise(self) -> bool:
        """Whether the last writer's state contradicts the commit."""
        return self.committed_end is not None and self.naive_end is not self.committed_end


@dataclass
class LastWriterWins:
    """The result of the simulation."""

    prefix: str
    partitions: tuple[int, ...]
    lacks: list[str] = field(default_factory=list)
    """Descriptions of the data that is missing from the log."""
    decisions: int = 0
    calls: int = 0
    """The number of call_ids."""
    rejected: int = 0
    accepted: int = 0
    """`rejected` and `accepted` count the ghost writes by the processor's verdict. It accepts a retry's success."""
    differing: list[LastWriterCall] = field(default_factory=list)
    """In the order of their first ghost writes."""

    @property
    def ghost_writes(self) -> int:
        """The number of all ghost writes."""
        return self.rejected + self.accepted

    def to_json(self) -> dict[str, Any]:
        """Serialize the result. Times are broker timestamps in Unix ms."""
        return {
            "type": "what_if",
            "prefix": self.prefix,
            "change": "the last writer wins",
            "limit": CAVEAT,
            "partitions": list(self.partitions),
            "lacks": self.lacks,
            "decisions": self.decisions,
            "calls": self.calls,
            "ghost_writes": {
                "count": self.ghost_writes,
                "rejected_here": self.rejected,
                "accepted_here": self.accepted,
            },
            "differing_calls": len(self.differing),
            "differing_ends": sum(call.ends_otherwise for call in self.differing),
            "calls_that_differ": [
                {
                    "partition": call.partition,
                    "call_id": call.call_id,
                    "ghost_writes": call.count,
                    "ghosts": [{**ghost._asdict(), "position": ghost.position._asdict()} for ghost in call.ghosts],
                    "last_writer_end": call.naive_end,
                    "committed_end": call.committed_end,
                }
                for call in self.differing
            ],
        }


def last_writer_wins(
    archive: LogSource,
    partitions: Iterable[int] | None = None,
    within: TimeRange = ALL_TIME,
    *,
    call_id: str | None = None,
) -> LastWriterWins:
    """Simulate a planner without epochs over a time range, optionally limited to some partitions or one call.

    Raises LogError if a decision is missing or corrupt, and ClusterError if the cluster is unreachable.
    """
    partition_ids = tuple(archive.partitions if partitions is None else partitions)
    if call_id is not None:
        partition_ids = (partition_for_key(call_id.encode(), archive.facts.partition_count),)
    result = LastWriterWins(archive.prefix, partition_ids, describe_missing_data(archive, partition_ids, within))
    for partition in partition_ids:
        _PartitionSimulation(partition, result, call_id).run(read_decisions(archive, partition, within))
    result.differing.sort(key=lambda call: (call.first_seq, call.partition))
    return result


class _PartitionSimulation:
    def __init__(self, partition: int, result: LastWriterWins, call_id: str | None) -> None:
        self._partition = partition
        self._result = result
        self._call_id = call_id
        self._last_writer = LastWriter()
        self._differing_calls: dict[str, LastWriterCall] = {}
        self._committed: dict[str, tuple[int, NaiveState]] = {}
        """call_id -> (seq of the latest decision, real outcome), for committed calls."""

    def run(self, decisions: Iterable[Decided]) -> None:
        for decided in decisions:
            if self._call_id in (None, decided.decision.call_id):
                self._apply(decided)
        self._compare_final_states()

    def _apply(self, decided: Decided) -> None:
        decision = decided.decision
        call_id = decision.call_id
        if decision.is_question or is_ledger_decision(decision):  # a state query, or the clients' bookkeeping
            return
        self._result.decisions += 1
        if decision.event is EventType.NONE:  # no event could be decoded
            return
        if self._last_writer.apply(call_id, decision.event, decision.outcome).ghost:
            self._record_ghost_write(decided)
        if decision.status is Status.CANCELLED or decision.committed_by is CommittedBy.COMPENSATION:
            self._committed[call_id] = (decision.seq, NaiveState.RELEASED)
        elif decision.committed_outcome in _STATE_BY_OUTCOME:
            self._committed[call_id] = (decision.seq, _STATE_BY_OUTCOME[decision.committed_outcome])
        elif decision.status is not None:
            # Not committed. Any stored outcome belongs to an earlier use of this call_id.
            self._committed.pop(call_id, None)

    def _record_ghost_write(self, decided: Decided) -> None:
        decision = decided.decision
        if decision.verdict is Verdict.REJECT:
            self._result.rejected += 1
        else:
            self._result.accepted += 1
        new_call = LastWriterCall(self._partition, decision.call_id, decision.seq)
        call = self._differing_calls.setdefault(decision.call_id, new_call)
        call.count += 1
        if len(call.ghosts) < MAX_GHOSTS_PER_CALL:
            position = Position(decision.input.topic, decision.input.partition, decision.input.offset)
            ghost = GhostWrite(decision.seq, position, decided.timestamp_ms, decision.verdict, decision.reason)
            call.ghosts.append(ghost)

    def _compare_final_states(self) -> None:
        for call_id, (seq, state) in self._committed.items():
            if call_id in self._differing_calls or self._last_writer.states.get(call_id) is not state:
                call = self._differing_calls.setdefault(call_id, LastWriterCall(self._partition, call_id, seq))
                call.committed_end = state
        for call_id, call in self._differing_calls.items():
            call.naive_end = self._last_writer.states.get(call_id)
        self._result.calls += len(self._last_writer.states)
        self._result.differing += self._differing_calls.values()
