"""Public building blocks for writing a framework adapter. See docs/guides/adapters.md."""

from epochfence.agents.history.missed_calls import ListedCall, Missed, MissedCall
from epochfence.agents.history.rules import MessageKind, without_notes
from epochfence.agents.history.turns import turn_of
from epochfence.agents.scope.accessors import current_conversation, current_model_call
from epochfence.agents.scope.call_sites import CallIdentity, ErrorAnswer, ModelCall
from epochfence.calls.conversation.exclusive_runs import ExclusiveRun

__all__ = [
    "CallIdentity",
    "ErrorAnswer",
    "ExclusiveRun",
    "ListedCall",
    "MessageKind",
    "Missed",
    "MissedCall",
    "ModelCall",
    "current_conversation",
    "current_model_call",
    "turn_of",
    "without_notes",
]
