"""Adapter for LangChain and LangGraph agents.

`FenceMiddleware` runs each tool call through `Fence.around`. Before each model request it also *restores* logged calls
that are missing from the history, e.g. after a crash. To do so it returns a *replay message* instead of calling the
model: the tool node then passes the recorded results through the other middleware, without running the tools. A
*bookmark* in the state records how far the history is up to date.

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
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from copy import copy
from dataclasses import replace
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Annotated, Any, NotRequired, TypeAlias

from epochfence.agents import restoring
from epochfence.agents.adapter import CallIdentity, ErrorAnswer, MissedCall, ModelCall
from epochfence.agents.fence import Fence
from epochfence.agents.history import langchain_messages, recorded_answer
from epochfence.agents.history.langchain_messages import (
    ANSWERED,
    NO_FENCED_CALL,
    ModelNodeRun,
    history_of,
    messages_of,
    with_bookmark,
    with_repairs,
)
from epochfence.agents.history.langgraph_streams import hide_from_updates
from epochfence.agents.history.model_messages import FenceAwayError, NotDone
from epochfence.agents.history.turns import TurnIds
from epochfence.agents.restoring import BOOKMARK, Restore
from epochfence.agents.scope import call_sites
from epochfence.agents.tool_options import FencedTool
from epochfence.calls import exclusive_runs
from epochfence.calls.rollback import TakenBack
from epochfence.errors import UsageError, extra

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
    from langchain_core.callbacks import BaseCallbackHandler
    from langchain_core.messages import AIMessage, ToolCall, ToolMessage, convert_to_messages
    from langchain_core.runnables import Runnable, RunnableConfig, RunnableLambda, ensure_config
    from langchain_core.tools import BaseTool, StructuredTool
    from langchain_core.tracers.context import register_configure_hook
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
    epochfence_bookmark: NotRequired[Annotated[str | None, PrivateStateAttr]]


class FenceMiddleware(AgentMiddleware[Any, Any, Any]):
    """Fences the tools passed to `Fence.open`. Other tools run unfenced.

    Before each model request, it adds calls missing from the history and reports rollbacks. `restore="notes"` adds the
    calls as text, and `restore="nothing"` leaves the history unchanged.

    To identify a run's turn, set both `turn` and `after`, and optionally `exclusive`, in `config["configurable"]`.
    """

    state_schema = _BookmarkState

    def __init__(self, fence: Fence, *, restore: Restore = "calls") -> None:
        super().__init__()
        self._fence = fence
        self._restore = restoring.checked(restore)

    # ---- tool calls --------------------------------------------------------------------------------------------------

    async def awrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Awaitable[ToolOutput]]
    ) -> ToolOutput:
        """Run a tool call through the fence, or replay the recorded result of a restored call."""
        if langchain_messages.is_carried(request.state, request.tool_call["id"]):
            with _Restoring(self._fence, request) as restored:
                if restored.call is not None:
                    return await handler(restored.request())
            return restored.refusal()

        async def execute() -> Any:
            with _counting_tries(request):
                return _judged(await handler(request), request)

        call = self._call_of(request, self._tool_of(request.tool, "_arun"))
        try:
            with _ending_the_run():
                answer = await self._fence.around(call, execute)
        except NotDone as error:
            answer = _refusal(request, error)
        if _ends_the_turn(request):
            history = history_of(request.state, request.runtime.config)
            with _ending_the_run():
                await restoring.end_turn(self._fence, history, history.bookmark)
        return _marked(answer, request)

    def wrap_tool_call(self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], ToolOutput]) -> ToolOutput:
        """Sync version of `awrap_tool_call`."""
        if langchain_messages.is_carried(request.state, request.tool_call["id"]):
            with _Restoring(self._fence, request) as restored:
                if restored.call is not None:
                    return handler(restored.request())
            return restored.refusal()

        def execute() -> Any:
            with _counting_tries(request):
                return _judged(handler(request), request)

        call = self._call_of(request, self._tool_of(request.tool, "_run"))
        try:
            with _ending_the_run():
                answer = self._fence.around_blocking(call, execute)
        except NotDone as error:
            answer = _refusal(request, error)
        if _ends_the_turn(request):
            history = history_of(request.state, request.runtime.config)
            with _ending_the_run():
                restoring.end_turn_blocking(self._fence, history, history.bookmark)
        return _marked(answer, request)

    async def arun_tool(self, tool: BaseTool, call: ToolCall, state: Any, config: RunnableConfig) -> ToolOutput:
        """Use instead of `tool.ainvoke(call)` in a custom tool node. Invalid arguments produce an error message."""
        try:
            return await self.awrap_tool_call(_request_of_node(tool, call, state, config), _ainvoked)
        except (ToolInvocationError, ValidationError) as error:
            return _error_message(call, error)

    def run_tool(self, tool: BaseTool, call: ToolCall, state: Any, config: RunnableConfig) -> ToolOutput:
        """Sync version of `arun_tool`."""
        try:
            return self.wrap_tool_call(_request_of_node(tool, call, state, config), _invoked)
        except (ToolInvocationError, ValidationError) as error:
            return _error_message(call, error)

    def _tool_of(self, tool: object, method: str) -> FencedTool | None:
        """A subclass of BaseTool may have fenced both `_run` and `_arun`. `method` is the one that will be called."""
        return self._fence.tool_of(getattr(tool, method, None)) or self._fence.tool_of(tool)

    def _call_of(self, request: ToolCallRequest, tool: FencedTool | None) -> ModelCall:
        asked = request.tool_call
        langchain_messages.record_call(request.runtime.config, asked["id"] or "", asked["name"])
        return ModelCall(
            partial(_identity_of, request),
            asked["name"],
            asked["id"] or "",
            asked["args"],
            tool=tool,
            asks=(GraphBubbleUp,),
            rebuild=tuple if _has_artifact(request.tool) else None,
            turn=partial(langchain_messages.turn_in, request.state, request.runtime.config),
            exclusive_run=langchain_messages.find_exclusive_run(request.runtime.config),
        )

    # ---- model requests ----------------------------------------------------------------------------------------------

    async def awrap_model_call(
        self, request: ModelRequest[Any], handler: Callable[[ModelRequest[Any]], Awaitable[ModelResponse[Any]]]
    ) -> ExtendedModelResponse[Any]:
        """Restore the history, then call the model.

        `before_model` is not used, because a run that resumes at the model node skips it.
        """
        tools = _tools_of(request)
        ours = self._request(with_repairs(request.state, request.messages), ensure_config(), tools)
        if ours is None:
            return ExtendedModelResponse(await handler(request))
        with _ending_the_run():
            ours.accept(await restoring.restored(self._fence, ours.history, self._restore))
        if carrier := ours.carrier(_ending_tools(tools)):
            return ExtendedModelResponse(ModelResponse([carrier]))
        try:
            response = await handler(request.override(messages=ours.completed(request.messages)))
        except Exception as error:
            if not (_is_bad_request(error) and ours.give_up_restored_calls()):
                raise
            response = await handler(request.override(messages=ours.completed(request.messages)))
        if _is_final(response.result):
            with _ending_the_run():
                await restoring.end_turn(
                    self._fence, ours.history, ours.found.bookmark, reply=_final_text(response.result)
                )
        return _extended(response, ours, request.state)

    def wrap_model_call(
        self, request: ModelRequest[Any], handler: Callable[[ModelRequest[Any]], ModelResponse[Any]]
    ) -> ExtendedModelResponse[Any]:
        """Sync version of `awrap_model_call`."""
        tools = _tools_of(request)
        ours = self._request(with_repairs(request.state, request.messages), ensure_config(), tools)
        if ours is None:
            return ExtendedModelResponse(handler(request))
        with _ending_the_run():
            ours.accept(restoring.restored_blocking(self._fence, ours.history, self._restore))
        if carrier := ours.carrier(_ending_tools(tools)):
            return ExtendedModelResponse(ModelResponse([carrier]))
        try:
            response = handler(request.override(messages=ours.completed(request.messages)))
        except Exception as error:
            if not (_is_bad_request(error) and ours.give_up_restored_calls()):
                raise
            response = handler(request.override(messages=ours.completed(request.messages)))
        if _is_final(response.result):
            with _ending_the_run():
                restoring.end_turn_blocking(
                    self._fence, ours.history, ours.found.bookmark, reply=_final_text(response.result)
                )
        return _extended(response, ours, request.state)

    def model_node(
        self, model: Runnable[Any, Any], *, tools: Collection[str] | None = None
    ) -> Runnable[Any, dict[str, Any]]:
        """Return a node for a custom graph, which restores the state's `messages` and sends them to `model`.

        The graph must route this node's tool calls to a fenced tool node and then back here. Pass the tool names as
        `tools` if `model` is a chain that hides them.
        """
        if tools is None:
            tools = _tools_bound_to(model)

        def update(ours: ModelNodeRun, reply: Any) -> dict[str, Any]:
            return {"messages": [*ours.finish(), with_bookmark(reply, ours.found.bookmark)]}

        async def ask(state: Any, config: RunnableConfig) -> dict[str, Any]:
            ours = self._request(state, config, tools)
            if ours is None:
                return {"messages": [await model.ainvoke(list(messages_of(state)), config)]}
            with _ending_the_run():
                ours.accept(await restoring.restored(self._fence, ours.history, self._restore))
            if carrier := ours.carrier():
                return {"messages": [carrier]}
            reply = await model.ainvoke(ours.completed(messages_of(state)), config)
            if _is_final([reply]):
                with _ending_the_run():
                    await restoring.end_turn(self._fence, ours.history, ours.found.bookmark, reply=_final_text([reply]))
            return update(ours, reply)

        def ask_blocking(state: Any, config: RunnableConfig) -> dict[str, Any]:
            ours = self._request(state, config, tools)
            if ours is None:
                return {"messages": [model.invoke(list(messages_of(state)), config)]}
            with _ending_the_run():
                ours.accept(restoring.restored_blocking(self._fence, ours.history, self._restore))
            if carrier := ours.carrier():
                return {"messages": [carrier]}
            reply = model.invoke(ours.completed(messages_of(state)), config)
            if _is_final([reply]):
                with _ending_the_run():
                    restoring.end_turn_blocking(
                        self._fence, ours.history, ours.found.bookmark, reply=_final_text([reply])
                    )
            return update(ours, reply)

        return _ModelNode(ask_blocking, ask, name="model")

    def _request(self, state: Any, config: RunnableConfig, tools: Collection[str] | None) -> ModelNodeRun | None:
        """Return None if there is no history to restore and no turn to record."""
        if langchain_messages.thread_of(config) is None:
            return None
        if self._restore != "nothing":
            return ModelNodeRun(self._fence, state, config, tools)
        if TurnIds.of_run(config.get("configurable"), None):
            return _OnlyRecordsItsTurn(self._fence, state, config, tools)
        return None


class _OnlyRecordsItsTurn(ModelNodeRun):
    """Used with `restore="nothing"`: leaves the messages unchanged, but records the turn ids for rollbacks."""

    def completed(self, messages: Sequence[Any]) -> list[Any]:
        return list(messages)

    def finish(self) -> list[Any]:
        return []


class _ModelNode(RunnableLambda[Any, dict[str, Any]]):
    """A RunnableLambda gives its function a copy of the task's config, and `hide_from_updates` needs the original."""

    transform = Runnable.transform
    atransform = Runnable.atransform
    stream = Runnable.stream
    astream = Runnable.astream

    def invoke(self, input: Any, config: RunnableConfig | None = None, **options: Any) -> dict[str, Any]:
        update: dict[str, Any] = super().invoke(input, config, **options)
        hide_from_updates(update["messages"][:-1], messages_of(input), config or {})
        return update

    async def ainvoke(self, input: Any, config: RunnableConfig | None = None, **options: Any) -> dict[str, Any]:
        update: dict[str, Any] = await super().ainvoke(input, config, **options)
        hide_from_updates(update["messages"][:-1], messages_of(input), config or {})
        return update


