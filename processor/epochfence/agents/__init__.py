"""A fence around the tools of an agent: see docs/agents.md.

The adapters for frameworks are `epochfence.agents.langchain`, `.pydantic_ai`, `.openai_agents`, `.mcp` and `.fastmcp`.
Each needs the extra with its name.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from epochfence.agents.fence import Fence
    from epochfence.agents.model_messages import FenceAwayError, NotDone
    from epochfence.agents.tools import CallIdentity, FencedTool, Undo, fenced, this_call

__all__ = ["CallIdentity", "Fence", "FenceAwayError", "FencedTool", "NotDone", "Undo", "fenced", "this_call"]

_MODULES = {"FenceAwayError": "model_messages", "NotDone": "model_messages", "Fence": "fence"}


def __getattr__(name: str) -> Any:
    """Import a name at its first use. `epochfence mcp` needs none of them, and starts ten times as fast without
    them."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES.get(name, 'tools')}"), name)
