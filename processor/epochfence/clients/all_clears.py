"""Decide which calls get an *all-clear*: the notification that follows an alert once the call has closed.

An alert is sent when a call is *escalated* to an operator because its undo does not succeed. Sent alerts are not stored
here, so after a restart they must be inferred. A closing call gets an all-clear in three cases:

1. This process tried to deliver its alert.
2. This process read its escalation while catching up after a restart. The previous process may have sent the alert.
3. It was escalated before the offset at which this process resumed. Only the call's history can show that.
"""

from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Action, EventType


class AllClearTracker:
    """The owner sets `is_restart` if it resumes from saved offsets, and `has_caught_up` at the end of the log."""

    def __init__(self, *, is_enabled: bool) -> None:
        self.is_restart = False
        self.has_caught_up = False
        self._is_enabled = is_enabled
        self._alerted_calls: set[str] = set()
        self._fully_observed_calls: set[str] = set()
        """Calls seen since their first undo attempt. No escalation precedes that, so case 3 cannot apply."""

    @property
    def may_inherit_alerts(self) -> bool:
        return self._is_enabled and self.is_restart

    def is_owed(self, call_id: str) -> bool:
        """Whether case 1 or 2 applies."""
        return call_id in self._alerted_calls

    def on_alert(self, call_id: str) -> None:
        if self._is_enabled:
            self._alerted_calls.add(call_id)

    def on_escalated(self, call_id: str) -> None:
        if self.is_restart and not self.has_caught_up:  # case 2
            self.on_alert(call_id)

    def on_closed(self, call_id: str) -> None:
        self._fully_observed_calls.discard(call_id)

    def on_delivered(self, call_id: str) -> None:
        self._alerted_calls.discard(call_id)

    def observe_untracked(self, decision: Decision, *, is_open: bool) -> bool:
        """Observe a state change of a call that was not seen escalated. Return True if it closes and may be case 3."""
        if _dispatches_first_undo(decision):
            self._fully_observed_calls.add(decision.call_id)
        elif decision.event is EventType.COMPENSATION and not is_open:  # an undo's outcome closes the call
            may_have_missed_escalation = decision.call_id not in self._fully_observed_calls
            self.on_closed(decision.call_id)
            return may_have_missed_escalation
        return False


def _dispatches_first_undo(decision: Decision) -> bool:
    dispatch = decision.dispatch
    return dispatch is not None and dispatch.action is Action.COMPENSATE and dispatch.attempt == 1
