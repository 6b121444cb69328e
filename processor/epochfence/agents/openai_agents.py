"""Adapter for the OpenAI Agents SDK.

`fenced_tool` runs a tool's calls through `Fence.around`. `fenced_run` installs an input filter that *restores* the
history before each model request: it adds logged calls that are missing, e.g. after a crash, and reports rollbacks.

Example:

    import asyncio

    from agents import Agent, Runner
    from agents.testing import ScriptedModel
    from agents.testing.model import assistant_message, function_call

    from epochfence import Fence, fenced
    from epochfence.agents.openai_agents import fenced_run, fenced_tool

    @fenced(undo=None)
    def book(seat: int) -> str:
        return "booked"

    model = ScriptedModel([[function_call("book", {"seat": 12}, call_id="a")], [assistant_message("Done")]])
    with Fence.start([book]) as fence:
        agent = Agent("clerk", model=model, tools=[fenced_tool(book, fence)])
        config = fenced_run(fence, "trip-7", tracing_disabled=True)
        ended = asyncio.run(Runner.run(agent, "Seat 12, please", run_config=config))
    assert ended.new_items[1].output == "booked"
"""

import copy
import hashlib
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import cache, partial
from inspect import isawaitable
from typing import Any
from weakref import WeakKeyDictionary, finalize

from epochfence.agents import restoring
from epochfence.agents.adapter import CallIdentity, ModelCall, current_model_call
from epochfence.agents.fence import Fence
from epochfence.agents.framework_tools import invoker_of
from epochfence.agents.history import openai_agents_items
from epochfence.agents.history.model_messages import FenceAwayError, NotDone
from epochfence.agents.history.provider_messages import object_in
from epochfence.agents.history.turns import Turn, TurnIds, create_run
from epochfence.agents.restoring import History, Restore
from epochfence.agents.tool_options import FencedTool, tool_of
from epochfence.calls import exclusive_runs
from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.calls.rollback import TakenBack
from epochfence.calls.turn_order import TurnId
from epochfence.errors import UsageError, extra, must_be
from epochfence.logger import Log

with extra("openai-agents"):
    from agents import Agent, AgentHooks, FunctionTool, RunConfig, Session, exceptions, function_tool, get_current_trace
    from agents.run import CallModelData, ModelInputData
    from agents.tool_context import ToolContext

log = Log()

_NOT_ALLOWED = {
    "timeout": "@fenced(timeout=…) has the deadline",
    "timeout_behavior": "@fenced(timeout=…) has the deadline",
    "timeout_error_function": "the fence tells the model what has happened",
    "failure_error_function": "the fence tells the model what has happened",
}
_ENCLOSED = "_is_in_a_fence"

Scope = Callable[[ToolContext[Any]], str]
Invoke = Callable[[ToolContext[Any], str], Awaitable[Any]]

_REQUEST: ContextVar[openai_agents_items.RequestRestorer | None] = ContextVar("epochfence_request", default=None)
"""The restorer of the latest model request, for the tools and hooks that handle the reply."""

_PassesThroughTools: Any = getattr(exceptions, "_HandoffGuardrailConfigError", exceptions.UserError)


class RunEndsError(FenceAwayError, _PassesThroughTools):
    """The log is unavailable, so the run must end.

    It derives from the SDK's UserError, because a sub-agent's tool turns other errors into text for the parent model.
    """


class SupersededError(exclusive_runs.SupersededError, _PassesThroughTools):
    """A newer run or a rollback replaced this exclusive run. Propagates through sub-agents like RunEndsError."""


@contextmanager
def _ending_the_run() -> Iterator[None]:
    try:
        yield
    except FenceAwayError as error:
        raise RunEndsError(str(error)) from error
    except exclusive_runs.SupersededError as error:
        raise SupersededError(str(error)) from error


# ---- tools ----------------------------------------------------------------------------------------------------------


def fenced_tool(
    function: Callable[..., Any] | FunctionTool, fence: Fence, *, scope: Scope | None = None, **options: Any
) -> FunctionTool:
    """Create a FunctionTool from a `@fenced` function. `options` are passed to `function_tool`.

    Also accepts a FunctionTool that calls fenced functions, such as `agent.as_tool(…)`, and returns a copy. `scope`
    returns the conversation id, which defaults to the `group_id` of the RunConfig or trace.

    The SDK cannot resume a cancelled run, so cancelling one undoes its running calls.
    """
    if isinstance(function, FunctionTool):
        if options:
            raise UsageError(f"{function.name} is a FunctionTool already: give {', '.join(options)} to function_tool")
        made = copy.copy(function)
        tool = fence.tool_of(function) or fence.tool_of(getattr(function, "__wrapped__", None))
        _enclose(made, lambda context: fence, tool, scope)
        return made
    for name in _NOT_ALLOWED.keys() & options.keys():
        raise UsageError(f"a fenced tool takes no {name}: {_NOT_ALLOWED[name]}")
    tool = fence.tool_of(function)
    if tool is None:
        raise UsageError(
            f"{getattr(function, '__name__', function)!r:.60} is not a tool of this fence: Fence.open([…])"
        )
    made = function_tool(function, failure_error_function=None, **options)
    _enclose(made, lambda context: fence, tool, scope)
    return made


