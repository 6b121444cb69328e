"""A built-in tool that lets the model read the arguments and result of an earlier call.

The fence's notices to the model omit results and string arguments. Each line ends with a `mark`, an eight-character tag
that the model can pass to this tool to get the details.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from epochfence.agents.event_loop_bridge import Query
from epochfence.agents.fence import Fence
from epochfence.agents.history import call_descriptions
from epochfence.agents.scope.accessors import current_conversation
from epochfence.calls.conversation.listing import attach_parent_undo

RECALL_TOOL_NAME = "recall_call"
"""Notices mention the tool only if the model has a tool with this name."""

_DESCRIPTION = """Read the arguments and the answer of an earlier tool call that a note from the program names.

This changes nothing.

Args:
    mark: The eight characters at the end of the note's line, such as 3f9a21c0.
"""


def recall_tool(fence: Fence, *, blocking: bool = False) -> Callable[[str], Any]:
    """Return the tool `recall_call(mark)`. Pass it to the agent like any other tool, but not to `Fence.open`.

    It sees only the current conversation. Its output contains another tool's raw result, so apply the guardrails of all
    fenced tools to it. `blocking=True` returns a sync function, for agents without an event loop.

    Example:

        from epochfence import Fence, fenced
        from epochfence.agents.recall import recall_tool

        @fenced(undo=None, key=None)
        def book(seat: int) -> str:
            return "booked"

        with Fence.start([book]) as fence, fence.step("trip-7", step=1, tool_call_id="a"):
            recall_call = recall_tool(fence, blocking=True)
            assert recall_call("3f9a21c0") == "This conversation has no call with this mark."
    """

    async def recall(mark: str) -> str:
        return await fence._bridge.run(_prepare_query(fence, mark), RECALL_TOOL_NAME)

    def recall_blocking(mark: str) -> str:
        return fence._bridge.run_blocking(_prepare_query(fence, mark), RECALL_TOOL_NAME)

    tool: Callable[[str], Any] = recall_blocking if blocking else recall
    tool.__name__ = tool.__qualname__ = RECALL_TOOL_NAME
    tool.__doc__ = _DESCRIPTION
    return tool


def _prepare_query(fence: Fence, mark: str) -> Query[str]:
    conversation = current_conversation()
    return fence._bridge.in_conversation(conversation, partial(_fetch_call_details, fence, conversation, mark))


async def _fetch_call_details(fence: Fence, conversation: str | None, mark: str) -> str:
    if conversation is None:
        return "This request belongs to no conversation."
    runtime = fence._bridge.runtime
    call = call_descriptions.find_by_tag(await runtime.calls_for_model(conversation), mark)
    if call is None:
        return "This conversation has no call with this mark."
    call_with_undo = await attach_parent_undo(runtime.log, call)
    return call_descriptions.format_recalled_call(call_with_undo, fence._index_tools_by_log_name())
