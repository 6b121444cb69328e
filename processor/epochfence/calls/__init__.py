"""One fenced call, for agents and the proxy: its identity, its resources, its undo, and its conversation.

`epochfence.agents` and the MCP proxy build on it. A planner's program can use `Calls` itself: see
docs/clients/planner.md. Start reading at `Call.run` in `lifecycle.py`.
"""

from epochfence.calls.identity import Identity, Key
from epochfence.calls.repetition_rules import TAKEN_BACK
from epochfence.calls.request import Ended, OuterCallEndedError, Request
from epochfence.calls.resources import BusyError
from epochfence.calls.rollback import NotUndone, TakenBack, Undone, UnknownConversationError
from epochfence.calls.run_state import RunningCall
from epochfence.calls.runtime import Calls
from epochfence.calls.tools import Effect, PersonNeeded, Tool

__all__ = [
    "TAKEN_BACK",
    "BusyError",
    "Calls",
    "Effect",
    "Ended",
    "Identity",
    "Key",
    "NotUndone",
    "OuterCallEndedError",
    "PersonNeeded",
    "Request",
    "RunningCall",
    "TakenBack",
    "Tool",
    "Undone",
    "UnknownConversationError",
]