def _enclose(
    made: FunctionTool,
    fence_of: Callable[[ToolContext[Any]], Fence | None],
    tool: FencedTool | None,
    scope: Scope | None,
) -> None:
    """Patch the tool in place so that its calls run through `Fence.around`.

    The SDK's own invoker, if any, must stay outermost, because approvals rely on it to check the arguments.
    """
    holder, name = invoker_of(made)
    invoke: Invoke = getattr(holder, name)

    async def enclosed(context: ToolContext[Any], arguments: str) -> Any:
        fence = fence_of(context)
        if fence is None:
            return await invoke(context, arguments)
        given = object_in(arguments)
        if given is None and tool is not None:
            return f"{made.name} was not done, and had no effect: its arguments are not a JSON object"
        if restores := _filter_of(context):
            restores.invoked.add(context.tool_call_id)
        elif tool is not None:
            _warn_that_nothing_is_restored()
        # Cached, because the identity includes the run's request count, which a sub-agent would increase.
        identity = cache(partial(_identity_of, context, scope))
        turn = _turn_of(context)
        call = ModelCall(
            identity,
            context.tool_name,
            context.tool_call_id,
            given,
            tool=tool,
            undo_if_cancelled=True,
            turn=lambda: turn,
            exclusive_run=_find_exclusive_run(context),
        )
        try:
            with _ending_the_run():
                return await fence.around(call, lambda: invoke(context, arguments))
        except NotDone as error:
            return str(error)
        except exceptions.ModelBehaviorError as error:
            if tool is None:
                raise
            return f"{made.name} was not done, and had no effect: {error}"

    vars(enclosed).update(getattr(invoke, "__dict__", {}))
    setattr(holder, name, enclosed)
    setattr(made, _ENCLOSED, True)


@cache
def _warn_that_nothing_is_restored() -> None:
    log.warning(
        "after a crash, the model of this run would not know its newest call, and could make it again",
        what_to_do="Runner.run(…, run_config=fenced_run(fence, conversation))",
    )


def _ids_of(context: ToolContext[Any]) -> TurnIds | None:
    restores = _filter_of(context)
    return None if restores is None else restores.ids


def _find_exclusive_run(context: ToolContext[Any]) -> ExclusiveRun | None:
    ids = _ids_of(context)
    return None if ids is None else ids.run


def _turn_of(context: ToolContext[Any]) -> Turn | None:
    """Prefer explicit turn ids, because a run resumed after an approval has not made a model request yet."""
    if ids := _ids_of(context):
        return Turn(ids)
    request = _REQUEST.get()
    return None if request is None else request.turn


def _identity_of(context: ToolContext[Any], scope: Scope | None) -> CallIdentity:
    """Identify a call by conversation, model response, tool_call_id and position among identical calls.

    The SDK provides no response id here, so one is derived from the run's input, its request count and the call.
    """
    group = None
    if context.run_config is not None:
        group = context.run_config.group_id
    where: str | None
    where = scope(context) if scope else group or getattr(get_current_trace(), "group_id", None)
    if not where:
        raise UsageError("name the conversation, which is the group_id: Runner.run(…, run_config=fenced_run(fence, …))")
    said = json.dumps([context.turn_input, context.tool_name, context.tool_arguments], sort_keys=True, default=repr)
    if ids := _ids_of(context):
        said += json.dumps(ids.turn)
    response = f"{hashlib.sha256(said.encode()).hexdigest()} {context.usage.requests}"
    identity = CallIdentity(where, response, context.tool_call_id)
    return replace(identity, ordinal=_ordinal_of(context, identity))


_ORDINALS: WeakKeyDictionary[ToolContext[Any], int] = WeakKeyDictionary()
_EQUAL_CALLS: dict[int, Counter[CallIdentity]] = {}
"""Keyed by the id() of the run's usage object."""


def _ordinal_of(context: ToolContext[Any], identity: CallIdentity) -> int:
    """Return the call's position among identical calls in its run. A retry gets the same position.

    Parallel sub-agents (`Agent.as_tool`) can make identical calls, and the SDK does not say which one is calling. The
    usage object identifies the run, since it is shared only by a run and its sub-agents.
    """
    if context not in _ORDINALS:
        run = id(context.usage)
        if run not in _EQUAL_CALLS:
            _EQUAL_CALLS[run] = Counter()
            finalize(context.usage, _EQUAL_CALLS.pop, run)
        _ORDINALS[context] = _EQUAL_CALLS[run][identity]
        _EQUAL_CALLS[run][identity] += 1
    return _ORDINALS[context]


# ---- model requests --------------------------------------------------------------------------------------------------


