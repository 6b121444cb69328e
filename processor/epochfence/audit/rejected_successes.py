"""Finds the effects that only a rejected input has reported.

The fold never sees a Result that is misrouted or undecodable, or has a wrong incarnation. So it cannot undo the effect,
and the call may read "undone" or "failed" while the effect stands. Sending the Result again, correctly, repairs that.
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
    """No undo has begun after it. Sending the Result again starts one."""
    NO_CALL = "no such call"
    """The call never opened or is forgotten, so only an operator can undo the effect."""
    COVERED = "covered"
    """The call's own outcome covers it: a committed success, or an undo that begins after it."""
    NOT_CHECKED = "not checked"


class RejectedSuccess(NamedTuple):
    """A rejected Result that reports a possible effect, or cannot be read. `result` is the event to send again."""

    rejected: RejectedInput
    result: Result
    state: EffectState = EffectState.NOT_CHECKED

    def to_json(self) -> dict[str, Any]:
        """The facts as JSON data, without the payload."""
        at = self.rejected.at
        place = {"partition": at.partition, "offset": at.offset, "timestamp_ms": at.timestamp_ms}
        return {"call_id": self.result.call_id, "effect": str(self.state), **self.rejected.kind._asdict(), **place}


def reported_success(rejected: RejectedInput) -> RejectedSuccess | None:
    """None if the input reports no effect. A record of `results` that cannot be read counts as UNKNOWN."""
    at = rejected.at
    said = rejected.event if isinstance(rejected.event, Result) else rejected.decision
    if not at.topic.endswith("results") or not rejected.call_id or (said and said.outcome is Outcome.FAILURE):
        return None
    name = f"rejected at {at.partition}@{at.offset}"
    result = Result(name, rejected.call_id, 1, -1, name, Outcome.UNKNOWN, None, "audit rejected", at.timestamp_ms)
    if isinstance(said, Result):
        result = replace(said, epoch=max(1, said.epoch or 1), execution_id=said.execution_id or name)
    return RejectedSuccess(rejected, result)


@dataclass
class _Incarnation:
    """What the fold has decided about one incarnation of a call."""

    last: Decision
    is_forgotten: bool = False
    result_offsets: set[int] = field(default_factory=set)
    results: set[tuple[str | None, Outcome | None]] = field(default_factory=set)
    """The execution_id and outcome of each Result that the call's record has taken notice of."""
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
        at = success.rejected.at
        if self.last.committed_outcome is Outcome.SUCCESS or self.last.status is Status.INFLIGHT:
            return True
        if at.partition == self.last.input.partition and at.offset in self.result_offsets:
            return True
        if (success.result.execution_id, success.result.outcome) in self.results:
            return True
        return max(self.undo_began_ms.values(), default=0) > at.timestamp_ms


def _incarnations(decisions: Iterable[Decision]) -> dict[int, _Incarnation]:
    """The incarnations of a call_id, oldest first, from its decisions in its own partition."""
    found: dict[int, _Incarnation] = {}
    for decision in decisions:
        if decision.call_seq == 1 or decision.reason is Reason.UNKNOWN_CALL:
            for earlier in found.values():
                earlier.is_forgotten = True
        if decision.incarnation is not None:
            found.setdefault(decision.incarnation, _Incarnation(decision)).take(decision)
    return found


def _judged(success: RejectedSuccess, incarnations: dict[int, _Incarnation] | None) -> RejectedSuccess:
    """The success with its state. A Result that names none of the incarnations is taken for one about the newest."""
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
    """False if the archive's `stop` has ended the reading."""

    def warnings(self, log_options: str) -> Iterator[tuple[EffectState, str]]:
        """A sentence that names the calls of each state in which an operator must act."""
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
        """The groups and the successes as JSON data."""
        return {
            "groups": [group.to_json() for group in self.groups.values()],
            "successes": [success.to_json() for success in self.successes],
        }


def read_rejections(archive: Archive, ranges: Ranges, call_ids: Collection[str] | None = None) -> Rejections:
    """The rejections in these ranges, of all calls or of some. Raises ClusterError, or LogError for damage."""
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
    """The decisions of each call whose partition the archive has. Most calls have opened shortly before."""
    by_partition: dict[int, set[str]] = {}
    for success in successes:
        call_id = success.result.call_id
        by_partition.setdefault(partition_of(call_id.encode(), archive.facts.partition_count), set()).add(call_id)
    first_ms = min((success.rejected.at.timestamp_ms for success in successes), default=0)
    found: dict[str, list[Decision]] = {}
    for number in by_partition.keys() & archive.partitions.keys():
        wanted = by_partition[number]
        for since_ms in (max(0, first_ms - CLOCKS_DIFFER_MS), None):
            found |= {call_id: [] for call_id in wanted}
            for decision in decisions_with_keys(archive, number, set(map(str.encode, wanted)), since_ms):
                found.setdefault(decision.call_id, []).append(decision)
            wanted = {call_id for call_id in wanted if all(decision.call_seq != 1 for decision in found[call_id])}
            if not wanted:
                break
    return found
