"""Derives the user-facing state of a tool call from the processor's decisions, without I/O.

- `view`: `CallView`, which accumulates a call's decisions.
- `states`: the seven states. For example, a booking that times out goes from "running" to "being undone" to "undone".
- `dispatches`: whether an instruction to run a tool or undo is still pending.

Summaries, reports, alerts and client results are all derived from `CallView`. The audit's verifier avoids it, to stay
independent of the code that it checks.
"""

from epochfence.call_view.states import State, state_after, state_of_record
from epochfence.call_view.view import CallView

__all__ = ["CallView", "State", "state_after", "state_of_record"]