def fenced_run(
    fence: Fence,
    conversation: str,
    *,
    session: Session | None = None,
    restore: Restore = "calls",
    turn: TurnId | None = None,
    after: TurnId | None = None,
    exclusive: bool = False,
    **options: Any,
) -> RunConfig:
    """Create a RunConfig for a conversation. `options` are passed to RunConfig.

    Before each model request, it adds calls missing from the history and reports rollbacks.

    - `session`: the run's session, in which the additions are stored. A call in the session never counts as missing,
      even if the run reads only the latest items. Without a session, the additions are stored in the log.
    - `restore`: "notes" adds the calls as text, and "nothing" leaves the history unchanged.
    - `turn`: the id of the user's message.
    - `after`: the id of the last turn that the application has stored.
    - `exclusive`: fail with SupersededError once a newer exclusive run or a rollback with `after_turn` starts. The
      RunConfig identifies the run, so create a new one each time.
    """
    must_be(str, conversation=conversation)
    if not conversation:
        raise UsageError("the id of the conversation is empty")
    if options.setdefault("group_id", conversation) != conversation:
        raise UsageError("the conversation is the run's group_id: leave group_id out")
    then = options.pop("call_model_input_filter", None)
    ids = TurnIds.declared(turn, after, create_run(exclusive=exclusive))
    restores = _RestoringFilter(fence, conversation, session, restoring.checked(restore), ids, then)
    return RunConfig(call_model_input_filter=restores, **options)


async def rollback_to(fence: Fence, conversation: str, items: Sequence[Any]) -> TakenBack:
    """Roll back the calls made after `items`, an earlier state of the history, and return a report.

    Raises UsageError, without undoing anything, if the end of `items` cannot be located in the log.
    """
    whole = openai_agents_items.with_additions(items, await openai_agents_items.stored_additions(fence, conversation))
    return await restoring.rollback_to(fence, openai_agents_items.earlier_history(conversation, whole))


@dataclass(frozen=True)
class _RestoringFilter:
    """A `call_model_input_filter` that restores the history and then runs the application's own filter."""

    fence: Fence
    conversation: str
    session: Session | None
    restore: Restore
    ids: TurnIds | None
    then: Callable[[CallModelData[Any]], Any] | None
    invoked: set[str] = field(default_factory=set, compare=False)
    """The tool_call_ids whose tools were called since the last request. A rejected call is not among them."""

    async def __call__(self, data: CallModelData[Any]) -> ModelInputData:
        for tool in data.agent.tools:
            if isinstance(tool, FunctionTool) and not hasattr(tool, _ENCLOSED):
                _enclose_if_needed(tool, is_exclusive=self.ids is not None and self.ids.run is not None)
        model_data = replace(data.model_data, input=await self._restored(data))
        if self.then is None:
            return model_data
        answer = self.then(replace(data, model_data=model_data))
        if isawaitable(answer):
            return await answer
        return answer

    async def _restored(self, data: CallModelData[Any]) -> list[Any]:
        restorer = openai_agents_items.RequestRestorer(self.fence, self.conversation, self.session, data, self.ids)
        with _ending_the_run():
            if self.restore == "nothing":
                _REQUEST.set(None)
                await restoring.restored(self.fence, History(self.conversation, turn=restorer.turn), "nothing")
                return data.model_data.input
            _REQUEST.set(restorer)
            _watch_final_output(data.agent)
            items = await restorer.request(self.restore, self.invoked)
        if current_model_call() is None:
            self.invoked.difference_update(item.get("call_id") for item in items)
        return items


def _watch_final_output(agent: Agent[Any]) -> None:
    """Patch the agent's `on_end` hook in place, because RunConfig has no hook for the end of a run."""
    if agent.hooks is None:
        agent.hooks = AgentHooks()
    if getattr(agent.hooks.on_end, "func", None) is not _end_turn:
        vars(agent.hooks)["on_end"] = partial(_end_turn, agent.hooks.on_end)


async def _end_turn(own_hook: Callable[..., Awaitable[None]], context: Any, agent: Agent[Any], output: Any) -> None:
    await own_hook(context, agent, output)
    request = _REQUEST.get()
    if request is not None:
        with _ending_the_run():
            await request.end_turn(output if isinstance(output, str) else "")


def _enclose_if_needed(tool: FunctionTool, *, is_exclusive: bool) -> None:
    """Wrap a tool that was not passed through `fenced_tool`, if the fence needs to see its calls.

    A fenced tool needs a call identity. A sub-agent inherits the filter but needs a separate history. In an exclusive
    run, every tool is wrapped, since any of them might start a sub-agent.
    """
    fenced = tool_of(tool)
    if fenced is not None or tool._is_agent_tool:
        _enclose(tool, _find_fence, fenced, None)
    elif is_exclusive:
        _enclose(tool, lambda context: _find_fence(context) if _find_exclusive_run(context) else None, None, None)


def _find_fence(context: ToolContext[Any]) -> Fence | None:
    restores = _filter_of(context)
    return None if restores is None else restores.fence


def _filter_of(context: ToolContext[Any]) -> _RestoringFilter | None:
    found = None
    if context.run_config is not None:
        found = context.run_config.call_model_input_filter
    if not isinstance(found, _RestoringFilter):
        return None
    return found
