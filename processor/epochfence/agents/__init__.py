"""A fence around the tools of an agent: see docs/reference/agents.md.

The adapters for frameworks are `epochfence.agents.langchain`, `.pydantic_ai`, `.openai_agents`, `.mcp` and `.fastmcp`.
Each needs the extra with its name.
"""

from typing import TYPE_CHECKING

from epochfence.public import import_when_used

if TYPE_CHECKING:
    from epochfence.agents.decorator import CallIdentity, FencedTool, Undo, fenced, is_refusal, this_call
    from epochfence.agents.fence import Fence
    from epochfence.agents.history.model_messages import (
        FenceAwayError,
        KeyConflictWarning,
        NotDone,
        RepeatedCallWarning,
    )
    from epochfence.agents.identity.changed_tools import ToolChangedError
    from epochfence.agents.scope.call_sites import carry
    from epochfence.agents.values.answers import AnswerNotStoredError
    from epochfence.calls.exclusive_runs import SupersededError
    from epochfence.calls.monitoring.monitor import Health
else:
    _NAMES = {
        "fence": "Fence Health",
        "identity.changed_tools": "ToolChangedError",
        "history.model_messages": "FenceAwayError KeyConflictWarning NotDone RepeatedCallWarning",
        "scope.call_sites": "SupersededError carry",
        "decorator": "CallIdentity FencedTool Undo fenced is_refusal this_call",
        "values.answers": "AnswerNotStoredError",
    }
    __getattr__, __dir__ = import_when_used(__name__, _NAMES)

__all__ = [
    "AnswerNotStoredError",
    "CallIdentity",
    "Fence",
    "FenceAwayError",
    "FencedTool",
    "Health",
    "KeyConflictWarning",
    "NotDone",
    "RepeatedCallWarning",
    "SupersededError",
    "ToolChangedError",
    "Undo",
    "carry",
    "fenced",
    "is_refusal",
    "this_call",
]
