"""A fence for the tools of a LangChain or LangGraph agent.

docs/frameworks.md also shows a graph of your own, and a return to an earlier checkpoint.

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
from dataclasses import replace
from functools import lru_cache, partial
from typing import Annotated, Any, NotRequired, TypeAlias

from epochfence.agents import restoring
from epochfence.agents.adapter import CallIdentity, ErrorAnswer, MissedCall, ModelCall, current_model_call
from epochfence.agents.fence import Fence
from epochfence.agents.model_messages import FenceAwayError, NotDone
from epochfence.agents.restoring import BOOKMARK, History, Restore, Restored
from epochfence.calls.taking_back import TakenBack
from epochfence.errors import UsageError, extra

with extra("langchain"):
    from langchain.agents.middleware import (
        AgentMiddleware,
        AgentState,
        ExtendedModelResponse,
        ModelRequest,
        ModelResponse,
    )
    from langchain.agents.middleware.types import PrivateStateAttr
    from langchain_core.messages import (
        AIMessage,
        AnyMessage,
        BaseMessage,
        HumanMessage,
        ToolMessage,
        convert_to_messages,
    )
    from langchain_core.runnables import Runnable, RunnableConfig, RunnableLambda, ensure_config
    from langgraph.errors import GraphBubbleUp
    from langgraph.prebuilt.tool_node import ToolCallRequest, ToolInvocationError, msg_content_output
    from langgraph.types import Command, StateSnapshot

ToolOutput: TypeAlias = ToolMessage | Command[Any]
Answer = ToolOutput  # its name in release 0.2.0

_ANSWERED = "epochfence_answered"
"""Marks a tool's message that has come through the fence."""


class RunEndsError(FenceAwayError, GraphBubbleUp):
    """FenceAwayError as a signal of LangGraph. Middleware that retries tools or reports errors to the model lets it
    pass."""


class _State(AgentState[Any]):
    epochfence_bookmark: NotRequired[Annotated[str | None, PrivateStateAttr]]


class FenceMiddleware(AgentMiddleware[Any, Any, Any]):
    """Fences the tools that the fence was opened with. Other tools run without a fence.

    Before each request to the model it adds the calls that the history lacks, and says which calls were taken back.
    `restore`: "notes" adds the calls as a text, and "nothing" leaves the history as it is.
    """

    state_schema = _State

    def __init__(self, fence: Fence, *, restore: Restore = "calls") -> None:
        super().__init__()
        self._fence = fence
        self._restore = restoring.checked(restore)

    # ---- tools ----------------------------------------------------------------------------------------------------

    async def awrap_tool_call(
        self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], Awaitable[ToolOutput]]
    ) -> ToolOutput:
        """See AgentMiddleware."""

        async def execute() -> Any:
            return _judged(await handler(request))

        try:
            with _ending_the_run():
                return _marked(await self._fence.around(self._call_of(request), execute))
        except NotDone as error:
            return _marked(_refusal(request, error))

    def wrap_tool_call(self, request: ToolCallRequest, handler: Callable[[ToolCallRequest], ToolOutput]) -> ToolOutput:
        """See AgentMiddleware."""
        try:
            with _ending_the_run():
                return _marked(self._fence.around_blocking(self._call_of(request), lambda: _judged(handler(request))))
        except NotDone as error:
            return _marked(_refusal(request, error))

    def _call_of(self, request: ToolCallRequest) -> ModelCall:
        asked = request.tool_call
        agent, calls = _subgraphs_of_the_step(request.runtime.config)
        calls.append((agent, asked["id"] or "", asked["name"]))
        return ModelCall(
            partial(_identity_of, request),
            asked["name"],
            asked["id"] or "",
            asked["args"],
            tool=self._fence.tool_of(request.tool),
            asks=(GraphBubbleUp,),
            rebuild=tuple if _has_artifact(request.tool) else None,
        )

    # ---- the model ------------------------------------------------------------------------------------------------

    async def awrap_model_call(
        self, request: ModelRequest[Any], handler: Callable[[ModelRequest[Any]], Awaitable[ModelResponse[Any]]]
    ) -> ExtendedModelResponse[Any]:
        """See AgentMiddleware. `before_model` would be too early: a run that resumes at the model's node skips it."""
        tools = _tools_of(request)
        with _ending_the_run():
            found = await restoring.restored(self._fence, _history_of(request.state, None, tools), self._restore)
        while True:
            added = _messages_for(found, tools)
            try:
                return _extended(await handler(request.override(messages=[*request.messages, *added])), added, found)
            except Exception as error:  # noqa: BLE001 - any other is raised again
                found = _after_a_refusal(found, error)

    def wrap_model_call(
        self, request: ModelRequest[Any], handler: Callable[[ModelRequest[Any]], ModelResponse[Any]]
    ) -> ExtendedModelResponse[Any]:
        """See `awrap_model_call`."""
        tools = _tools_of(request)
        with _ending_the_run():
            found = restoring.restored_blocking(self._fence, _history_of(request.state, None, tools), self._restore)
        while True:
            added = _messages_for(found, tools)
            try:
                return _extended(handler(request.override(messages=[*request.messages, *added])), added, found)
            except Exception as error:  # noqa: BLE001 - any other is raised again
                found = _after_a_refusal(found, error)

    def model_node(self, model: Runnable[Any, Any]) -> Runnable[Any, dict[str, Any]]:
        """A node for a graph of your own. It restores the state's `messages`, and asks `model` with them."""

        def update(found: Restored, added: list[AnyMessage], said: AnyMessage) -> dict[str, Any]:
            return {"messages": [*added, _with_bookmark(said, found)]}

        async def ask(state: Any, config: RunnableConfig) -> dict[str, Any]:
            with _ending_the_run():
                found = await restoring.restored(self._fence, _history_of(state, config), self._restore)
            added = _messages_for(found, {})
            return update(found, added, await model.ainvoke([*_messages_of(state), *added], config))

        def ask_blocking(state: Any, config: RunnableConfig) -> dict[str, Any]:
            with _ending_the_run():
                found = restoring.restored_blocking(self._fence, _history_of(state, config), self._restore)
            added = _messages_for(found, {})
            return update(found, added, model.invoke([*_messages_of(state), *added], config))

        return RunnableLambda(ask_blocking, ask, name="model")


