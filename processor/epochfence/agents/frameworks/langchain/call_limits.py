"""Keep a replay (see `replay.py`) from using up the limits of ToolCallLimitMiddleware and ModelCallLimitMiddleware.

A replay calls no model and runs no tool, but both count its message after the model node. One middleware can neither
see nor skip another. So the replay first subtracts from their counters in the state what they are about to add.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Any

_TOOL_COUNTERS = ("run_tool_call_count", "thread_tool_call_count")
"""Each has a count by the name of a limited tool, and `_ALL_TOOLS` for a limit on all of them."""
_MODEL_COUNTERS = ("run_model_call_count", "thread_model_call_count")
_ALL_TOOLS = "__all__"


def discount_replay(state: Mapping[str, Any], tool_names: list[str]) -> dict[str, Any]:
    """Return the state update for a replay. LangGraph drops the counters that no middleware has declared."""
    replayed = Counter([*tool_names, *(_ALL_TOOLS for _ in tool_names)])
    update: dict[str, Any] = {name: state.get(name, 0) - 1 for name in _MODEL_COUNTERS}
    for name in _TOOL_COUNTERS:
        counts = Counter(state.get(name, {}))
        counts.subtract(replayed)
        update[name] = dict(counts)
    return update


def drop_unused_discounts(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the update that removes the negative counts, which a replay has left for tools without a limit."""
    return {
        name: {tool: count for tool, count in state[name].items() if count > 0}
        for name in _TOOL_COUNTERS
        if any(count < 0 for count in state.get(name, {}).values())
    }
