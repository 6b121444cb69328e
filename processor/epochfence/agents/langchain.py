"""Adapter for LangChain and LangGraph agents.

`FenceMiddleware` runs each tool call through `Fence.around`, which records it in a durable log. Suppose that `book`
succeeds, and the process dies before LangGraph saves the result. The model would book again, so the next run *restores*
the call to the message history. Other middleware (for redaction, say) must see its result, which takes a detour:

1. `awrap_model_call` finds the call in the log. Instead of calling the model, it returns a message that requests it.
2. The graph routes that to `awrap_tool_call`, which *replays* the recorded result without running the tool.
3. `awrap_model_call` runs again, finds nothing left to replay, and calls the model.
4. After the final reply to a user message, `_end_turn_if_final` logs which calls the model has seen. They would
   otherwise be restored again in an application that saves only the text of its chats.

See docs/frameworks/langchain.md for custom graphs and for returning to an earlier checkpoint.

Example:

    from langchain.agents import create_agent
    from langchain_core.language_models import GenericFakeChatModel
    from langchain_core.messages import AIMessage
    from langchain_core.tools import tool

    from epochfence import Fence, fenced
    from epochfence.agents.langchain import FenceMiddleware

    class Model(GenericFakeChatModel):  # in place of a real one
        def bind_tools(self, tools, **options):
            return self

    @fenced(undo=None)
    def book(seat: int) -> str:
        return "booked"

    asks = AIMessage("", tool_calls=[{"name": "book", "args": {"seat": 12}, "id": "a"}])
    model = Model(messages=iter([asks, "Done"]))
    with Fence.start([book]) as fence:
        agent = create_agent(model, [tool(book, description="Book a seat")], middleware=[FenceMiddleware(fence)])
        ended = agent.invoke({"messages": ["Seat 12, please"]}, {"configurable": {"thread_id": "trip-7"}})
    assert ended["messages"][2].content == "booked"
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import replace
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Annotated, Any, NotRequired, TypeAlias

from epochfence.agents import restoring
from epochfence.agents.adapter import CallIdentity, ErrorAnswer
from epochfence.agents.adapter_hints import warn_if_not_fence
from epochfence.agents.fence import Fence
from epochfence.agents.history import langchain_replay, langchain_turns, langgraph_runs
from epochfence.agents.history.langchain_history import build_history, with_bookmark
from epochfence.agents.history.langchain_messages import (
    FENCED_RESULT,
    NO_FENCED_CALL,
    add_invalid_call_results,
    get_messages,
)
from epochfence.agents.history.langchain_replay import ModelNodeRun
from epochfence.agents.history.langchain_tool_replay import areplay_tool_call, has_artifact, replay_tool_call
from epochfence.agents.history.langgraph_streams import hide_from_updates
from epochfence.agents.history.model_messages import FenceAwayError, NotDone
from epochfence.agents.history.turns import TurnIds
from epochfence.agents.restoring import BOOKMARK, Restore
from epochfence.agents.scope.call_sites import ModelToolCall, create_model_tool_call
from epochfence.agents.scope.current_site import get_current_site
from epochfence.agents.scope.langchain_retries import track_retries
from epochfence.agents.tool_options import FencedTool
from epochfence.calls import exclusive_runs
from epochfence.calls.rollback.reports import RollbackReport
from epochfence.errors import UsageError, extra
from epochfence.system.usage_hints import explain_arguments

with extra("langchain"):
    from langchain.agents.middleware import (
        AgentMiddleware,
        AgentState,
        ExtendedModelResponse,
        HumanInTheLoopMiddleware,
        ModelRequest,
        ModelResponse,
    )
    from langchain.agents.middleware.types import PrivateStateAttr
    from langchain_core.messages import AIMessage, ToolCall, ToolMessage
    from langchain_core.runnables import Runnable, RunnableConfig, RunnableLambda, ensure_config
    from langchain_core.tools import BaseTool
    from langgraph.config import get_config
    from langgraph.errors import GraphBubbleUp
    from langgraph.prebuilt.tool_node import ToolCallRequest, ToolInvocationError
    from langgraph.types import Command, StateSnapshot
    from pydantic import ValidationError

ToolOutput: TypeAlias = ToolMessage | Command[Any]


class RunEndsError(FenceAwayError, GraphBubbleUp):
    """The log is unavailable. As a GraphBubbleUp, this passes through retry and error-handling middleware."""


class SupersededError(exclusive_runs.SupersededError, GraphBubbleUp):
    """A newer run or a rollback replaced this exclusive run. Passes through middleware like RunEndsError."""


class _BookmarkState(AgentState[Any]):
    # The position in the conversation's list of logged calls up to which the message history is complete.
    epochfence_bookmark: NotRequired[Annotated[str | None, PrivateStateAttr]]


class FenceMiddleware(AgentMiddleware[Any, Any, Any]):
    """Fences the tools passed to `Fence.open`. Other tools run unfenced.

    Before each model request, it adds calls missing from the history and reports rollbacks. `restore="notes"` adds the
    calls as text, and `restore="nothing"` leaves the history unchanged.

    A turn is a user message and the work on it. To identify it, set both `turn` and `after` (the id of the last stored
    turn) in `config["configurable"]`. With `exclusive` too, older runs of the thread can start no more calls.
    """

    state_schema = _BookmarkState

    @explain_arguments("middleware=[FenceMiddleware(fence)], and list the tools in Fence.start([tool])")
    def __init__(self, fence: Fence, *, restore: Restore = "calls") -> None:
        super().__init__()
        warn_if_not_fence("FenceMiddleware", fence)
        self._fence = fence
        self._restore = restoring.validate_mode(restore)

    # ---- tool calls --------------------------------------------------------------------------------------------------

    async def awrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Awaitable[ToolOutput]]
    ) -> ToolOutput:
        """Run a tool call through the fence, or replay the recorded result of a restored call."""
        if langchain_replay.is_replayed_call(request.state, request.tool_call["id"]):
            return await areplay_tool_call(self._fence, request, handler)

        async def execute() -> Any:
            with track_retries(request):
                return _classify_output(await handler(request), request)

        call = self._build_model_call(request, self._find_fenced_tool(request.tool, "_arun"))
        try:
            with _bubble_up_fatal_errors():
                output = await self._fence.around(call, execute)
        except NotDone as error:
            output = _handle_not_done(request, error)
        if _should_end_turn(request):
            history = build_history(request.state, request.runtime.config)
            with _bubble_up_fatal_errors():
                await restoring.end_turn(self._fence, history, history.bookmark)
        return _mark_as_fenced(output, request)

    def wrap_tool_call(self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], ToolOutput]) -> ToolOutput:
        """Sync version of `awrap_tool_call`."""
        if langchain_replay.is_replayed_call(request.state, request.tool_call["id"]):
            return replay_tool_call(self._fence, request, handler)

        def execute() -> Any:
            with track_retries(request):
                return _classify_output(handler(request), request)

        call = self._build_model_call(request, self._find_fenced_tool(request.tool, "_run"))
        try:
            with _bubble_up_fatal_errors():
                output = self._fence.around_blocking(call, execute)
        except NotDone as error:
            output = _handle_not_done(request, error)
        if _should_end_turn(request):
            history = build_history(request.state, request.runtime.config)
            with _bubble_up_fatal_errors():
                restoring.end_turn_blocking(self._fence, history, history.bookmark)
        return _mark_as_fenced(output, request)

    @explain_arguments("await guard.arun_tool(tool, call, state, config), with one item of message.tool_calls")
    async def arun_tool(self, tool: BaseTool, call: ToolCall, state: Any, config: RunnableConfig) -> ToolOutput:
        """Use instead of `tool.ainvoke(call)` in a custom tool node. Invalid arguments produce an error message."""
        try:
            return await self.awrap_tool_call(_build_tool_request(tool, call, state, config), _ainvoke_tool)
        except (ToolInvocationError, ValidationError) as error:
            return _build_error_message(call, error)

    @explain_arguments("guard.run_tool(tool, call, state, config), with one item of message.tool_calls")
    def run_tool(self, tool: BaseTool, call: ToolCall, state: Any, config: RunnableConfig) -> ToolOutput:
        """Sync version of `arun_tool`."""
        try:
            return self.wrap_tool_call(_build_tool_request(tool, call, state, config), _invoke_tool)
        except (ToolInvocationError, ValidationError) as error:
            return _build_error_message(call, error)

    def _find_fenced_tool(self, tool: object, method: str) -> FencedTool | None:
        """A subclass of BaseTool may have fenced both `_run` and `_arun`. `method` is the one that will be called."""
        return self._fence.tool_of(getattr(tool, method, None)) or self._fence.tool_of(tool)

    def _build_model_call(self, request: ToolCallRequest, tool: FencedTool | None) -> ModelToolCall:
        tool_call = request.tool_call
        langgraph_runs.record_call(request.runtime.config, tool_call["id"] or "", tool_call["name"])
        return create_model_tool_call(
            partial(_build_identity, request),
            tool_call["name"],
            tool_call["id"] or "",
            tool_call["args"],
            tool=tool,
            interrupt_types=(GraphBubbleUp,),  # an interrupt requests user input before the tool has any effect
            rebuild_result=tuple if has_artifact(request.tool) else None,  # a stored (content, artifact) is a JSON list
            turn=partial(langchain_turns.find_turn, request.state, request.runtime.config),
            exclusive_run=langgraph_runs.find_exclusive_run(request.runtime.config),
        )

    # ---- model requests ----------------------------------------------------------------------------------------------

    async def awrap_model_call(
        self, request: ModelRequest[Any], handler: Callable[[ModelRequest[Any]], Awaitable[ModelResponse[Any]]]
    ) -> ExtendedModelResponse[Any]:
        """Restore the history, then call the model.

        `before_model` is not used, because a run that resumes at the model node skips it.
        """
        tools = _index_tools(request)
        state = add_invalid_call_results(request.state, request.messages)
        node_run = self._create_node_run(state, ensure_config(), tools)
        if node_run is None:
            return ExtendedModelResponse(await handler(request))
        with _bubble_up_fatal_errors():
            node_run.set_additions(await restoring.fetch_additions(self._fence, node_run.history, self._restore))
        if replay_message := node_run.start_replay(_find_return_direct_tools(tools)):
            return ExtendedModelResponse(ModelResponse([replay_message]))
        try:
            response = await handler(request.override(messages=node_run.build_model_input(request.messages)))
        except Exception as error:
            # Providers that sign their tool calls reject restored ones. If there are any, resend them as plain text.
            if not (_is_bad_request(error) and node_run.fall_back_to_notice()):
                raise
            response = await handler(request.override(messages=node_run.build_model_input(request.messages)))
        await self._end_turn_if_final(node_run, response.result)
        return _extend_response(response, node_run, request.state)

    def wrap_model_call(
        self, request: ModelRequest[Any], handler: Callable[[ModelRequest[Any]], ModelResponse[Any]]
    ) -> ExtendedModelResponse[Any]:
        """Sync version of `awrap_model_call`."""
        tools = _index_tools(request)
        state = add_invalid_call_results(request.state, request.messages)
        node_run = self._create_node_run(state, ensure_config(), tools)
        if node_run is None:
            return ExtendedModelResponse(handler(request))
        with _bubble_up_fatal_errors():
            node_run.set_additions(restoring.fetch_additions_blocking(self._fence, node_run.history, self._restore))
        if replay_message := node_run.start_replay(_find_return_direct_tools(tools)):
            return ExtendedModelResponse(ModelResponse([replay_message]))
        try:
            response = handler(request.override(messages=node_run.build_model_input(request.messages)))
        except Exception as error:
            if not (_is_bad_request(error) and node_run.fall_back_to_notice()):
                raise
            response = handler(request.override(messages=node_run.build_model_input(request.messages)))
        self._end_turn_if_final_blocking(node_run, response.result)
        return _extend_response(response, node_run, request.state)

    @explain_arguments("FenceMiddleware(fence).model_node(model.bind_tools(tools))")
    def model_node(
        self, model: Runnable[Any, Any], *, tools: Collection[str] | None = None
    ) -> Runnable[Any, dict[str, Any]]:
        """Return a node for a custom graph, which restores the state's `messages` and sends them to `model`.

        The graph must route this node's tool calls to a fenced tool node and then back here. Pass the tool names as
        `tools` if `model` is a chain that hides them.
        """
        if tools is None:
            tools = _find_bound_tools(model)

        def build_update(node_run: ModelNodeRun, reply: Any) -> dict[str, Any]:
            return {"messages": [*node_run.finish(), with_bookmark(reply, node_run.additions.bookmark)]}

        async def call_model(state: Any, config: RunnableConfig) -> dict[str, Any]:
            node_run = self._create_node_run(state, config, tools)
            if node_run is None:
                return {"messages": [await model.ainvoke(list(get_messages(state)), config)]}
            with _bubble_up_fatal_errors():
                node_run.set_additions(await restoring.fetch_additions(self._fence, node_run.history, self._restore))
            if replay_message := node_run.start_replay():
                return {"messages": [replay_message]}
            reply = await model.ainvoke(node_run.build_model_input(get_messages(state)), config)
            await self._end_turn_if_final(node_run, [reply])
            return build_update(node_run, reply)

        def call_model_blocking(state: Any, config: RunnableConfig) -> dict[str, Any]:
            node_run = self._create_node_run(state, config, tools)
            if node_run is None:
                return {"messages": [model.invoke(list(get_messages(state)), config)]}
            with _bubble_up_fatal_errors():
                node_run.set_additions(restoring.fetch_additions_blocking(self._fence, node_run.history, self._restore))
            if replay_message := node_run.start_replay():
                return {"messages": [replay_message]}
            reply = model.invoke(node_run.build_model_input(get_messages(state)), config)
            self._end_turn_if_final_blocking(node_run, [reply])
            return build_update(node_run, reply)

        return _ModelNode(call_model_blocking, call_model, name="model")

    async def _end_turn_if_final(self, node_run: ModelNodeRun, reply: list[Any]) -> None:
        if (text := _find_final_text(reply)) is not None:
            with _bubble_up_fatal_errors():
                await restoring.end_turn(self._fence, node_run.history, node_run.additions.bookmark, reply=text)

    def _end_turn_if_final_blocking(self, node_run: ModelNodeRun, reply: list[Any]) -> None:
        if (text := _find_final_text(reply)) is not None:
            with _bubble_up_fatal_errors():
                restoring.end_turn_blocking(self._fence, node_run.history, node_run.additions.bookmark, reply=text)

    def _create_node_run(
        self, state: Any, config: RunnableConfig, tools: Collection[str] | None
    ) -> ModelNodeRun | None:
        """Return the history editor for one execution of the model node, or None if there is no work for it."""
        if langgraph_runs.get_thread_id(config) is None:
            return None
        if self._restore != "nothing":
            return ModelNodeRun(self._fence, state, config, tools)
        if TurnIds.from_options(
            config.get("configurable"), message_id=None
        ):  # the application supplied `turn` and `after`
            return _TurnOnlyRun(self._fence, state, config, tools)
        return None


class _TurnOnlyRun(ModelNodeRun):
    """Used with `restore="nothing"`: leaves the messages unchanged, but records the turn ids for rollbacks."""

    def build_model_input(self, messages: Sequence[Any]) -> list[Any]:
        return list(messages)

    def finish(self) -> list[Any]:
        return []


class _ModelNode(RunnableLambda[Any, dict[str, Any]]):
    """Keeps a rewritten history from being streamed again, like `_extend_response`.

    That needs the task's original config, and a RunnableLambda gives its function only a copy.
    """

    # Runnable's defaults make streaming go through `invoke` and `ainvoke` too.
    transform = Runnable.transform
    atransform = Runnable.atransform
    stream = Runnable.stream
    astream = Runnable.astream

    def invoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> dict[str, Any]:
        update: dict[str, Any] = super().invoke(input, config, **kwargs)
        hide_from_updates(update["messages"][:-1], get_messages(input), config or {})
        return update

    async def ainvoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> dict[str, Any]:
        update: dict[str, Any] = await super().ainvoke(input, config, **kwargs)
        hide_from_updates(update["messages"][:-1], get_messages(input), config or {})
        return update


@explain_arguments("only_new_calls(HumanInTheLoopMiddleware(interrupt_on=…))")
def only_new_calls(asking: HumanInTheLoopMiddleware[Any, Any, Any]) -> HumanInTheLoopMiddleware[Any, Any, Any]:
    """Return a copy of the middleware that skips approval for restored calls, since they have already run.

    Use it only together with FenceMiddleware, which prevents restored calls from running again.
    """
    clone = copy(asking)
    clone.interrupt_on = {
        name: {**options, "when": partial(_needs_approval, options.get("when"))}
        for name, options in asking.interrupt_on.items()
    }
    return clone


def _needs_approval(when: Callable[[ToolCallRequest], bool] | None, request: ToolCallRequest) -> bool:
    if langchain_replay.is_replayed_call(request.state, request.tool_call["id"]):
        return False
    return when is None or when(request)


@explain_arguments("await rollback_to(fence, checkpoint), with one item of agent.aget_state_history(config)")
async def rollback_to(fence: Fence, checkpoint: StateSnapshot) -> RollbackReport:
    """Roll back the thread's calls made after a checkpoint from `get_state_history`, and return a report."""
    return await restoring.rollback_to(fence, build_history(checkpoint.values, checkpoint.config))


