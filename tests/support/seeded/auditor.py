"""The run's own auditor: looks at each decision when it counts, and knows nothing of the fold.

Safety, all the time: decisions have no gap, and a run of them ends with a checkpoint; a start goes on from the last
one; of one call epochs never fall, one commit stands for ever, and after a compensation was released no call is; nobody
acts on a token that no decision has released.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from epochfence.clients.outcomes import Cancelled, Committed, Compensated, Failed, PermitOrOutcome
from epochfence.clients.token import FenceToken
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Action, CommittedBy, Outcome, Status, Verdict
from tests.support.seeded.chance import Chance


@dataclass(slots=True)
class _Call:
    partition: int
    last: Decision
    commits: int = 0
    compensated: bool = False
    released: set[tuple[Action, FenceToken]] = field(default_factory=set)


class Auditor:
    """Notes what it finds wrong as problems of the run."""

    def __init__(self, chance: Chance) -> None:
        self._chance = chance
        self._seq: dict[int, int] = {}
        self._calls: dict[str, _Call] = {}

    def saw(self, found: list[CommittedDecision]) -> None:
        """The next decisions of a partition that count, up to a checkpoint."""
        if found[-1].decision.checkpoint is None:
            self._chance.problem(f"a run of partition {found[-1].partition} ends without a checkpoint")
        for one in found:
            self._saw(one.partition, one.decision)

    def restored(self, partition: int, seq: int) -> None:
        """A start goes on from what it has read."""
        if seq != self._seq.get(partition, 0):
            self._chance.problem(f"a start goes on from seq {seq} of partition {partition}, and there is {self._seq}")

    def _saw(self, partition: int, decision: Decision) -> None:
        if decision.seq != self._seq.get(partition, 0) + 1:
            self._chance.problem(f"seq {decision.seq} of partition {partition} follows {self._seq}")
        self._seq[partition] = decision.seq
        if decision.status is None:
            return
        call = self._calls.get(decision.call_id)
        if call is None:
            call = self._calls[decision.call_id] = _Call(partition, decision)
        self._compare(call, decision)
        call.last = decision
        if decision.dispatch is not None:
            self._release(call, decision)

    def _compare(self, call: _Call, decision: Decision) -> None:
        before = call.last
        call.commits += decision.verdict is Verdict.COMMIT
        if call.commits > 1:
            self._chance.problem(f"{decision.call_id} is committed twice")
        if decision.incarnation != before.incarnation:
            self._chance.problem(f"{decision.call_id} has a second life")
        if decision.live_epoch < before.live_epoch:
            self._chance.problem(f"{decision.call_id}: epoch {decision.live_epoch} after {before.live_epoch}")
        if before.committed_epoch is not None and _commit(decision) != _commit(before):
            self._chance.problem(f"{decision.call_id}: its commit changed to {_commit(decision)}")

    def _release(self, call: _Call, decision: Decision) -> None:
        dispatch = decision.dispatch
        assert dispatch is not None
        if dispatch.action is Action.CALL and call.compensated:
            self._chance.problem(f"{decision.call_id}: a call is released after a compensation")
        call.compensated |= dispatch.action is Action.COMPENSATE
        call.released.add((dispatch.action, FenceToken(dispatch.incarnation, dispatch.epoch)))

    def acts(self, call_id: str, action: Action, token: FenceToken) -> None:
        """Somebody acts on a token."""
        call = self._calls.get(call_id)
        if call is None or (action, token) not in call.released:
            self._chance.problem(f"{call_id}: {action} under {token}, which no committed decision has released")

    def told(self, answer: PermitOrOutcome) -> None:
        """A planner was given this answer: it must be so in the committed log."""
        expected = {
            Committed: (CommittedBy.RESULT, Outcome.SUCCESS),
            Failed: (CommittedBy.RESULT, Outcome.FAILURE),
            Compensated: (CommittedBy.COMPENSATION, Outcome.OK),
        }.get(type(answer))
        last = self.last(answer.call_id)
        if expected is not None and (last is None or (last.committed_by, last.committed_outcome) != expected):
            self._chance.problem(f"{answer.call_id}: its planner was told {type(answer).__name__}, and it is not so")
        if isinstance(answer, Cancelled) and (last is None or last.status is not Status.CANCELLED):
            self._chance.problem(f"{answer.call_id}: its planner was told that it is cancelled, and it is not so")

    def check_timely_answers(self, decisions: Iterable[Decision]) -> None:
        """No Timeout has ended an epoch whose answer reached the broker before it."""
        fenced_at_ms: dict[tuple[str, int | None], int] = {}
        for decision in decisions:
            epoch, at = (decision.call_id, decision.epoch), decision.input
            if at.topic.endswith("timeouts") and decision.verdict is Verdict.FENCE:
                fenced_at_ms[epoch] = at.timestamp_ms
            elif at.topic.endswith(("results", "compensations")) and at.timestamp_ms < fenced_at_ms.get(epoch, 0):
                self._chance.problem(f"{decision.call_id}: epoch {decision.epoch} was answered in time, and fenced")

    def last(self, call_id: str) -> Decision | None:
        """The last decision about the call."""
        call = self._calls.get(call_id)
        return None if call is None else call.last


def _commit(decision: Decision) -> tuple[object, ...]:
    return decision.committed_epoch, decision.committed_by, decision.committed_outcome, decision.commit_seq
