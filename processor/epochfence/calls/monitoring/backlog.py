"""Tracks an agent's calls that are in doubt, being undone or escalated, and describes each state change.

The backlog is derived only from the processor's decisions, so it is the same in every replica.
"""

from collections.abc import Iterable
from typing import NamedTuple

from epochfence.call_view import CallView, State, state_after
from epochfence.calls.open_calls import OpenCalls
from epochfence.protocol.conventions.closings import Closer
from epochfence.protocol.conventions.finishing import finished_by
from epochfence.protocol.conventions.relations import block_of, is_undo
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import EventType, Status


class Change(NamedTuple):
    """A log message about a call's state change."""

    message: str
    is_trouble: bool = False
    why: str | None = None


class Backlog:
    """Pass each decision to `apply` in log order, before `open_calls` receives it."""

    def __init__(self, unfinished: OpenCalls) -> None:
        self._unfinished = unfinished
        self._calls: dict[str, CallView] = {}

    def in_state(self, state: State) -> list[CallView]:
        """Return the calls in this state. Thread-safe."""
        return [call for call in self._calls.copy().values() if call.state is state]

    def add(self, calls: Iterable[CallView]) -> None:
        """Add calls whose decisions were not passed to `apply`."""
        self._calls.update({call.call_id: call for call in calls})

    def take(self, decision: Decision) -> Change | None:
        """Apply the next decision and return the change to log, if any."""
        if decision.status is None or decision.status is Status.INFLIGHT or decision.is_question:
            return None
        call = self._calls.get(decision.call_id)
        if call is None or not call.is_continued_by(decision):
            call = self._new_call(decision)
        if call is None:
            return None
        has_changed = call.take(decision)
        if call.state.is_open:
            self._calls[call.call_id] = call
        else:
            self._calls.pop(call.call_id, None)
        if has_changed:
            return _change_to(call, decision)
        if call.state is State.BEING_UNDONE and decision.event is EventType.RESULT and decision.dispatch is not None:
            return Change("an attempt of a given-up call has ended")
        return None

    def _new_call(self, decision: Decision) -> CallView | None:
        """Create a view for a call that has just left the happy path, or return None if it is not tracked.

        A block (a transaction or rollback) is represented by its calls. It is tracked itself only once it is escalated,
        which matches `audit find`.
        """
        state = state_after(decision)
        if state is None or (not state.is_open and finished_by(decision) is None):
            return None
        tool = decision.tool or ""
        is_ours = tool in self._unfinished.tools or tool in self._unfinished.lacking_tools
        is_block = block_of(decision.call_id, tool) is not None
        if not is_ours or (is_block and state is not State.NEEDS_A_PERSON):
            return None
        known = self._unfinished.calls.get(decision.call_id)
        return CallView(decision.call_id, is_finishing=known is not None and known.finishes)


def _change_to(call: CallView, decision: Decision) -> Change | None:
    """Describe the state that a call has just entered. Escalations are logged by the alerting code instead."""
    if call.state is State.RUNNING:
        return Change("a call is in doubt", is_trouble=True, why=call.given_up_why)
    if call.state is State.BEING_UNDONE:
        if call.has_needed_a_person:
            return Change("the undo of an escalated call is retried")
        if is_undo(call.call_id):
            return Change("a call is being rolled back")
        if decision.status is Status.COMMITTED:
            return Change("a possible late effect is being undone", is_trouble=True)
        return Change("a call is given up", is_trouble=True, why=call.given_up_why)
    if call.closed_by is Closer.PERSON:
        return Change("an operator has resolved a call", why=call.state.value)
    if call.state is State.UNDONE:
        return Change("a call is undone")
    if call.is_success:
        return Change("a call is finished", why=call.finished_by)
    return None