async def rollback_to(fence: Fence, checkpoint: StateSnapshot) -> TakenBack:
    """Take back the thread's calls after a checkpoint, which is one of `get_state_history`. See `Fence.rollback`."""
    return await restoring.rollback_to(fence, _history_of(checkpoint.values, checkpoint.config))


def rollback_to_blocking(fence: Fence, checkpoint: StateSnapshot) -> TakenBack:
    """`rollback_to` for a program without an event loop."""
    return restoring.rollback_to_blocking(fence, _history_of(checkpoint.values, checkpoint.config))


@contextmanager
def _ending_the_run() -> Iterator[None]:
    try:
        yield
    except FenceAwayError as error:
        raise RunEndsError(str(error)) from error


# ---- a tool's call and its answer ------------------------------------------------------------------------------------


def _identity_of(request: ToolCallRequest) -> CallIdentity:
    """The identity: the thread, the model's message, and the number of the call among those with the same id."""
    thread = _thread_of(request.runtime.config)
    if thread is None:
        raise UsageError('give the agent a checkpointer, and its run config={"configurable": {"thread_id": …}}')
    call_id = request.tool_call["id"]
    asked = request.tool_call["name"], request.tool_call["args"]
    for at, message in reversed(list(enumerate(_messages_of(request.state)))):
        same = [call for call in getattr(message, "tool_calls", ()) if call["id"] == call_id]
        if isinstance(message, AIMessage) and same:
            ordinal = next((number for number, call in enumerate(same) if (call["name"], call["args"]) == asked), 0)
            return CallIdentity(thread, message.id or f"message {at}", call_id or "none", ordinal)
    raise UsageError(f"no message of the state has a tool call with the id {call_id!r}")


def _thread_of(config: RunnableConfig) -> str | None:
    thread = config.get("configurable", {}).get("thread_id")
    return None if thread is None else str(thread)


def _messages_of(state: Any) -> Sequence[AnyMessage]:
    if isinstance(state, list):
        return state
    return state.get("messages", ()) if isinstance(state, Mapping) else state.messages


def _has_artifact(tool: object) -> bool:
    return getattr(tool, "response_format", None) == "content_and_artifact"


def _judged(answer: ToolOutput) -> ToolOutput | ErrorAnswer:
    return ErrorAnswer(answer) if isinstance(answer, ToolMessage) and answer.status == "error" else answer


def _marked(answer: ToolOutput) -> ToolOutput:
    if isinstance(answer, ToolMessage):
        answer.response_metadata[_ANSWERED] = True
    return answer


def _refusal(request: ToolCallRequest, error: NotDone) -> ToolMessage:
    """The message for the model. A failure without an effect is raised instead, so that middleware can retry it."""
    cause = error.__cause__
    if error.is_without_effect and isinstance(cause, Exception) and (failure := _retriable(cause, str(error))):
        raise failure from cause
    call = request.tool_call
    return ToolMessage(str(error), name=call["name"], tool_call_id=call["id"], status="error")


def _retriable(cause: Exception, text: str) -> Exception | None:
    """A copy of a tool's error that is also a ToolInvocationError. None if its class cannot be combined with that.

    Retrying middleware looks for the tool's own class. If nothing retries, the tool node gives `text` to the model.
    """
    try:
        own: Any = type(cause)
        kind = _also_for_the_model(own)
        failure: Exception = kind.__new__(kind, *cause.args)
        vars(failure).update(vars(cause), message=text)
    except TypeError:
        return None
    failure.args = (text,)
    return failure if getattr(failure, "message", None) == text else None