def only_new_calls(asking: HumanInTheLoopMiddleware[Any, Any, Any]) -> HumanInTheLoopMiddleware[Any, Any, Any]:
    """Return a copy of the middleware that skips approval for restored calls, since they have already run.

    Use it only together with FenceMiddleware, which prevents restored calls from running again.
    """
    made = copy(asking)
    made.interrupt_on = {
        name: {**options, "when": partial(_needs_approval, options.get("when"))}
        for name, options in asking.interrupt_on.items()
    }
    return made


def _needs_approval(when: Callable[[ToolCallRequest], bool] | None, request: ToolCallRequest) -> bool:
    if langchain_messages.is_carried(request.state, request.tool_call["id"]):
        return False
    return when is None or when(request)


async def rollback_to(fence: Fence, checkpoint: StateSnapshot) -> TakenBack:
    """Roll back the thread's calls made after a checkpoint from `get_state_history`, and return a report."""
    return await restoring.rollback_to(fence, history_of(checkpoint.values, checkpoint.config))


def rollback_to_blocking(fence: Fence, checkpoint: StateSnapshot) -> TakenBack:
    """Blocking version of `rollback_to`."""
    return restoring.rollback_to_blocking(fence, history_of(checkpoint.values, checkpoint.config))


@contextmanager
def _ending_the_run() -> Iterator[None]:
    try:
        yield
    except FenceAwayError as error:
        raise RunEndsError(str(error)) from error
    except exclusive_runs.SupersededError as error:
        raise SupersededError(str(error)) from error