@explain_arguments("rollback_to_blocking(fence, checkpoint), with one item of agent.get_state_history(config)")
def rollback_to_blocking(fence: Fence, checkpoint: StateSnapshot) -> RollbackReport:
    """Blocking version of `rollback_to`."""
    return restoring.rollback_to_blocking(fence, build_history(checkpoint.values, checkpoint.config))


@contextmanager
def _bubble_up_fatal_errors() -> Iterator[None]:
    try:
        yield
    except FenceAwayError as error:
        raise RunEndsError(str(error)) from error
    except exclusive_runs.SupersededError as error:
        raise SupersededError(str(error)) from error


# ---- tool call helpers -----------------------------------------------------------------------------------------------


def _build_identity(request: ToolCallRequest) -> CallIdentity:
    """Identify a call by its thread, its model message, and its position among calls with the same id."""
    thread_id = langgraph_runs.get_thread_id(request.runtime.config)
    if thread_id is None:
        raise UsageError('invoke the agent with config={"configurable": {"thread_id": …}}')
    tool_call_id = request.tool_call["id"]
    name_and_args = request.tool_call["name"], request.tool_call["args"]
    messages = get_messages(request.state)
    for index in reversed(range(len(messages))):
        message = messages[index]
        candidates = [call for call in getattr(message, "tool_calls", ()) if call["id"] == tool_call_id]
        if isinstance(message, AIMessage) and candidates:
            ordinal = next((i for i, call in enumerate(candidates) if (call["name"], call["args"]) == name_and_args), 0)
            return CallIdentity(thread_id, message.id or f"message {index}", tool_call_id or "none", ordinal)
    raise UsageError(f"no message of the state has a tool call with the id {tool_call_id!r}")


