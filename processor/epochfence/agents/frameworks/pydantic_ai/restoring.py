"""Write tool calls that a crash has lost back into a Pydantic AI history, before a model request.

If the history has the call `book(seat=12)` without its result, the logged result is filled in. If it lacks the call
too, both are added. The tool does not run again, but its result passes the application's hooks, which may redact it.
"""

from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from pydantic import TypeAdapter

from epochfence.agents import restoring
from epochfence.agents.adapter import MissedCall
from epochfence.agents.fence import Fence
from epochfence.agents.framework_tools import FENCED_NAME_KEY
from epochfence.agents.frameworks.pydantic_ai.edits import (
    add_note,
    build_call_messages,
    insert_before_prompt,
    insert_results,
    mark_successes_restored,
    replace_message,
)
from epochfence.agents.frameworks.pydantic_ai.history import find_last_response_index, to_list
from epochfence.agents.history import recorded_result
from epochfence.agents.history.rules import ModelToolCall
from epochfence.agents.restoring import Restored
from epochfence.errors import extra

with extra("pydantic-ai"):
    from pydantic_ai import RunContext, ToolReturn
    from pydantic_ai.messages import (
        ModelMessage,
        ModelMessagesTypeAdapter,
        ModelRequest,
        ToolCallPart,
        ToolReturnContent,
        ToolReturnPart,
    )
    from pydantic_ai.models import ModelRequestContext
    from pydantic_ai.tool_manager import ValidatedToolCall
    from pydantic_ai.usage import RunUsage

_TOOL_RETURN_ADAPTER: TypeAdapter[Any] = TypeAdapter(ToolReturn)
_CONTENT_ADAPTER: TypeAdapter[Any] = TypeAdapter(ToolReturnContent)


@dataclass(frozen=True)
class HistoryRestorer:
    """Applies `additions`, which is what the history lacks, to both `ctx.messages` and the `outgoing` request.

    Call `fill_in_results` first. It edits the last response, and `add_calls_and_note` may append further responses.
    """

    fence: Fence
    additions: Restored
    ctx: RunContext[Any]
    outgoing: ModelRequestContext

    async def fill_in_results(self, unanswered: Sequence[ModelToolCall]) -> str | None:
        """If the log has a lost result, complete the last response's unanswered calls.

        Return the results as JSON to store, since an application that saves only new messages loses this edit.
        """
        if not self.additions.in_place:
            return None
        results = []
        for model_call, logged_call in self.additions.for_each(unanswered):
            if logged_call is None:
                text = self.additions.placeholder_for(model_call.tool_call_id)
                results.append(ToolReturnPart(model_call.name, text, model_call.tool_call_id, outcome="interrupted"))
            else:
                results.append(await self._restore_result(logged_call))
        index = find_last_response_index(self.ctx.messages)
        insert_results(index, results, self.ctx.messages, self.outgoing)
        response = replace(self.ctx.messages[index])  # a copy
        mark_successes_restored(self.additions.in_place, response)  # or a later request would restore them again
        replace_message(index, response, self.ctx.messages, self.outgoing)
        # The JSON may reach a browser, and a result's metadata is meant only for the application.
        without_metadata = [replace(result, metadata=None) for result in results]
        return ModelMessagesTypeAdapter.dump_json([ModelRequest(without_metadata)]).decode()

    async def add_calls_and_note(self, instructions: str | None) -> None:
        """Append lost calls. Those of an earlier turn go before the prompt, or they would look like its response."""
        before_prompt: list[ModelMessage] = []
        after_prompt: list[ModelMessage] = []
        for call in self.additions.calls:
            messages = before_prompt if call.is_earlier else after_prompt
            result = await self._restore_result(call)
            messages += build_call_messages(call, result, self.ctx, instructions)
        if before_prompt:
            insert_before_prompt(before_prompt, self.ctx, self.outgoing)
        if self.additions.note:  # a text for the model, such as "book(seat=12) was undone"
            add_note(len(self.ctx.messages) - 1, self.additions.note, self.ctx.messages, self.outgoing)
        self.outgoing.messages = [*self.outgoing.messages, *after_prompt]
        self.ctx.messages.extend(after_prompt)

    async def _restore_result(self, call: MissedCall) -> ToolReturnPart:
        """Build a restored call's result. `ToolReturn.content` is merged in, to keep it out of the user role."""
        make_part = partial(ToolReturnPart, call.name, tool_call_id=call.tool_call_id)
        if call.error is not None:
            return make_part(str(call.error), outcome="failed")
        tool = self.fence.tool_of(find_tool_function_or_name(self.ctx, call.name))
        # `call.name` is the model's name for the tool, and `call.tool` the log's. If they now refer to different
        # functions, replaying would actually execute one.
        if tool is None or tool.name != call.tool:
            return make_part(self.additions.left_out(call))  # says that it was done, without the result
        try:
            result = await _replay_through_hooks(call, self.ctx)
        except Exception as error:  # noqa: BLE001 - a hook may raise anything
            return make_part(restoring.log_and_withhold_result(call, error, self.additions))
        if not isinstance(result, ToolReturn):
            return make_part(result)
        if not result.content:
            return make_part(result.return_value, metadata=result.metadata)
        return make_part([*to_list(result.return_value), *to_list(result.content)], metadata=result.metadata)


def rebuild_result(result: Any) -> Any:
    """Convert stored JSON back to the framework's result types, such as images. Other values stay JSON."""
    if isinstance(result, dict) and result.get("kind") == "tool-return" and "return_value" in result:
        return _TOOL_RETURN_ADAPTER.validate_python(result)
    return _CONTENT_ADAPTER.validate_python(result)


async def _replay_through_hooks(call: MissedCall, ctx: RunContext[Any]) -> Any:
    """Run the call through all toolsets and capabilities, with the tool's function returning the recorded result.

    Validation is skipped because unlogged arguments are unavailable, and approval because the call has already run.
    """
    manager: Any = copy(ctx.tool_manager)
    manager.ctx = replace(manager.ctx, usage=RunUsage())  # nothing runs, so nothing counts for `tool_calls_limit`
    call_part = ToolCallPart(call.name, dict(call.arguments), call.tool_call_id)
    context = replace(ctx, tool_name=call.name, tool_call_id=call.tool_call_id, tool_call_approved=True)
    validated = ValidatedToolCall(
        call_part, manager.tools[call.name], context, args_valid=True, validated_args=dict(call.arguments)
    )
    result = call.answer
    if isinstance(result, dict | list):
        result = rebuild_result(result)
    with recorded_result.replay_result(call.tool, result):
        return await manager.execute_tool_call(validated, wrap_validation_errors=False)


def find_tool_function_or_name(ctx: RunContext[Any], name: str) -> object:
    """Return a tool's underlying function, its name if a FencedToolset tagged it, or None."""
    tool: Any = (getattr(ctx.tool_manager, "tools", None) or {}).get(name)
    if tool is not None and FENCED_NAME_KEY in (tool.tool_def.metadata or {}):
        return tool.tool_def.metadata[FENCED_NAME_KEY]
    while hasattr(tool, "source_tool"):  # unwrap the tools of combined toolsets
        tool = tool.source_tool
    schema = getattr(getattr(tool, "call_func", None), "__self__", None)
    return getattr(schema, "function", None)
