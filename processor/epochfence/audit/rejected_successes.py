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

from epochfence.audit.archive import LogSource
from epochfence.audit.rejected_inputs import (
    OffsetRanges,
    RejectedInput,
    add_to_groups,
    read_rejected,
)
from epochfence.audit.summaries import MAX_CLOCK_SKEW_MS, read_decisions_by_key
from epochfence.log.interface import Stopped
from epochfence.log.rejections import RejectionGroup, RejectionKind, format_call_ids
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Result
from epochfence.protocol.vocabulary import Action, EventType, Outcome, Reason, Status
from epochfence.wire.routing import partition_for_key

_MAX_CALLS_SHOWN = 20


class EffectState(StrEnum):
    """What the log knows about the effect that a rejected Result has reported."""

    MAY_EXIST = "may stand"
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
        ref = self.rejected.input
        location = {"partition": ref.partition, "offset": ref.offset, "timestamp_ms": ref.timestamp_ms}
        return {"call_id": self.result.call_id, "effect": str(self.state), **self.rejected.kind._asdict(), **location}


def to_rejected_success(rejected: RejectedInput) -> RejectedSuccess | None:
    """Return None if the input reports no effect. An unreadable record in `results` counts as outcome UNKNOWN."""
    event = rejected.event
    outcome = event.outcome if isinstance(event, Result) else rejected.decision and rejected.decision.outcome
    if not rejected.input.topic.endswith("results") or not rejected.call_id or outcome is Outcome.FAILURE:
        return None
    placeholder_id = f"rejected at {rejected.input.partition}@{rejected.input.offset}"
    if isinstance(event, Result):
        result = replace(event, epoch=max(1, event.epoch or 1), execution_id=event.execution_id or placeholder_id)
    else:
        result = Result(
            event_id=placeholder_id,
            call_id=rejected.call_id,
            epoch=1,
            incarnation=-1,  # `_classify_effect` fills it in
            execution_id=placeholder_id,
            outcome=Outcome.UNKNOWN,
            payload=None,
            source="audit rejected",
            occurred_at_ms=rejected.input.timestamp_ms,
        )
    return RejectedSuccess(rejected, result)


@dataclass
class _IncarnationHistory:
    last_decision: Decision
    is_expired: bool = False
    result_offsets: set[int] = field(default_factory=set)
    results: set[tuple[str | None, Outcome | None]] = field(default_factory=set)
    """The (execution_id, outcome) of each Result that was applied to the call."""
    undo_started_ms: dict[str, int] = field(default_factory=dict)
    """When each compensation key was first dispatched. A compensator may skip a later dispatch of that key."""

    def add(self, decision: Decision) -> None:
        self.last_decision = decision
        if decision.event is EventType.RESULT and decision.reason is not Reason.WRONG_INCARNATION:
            self.result_offsets.add(decision.input.offset)
            self.results.add((decision.execution_id, decision.outcome))
        if decision.dispatch is not None and decision.dispatch.action is Action.COMPENSATE:
            self.undo_started_ms.setdefault(decision.dispatch.idempotency_key, decision.input.timestamp_ms)

    def covers(self, success: RejectedSuccess) -> bool:
        """Whether the call succeeded, is still running, has seen this Result, or started an undo after it."""
        input_ref = success.rejected.input
        if self.last_decision.committed_outcome is Outcome.SUCCESS or self.last_decision.status is Status.INFLIGHT:
            return True
        if input_ref.partition == self.last_decision.input.partition and input_ref.offset in self.result_offsets:
            return True
        if (success.result.execution_id, success.result.outcome) in self.results:
            return True
        return max(self.undo_started_ms.values(), default=0) > input_ref.timestamp_ms


def _group_by_incarnation(decisions: Iterable[Decision]) -> dict[int, _IncarnationHistory]:
    histories: dict[int, _IncarnationHistory] = {}
    for decision in decisions:
        # Either shows that the processor no longer knew the call_id.
        if decision.call_seq == 1 or decision.reason is Reason.UNKNOWN_CALL:
            for earlier in histories.values():
                earlier.is_expired = True
        if decision.incarnation is not None:
            histories.setdefault(decision.incarnation, _IncarnationHistory(decision)).add(decision)
    return histories


