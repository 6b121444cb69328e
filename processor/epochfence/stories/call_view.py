"""A call's data that follows its decisions, by the rules in call_fold.py.

The wheel compiles those rules, but not this class, because users subclass and pickle it.
"""

from collections.abc import Iterable
from typing import Self

from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, ToolCall
from epochfence.stories.call_data import CallData
from epochfence.stories.call_fold import apply_decision, apply_tool_call


class CallView(CallData):
    """Fills in the fields of `CallData`. Pass the call's decisions to `take` in order."""

    __slots__ = ()

    @classmethod
    def of(cls, call_id: str, decisions: Iterable[Decision]) -> Self:
        """Build a view from the decisions about one incarnation (one use of the call id)."""
        view = cls(call_id)
        for decision in decisions:
            view.take(decision)
        return view

    def take(self, decision: Decision, event: Event | None = None) -> bool:
        """Apply the next decision, with its input event if available. Return whether `state` changed."""
        return apply_decision(self, decision, event)

    def take_tool_call(self, call: ToolCall) -> None:
        """Apply the ToolCall event's metadata. `take` does this if given the event; otherwise call this first."""
        apply_tool_call(self, call)
