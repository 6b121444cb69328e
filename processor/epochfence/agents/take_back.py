"""A built-in tool that lets the model roll back a call from its own conversation."""

import json
from collections.abc import Callable, Sequence
from typing import Any

from epochfence.agents.adapter import ListedCall, current_conversation
from epochfence.agents.fence import Fence

_MAX_LISTED_CALLS = 50
_MAX_ARGUMENT_CHARS = 300
_NO_CONVERSATION = "Nothing was taken back: this request belongs to no conversation."
_DESCRIPTION = """Take back a tool call that you made earlier in this conversation: its effect is undone.

Call it with 0 first, which changes nothing and lists the calls with their numbers.

Args:
    number: The number of the call in that list, or 0 for the list.
"""


def take_back_tool(fence: Fence, *, blocking: bool = False) -> Callable[[int], Any]:
    """Return the tool `take_back(number)`. Pass it to the agent like any other tool, but not to `Fence.open`.

    It sees only the current conversation. `blocking=True` returns a sync function, for agents without an event loop.

    Example:

        from epochfence.agents import Fence, fenced, this_call
        from epochfence.agents.take_back import take_back_tool

        seats = {}

        @fenced(undo=lambda undo: seats.pop(undo.uuid, None))
        def book(seat: int) -> None:
            seats[this_call().uuid] = seat

        with Fence.start([book]) as fence, fence.step("trip-7", step=1, tool_call_id="a"):
            take_back = take_back_tool(fence, blocking=True)
            book(12)
            print(take_back(0))  # the numbered list
            take_back(1)
        assert not seats
    """

    async def take_back(number: int) -> str:
        if (conversation := current_conversation()) is None:
            return _NO_CONVERSATION
        calls = await fence._bridge.run(fence._prepare_listing(conversation, for_model=True), "take_back")
        if 0 < number <= len(calls):
            return str(await fence.undo(calls[number - 1].call_id))
        return _format_call_list(calls, number)

    def take_back_blocking(number: int) -> str:
        if (conversation := current_conversation()) is None:
            return _NO_CONVERSATION
        calls = fence._bridge.run_blocking(fence._prepare_listing(conversation, for_model=True), "take_back")
        if 0 < number <= len(calls):
            return str(fence.undo_blocking(calls[number - 1].call_id))
        return _format_call_list(calls, number)

    tool: Callable[[int], Any] = take_back_blocking if blocking else take_back
    tool.__name__ = tool.__qualname__ = "take_back"
    tool.__doc__ = _DESCRIPTION
    return tool


def _format_call_list(calls: Sequence[ListedCall], requested_number: int) -> str:
    # List only calls still in effect, but count all of them so that an undo does not shift the numbers.
    lines = [
        f"{number}: {call.tool} {json.dumps(call.arguments, ensure_ascii=False):.{_MAX_ARGUMENT_CHARS}}"
        for number, call in enumerate(calls, 1)
        if call.stands
    ]
    heading = ""
    if requested_number:
        heading = f"Nothing was taken back: this conversation has no call with the number {requested_number}. "
    if not lines:
        return f"{heading}No call of this conversation can be taken back."
    truncation_hint = ""
    if len(lines) > _MAX_LISTED_CALLS:
        truncation_hint = f" (the newest {_MAX_LISTED_CALLS} of {len(lines)})"
    title = f"{heading}The calls of this conversation, oldest first{truncation_hint}:"
    return "\n".join([title, *lines[-_MAX_LISTED_CALLS:]])