def _classify_effect(success: RejectedSuccess, incarnations: dict[int, _IncarnationHistory] | None) -> RejectedSuccess:
    """Return `success` with its state set. A Result with an unknown incarnation is attributed to the newest one."""
    if incarnations is None:  # its partition is unavailable
        return success
    if not incarnations:
        return success._replace(state=EffectState.NO_CALL)
    if success.result.incarnation not in incarnations:
        success = success._replace(result=replace(success.result, incarnation=max(incarnations)))
    history = incarnations[success.result.incarnation]
    if history.covers(success):
        return success._replace(state=EffectState.COVERED)
    return success._replace(state=EffectState.NO_CALL if history.is_expired else EffectState.MAY_EXIST)


@dataclass
class Rejections:
    """The rejected inputs of a range. It holds each rejected success in memory."""

    groups: dict[RejectionKind, RejectionGroup] = field(default_factory=dict)
    successes: list[RejectedSuccess] = field(default_factory=list)
    is_complete: bool = False
    """False if the read was cancelled by the log's stop callback."""

    def format_warnings(self, log_options: str) -> Iterator[tuple[EffectState, str]]:
        """Yield a warning for each state that needs an operator. `log_options` are added to suggested commands."""
        list_command = f"epochfence audit rejected {log_options}".strip()
        send_command = f"epochfence send {log_options}".strip()
        advice = {
            EffectState.MAY_EXIST: (
                "No undo has begun since, so the effect may stand even if the call reads undone. "
                f"`{list_command} --results | {send_command}` reports these results to the processor"
            ),
            EffectState.NO_CALL: "The processor does not know these calls, so check their effects by hand",
            EffectState.NOT_CHECKED: f"Their effects were not checked in time: run `{list_command}`",
        }
        for state, remedy in advice.items():
            calls = sorted({success.result.call_id for success in self.successes if success.state is state})
            if calls:
                examples = format_call_ids(calls[:_MAX_CALLS_SHOWN])
                more = f" and {len(calls) - _MAX_CALLS_SHOWN:,} more" if len(calls) > _MAX_CALLS_SHOWN else ""
                yield state, f"a possible success was rejected for {examples}{more}. {remedy}"

    def to_json(self) -> dict[str, Any]:
        return {
            "groups": [group.to_json() for group in self.groups.values()],
            "successes": [success.to_json() for success in self.successes],
        }


def read_rejections(log: LogSource, ranges: OffsetRanges, call_ids: Collection[str] | None = None) -> Rejections:
    """Collect the rejections in `ranges`, optionally only for `call_ids`. Raises ClusterError or LogError."""
    rejections = Rejections()
    with suppress(Stopped):
        for rejected in read_rejected(log, ranges, call_ids):
            if call_ids is None or rejected.call_id in call_ids:
                add_to_groups(rejections.groups, rejected, log.facts.partition_count)
                if success := to_rejected_success(rejected):
                    rejections.successes.append(success)
        decisions = _read_call_decisions(log, rejections.successes)
        histories = {call_id: _group_by_incarnation(call_decisions) for call_id, call_decisions in decisions.items()}
        rejections.successes = [
            _classify_effect(success, histories.get(success.result.call_id)) for success in rejections.successes
        ]
        rejections.is_complete = True
    return rejections


def _read_call_decisions(log: LogSource, successes: Sequence[RejectedSuccess]) -> dict[str, list[Decision]]:
    """Read the decisions of each affected call, omitting calls whose partition is unavailable."""
    by_partition: dict[int, set[str]] = {}
    for success in successes:
        call_id = success.result.call_id
        by_partition.setdefault(partition_for_key(call_id.encode(), log.facts.partition_count), set()).add(call_id)
    first_ms = min((success.rejected.input.timestamp_ms for success in successes), default=0)
    decisions_by_call: dict[str, list[Decision]] = {}
    for partition in by_partition.keys() & log.partitions.keys():
        pending_ids = by_partition[partition]
        # Most calls opened shortly before the rejection. Scan the whole partition only for the others.
        for since_ms in (max(0, first_ms - MAX_CLOCK_SKEW_MS), None):
            decisions_by_call |= {call_id: [] for call_id in pending_ids}
            for decision in read_decisions_by_key(log, partition, set(map(str.encode, pending_ids)), since_ms):
                decisions_by_call.setdefault(decision.call_id, []).append(decision)
                if decision.call_seq == 1:  # the call's first decision
                    pending_ids.discard(decision.call_id)
            if not pending_ids:
                break
    return decisions_by_call