@lru_cache(maxsize=256)
def _also_for_the_model(kind: Any) -> type[Exception]:
    return type(kind.__name__, (kind, ToolInvocationError), {"__str__": lambda self: self.message})


# ---- the history ----------------------------------------------------------------------------------------------------


def _history_of(state: Any, config: RunnableConfig | None, tools: Collection[str] | None = None) -> History:
    """The bookmark is in the state, and on the model's message. A subgraph or a client may keep only the messages."""
    config, messages = ensure_config(config), convert_to_messages(_messages_of(state))
    marks = [(at, mark) for at, message in enumerate(messages) if (mark := message.response_metadata.get(BOOKMARK))]
    bookmark = (state.get(BOOKMARK) if isinstance(state, Mapping) else None) or (marks[-1][1] if marks else None)
    since = messages[max((at for at, mark in marks if mark == bookmark), default=0) :]
    names = {call["id"]: call["name"] for message in since for call in getattr(message, "tool_calls", ())}
    agent, calls = _subgraphs_of_the_step(config)
    answered = [(tool_call_id, name) for other, tool_call_id, name in calls if other != agent]
    answered += [
        (message.tool_call_id, message.name or names.get(message.tool_call_id, ""))
        for at, message in enumerate(since)
        if isinstance(message, ToolMessage) and not (marks and _is_stand_in(since, at))
    ]
    said = [message.text for message in since if isinstance(message, HumanMessage)]
    ids = {call["id"] for message in messages for call in getattr(message, "tool_calls", ())}
    return History(_thread_of(config), bookmark, answered, said, ids, tools)


def _is_stand_in(messages: Sequence[BaseMessage], at: int) -> bool:
    """Whether a program has closed an interrupted call with a message of its own, before the user's next one."""
    after = next((message for message in messages[at:] if not isinstance(message, ToolMessage)), None)
    return _ANSWERED not in messages[at].response_metadata and isinstance(after, HumanMessage)


def _subgraphs_of_the_step(config: RunnableConfig) -> tuple[str, list[tuple[str, str, str]]]:
    """This agent's namespace, and the calls that the subgraphs of the outermost graph's step have made so far.

    Agents that run side by side share the thread. The calls of one are not missing from the history of another.
    """
    configurable = config.get("configurable", {})
    agent = configurable.get("checkpoint_ns", "").rpartition("|")[0]
    step = configurable.get("checkpoint_map", {}).get("")
    is_subgraph = agent and step and current_model_call() is None
    return agent, _calls_of_step(_thread_of(config), step) if is_subgraph else []


@lru_cache(maxsize=4096)
def _calls_of_step(thread: str | None, checkpoint_id: str) -> list[tuple[str, str, str]]:
    return []


def _tools_of(request: ModelRequest[Any]) -> dict[str, Any]:
    return {tool.name: tool for tool in request.tools if not isinstance(tool, dict)}


def _messages_for(found: Restored, tools: Mapping[str, Any]) -> list[AnyMessage]:
    added: list[AnyMessage] = [HumanMessage(found.note)] if found.note else []
    for call in found.calls:
        asked = {"name": call.name, "args": call.arguments, "id": call.tool_call_id}
        added += [AIMessage("", tool_calls=[asked]), _answer_to(call, tools.get(call.name))]
    return added


def _answer_to(call: MissedCall, tool: object) -> ToolMessage:
    message = partial(ToolMessage, name=call.name, tool_call_id=call.tool_call_id, response_metadata={_ANSWERED: True})
    if call.error is not None:
        return message(str(call.error), status="error")
    content, artifact = call.answer if _has_artifact(tool) else (call.answer, None)
    if isinstance(content, Command):  # its answer is among the messages of its update
        updated = content.update.get("messages", ()) if isinstance(content.update, Mapping) else ()
        content = next((one for one in convert_to_messages(updated) if isinstance(one, ToolMessage)), "done")
    return message(
        content.content if isinstance(content, ToolMessage) else msg_content_output(content), artifact=artifact
    )


def _after_a_refusal(found: Restored, error: Exception) -> Restored:
    """The next form to try. A provider that signs its tool calls answers restored ones with HTTP 400."""
    errors = (error, error.__cause__)
    if found.calls and any(getattr(one, name, None) == 400 for one in errors for name in ("status_code", "code")):
        return found.as_note()
    raise error


def _with_bookmark(message: Any, found: Restored) -> Any:
    if found.bookmark is None or not isinstance(message, AIMessage):
        return message
    return message.model_copy(update={"response_metadata": message.response_metadata | {BOOKMARK: found.bookmark}})


def _extended(response: ModelResponse[Any], added: list[AnyMessage], found: Restored) -> ExtendedModelResponse[Any]:
    result = [*added, *(_with_bookmark(message, found) for message in response.result)]
    return ExtendedModelResponse(replace(response, result=result), Command(update={BOOKMARK: found.bookmark}))
