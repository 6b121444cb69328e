"""Build the OpenAI Agents items for what the log has and the model's input lacks, say after a crash.

`additions` has the calls that lack only their result (`in_place`), the calls that the input lacks entirely (`calls`),
and a `note` for the model, for example that a booking has been undone.
"""

import json
from typing import Any, TypeAlias

from epochfence.agents import restoring
from epochfence.agents.history import ordering, rules
from epochfence.agents.history.missed_calls import MissedCall
from epochfence.agents.history.provider_messages import ResponsesFormat
from epochfence.agents.history.rules import ModelToolCall
from epochfence.agents.restoring import Restored
from epochfence.errors import extra

with extra("openai-agents"):
    from agents import ItemHelpers, ToolOutputGuardrailData
    from agents.run import CallModelData
    from agents.tool_context import ToolContext
    from openai.types.responses import ResponseFunctionToolCall

Item: TypeAlias = Any

_FORMAT = ResponsesFormat()

# Some providers reject a user message right after a tool result.
FILLER_REPLY_ITEM = {"role": "assistant", "content": rules.FILLER_REPLY}


async def build_missing_items(data: CallModelData[Any], additions: Restored, full_input: list[Item]) -> list[Item]:
    calls = [*additions.in_place, *additions.calls]
    result_by_call_id = {call.call_id: await _render_result(data, call, additions) for call in calls}
    messages = [_FORMAT.wrap(item) for item in full_input]
    recovered_results = {call.tool_call_id: result_by_call_id[call.call_id] for call in additions.in_place}
    added = []
    # Newest first: if the model has reused an id, the result belongs to its latest call.
    for tool_call in reversed(ordering.find_unanswered_calls(messages)):
        result = recovered_results.pop(tool_call.tool_call_id, rules.PLACEHOLDER_RESULT)
        added.append(_build_output(tool_call, result))
    if ordering.needs_filler([*messages, *map(_FORMAT.wrap, added)]):
        added.append(dict(FILLER_REPLY_ITEM))
    if additions.note:
        added.append({"role": "user", "content": additions.note})
    for call in additions.calls:
        tool_call = ModelToolCall(call.tool_call_id, call.name, call.arguments)
        added.append(_build_call(tool_call).model_dump(exclude_unset=True))
        added.append(_build_output(tool_call, result_by_call_id[call.call_id]))
    return added


def _build_call(tool_call: ModelToolCall) -> Any:
    return ResponseFunctionToolCall(**_FORMAT.build_call(tool_call))


def _build_output(tool_call: ModelToolCall, result: Any) -> Item:
    return ItemHelpers.tool_call_output_item(_build_call(tool_call), result)


async def _render_result(data: CallModelData[Any], call: MissedCall, additions: Restored) -> Any:
    if call.error is not None:
        return str(call.error)
    try:
        return await _apply_guardrails(data, call, additions)
    except Exception as error:  # noqa: BLE001 - a guardrail may raise anything
        return restoring.log_and_withhold_result(call, error, additions)


async def _apply_guardrails(data: CallModelData[Any], call: MissedCall, additions: Restored) -> Any:
    """Run the output guardrails. A tripwire only withholds the result, as raising would fail every later run."""
    agent = data.agent
    tool = next(tool for tool in agent.tools if tool.name == call.name)
    context = ToolContext(
        data.context,
        tool_name=call.name,
        tool_call_id=call.tool_call_id,
        tool_arguments=json.dumps(call.arguments),
        agent=agent,
    )
    for guardrail in getattr(tool, "tool_output_guardrails", None) or ():
        verdict = await guardrail.run(ToolOutputGuardrailData(context=context, agent=agent, output=call.answer))
        if verdict.behavior["type"] == "reject_content":
            return f"{call.note}\n{verdict.behavior['message']}"
        if verdict.behavior["type"] != "allow":
            return additions.left_out(call)
    return call.answer
