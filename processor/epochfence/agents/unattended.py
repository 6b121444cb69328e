"""Run a tool without a caller, for `unattended=True`. Like an undo, it gets only what the log has."""

import asyncio
from collections.abc import Mapping
from typing import Any

from epochfence.agents.recheck import to_execution_context
from epochfence.agents.secret_values import serialize_for_log
from epochfence.agents.state_reader import create_detached_context
from epochfence.agents.tool_options import FencedTool
from epochfence.agents.values.stored_arguments import StoredArguments
from epochfence.calls.tools import Effect, PersonNeeded
from epochfence.clients.function_runner import call_function
from epochfence.clients.lazy_results import reject_lazy_result


async def run_unattended(tool: FencedTool, effect: Effect) -> bytes:
    """Return the serialized result. Raises what the tool raises, and also if it returns a refusal or an error."""
    if not StoredArguments.parse(effect.arguments).has_all_values or tool.contexts:
        raise PersonNeeded("the log does not have all of the call's arguments")
    args, kwargs = _to_call_arguments(tool, tool.undo_of(effect).args)
    run = call_function(lambda _: tool.function(*args, **kwargs), None)
    value = await asyncio.create_task(run, context=create_detached_context(to_execution_context(effect)))
    reject_lazy_result(tool.function, value)
    if tool.declared_results.is_refused(value):
        raise PersonNeeded("the repeat was refused")
    tool.declared_results.check_tool_result(value)
    return serialize_for_log(tool, value)[1]


def _to_call_arguments(tool: FencedTool, values: Mapping[str, Any]) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Raises if an argument is missing or cannot be decoded."""
    bound = tool.signature.bind_partial()
    bound.arguments.update({name: values[name] for name in tool.signature.parameters})
    return bound.args, bound.kwargs
