"""The one rule for when a request can no longer take effect (*land*), for tools and undos alike. No I/O.

A function may send a request until its deadline, which is `timeout` after its real start, or for as long as it runs.
The backend may apply the request `settle` later. With timeout=30 s and settle=10 s:

    the function                                    lands until
    starts at 0 s and raises at 2 s, or dies        40 s
    waits 3 s for the log, starts, and raises       43 s
    starts at 0 s and raises at 50 s                60 s
    is a tool that gets a 202 at 2 s, and returns   12 s, because its deadline ends with its success
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

from epochfence.errors import EpochfenceError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Action, Cause, EventType, Outcome, Reason, Status
from epochfence.stories.progress import ends_call
from epochfence.system.bounded_dict import BoundedDict

SETTLE_MS = 10_000
MIN_RETRY_MS = 1_000
_MAX_CALLS = 100_000


class TooEarlyError(EpochfenceError):
    """A request of the call can still land. Nothing was recorded: look again in `retry_after` seconds."""

    def __init__(self, retry_after: float) -> None:
        super().__init__(
            f"a request of this call can still land, so nothing was recorded. Look again in {math.ceil(retry_after)} "
            "s, and report then"
        )
        self.retry_after = retry_after


def require_landed(lands_until_ms: int, now_ms: int) -> None:
    """Nobody can know that a call has no effect while its request can still land. Both times use the log's clock."""
    if now_ms < lands_until_ms:
        raise TooEarlyError(max(lands_until_ms - now_ms, MIN_RETRY_MS) / 1000)


def lands_until_ms(*, deadline_ms: int, ended_ms: int | None, settle_ms: int) -> int:
    """`ended_ms` is when the function returned or raised, if that is known."""
    return max(deadline_ms, ended_ms or 0) + settle_ms


@dataclass(slots=True)
class _Doubt:
    until_ms_by_epoch: dict[int, int] = field(default_factory=dict)
    """For each run of the tool without a definite answer."""
    is_undone_early: bool = False
    """Whether an undo has succeeded since the newest known effect, but too early to be the last."""


class LandingWindows:
    """Tells a `Compensator`, from the decisions alone, until when each open call's request may land.

    A reader that has missed a call's opening, as after a restart, assumes the latest deadline that is possible.
    """

    def __init__(self, settle_ms: int | Mapping[str, int]) -> None:
        self._settle_ms = settle_ms
        self._doubts: BoundedDict[str, _Doubt] = BoundedDict(_MAX_CALLS)

    def apply(self, decision: Decision, at_ms: int) -> bool:
        """Apply a decision that was made at `at_ms`. Return whether it may let a waiting undo run sooner."""
        if decision.status is None or decision.reason is Reason.WRONG_INCARNATION:
            return False
        if ends_call(decision):
            self._doubts.pop(decision.call_id, None)
            return False
        doubt = self._apply_dispatch(decision, at_ms)
        if doubt is None or decision.event is not EventType.RESULT or decision.epoch is None:
            return False
        was_waiting = doubt.is_undone_early
        doubt.is_undone_early &= not decision.orphaned_effect
        if decision.outcome is not Outcome.UNKNOWN:
            doubt.until_ms_by_epoch.pop(decision.epoch, None)
        elif decision.orphaned_effect or decision.epoch in doubt.until_ms_by_epoch:
            until_ms = lands_until_ms(deadline_ms=0, ended_ms=at_ms, settle_ms=self._get_settle_ms(decision))
            doubt.until_ms_by_epoch[decision.epoch] = max(until_ms, doubt.until_ms_by_epoch.get(decision.epoch, 0))
        return was_waiting

    def _apply_dispatch(self, decision: Decision, at_ms: int) -> _Doubt | None:
        doubt, dispatch = self._doubts.get(decision.call_id), decision.dispatch
        if dispatch is None or (doubt is not None and dispatch.action is Action.COMPENSATE):
            return doubt
        if doubt is None or decision.opens_call:
            doubt = self._doubts[decision.call_id] = _Doubt()
        if dispatch.action is Action.CALL:
            epoch, deadline_ms = dispatch.epoch, at_ms + dispatch.timeout_ms
        else:
            epoch = 1 if decision.event is not EventType.RESULT else decision.epoch or 1
            has_passed = decision.cause in (Cause.DEADLINE, Cause.WATCHDOG) or decision.status is Status.COMMITTED
            deadline_ms = at_ms if has_passed else at_ms + dispatch.timeout_ms
        doubt.until_ms_by_epoch[epoch] = lands_until_ms(
            deadline_ms=deadline_ms, ended_ms=None, settle_ms=self._get_settle_ms(decision)
        )
        return doubt

    def _get_settle_ms(self, decision: Decision) -> int:
        if isinstance(self._settle_ms, Mapping):
            return self._settle_ms.get(decision.tool or "", SETTLE_MS)
        return self._settle_ms

    def get_end_ms(self, call_id: str) -> int:
        """Return the time from which an undo is the last one. It is 0 if the tool has answered."""
        doubt = self._doubts.get(call_id)
        return 0 if doubt is None else max(doubt.until_ms_by_epoch.values(), default=0)

    def mark_undone_early(self, call_id: str) -> None:
        if (doubt := self._doubts.get(call_id)) is not None:
            doubt.is_undone_early = True

    def get_next_undo_ms(self, call_id: str) -> int:
        """Return when the call's next undo is worth running: at once (0), or at the end of the window."""
        doubt = self._doubts.get(call_id)
        return 0 if doubt is None or not doubt.is_undone_early else self.get_end_ms(call_id)
