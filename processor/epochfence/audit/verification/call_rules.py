"""Checks per-call invariants for `audit verify`, independently of the processor's decision logic.

- `call_seq` numbers a call's decisions from 1, without gaps.
- A call commits at most once.
- A result (of a tool or a compensation) is rejected unless it carries the live fence token: the call's current epoch
  and its incarnation, which distinguishes reuses of a call_id.
- An accepted result follows a matching dispatch, the decision that told a client to run the tool or compensation.

Memory use is one small entry per call that the processor has not yet expired.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from epochfence.audit.verification.findings import FindingKind
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Compensation, Event, Result
from epochfence.protocol.vocabulary import Action, Reason, Verdict

FindingCallback = Callable[[FindingKind, str], None]
"""Called with (kind, detail) for each violation in the current decision."""

_ACCEPTING_VERDICTS: Final = frozenset({Verdict.COMMIT, Verdict.SETTLE})  # SETTLE: an undo after the commit
_OPENING_VERDICTS: Final = frozenset({Verdict.OPEN, Verdict.FENCE, Verdict.ESCALATE})
"""FENCE: cancelled before it opened. ESCALATE: undecided at a recovery point."""


@dataclass(slots=True, init=False)
class _LoggedDispatch:
    """A dispatch, with the offset and broker timestamp of its decision."""

    action: Action
    epoch: int
    offset: int
    timestamp_ms: int

    def __init__(self, action: Action, epoch: int, offset: int, timestamp_ms: int) -> None:
        self.action = action
        self.epoch = epoch
        self.offset = offset
        self.timestamp_ms = timestamp_ms


@dataclass(slots=True, init=False)
class _TrackedCall:
    incarnation: int | None
    call_seq: int = 0
    live_epoch: int = 0
    committed_epoch: int | None = None
    dispatch: _LoggedDispatch | None = None
    dispatch_unknown: bool = False
    """Whether the call opened before the verified range, and its latest dispatch may lie there too."""

    def __init__(
        self,
        incarnation: int | None,
        call_seq: int = 0,
        live_epoch: int = 0,
        committed_epoch: int | None = None,
        dispatch: _LoggedDispatch | None = None,
        dispatch_unknown: bool = False,
    ) -> None:
        self.incarnation = incarnation
        self.call_seq = call_seq
        self.live_epoch = live_epoch
        self.committed_epoch = committed_epoch
        self.dispatch = dispatch
        self.dispatch_unknown = dispatch_unknown


class CallInvariantChecker:
    """Checks a partition's decisions in order. Call `evict` when the processor expires calls."""

    def __init__(self) -> None:
        self._calls: dict[str, _TrackedCall] = {}

    def check(
        self,
        decision: Decision,
        event: Event | None,
        offset: int,
        timestamp_ms: int,
        report: FindingCallback,
        opened_before_range: bool = False,
    ) -> bool:
        """Check one decision, and return whether its event is a result with a stale fence token.

        With `opened_before_range`, the call's earlier history is unavailable, so the first decision seen is trusted.
        """
        if decision.call_seq == 0:  # the decision belongs to no call's history
            return False
        if opened_before_range and decision.call_id not in self._calls:
            self._start_tracking(decision, offset, timestamp_ms)
            return False
        call = self._get_call_and_check_seq(decision, report)
        is_stale = False
        if isinstance(event, Result | Compensation):
            is_stale = self._check_result(call, decision, event, report)
        self._check_single_commit(call, decision, report)
        call.dispatch = _to_logged_dispatch(decision, offset, timestamp_ms) or call.dispatch
        call.call_seq = decision.call_seq
        call.live_epoch = decision.live_epoch
        return is_stale

    def _start_tracking(self, decision: Decision, offset: int, timestamp_ms: int) -> None:
        dispatch = _to_logged_dispatch(decision, offset, timestamp_ms)
        self._calls[decision.call_id] = _TrackedCall(
            decision.incarnation,
            decision.call_seq,
            decision.live_epoch,
            decision.committed_epoch,
            dispatch,
            dispatch_unknown=dispatch is None,
        )

    def __len__(self) -> int:
        return len(self._calls)

    def evict(self, call_ids: Iterable[str]) -> None:
        for call_id in call_ids:
            self._calls.pop(call_id, None)

    def _get_call_and_check_seq(self, decision: Decision, report: FindingCallback) -> _TrackedCall:
        call = self._calls.get(decision.call_id)
        is_new = call is None or (decision.call_seq == 1 and decision.verdict in _OPENING_VERDICTS)
        if is_new:
            call = self._calls[decision.call_id] = _TrackedCall(decision.incarnation)
        assert call is not None
        if decision.call_seq != call.call_seq + 1:
            report(FindingKind.CALL_SEQ_GAP, f"call_seq {decision.call_seq} follows {call.call_seq}")
        if is_new and decision.call_seq != 1:
            # The gap was just reported. Adopt this decision's state to avoid follow-up findings.
            call.live_epoch = decision.live_epoch
            call.committed_epoch = None if decision.verdict is Verdict.COMMIT else decision.committed_epoch
        return call

    def _check_result(
        self, call: _TrackedCall, decision: Decision, event: Result | Compensation, report: FindingCallback
    ) -> bool:
        """Check a result, and return whether its fence token was stale."""
        is_live = event.epoch == call.live_epoch and event.incarnation == call.incarnation
        if not is_live and (decision.verdict is not Verdict.REJECT or decision.reason is Reason.NONE):
            report(
                FindingKind.STALE_ACCEPTED,
                f"an answer of ({event.incarnation}, {event.epoch}) while ({call.incarnation}, {call.live_epoch}) was "
                f"live: {decision.verdict} {decision.reason}",
            )
        if decision.verdict in _ACCEPTING_VERDICTS:
            self._check_dispatched(call, event, decision, report)
        return not is_live

    def _check_dispatched(
        self, call: _TrackedCall, event: Result | Compensation, decision: Decision, report: FindingCallback
    ) -> None:
        """Check that a matching dispatch precedes the result. Assumes that the brokers' clocks are in sync."""
        action = Action.CALL if isinstance(event, Result) else Action.COMPENSATE
        dispatch = call.dispatch
        result_ms = decision.input.timestamp_ms
        if dispatch is None and call.dispatch_unknown:
            return
        if dispatch is None or (dispatch.action, dispatch.epoch) != (action, event.epoch):
            report(FindingKind.UNRELEASED_ACCEPTED, f"no decision released {action} in epoch {event.epoch}")
        elif dispatch.timestamp_ms > result_ms:
            report(
                FindingKind.ANSWERED_EARLY,
                f"{action} of epoch {event.epoch} was released at {dispatch.timestamp_ms} ms "
                f"(offset {dispatch.offset}), its answer was written at {result_ms} ms",
            )

    def _check_single_commit(self, call: _TrackedCall, decision: Decision, report: FindingCallback) -> None:
        epoch = decision.committed_epoch
        if decision.verdict is Verdict.COMMIT and call.committed_epoch is not None:
            report(FindingKind.SECOND_COMMIT, f"epoch {epoch} commits, and epoch {call.committed_epoch} did before")
        elif decision.verdict is not Verdict.COMMIT and epoch != call.committed_epoch:
            report(FindingKind.SECOND_COMMIT, f"the committed epoch is {epoch}, and was {call.committed_epoch}")
        call.committed_epoch = epoch


def _to_logged_dispatch(decision: Decision, offset: int, timestamp_ms: int) -> _LoggedDispatch | None:
    if decision.is_lost_outcome or decision.starts_epoch_by_hand:  # an operator may close the call in this epoch
        return _LoggedDispatch(Action.COMPENSATE, decision.live_epoch, offset, timestamp_ms)
    dispatch = decision.dispatch
    return None if dispatch is None else _LoggedDispatch(dispatch.action, dispatch.epoch, offset, timestamp_ms)
