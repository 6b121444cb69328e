"""Negative controls for `epochfence simulate`: deliberate bugs that the property checks must catch.

Each subclass of `LineFold` injects one bug by tampering with the input or output of the real state machine (the
*fold*). A call is *unsettled* while a late effect is waiting to be undone.
"""

from dataclasses import replace
from enum import StrEnum

from epochfence.errors import UsageError
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Compensation, Event, Result
from epochfence.protocol.records import CallRecord, copy_record
from epochfence.protocol.vocabulary import Action, EventType
from epochfence.simulation.jsonl_fold import LineFold
from epochfence.wire.jsonl import EventLine


class Control(StrEnum):
    """The name of an injectable bug."""

    NO_FENCE = "no-fence"
    EARLY_COMPENSATION = "early-compensation"
    MISSING_EPOCH = "missing-epoch"
    ONE_KEY = "one-key"
    FORGET_UNSETTLED = "forget-unsettled"


CONTROL_DESCRIPTIONS = {
    Control.NO_FENCE: "a timeout raises no epoch",
    Control.EARLY_COMPENSATION: "a compensation is sent in the old epoch, before the fence",
    Control.MISSING_EPOCH: "an answer without an epoch counts for the live epoch",
    Control.ONE_KEY: "a clean-up repeats the key of the compensation before it",
    Control.FORGET_UNSETTLED: "a late success does not make the call unsettled",
}


def parse_control(name: str) -> Control:
    try:
        return Control(name)
    except ValueError:
        raise UsageError(f"unknown control {name!r}: choose one of {', '.join(Control)}") from None


class NoFence(LineFold):
    """Dispatches on a timeout without advancing the epoch.

    The old epoch stays live, so a late success can commit after the compensation was sent. A timeout that arrives
    before its call is unaffected.
    """

    def __init__(self, parameters: Parameters) -> None:
        super().__init__(parameters)
        self._records: dict[str, CallRecord] = {}

    def decide(self, line: bytes) -> Decision:
        decision = super().decide(line)
        calls = self.partition.calls
        after = calls.get(decision.call_id)
        if after is None:
            self._records.pop(decision.call_id, None)
            return decision
        before = self._records.get(decision.call_id)
        if before is not None and decision.event is EventType.TIMEOUT and decision.dispatch is not None:
            after = calls[decision.call_id] = _revert_fence(before, after)
            decision.live_epoch = after.live_epoch
            decision.status = after.status
            decision.dispatch = replace(decision.dispatch, epoch=after.live_epoch)
        self._records[decision.call_id] = after
        return decision


def _revert_fence(before: CallRecord, after: CallRecord) -> CallRecord:
    unfenced = copy_record(after)
    unfenced.live_epoch = before.live_epoch
    unfenced.live_since_ms = before.live_since_ms
    unfenced.kind = before.kind
    unfenced.status = before.status
    return unfenced


class EarlyCompensation(LineFold):
    """Dispatches a compensation with the previous epoch, as if it had been sent before the fence."""

    def decide(self, line: bytes) -> Decision:
        decision = super().decide(line)
        dispatch = decision.dispatch
        if dispatch is not None and dispatch.action is Action.COMPENSATE:
            decision.dispatch = replace(dispatch, epoch=dispatch.epoch - 1)
        return decision


class MissingEpoch(LineFold):
    """Attributes a Result or Compensation that has no epoch to the live epoch."""

    def _fill_defaults(self, parsed: EventLine) -> Event:
        event = super()._fill_defaults(parsed)
        record = self.partition.calls.get(event.call_id)
        if (type(event) is Result or type(event) is Compensation) and event.epoch is None and record is not None:
            event.epoch = record.live_epoch
        return event


class OneKey(LineFold):
    """Reuses one idempotency key for all of a call's compensations, so the undo of a late effect is skipped."""

    def decide(self, line: bytes) -> Decision:
        decision = super().decide(line)
        dispatch = decision.dispatch
        if dispatch is not None and dispatch.action is Action.COMPENSATE:
            first_key = f"{decision.call_id}@{dispatch.incarnation}:compensate"
            decision.dispatch = replace(dispatch, idempotency_key=first_key)
        return decision


class ForgetUnsettled(LineFold):
    """Never marks a call unsettled, so it can expire before a late effect is undone."""

    def decide(self, line: bytes) -> Decision:
        decision = super().decide(line)
        record = self.partition.calls.get(decision.call_id)
        if record is not None and record.unsettled:
            settled = self.partition.calls[decision.call_id] = copy_record(record)
            settled.unsettled = False
        decision.unsettled = False
        return decision


_FOLD_BY_CONTROL: dict[Control, type[LineFold]] = {
    Control.NO_FENCE: NoFence,
    Control.EARLY_COMPENSATION: EarlyCompensation,
    Control.MISSING_EPOCH: MissingEpoch,
    Control.ONE_KEY: OneKey,
    Control.FORGET_UNSETTLED: ForgetUnsettled,
}


def create_line_fold(control: Control | None, parameters: Parameters) -> LineFold:
    return LineFold(parameters) if control is None else _FOLD_BY_CONTROL[control](parameters)