# ---- tool call helpers -----------------------------------------------------------------------------------------------


def _identity_of(request: ToolCallRequest) -> CallIdentity:
    """Identify a call by its thread, its model message, and its position among calls with the same id."""
    thread = langchain_messages.thread_of(request.runtime.config)
    if thread is None:
        raise UsageError('give the agent a checkpointer, and its run config={"configurable": {"thread_id": …}}')
    call_id = request.tool_call["id"]
    asked = request.tool_call["name"], request.tool_call["args"]
    messages = messages_of(request.state)
    for at in reversed(range(len(messages))):
        message = messages[at]
        same = [call for call in getattr(message, "tool_calls", ()) if call["id"] == call_id]
        if isinstance(message, AIMessage) and same:
            ordinal = next((number for number, call in enumerate(same) if (call["name"], call["args"]) == asked), 0)
            return CallIdentity(thread, message.id or f"message {at}", call_id or "none", ordinal)
    raise UsageError(f"no message of the state has a tool call with the id {call_id!r}")


class _ToolRestarts(BaseCallbackHandler):
    """Detects when inner middleware retries a tool, so that its fenced calls are deduplicated across attempts."""

    run_inline = True

    def __init__(self, tool_call_id: str | None, step: call_sites.Step) -> None:
        self._tool_call_id = tool_call_id
        self._step = step
        self._has_started = False

    def on_tool_start(self, *args: Any, tool_call_id: str | None = None, **rest: Any) -> None:
        if tool_call_id is None or tool_call_id != self._tool_call_id:
            return
        if self._has_started:
            self._step.begin_again()
        self._has_started = True

    def on_chat_model_start(self, *args: Any, **rest: Any) -> None:
        """Do nothing. Without this override, LangChain would stringify a sub-agent's messages for this handler."""


