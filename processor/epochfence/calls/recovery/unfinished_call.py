"""What a replica knows about a tool call that is open or not yet fully undone.

It is built from the decisions that a central processor writes to the log. Each time the processor dispatches the tool
or its undo, the call uses up one of a limited number of *epochs*.
"""

import asyncio
from dataclasses import dataclass, field

from epochfence.calls.recovery.clock_setbacks import SetbackCorrection
from epochfence.calls.tools import Tool
from epochfence.clients.call_state import DecisionMetadata
from epochfence.clients.token import FenceToken
from epochfence.log.committed_decision import CommittedDecision
from epochfence.stories.progress import CallProgress
from epochfence.wire.call_names import CallRef


@dataclass(slots=True, eq=False)
class UnfinishedCall(CallProgress):
    """The base class derives these fields, among others, from the call's decisions:

    - `aborted_at_ms`, `last_result_at_ms`: None until the call is aborted, or until its tool reports a result.
    - `has_failed_late`: after the abort, the tool reported a failure without an effect.
    - `recovers_forward`: after a timeout, the call is completed instead of undone (*forward recovery*).
    - `has_late_result_but_no_epoch`: a late result must be undone or accepted, but the call has used up its epochs.
    """

    call_id: str
    tool: Tool
    token: FenceToken
    """The current epoch, and the incarnation, which tells apart calls that reuse a call_id."""
    first_position: tuple[int, int]
    """(partition, offset) of the first decision about the call that this process read."""
    timeout_in_log_ms: int  # the processor's limit per epoch, derived from the tool's options at the time
    runner: str | None  # the client that was named to run the tool
    unchecked_open_decision: DecisionMetadata | None = None
    """The decision that opened the call. Cleared once the sweeper checks whether the tool ever started."""
    undo_decision: CommittedDecision | None = None
    """The decision that dispatched the current undo."""
    abort_read_s: float | None = None
    """When this process read the first such decision, on the event loop's clock."""
    is_first_look_taken: bool = False
    """Whether this process has started an undo of the call. What a later one finds may be somebody's edit."""
    late_result_after_close: CommittedDecision | None = None
    """The decision on a late result that reopened the call after it had ended or was handed to an operator."""
    is_undo_refused: bool = False
    """Set by this process's undo when it finds that a retry cannot help."""
    is_undo_forced: bool = False
    """Whether an operator has let the undo, including its retries, overwrite an edit made outside the fence."""
    is_reconciliation_due: bool = False
    """Set for a restored call until it gets an epoch in which forward recovery can look its result up, or keep it."""
    restore_read_at_ms: int = 0
    """When this process learned of the restore. Until then, a process on the old log may have started the tool."""
    next_check_ms: int = 0
    """Set by the sweeper from the call's latest sign of life. The call is not overdue before this time."""
    had_grace_for_stall: bool = False
    _setback: SetbackCorrection | None = None
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    """Set on each decision about the call, to wake an undo that is waiting."""

    @property
    def had_no_effect(self) -> bool:
        """Whether a late failure proves that the call had no effect.

        It does not for an idempotent tool, which may have been started again: the failure then covers only one attempt.
        But with forward recovery, a failure is reported only if no earlier attempt had an effect either.
        """
        return self.has_failed_late and (self.recovers_forward or not self.tool.idempotent)

    @property
    def may_be_confirmed(self) -> bool:
        """Whether its caller may have got a success from a lost log. Only an explicit request then starts its undo."""
        return self.is_restored and not self.is_cancelled

    @property
    def lacks_epoch(self) -> bool:
        return self.has_late_result_but_no_epoch or self.is_reconciliation_due

    @property
    def needs_extra_epoch(self) -> bool:
        return self.lacks_epoch and self.can_undo_or_accept_late_result

    @property
    def can_undo_or_accept_late_result(self) -> bool:
        return (self.tool.undo is not None and not self.may_be_confirmed) or self.recovers_forward

    @property
    def timeout_limits_ms(self) -> tuple[int, int]:
        """The tool's (timeout, maximum with heartbeats), derived from the logged timeout if its options changed."""
        return self.tool.timeouts_of(self.timeout_in_log_ms)

    @property
    def timeout_ms(self) -> int:
        return self.timeout_limits_ms[0]

    def compute_setback_ms(self, until_ms: int, now_ms: int, max_wait_ms: int) -> int:
        """Return how much earlier a wait for `until_ms` must end, because the log's clock has been set back."""
        if self._setback is None:
            self._setback = SetbackCorrection(max(now_ms, self.opened_at_ms or 0, self.aborted_at_ms or 0))
        return self._setback.compute_ms(until_ms=until_ms, now_ms=now_ms, max_wait_ms=max_wait_ms)

    @property
    def ref(self) -> CallRef:
        return CallRef(self.call_id, self.token.incarnation)