def _should_end_turn(request: ToolCallRequest) -> bool:
    """No model reply follows a `return_direct` tool, so the tool call itself must log the end of the turn."""
    if not getattr(request.tool, "return_direct", False):
        return False
    turn = langchain_turns.find_turn(request.state, request.runtime.config)
    return turn is not None and turn.get_digests() is not None  # None if the history has no user message


def _build_tool_request(tool: BaseTool, call: ToolCall, state: Any, config: RunnableConfig) -> ToolCallRequest:
    # `config` is the only ToolRuntime attribute that the fence reads.
    runtime: Any = SimpleNamespace(config=config)
    return ToolCallRequest(tool_call={**call, "type": "tool_call"}, tool=tool, state=state, runtime=runtime)


def _invoke_tool(request: Any) -> Any:
    return request.tool.invoke(request.tool_call, request.runtime.config)


async def _ainvoke_tool(request: Any) -> Any:
    return await request.tool.ainvoke(request.tool_call, request.runtime.config)


def _build_error_message(call: ToolCall, error: Exception) -> ToolMessage:
    return ToolMessage(str(error), name=call["name"], tool_call_id=call["id"], status="error")


def _classify_output(output: ToolOutput, request: ToolCallRequest) -> ToolOutput | ErrorAnswer:
    """Tag output that involved no fenced call, and wrap an error message so that `Fence.around` sees the failure."""
    scope = get_current_site()  # set by `Fence.around`; its last model call is this request
    made_no_fenced_call = scope is not None and not scope.model_calls[-1].request_count
    if made_no_fenced_call:  # e.g. the tool asked for approval first, and the user denied it
        for message in _list_tool_messages(output, request):
            message.response_metadata[NO_FENCED_CALL] = True
    if isinstance(output, ToolMessage) and output.status == "error":
        return ErrorAnswer(output)
    return output