_TRIES: ContextVar[BaseCallbackHandler | None] = ContextVar("epochfence_tries", default=None)
register_configure_hook(_TRIES, inheritable=False)


@contextmanager
def _counting_tries(request: ToolCallRequest) -> Iterator[None]:
    site = call_sites.current()
    assert site is not None, "the fence is around this block"
    token = _TRIES.set(_ToolRestarts(request.tool_call["id"], site.step))
    try:
        yield
    finally:
        _TRIES.reset(token)


def _ends_the_turn(request: ToolCallRequest) -> bool:
    if not getattr(request.tool, "return_direct", False):
        return False
    turn = langchain_messages.turn_in(request.state, request.runtime.config)
    return turn is not None and turn.texts() is not None


def _request_of_node(tool: BaseTool, call: ToolCall, state: Any, config: RunnableConfig) -> ToolCallRequest:
    # `config` is the only ToolRuntime attribute that the fence reads.
    runtime: Any = SimpleNamespace(config=config)
    return ToolCallRequest(tool_call={**call, "type": "tool_call"}, tool=tool, state=state, runtime=runtime)


def _invoked(request: Any) -> Any:
    return request.tool.invoke(request.tool_call, request.runtime.config)


async def _ainvoked(request: Any) -> Any:
    return await request.tool.ainvoke(request.tool_call, request.runtime.config)


