"""Checks per-call invariants for `audit verify`, independently of the processor's decision logic.

- `call_seq` numbers a call's decisions from 1, without gaps.
- A call commits at most once.
- A result (of a tool or a compensation) is rejected unless it carries the live fence token: the call's current epoch
  and its incarnation, which distinguishes reuses of a call_id.
- An accepted result follows a matching dispatch, the decision that told a client to run the tool or compensation.

Memory use is one small entry per call that the processor has not yet expired.
"""

from collections.abc import Callable, Iterable, MutableMapping
from dataclasses import dataclass
from typing import Final

from mypy_extensions import mypyc_attr

from epochfence.audit.verify_findings import FindingKind
from epochfence.audit.verify_on_disk import new_dict
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Compensation, Event, Result
from epochfence.protocol.values import reduced
from epochfence.protocol.vocabulary import Action, Reason, Verdict

Report = Callable[[FindingKind, str], None]
"""Called with (kind, detail) for each violation in the current decision."""

_ACCEPTING: Final = frozenset({Verdict.COMMIT, Verdict.SETTLE})
_OPENING: Final = frozenset({Verdict.OPEN, Verdict.FENCE})


@mypyc_attr(acyclic=True)
@dataclass(slots=True, init=False)
class _ReleasingDecision:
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

    def __reduce__(self) -> tuple[object, ...]:
        return reduced(self)


@mypyc_attr(acyclic=True)
@dataclass(slots=True, init=False)
class _DecidedCall:
    """The state of a call after its last decision."""

    incarnation: int | None
    call_seq: int = 0
    live_epoch: int = 0
    committed_epoch: int | None = None
    release: _ReleasingDecision | None = None
    release_unknown: bool = False
    """Whether the call opened before the verified range, and its latest dispatch may lie there too."""

    def __init__(
        self,
        incarnation: int | None,
        call_seq: int = 0,
        live_epoch: int = 0,
        committed_epoch: int | None = None,
        release: _ReleasingDecision | None = None,
        release_unknown: bool = False,
    ) -> None:
        self.incarnation = incarnation
        self.call_seq = call_seq
        self.live_epoch = live_epoch
        self.committed_epoch = committed_epoch
        self.release = release
        self.release_unknown = release_unknown

    def __reduce__(self) -> tuple[object, ...]:
        return reduced(self)


class CallRules:
    """Checks a partition's decisions in order. Call `evict` when the processor expires calls."""

    def __init__(self, on_disk: bool = False) -> None:
        self._calls: MutableMapping[str, _DecidedCall] = new_dict(on_disk)

    def check(
        self,
        decision: Decision,
        event: Event | None,
        offset: int,
        timestamp_ms: int,
        report: Report,
        opened_before: bool = False,
    ) -> str | None:
        """Check one decision. Returns the counter name "late_answers" for a stale result, otherwise None.

        With `opened_before_range`, the call's earlier history is unavailable, so the first decision seen is trusted.
        """
        if decision.call_seq == 0:
            # The decision does not belong to any call's history.
            return None
        if opened_before and decision.call_id not in self._calls:
            self._take_up(decision, offset, timestamp_ms)
            return None
        call = self._call(decision, report)
        late = False
        if isinstance(event, Result | Compensation):
            late = self._answer(call, decision, event, report)
        self._commit(call, decision, report)
        call.release = _release(decision, offset, timestamp_ms) or call.release
        call.call_seq = decision.call_seq
        call.live_epoch = decision.live_epoch
        return "late_answers" if late else None

    def _take_up(self, decision: Decision, offset: int, timestamp_ms: int) -> None:
        release = _release(decision, offset, timestamp_ms)
        self._calls[decision.call_id] = _DecidedCall(
            decision.incarnation, decision.call_seq, decision.live_epoch, decision.committed_epoch, release, not release
        )

    def __len__(self) -> int:
        return len(self._calls)

    def forget(self, call_ids: Iterable[str]) -> None:
        for call_id in call_ids:
            self._calls.pop(call_id, None)

    def _call(self, decision: Decision, report: Report) -> _DecidedCall:
        call = self._calls.get(decision.call_id)
        begins = call is None or (decision.call_seq == 1 and decision.verdict in _OPENING)
        if begins:
            call = self._calls[decision.call_id] = _DecidedCall(decision.incarnation)
        assert call is not None
        if decision.call_seq != call.call_seq + 1:
            report(FindingKind.CALL_SEQ_GAP, f"call_seq {decision.call_seq} follows {call.call_seq}")
        if begins and decision.call_seq != 1:
            # The gap was just reported. Adopt this decision's state to avoid follow-up findings.
            call.live_epoch = decision.live_epoch
            call.committed_epoch = decision.committed_epoch
            if decision.verdict is Verdict.COMMIT:
                call.committed_epoch = None
        return call

    def _answer(self, call: _DecidedCall, decision: Decision, event: Result | Compensation, report: Report) -> bool:
        """Check a result, and return whether its fence token was stale."""
        live = event.epoch == call.live_epoch and event.incarnation == call.incarnation
        if not live and (decision.verdict is not Verdict.REJECT or decision.reason is Reason.NONE):
            report(
                FindingKind.STALE_ACCEPTED,
                f"an answer of ({event.incarnation}, {event.epoch}) while ({call.incarnation}, {call.live_epoch}) was "
                f"live: {decision.verdict} {decision.reason}",
            )
        if decision.verdict in _ACCEPTING:
            self._released(call, event, decision, report)
        return not live

    def _released(self, call: _DecidedCall, event: Result | Compensation, decision: Decision, report: Report) -> None:
        """Check that a matching dispatch precedes the result. Assumes that the brokers' clocks are in sync."""
        action = Action.CALL if isinstance(event, Result) else Action.COMPENSATE
        release = call.release
        answered_ms = decision.input.timestamp_ms
        if release is None and call.release_unknown:
            return
        if release is None or (release.action, release.epoch) != (action, event.epoch):
            report(FindingKind.UNRELEASED_ACCEPTED, f"no decision released {action} in epoch {event.epoch}")
        elif release.timestamp_ms > answered_ms:
            report(
                FindingKind.ANSWERED_EARLY,
                f"{action} of epoch {event.epoch} was released at {release.timestamp_ms} ms (offset {release.offset}), "
                f"its answer was written at {answered_ms} ms",
            )

    def _commit(self, call: _DecidedCall, decision: Decision, report: Report) -> None:
        if decision.verdict is Verdict.COMMIT and call.committed_epoch is not None:
            report(
                FindingKind.SECOND_COMMIT,
                f"epoch {decision.committed_epoch} commits, and epoch {call.committed_epoch} did before",
            )
        elif decision.verdict is not Verdict.COMMIT and decision.committed_epoch != call.committed_epoch:
            report(
                FindingKind.SECOND_COMMIT,
                f"the committed epoch is {decision.committed_epoch}, and was {call.committed_epoch}",
            )
        call.committed_epoch = decision.committed_epoch


def _release(decision: Decision, offset: int, timestamp_ms: int) -> _ReleasingDecision | None:
    sent = decision.dispatch
    if sent is None:
        return None
    return _ReleasingDecision(sent.action, sent.epoch, offset, timestamp_ms)
