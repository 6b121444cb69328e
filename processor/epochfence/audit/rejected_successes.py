"""Finds side effects that the processor missed because it rejected the Result that reported them.

A Result is not applied to its call if it is misrouted or undecodable, or has the wrong incarnation (the number that
distinguishes reuses of a call_id). For example, a booking times out and is undone, then succeeds late, but its Result
goes to the wrong partition. The call shows as "undone" although the booking exists. Resending the Result correctly
triggers another undo.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, NamedTuple

from epochfence.audit.archive import Archive
from epochfence.audit.rejected_inputs import Ranges, RejectedInput, RejectionGroup, add_to_groups, named, read_rejected
from epochfence.audit.stories import CLOCKS_DIFFER_MS, decisions_with_keys
from epochfence.log.kafka.reader import Stopped
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import Action, EventType, Outcome, Reason, Status
from epochfence.stories.rejections import RejectionKind
from epochfence.wire.routing import partition_of

_NAMED_CALLS = 20


class EffectState(StrEnum):
    """What the log knows about the effect that a rejected Result has reported."""

    MAY_STAND = "may stand"
    """No undo has started since the Result. Resending it starts one."""
    NO_CALL = "no such call"
    """The call never opened or has expired, so only an operator can undo the effect."""
    COVERED = "covered"
    """No action is needed, for example because the call committed a success or an undo started afterwards."""
    NOT_CHECKED = "not checked"


class RejectedSuccess(NamedTuple):
    """A rejected Result that is unreadable or reports a possible effect. `result` is the event to resend."""

    rejected: RejectedInput
    result: Result
    state: EffectState = EffectState.NOT_CHECKED

    def to_json(self) -> dict[str, Any]:
        """Serialize without the payload."""
        at = self.rejected.at
        place = {"partition": at.partition, "offset": at.offset, "timestamp_ms": at.timestamp_ms}
        return {"call_id": self.result.call_id, "effect": str(self.state), **self.rejected.kind._asdict(), **place}


def reported_success(rejected: RejectedInput) -> RejectedSuccess | None:
    """Return None if the input reports no effect. An unreadable record in `results` counts as outcome UNKNOWN."""
    at = rejected.at
    said = rejected.event if isinstance(rejected.event, Result) else rejected.decision
    if not at.topic.endswith("results") or not rejected.call_id or (said and said.outcome is Outcome.FAILURE):
        return None
    name = f"rejected at {at.partition}@{at.offset}"
    # A stand-in for an unreadable record, with epoch 1 and incarnation -1. `_classify_effect` fills in the latter.
    result = Result(name, rejected.call_id, 1, -1, name, Outcome.UNKNOWN, None, "audit rejected", at.timestamp_ms)
    if isinstance(said, Result):
        result = replace(said, epoch=max(1, said.epoch or 1), execution_id=said.execution_id or name)
    return RejectedSuccess(rejected, result)


@dataclass
class _Incarnation:
    last: Decision
    is_forgotten: bool = False
    result_offsets: set[int] = field(default_factory=set)
    results: set[tuple[str | None, Outcome | None]] = field(default_factory=set)
    """The (execution_id, outcome) of each Result that was applied to the call."""
    undo_began_ms: dict[str, int] = field(default_factory=dict)
    """When each compensation key was first dispatched. A compensator may skip a later dispatch of that key."""

    def take(self, decision: Decision) -> None:
        self.last = decision
        if decision.event is EventType.RESULT and decision.reason is not Reason.WRONG_INCARNATION:
            self.result_offsets.add(decision.input.offset)
            self.results.add((decision.execution_id, decision.outcome))
        if decision.dispatch is not None and decision.dispatch.action is Action.COMPENSATE:
            self.undo_began_ms.setdefault(decision.dispatch.idempotency_key, decision.input.timestamp_ms)

    def covers(self, success: RejectedSuccess) -> bool:
        """Whether the call succeeded, is still running, has seen this Result, or started an undo after it."""
        at = success.rejected.at
        if self.last.committed_outcome is Outcome.SUCCESS or self.last.status is Status.INFLIGHT:
            return True
        if at.partition == self.last.input.partition and at.offset in self.result_offsets:
            return True
        if (success.result.execution_id, success.result.outcome) in self.results:
            return True
        return max(self.undo_began_ms.values(), default=0) > at.timestamp_ms


def _incarnations(decisions: Iterable[Decision]) -> dict[int, _Incarnation]:
    found: dict[int, _Incarnation] = {}
    for decision in decisions:
        # Either shows that the processor no longer knew the call_id.
        if decision.call_seq == 1 or decision.reason is Reason.UNKNOWN_CALL:
            for earlier in found.values():
                earlier.is_forgotten = True
        if decision.incarnation is not None:
            found.setdefault(decision.incarnation, _Incarnation(decision)).take(decision)
    return found


def _judged(success: RejectedSuccess, incarnations: dict[int, _Incarnation] | None) -> RejectedSuccess:
    """Return `success` with its state set. A Result with an unknown incarnation is attributed to the newest one."""
    if incarnations is None:
        return success
    if not incarnations:
        return success._replace(state=EffectState.NO_CALL)
    if success.result.incarnation not in incarnations:
        success = success._replace(result=replace(success.result, incarnation=max(incarnations)))
    call = incarnations[success.result.incarnation]
    if call.covers(success):
        return success._replace(state=EffectState.COVERED)
    return success._replace(state=EffectState.NO_CALL if call.is_forgotten else EffectState.MAY_STAND)


@dataclass
class Rejections:
    """The rejected inputs of a range. It holds each rejected success in memory."""

    groups: dict[RejectionKind, RejectionGroup] = field(default_factory=dict)
    successes: list[RejectedSuccess] = field(default_factory=list)
    is_complete: bool = False
    """False if the read was cancelled by the log's stop callback."""

    def warnings(self, log_options: str) -> Iterator[tuple[EffectState, str]]:
        """Yield a warning for each state that needs an operator. `log_options` are added to suggested commands."""
        listing = f"epochfence audit rejected {log_options}".strip()
        sending = f"epochfence send {log_options}".strip()
        advice = {
            EffectState.MAY_STAND: (
                f"No undo has begun since, so the effect may stand even if the call reads undone. `{listing} --results "
                f"| {sending}` reports these results to the processor"
            ),
            EffectState.NO_CALL: "The processor does not know these calls, so check their effects by hand",
            EffectState.NOT_CHECKED: f"Their effects were not checked in time: run `{listing}`",
        }
        for state, what_to_do in advice.items():
            calls = sorted({success.result.call_id for success in self.successes if success.state is state})
            more = f" and {len(calls) - _NAMED_CALLS:,} more" if len(calls) > _NAMED_CALLS else ""
            if calls:
                yield state, f"a possible success was rejected for {named(calls[:_NAMED_CALLS])}{more}. {what_to_do}"

    def to_json(self) -> dict[str, Any]:
        return {
            "groups": [group.to_json() for group in self.groups.values()],
            "successes": [success.to_json() for success in self.successes],
        }