def _mark_as_fenced(output: ToolOutput, request: ToolCallRequest) -> ToolOutput:
    for message in _list_tool_messages(output, request):
        message.response_metadata[FENCED_RESULT] = True  # tells it from a result that other code put in the history
    return output


def _list_tool_messages(output: ToolOutput, request: ToolCallRequest) -> list[ToolMessage]:
    """Return at most one message: this request's result. A handoff Command also carries older results."""
    if isinstance(output, ToolMessage):
        return [output]
    update = getattr(output, "update", None)
    messages = update.get("messages") if isinstance(update, Mapping) else []
    if not isinstance(messages, list):
        messages = [messages]
    tool_messages = [message for message in messages if isinstance(message, ToolMessage)]
    return [message for message in tool_messages if message.tool_call_id == request.tool_call["id"]][-1:]


def _handle_not_done(request: ToolCallRequest, error: NotDone) -> ToolMessage:
    """Return an error message for the model, or raise if the call had no effect, so that middleware can retry."""
    cause = error.__cause__
    if error.is_without_effect and isinstance(cause, Exception) and (failure := _to_retriable_error(cause, str(error))):
        raise failure from cause
    return _build_error_message(request.tool_call, error)


def _to_retriable_error(cause: Exception, text: str) -> Exception | None:
    """Copy a tool's exception into a class that is also a ToolInvocationError, or return None if that fails.

    Retry middleware matches on the original class. If nothing retries, the tool node shows `text` to the model.
    """
    try:
        cause_class: Any = type(cause)
        error_class = _mix_in_invocation_error(cause_class)
        failure: Exception = error_class.__new__(error_class, *cause.args)
        vars(failure).update(vars(cause), message=text)
    except TypeError:
        return None
    failure.args = (text,)
    return failure if getattr(failure, "message", None) == text else None