def _error_message(call: ToolCall, error: Exception) -> ToolMessage:
    return ToolMessage(str(error), name=call["name"], tool_call_id=call["id"], status="error")


def _has_artifact(tool: object) -> bool:
    return getattr(tool, "response_format", None) == "content_and_artifact"


def _judged(answer: ToolOutput, request: ToolCallRequest) -> ToolOutput | ErrorAnswer:
    """Tag output that involved no fenced call, and wrap an error message so that `Fence.around` sees the failure."""
    site = call_sites.current()
    if site is not None and not site.asked[-1].requests:
        for message in _list_tool_messages(answer, request):
            message.response_metadata[NO_FENCED_CALL] = True
    if isinstance(answer, ToolMessage) and answer.status == "error":
        return ErrorAnswer(answer)
    return answer


def _marked(answer: ToolOutput, request: ToolCallRequest) -> ToolOutput:
    for message in _list_tool_messages(answer, request):
        message.response_metadata[ANSWERED] = True
    return answer


def _list_tool_messages(answer: ToolOutput, request: ToolCallRequest) -> list[ToolMessage]:
    """Return at most one message: this request's result. A handoff Command also carries older results."""
    if isinstance(answer, ToolMessage):
        return [answer]
    update = getattr(answer, "update", None)
    messages = update.get("messages") if isinstance(update, Mapping) else []
    if not isinstance(messages, list):
        messages = [messages]
    answers = [message for message in messages if isinstance(message, ToolMessage)]
    return [message for message in answers if message.tool_call_id == request.tool_call["id"]][-1:]


def _refusal(request: ToolCallRequest, error: NotDone) -> ToolMessage:
    """Return an error message for the model, or raise if the call had no effect, so that middleware can retry."""
    cause = error.__cause__
    if error.is_without_effect and isinstance(cause, Exception) and (failure := _retriable(cause, str(error))):
        raise failure from cause
    return _error_message(request.tool_call, error)


def _retriable(cause: Exception, text: str) -> Exception | None:
    """Copy a tool's exception into a class that is also a ToolInvocationError, or return None if that fails.

    Retry middleware matches on the original class. If nothing retries, the tool node shows `text` to the model.
    """
    try:
        own: Any = type(cause)
        kind = _also_for_the_model(own)
        failure: Exception = kind.__new__(kind, *cause.args)
        vars(failure).update(vars(cause), message=text)
    except TypeError:
        return None
    failure.args = (text,)
    if getattr(failure, "message", None) != text:
        return None
    return failure


@lru_cache(maxsize=256)
def _also_for_the_model(kind: Any) -> type[Exception]:
    return type(kind.__name__, (kind, ToolInvocationError), {"__str__": lambda self: self.message})


# ---- replaying restored calls ----------------------------------------------------------------------------------------