def read_rejections(archive: Archive, ranges: Ranges, call_ids: Collection[str] | None = None) -> Rejections:
    """Collect the rejections in `ranges`, optionally only for `call_ids`. Raises ClusterError or LogError."""
    found = Rejections()
    with suppress(Stopped):
        for rejected in read_rejected(archive, ranges):
            if call_ids is None or rejected.call_id in call_ids:
                add_to_groups(found.groups, rejected, archive.facts.partition_count)
                if success := reported_success(rejected):
                    found.successes.append(success)
        decisions = _decisions_about(archive, found.successes)
        calls = {call_id: _incarnations(of_call) for call_id, of_call in decisions.items()}
        found.successes = [_judged(success, calls.get(success.result.call_id)) for success in found.successes]
        found.is_complete = True
    return found


def _decisions_about(archive: Archive, successes: Sequence[RejectedSuccess]) -> dict[str, list[Decision]]:
    """Read the decisions of each affected call, omitting calls whose partition is unavailable."""
    by_partition: dict[int, set[str]] = {}
    for success in successes:
        call_id = success.result.call_id
        by_partition.setdefault(partition_of(call_id.encode(), archive.facts.partition_count), set()).add(call_id)
    first_ms = min((success.rejected.at.timestamp_ms for success in successes), default=0)
    found: dict[str, list[Decision]] = {}
    for number in by_partition.keys() & archive.partitions.keys():
        wanted = by_partition[number]
        # Most calls opened shortly before the rejection. Scan the whole partition only for the others.
        for since_ms in (max(0, first_ms - CLOCKS_DIFFER_MS), None):
            found |= {call_id: [] for call_id in wanted}
            for decision in decisions_with_keys(archive, number, set(map(str.encode, wanted)), since_ms):
                found.setdefault(decision.call_id, []).append(decision)
            wanted = {call_id for call_id in wanted if all(decision.call_seq != 1 for decision in found[call_id])}
            if not wanted:
                break
    return found
