"""A fence for the tools of an agent of OpenAI Agents.

    Agent("clerk", tools=[fenced_tool(book, fence)])

Name the conversation in the run: `Runner.run(agent, …, run_config=RunConfig(group_id="trip-7"))`.
"""

import hashlib
import json
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, finalize

from epochfence.agents.fence import Fence
from epochfence.agents.model_messages import NotDone
from epochfence.agents.tools import CallIdentity
from epochfence.errors import UsageError, extra

with extra("openai-agents"):
    from agents import FunctionTool, function_tool, get_current_trace
    from agents.tool_context import ToolContext

_NOT_ALLOWED = {
    "timeout": "@fenced(timeout=…) has the deadline",
    "timeout_behavior": "@fenced(timeout=…) has the deadline",
    "timeout_error_function": "the fence tells the model what has happened",
    "failure_error_function": "the fence tells the model what has happened",
    "name_override": "the tool is known in the log by its function's name",
}

Scope = Callable[[ToolContext[Any]], str]


def fenced_tool(
    function: Callable[..., Any], fence: Fence, *, scope: Scope | None = None, **options: Any
) -> FunctionTool:
    """Make a FunctionTool of a function under `fenced`. The options are those of `function_tool`.

    `scope`: returns the conversation's id. The default is the `group_id` of the run's RunConfig or its trace.

    This framework cannot resume a run that was cancelled or killed, so the calls of such a run are undone. With a key
    (`@fenced(key=…)`), a later run finds the effect of a run that has ended.
    """
    for name in _NOT_ALLOWED.keys() & options.keys():
        raise UsageError(f"a fenced tool takes no {name}: {_NOT_ALLOWED[name]}")
    tool = fence.tool_of(function)
    if tool is None:
        raise UsageError(
            f"{getattr(function, '__name__', function)!r:.60} is not a tool of this fence: Fence.open([…])"
        )
    made = function_tool(function, failure_error_function=None, **options)
    invoke = made.on_invoke_tool

    async def on_invoke_tool(context: ToolContext[Any], arguments: str) -> Any:
        async def execute() -> Any:
            return await invoke(context, arguments)

        try:
            given = json.loads(arguments or "{}")
            if not isinstance(given, dict):
                raise ValueError
        except ValueError:
            return f"{tool.name} was not done, and had no effect: its arguments are not a JSON object"
        try:
            identity = partial(_identity_of, context, scope)
            return await fence.run(tool, given, execute, identity=identity, undo_if_cancelled=True)
        except NotDone as error:
            return str(error)

    made.on_invoke_tool = on_invoke_tool
    return made


def _identity_of(context: ToolContext[Any], scope: Scope | None) -> CallIdentity:
    """The identity: the conversation, the model's response, the tool_call_id, and the number among the run's equal
    calls.

    The framework has no id for a response. So it is identified by the input of the run, its number in the run, and the
    call.
    """
    group = None if context.run_config is None else context.run_config.group_id
    where = scope(context) if scope else group or getattr(get_current_trace(), "group_id", None)
    if not where:
        raise UsageError("name the conversation: Runner.run(…, run_config=RunConfig(group_id=…))")
    said = json.dumps([context.turn_input, context.tool_name, context.tool_arguments], sort_keys=True, default=repr)
    response = f"{hashlib.sha256(said.encode()).hexdigest()} {context.usage.requests}"
    identity = CallIdentity(where, response, context.tool_call_id)
    return replace(identity, ordinal=_ordinal_of(context, identity))


_ORDINALS: WeakKeyDictionary[ToolContext[Any], int] = WeakKeyDictionary()
_EQUAL_CALLS: dict[int, Counter[CallIdentity]] = {}
"""id() of a run's usage object -> numbers of its calls by identity."""


def _ordinal_of(context: ToolContext[Any], identity: CallIdentity) -> int:
    """The number of a call among the equal calls of its run. A retry gets the same number.

    Two sub-agents that run in parallel (`Agent.as_tool`) may make equal calls, and the framework does not say which one
    makes this call. A run and its sub-agents share one usage object. Every run has its own.
    """
    if context not in _ORDINALS:
        run = id(context.usage)
        if run not in _EQUAL_CALLS:
            _EQUAL_CALLS[run] = Counter()
            finalize(context.usage, _EQUAL_CALLS.pop, run)
        _ORDINALS[context] = _EQUAL_CALLS[run][identity]
        _EQUAL_CALLS[run][identity] += 1
    return _ORDINALS[context]