class _Restoring:
    """Context manager that feeds a recorded result to the inner middleware, logging and suppressing its errors."""

    def __init__(self, fence: Fence, request: ToolCallRequest) -> None:
        self._asked = request
        self._stack = ExitStack()
        self.call = langchain_messages.carried_call(fence, request.runtime.config, request.tool_call["id"])

    def __enter__(self) -> "_Restoring":
        # Middleware may swap the real tool back in, so it must return the recorded result too.
        if self.call is not None:
            self._stack.enter_context(recorded_answer.answering(self.call.tool, self.call.answer))
        return self

    def __exit__(self, kind: object, error: BaseException | None, at: object) -> bool:
        self._stack.close()
        if self.call is None or not isinstance(error, Exception):
            return False
        restoring.warn_of_failed_hook(self.call, error)
        return True

    def request(self) -> ToolCallRequest:
        """Substitute a stub tool. It accepts any arguments, because the unlogged ones are not available."""
        assert self.call is not None
        real = self._asked.tool
        answer = _content_and_artifact(self.call, real)

        async def awaited(**arguments: Any) -> Any:
            return answer

        stand_in = StructuredTool(
            name=self.call.name,
            description=getattr(real, "description", ""),
            metadata=getattr(real, "metadata", None),
            tags=getattr(real, "tags", None),
            args_schema={"type": "object", "properties": {}},
            response_format="content_and_artifact",
            func=lambda **arguments: answer,
            coroutine=awaited,
        )
        return self._asked.override(tool=stand_in)

    def refusal(self) -> ToolMessage:
        """Return a filler for a failed replay. The model node treats it as no result, so the model never sees it."""
        asked = self._asked.tool_call
        return ToolMessage("not restored", name=asked["name"], tool_call_id=asked["id"], status="error")


def _content_and_artifact(call: MissedCall, tool: object) -> tuple[Any, Any]:
    """From a Command, keep only the tool message. Its other updates and its `goto` belong to a finished run."""
    content = call.answer
    artifact = None
    if _has_artifact(tool) and isinstance(content, list | tuple) and len(content) == 2:
        content, artifact = content
    if isinstance(content, Command):
        updated = content.update.get("messages", ()) if isinstance(content.update, Mapping) else ()
        content = next((one for one in convert_to_messages(updated) if isinstance(one, ToolMessage)), "done")
    if isinstance(content, ToolMessage):
        content = content.content
    return content, artifact


# ---- model request helpers -------------------------------------------------------------------------------------------


def _tools_of(request: ModelRequest[Any]) -> dict[str, Any]:
    return {tool.name: tool for tool in request.tools if not isinstance(tool, dict)}


def _is_final(reply: list[Any]) -> bool:
    """Check only the last message, because a structured response is a tool call followed by its result."""
    return not any(getattr(message, "tool_calls", ()) for message in reply[-1:])


def _final_text(reply: list[Any]) -> str:
    """Empty if the reply ends with a structured response."""
    return "".join(message.text for message in reply[-1:] if isinstance(message, AIMessage))


def _ending_tools(tools: Mapping[str, Any]) -> set[str]:
    return {name for name, tool in tools.items() if getattr(tool, "return_direct", False)}


def _tools_bound_to(model: object) -> dict[str, Any] | None:
    """Return the tools from `bind_tools` by name, in any provider's format, or None if they are not exposed."""
    left = list(getattr(model, "kwargs", {}).get("tools") or ())
    tools = {}
    while left:
        declared = left.pop()
        if not isinstance(declared, Mapping):
            return None
        if "name" in declared:
            tools[declared["name"]] = declared
        left += declared.get("function_declarations") or ()
        left += [declared[key] for key in ("function", "toolSpec") if key in declared]
    return tools or None


def _is_bad_request(error: Exception) -> bool:
    """Detect HTTP 400, with which providers that sign their tool calls reject restored ones."""
    errors = (error, error.__cause__, getattr(error, "response", None))
    return any(getattr(one, name, None) == 400 for one in errors for name in ("status_code", "code"))


def _extended(response: ModelResponse[Any], ours: ModelNodeRun, state: Any) -> ExtendedModelResponse[Any]:
    bookmark = ours.found.bookmark
    update = ours.finish()
    hide_from_updates(update, messages_of(state), get_config())
    result = [*update, *(with_bookmark(message, bookmark) for message in response.result)]
    return ExtendedModelResponse(replace(response, result=result), Command(update={BOOKMARK: bookmark}))