@lru_cache(maxsize=256)
def _mix_in_invocation_error(error_class: Any) -> type[Exception]:
    return type(error_class.__name__, (error_class, ToolInvocationError), {"__str__": lambda self: self.message})


# ---- model request helpers -------------------------------------------------------------------------------------------


def _index_tools(request: ModelRequest[Any]) -> dict[str, Any]:
    return {tool.name: tool for tool in request.tools if not isinstance(tool, dict)}


def _find_final_text(reply: list[Any]) -> str | None:
    """Return the text of a final reply ("" for a structured response), or None if the reply calls a tool."""
    # Only the last message counts, because a structured response is a tool call followed by its result.
    last_message = reply[-1] if reply else None
    if getattr(last_message, "tool_calls", ()):
        return None
    return str(last_message.text) if isinstance(last_message, AIMessage) else ""


def _find_return_direct_tools(tools: Mapping[str, Any]) -> set[str]:
    return {name for name, tool in tools.items() if getattr(tool, "return_direct", False)}


def _find_bound_tools(model: object) -> dict[str, Any] | None:
    """Return the tools from `bind_tools` by name, in any provider's format, or None if they are not exposed."""
    pending = list(getattr(model, "kwargs", {}).get("tools") or ())
    tools = {}
    while pending:
        declaration = pending.pop()
        if not isinstance(declaration, Mapping):
            return None
        if "name" in declaration:
            tools[declaration["name"]] = declaration
        pending += declaration.get("function_declarations") or ()
        pending += [declaration[key] for key in ("function", "toolSpec") if key in declaration]
    return tools or None


def _is_bad_request(error: Exception) -> bool:
    sources = (error, error.__cause__, getattr(error, "response", None))
    return any(getattr(source, name, None) == 400 for source in sources for name in ("status_code", "code"))


def _extend_response(response: ModelResponse[Any], node_run: ModelNodeRun, state: Any) -> ExtendedModelResponse[Any]:
    """Save the restored history and its bookmark together with the model's reply."""
    bookmark = node_run.additions.bookmark
    history_edits = node_run.finish()
    # Inserting a message rewrites the whole history, which `stream_mode="updates"` would send to the client again.
    hide_from_updates(history_edits, get_messages(state), get_config())
    result = [*history_edits, *(with_bookmark(message, bookmark) for message in response.result)]
    return ExtendedModelResponse(replace(response, result=result), Command(update={BOOKMARK: bookmark}))
