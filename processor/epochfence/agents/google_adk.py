"""A fence for the tools of an agent of Google's Agent Development Kit.

Example:

    from google.adk import Agent, apps
    from epochfence import Fence, fenced
    from epochfence.agents.google_adk import FencePlugin

    @fenced(undo=None)
    def book(seat: int) -> str:
        return "booked"

    with Fence.start([book]) as fence:  # give the app to a Runner in this block
        app = apps.App(name="trips", root_agent=Agent(name="clerk", tools=[book]), plugins=[FencePlugin(fence)])
"""

from collections.abc import Sequence
from functools import partial
from typing import Any

from epochfence.agents import Fence, NotDone, restoring
from epochfence.agents.adapter import CallIdentity, ModelCall, current_model_call
from epochfence.agents.restoring import BOOKMARK, History, Restore, Restored
from epochfence.errors import extra

with extra("google-adk"):
    from google.adk import Context, Runner
    from google.adk.events import Event
    from google.adk.models import LlmRequest
    from google.adk.plugins import BasePlugin
    from google.adk.sessions import Session
    from google.adk.tools import BaseTool
    from google.genai.types import Content, FunctionCall, FunctionResponse, Part


class FencePlugin(BasePlugin):
    """Fences the tools that the fence was opened with. For `restore` see docs/frameworks.md."""

    def __init__(self, fence: Fence, *, restore: Restore = "calls") -> None:
        super().__init__("epochfence")
        self._fence, self._restore = fence, restoring.checked(restore)

    async def before_tool_callback(self, *, tool: BaseTool, tool_args: dict[str, Any], tool_context: Context) -> None:
        """No hook encloses a tool, and an answer from this one would skip the agent's own. So the tool is wrapped."""
        vars(tool_context)["_fence"] = self._fence
        if getattr(tool.run_async, "func", None) is not _run_in_the_fence:
            vars(tool)["run_async"] = partial(_run_in_the_fence, tool, tool.run_async)

    async def before_model_callback(self, *, callback_context: Context, llm_request: LlmRequest) -> None:
        """Add the calls that the session lacks, to the session and to the request."""
        context, run = callback_context, callback_context.get_invocation_context()
        history = _history_of(context.session, _in_force(context.session.events), context, llm_request)
        found = await restoring.restored(self._fence, history, self._restore)
        for author, content in _contents_for(found, context.agent_name):
            event = Event(invocation_id=run.invocation_id, author=author, branch=run.branch, content=content)
            await run.session_service.append_event(context.session, event)
            llm_request.contents.append(content)
        if current_model_call() is None:  # an AgentTool copies its state to the outer session
            context.state[BOOKMARK] = found.bookmark


async def rewind(fence: Fence, runner: Runner, *, user_id: str, session_id: str, before_invocation_id: str) -> Any:
    """`runner.rewind_async`, which also takes back the calls that it cuts off. See `Fence.rollback` for the result."""
    await runner.rewind_async(user_id=user_id, session_id=session_id, rewind_before_invocation_id=before_invocation_id)
    session = await runner.session_service.get_session(app_name=runner.app_name, user_id=user_id, session_id=session_id)
    assert session is not None
    return await restoring.rollback_to(fence, _history_of(session, _in_force(session.events)))


def conversation_of(session: Session) -> str:
    """The id of a session's conversation. Two users may have sessions with the same id."""
    return "/".join(
        one.replace("%", "%25").replace("/", "%2F") for one in (session.app_name, session.user_id, session.id)
    )


async def _run_in_the_fence(tool: BaseTool, run: Any, *, args: dict[str, Any], tool_context: Context) -> Any:
    fence: Fence | None = vars(tool_context).get("_fence")
    handler = partial(run, args=args, tool_context=tool_context)
    if fence is None:  # a runner without the plugin has the same tool
        return await handler()
    identity = partial(_identity_of, tool_context, (tool.name, args))
    call = ModelCall(identity, tool.name, tool_context.function_call_id or "", args, tool=fence.tool_of(tool))
    try:
        return await fence.around(call, handler)
    except NotDone as error:
        return {"error": str(error)}


def _identity_of(context: Context, asked: tuple[str, dict[str, Any]]) -> CallIdentity:
    """The session and the model's event. A tool that asks a person returns, so each question begins a new call."""
    conversation, call_id, questions = conversation_of(context.session), context.function_call_id or "none", 0
    for event in reversed(context.session.events):
        questions += call_id in {**event.actions.requested_tool_confirmations, **event.actions.requested_auth_configs}
        if same := [(call.name, call.args) for call in event.get_function_calls() if call.id == call_id]:
            ordinal = same.index(asked) if asked in same else 0
            return CallIdentity(conversation, f"{event.id} {questions}", call_id, ordinal)
    return CallIdentity(conversation, context.invocation_id, call_id)


def _in_force(events: Sequence[Event]) -> list[Event]:
    """A rewind leaves the events that it cuts off in the session."""
    kept: list[Event] = []
    began: dict[str, int] = {}
    for at, event in enumerate(events):
        began.setdefault(event.invocation_id, at)
        if (cut := event.actions.rewind_before_invocation_id) in began:
            kept = _in_force(events[: began[cut]])
        else:
            kept.append(event)
    return kept


def _history_of(
    session: Session, events: list[Event], context: Context | None = None, request: LlmRequest | None = None
) -> History:
    mark = max((at for at, event in enumerate(events) if BOOKMARK in event.actions.state_delta), default=None)
    since = events[mark:]
    known: list[Any] = [answer for event in since for answer in event.get_function_responses()]
    if context is not None:  # the calls of agents that run side by side
        beside = [one for one in events if one.invocation_id == context.invocation_id and one.branch != context.branch]
        known += [call for event in beside for call in event.get_function_calls()]
    return History(
        conversation_of(session),
        None if mark is None else events[mark].actions.state_delta[BOOKMARK],
        [(one.id, one.name) for one in known],
        [part.text or "" for event in since if event.content for part in event.content.parts or ()],
        {call.id or "" for event in events for call in event.get_function_calls()},
        None if request is None else request.tools_dict,
    )


def _contents_for(found: Restored, agent: str) -> list[tuple[str, Content]]:
    added = [("user", Content(role="user", parts=[Part(text=found.note)]))] if found.note else []
    for call in found.calls:
        answer = call.answer if isinstance(call.answer, dict) else {"result": call.answer}
        asked = FunctionCall(id=call.tool_call_id, name=call.name, args=dict(call.arguments))
        said = FunctionResponse(
            id=asked.id, name=call.name, response={"error": str(call.error)} if call.error else answer
        )
        # Gemini signs its calls, and takes this documented signature for a call that it has not made.
        signed = Part(function_call=asked, thought_signature=b"skip_thought_signature_validator")
        added.append((agent, Content(role="model", parts=[signed])))
        added.append((agent, Content(role="user", parts=[Part(function_response=said)])))
    return added
