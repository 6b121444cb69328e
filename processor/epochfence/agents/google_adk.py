"""Adapter for Google's Agent Development Kit (ADK).

Suppose `book` succeeds, and the process dies before ADK stores the result. The model would book again. So `FencePlugin`
logs each call, and *restores* from the log what the session lacks. ADK calls its hooks in this order:

1. `before_run_callback` prepares a run with `exclusive=True`, which raises SupersededError once a newer one starts.
2. `before_agent_callback` restores the result if the session has only the call.
3. `before_model_callback` restores calls that are missing altogether, and adds a text *notice* about other changes,
   such as a rollback. It saves its position in the log as a *bookmark*, from which the next model request reads on.
4. `before_tool_callback` routes the call through `Fence.around`, which logs it. Steps 3 and 4 repeat.
5. `after_run_callback` logs that the user's message has its final reply, which ends the turn.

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

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from epochfence.agents import Fence, NotDone, restoring
from epochfence.agents.adapter import CallIdentity, current_model_call
from epochfence.agents.adapter_hints import warn_if_not_fence
from epochfence.agents.history import rules as history_rules
from epochfence.agents.history.adk_events import (
    FOR_OTHER_AGENTS_KEY,
    classify_event,
    drop_rewound,
    find_denied_calls,
    find_unanswered_calls,
    get_text,
    list_calls,
    list_results,
)
from epochfence.agents.history.adk_restoring import (
    add_to_session_and_request,
    append_event,
    build_result_part,
    notify_other_agents,
    prepare_agent_contents,
    restore_result,
)
from epochfence.agents.history.history_factory import create_history
from epochfence.agents.history.rules import ContentReader, Message, MessageKind, RequestedCall
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn, is_exclusive
from epochfence.agents.restoring import BOOKMARK, History, Restore
from epochfence.agents.scope.call_sites import create_model_tool_call
from epochfence.agents.tool_copies import route_adk_tool
from epochfence.agents.tool_options import find_fenced_tool
from epochfence.agents.toolset_support import AdkInterrupt, build_unknown_tool_error
from epochfence.calls.exclusive_runs import ExclusiveRun, SupersededError
from epochfence.errors import extra
from epochfence.system.usage_hints import explain_arguments

with extra("google-adk"):
    from google.adk import Context, Runner
    from google.adk.agents import BaseAgent, LlmAgent
    from google.adk.events import Event
    from google.adk.models import LlmRequest
    from google.adk.plugins import BasePlugin
    from google.adk.sessions import Session
    from google.adk.tools import BaseTool
    from google.adk.tools.base_toolset import BaseToolset
    from google.genai.types import Content, FunctionCall, Part

_SUCCESSES_KEY = "epochfence_successes"
"""Event metadata: the call_ids of the successful calls whose results the event fills in."""
_EXCLUSIVE_RUN_KEY = "epochfence_run"
"""Key in the private metadata shared by all copies of an invocation context."""
_HOOKS_RAISING_SUPERSEDED = ("run_before_agent_callback", "run_before_model_callback", "run_after_run_callback")


class FencePlugin(BasePlugin):
    """Fences the tools passed to `Fence.open`. Other tools run unfenced.

    Before each model request, it adds calls missing from the history and reports rollbacks. `restore="notes"` adds the
    calls as text, and `restore="nothing"` leaves the history unchanged.

    To identify a run's turn, set both `turn` and `after`, and optionally `exclusive`, in `RunConfig.custom_metadata`.
    """

    @explain_arguments("plugins=[FencePlugin(fence)]")
    def __init__(self, fence: Fence, *, restore: Restore = "calls") -> None:
        super().__init__("epochfence")
        warn_if_not_fence("FencePlugin", fence)
        self._fence = fence
        self._restore = restoring.validate_mode(restore)

    async def before_run_callback(self, *, invocation_context: Any) -> None:
        """Set up an exclusive run, and patch the hooks in which ADK would wrap SupersededError in a RuntimeError."""
        config = invocation_context.run_config
        if not is_exclusive(config and config.custom_metadata):
            return
        invocation_context._private_metadata[_EXCLUSIVE_RUN_KEY] = ExclusiveRun()
        manager = invocation_context.plugin_manager
        for name in _HOOKS_RAISING_SUPERSEDED:
            hook = getattr(manager, name)
            if not _is_patched(hook, _unwrap_superseded):
                setattr(manager, name, partial(_unwrap_superseded, hook))

    async def before_tool_callback(self, *, tool: BaseTool, tool_args: dict[str, Any], tool_context: Context) -> None:
        """Patch the tool to run through the fence.

        ADK has no hook that wraps a tool, and returning a result from this one would skip the agent's own callbacks.
        """
        vars(tool_context)["_fence"] = self._fence
        if not _is_patched(tool.run_async, _run_fenced):
            vars(tool)["run_async"] = partial(_run_fenced, tool, tool.run_async)

    async def before_agent_callback(self, *, agent: BaseAgent, callback_context: Context) -> None:
        """Fill in lost results for the agent's last message, if the user has sent a message since.

        They must be stored before ADK builds the model request, since it then moves each result next to its call.
        """
        context = callback_context
        if self._restore != "calls" or not isinstance(agent, LlmAgent) or agent.include_contents == "none":
            return
        events = drop_rewound(context.session.events)
        unanswered = find_unanswered_calls(events, context)
        if not unanswered:
            return
        tools = {tool.name: tool for tool in await agent.canonical_tools(context)}
        history = replace(_build_history(context.session, events, context, tools), unanswered=unanswered)
        additions = await restoring.fetch_additions(self._fence, history)
        logged_calls = additions.recovered_results
        if not logged_calls:
            return
        parts = []
        for model_call, logged_call in additions.pair_with_results(unanswered):
            if logged_call is None:
                result = {"error": history_rules.get_placeholder_result()}
            else:
                result = await restore_result(logged_call, additions, context, tools)
            parts.append(build_result_part(model_call.tool_call_id, model_call.name, result))
        successes = [call.call_id for call in logged_calls if call.error is None]
        await append_event(Content(role="user", parts=parts), context, {_SUCCESSES_KEY: successes})
        # Needed even with a single agent: if a result were the last event, ADK would drop the user's message.
        await notify_other_agents(logged_calls, context)

    async def before_model_callback(self, *, callback_context: Context, llm_request: LlmRequest) -> None:
        """Add missing calls and notices to the session and the request."""
        context = callback_context
        llm_request.contents = prepare_agent_contents(llm_request.contents, context.session)
        events = drop_rewound(context.session.events)
        history = _build_history(context.session, events, context, llm_request.tools_dict)
        additions = await restoring.fetch_additions(self._fence, history, self._restore)
        if self._restore == "nothing":
            return
        await add_to_session_and_request(additions, context, llm_request)
        # An AgentTool copies its sub-agent's state to the parent session, which would overwrite the parent's bookmark.
        is_sub_agent = current_model_call() is not None
        if not is_sub_agent:
            context.state[BOOKMARK] = additions.bookmark

    async def after_run_callback(self, *, invocation_context: Any) -> None:
        """Record the end of the turn, if the run has given a final reply."""
        session = invocation_context.session
        events = drop_rewound(session.events)
        message_events = [event for event in events if event.content or event.error_code]
        if self._restore == "nothing" or not message_events or message_events[-1].error_code:
            return
        last_event = message_events[-1]
        if (
            classify_event(last_event) in (MessageKind.MODEL, MessageKind.TOOL_RESULT)
            and last_event.is_final_response()
        ):
            history = replace(_build_history(session, events), turn=_find_turn(events, invocation_context))
            await restoring.end_turn(self._fence, history, history.bookmark)


class FencedToolset(BaseToolset):
    """Returned by `fenced(name=…)(toolset)`. Fences the named tool and passes the others through."""

    def __init__(self, wrapped: BaseToolset, tool_name: str, stub: Callable[..., Awaitable[Any]]) -> None:
        super().__init__(disable_invocation_cache=True)  # the wrapped toolset has its own
        self._wrapped = wrapped
        self._tool_name = tool_name
        self._stub = stub  # the `@fenced` function through which the tool's calls are routed
        self.__fenced__ = find_fenced_tool(stub)

    async def get_tools(self, readonly_context: Any = None) -> list[BaseTool]:
        """Return the tools with prefixed names. Raises UsageError if the fenced tool is not among them."""
        tools = {tool.name: tool for tool in await self._wrapped.get_tools_with_prefix(readonly_context)}
        if self._tool_name not in tools:
            raise build_unknown_tool_error(self._tool_name, tools)
        tools[self._tool_name] = route_adk_tool(self._stub, tools[self._tool_name])
        return list(tools.values())

    async def process_llm_request(self, *, tool_context: Context, llm_request: LlmRequest) -> None:
        await self._wrapped.process_llm_request(tool_context=tool_context, llm_request=llm_request)

    def get_auth_config(self) -> Any:
        return self._wrapped.get_auth_config()

    async def close(self) -> None:
        await self._wrapped.close()


@explain_arguments("await rewind(fence, runner, user_id=…, session_id=…, before_invocation_id=…)")
async def rewind(fence: Fence, runner: Runner, *, user_id: str, session_id: str, before_invocation_id: str) -> Any:
    """Call `runner.rewind_async`, roll back the calls that it discards, and return the rollback report.

    Raises UsageError, without changing anything, if the end of the remaining events cannot be located in the log.
    """
    service = runner.session_service
    load_session = partial(service.get_session, app_name=runner.app_name, user_id=user_id, session_id=session_id)
    if (session := await load_session()) is not None:
        invocations = [event.invocation_id for event in session.events]
        if before_invocation_id in invocations:  # otherwise ADK raises its own error
            remaining = session.events[: invocations.index(before_invocation_id)]
            await restoring.check_rewind(fence, _build_rewind_history(session, drop_rewound(remaining)))
    await runner.rewind_async(user_id=user_id, session_id=session_id, rewind_before_invocation_id=before_invocation_id)
    session = await load_session()
    assert session is not None
    return await restoring.rollback_to(fence, _build_rewind_history(session, drop_rewound(session.events)))


def _build_rewind_history(session: Session, events: list[Event]) -> History:
    """Describe the events that a rewind retains. Calls that are logged after them will be rolled back."""
    bookmark_indexes = [index for index, event in enumerate(events) if event.actions.state_delta.get(BOOKMARK)]
    message_events = [event for event in events[max(bookmark_indexes, default=0) :] if event.content]
    messages: list[Message[Any]] = []
    for event in message_events:
        calls = [RequestedCall(call.id or "", call.name or "", arguments={}) for call in event.get_function_calls()]
        messages.append(Message(classify_event(event), event, calls))
    # A rewind cuts just before a user message. Add a dummy one, so that trailing unanswered calls are retained.
    if messages and messages[-1].calls:
        messages.append(Message(MessageKind.USER, item=None))
    # The history is known to be complete only if ADK's Runner wrote it. Its invocation ids start with "e-".
    has_all_calls = all(event.invocation_id.startswith("e-") for event in message_events)
    return replace(_build_history(session, events), messages=messages, has_all_calls=has_all_calls)


def conversation_of(session: Session) -> str:
    """Return a session's conversation id. It includes the app and user, since session ids alone are not unique."""
    parts = (session.app_name, session.user_id, session.id)
    return "/".join(part.replace("%", "%25").replace("/", "%2F") for part in parts)


def _is_patched(method: object, wrapper: object) -> bool:
    return getattr(method, "func", None) is wrapper


async def _unwrap_superseded(hook: Callable[..., Awaitable[Any]], **arguments: Any) -> Any:
    try:
        return await hook(**arguments)
    except RuntimeError as error:
        if isinstance(error.__cause__, SupersededError):
            raise error.__cause__ from None
        raise


def _find_exclusive_run(context: Any) -> ExclusiveRun | None:
    """Accepts a callback context or an invocation context."""
    invocation = context.get_invocation_context() if isinstance(context, Context) else context
    run: ExclusiveRun | None = getattr(invocation, "_private_metadata", {}).get(_EXCLUSIVE_RUN_KEY)
    return run


async def _run_fenced(tool: BaseTool, run: Any, *, args: dict[str, Any], tool_context: Context) -> Any:
    fence: Fence | None = vars(tool_context).get("_fence")
    handler = partial(run, args=args, tool_context=tool_context)
    # The patched tool is shared with a runner that does not use the plugin.
    if fence is None:
        return await handler()
    identity = partial(_build_identity, tool_context, (tool.name, args))
    tool_call_id = tool_context.function_call_id or ""
    call = create_model_tool_call(
        identity,
        tool.name,
        tool_call_id,
        args,
        tool=fence.tool_of(tool),
        interrupt_types=(AdkInterrupt,),  # a result of this type requests user input, and means no effect
        turn=lambda: _find_turn(drop_rewound(tool_context.session.events), tool_context),
        exclusive_run=_find_exclusive_run(tool_context),
    )
    try:
        return await fence.around(call, handler)
    except NotDone as error:  # its text tells the model what became of the call
        return {"error": str(error)}


def _build_identity(context: Context, name_and_args: tuple[str, dict[str, Any]]) -> CallIdentity:
    """Identify a call by its session and the model event that requested it.

    A tool that needs confirmation or auth returns and is invoked again, so each such interrupt starts a new call.
    """
    conversation = conversation_of(context.session)
    tool_call_id = context.function_call_id or "none"
    interrupt_count = 0
    for event in reversed(context.session.events):
        if tool_call_id in {*event.actions.requested_tool_confirmations, *event.actions.requested_auth_configs}:
            interrupt_count += 1
        if candidates := [(call.name, call.args) for call in event.get_function_calls() if call.id == tool_call_id]:
            ordinal = candidates.index(name_and_args) if name_and_args in candidates else 0  # ids may repeat
            step_id = f"{event.id} {interrupt_count}"
            return CallIdentity(conversation, step_id, tool_call_id, ordinal)
    return CallIdentity(conversation, context.invocation_id, tool_call_id)


def _build_history(
    session: Session, events: list[Event], context: Context | None = None, tools: Collection[str] | None = None
) -> History:
    """Describe what the session already contains, so that `restoring` adds only what is missing.

    It matches the calls logged since the bookmark against `answered`, and repeats no notice that it finds in `said`.
    """
    bookmark_index = max((i for i, event in enumerate(events) if BOOKMARK in event.actions.state_delta), default=None)
    since_bookmark = events[bookmark_index:]
    # Calls of agents running in parallel are not missing, even if they have no result yet.
    accounted_for: list[Any] = [*list_results(since_bookmark), *_list_parallel_calls(events, context)]
    visible_events = [event for event in events if FOR_OTHER_AGENTS_KEY not in (event.custom_metadata or {})]
    return create_history(
        conversation_of(session),
        bookmark=None if bookmark_index is None else events[bookmark_index].actions.state_delta[BOOKMARK],
        seen_results=[(item.id, item.name) for item in accounted_for],
        visible_texts=[
            get_text(part) for event in visible_events if event.content for part in event.content.parts or ()
        ],
        tool_call_ids={call.id or "" for event in events for call in event.get_function_calls()},
        tools=tools,
        keeps_ids=False,  # restored calls get new ids, which `is_restored_id` recognizes
        restored_success_ids=[
            call_id for event in events for call_id in (event.custom_metadata or {}).get(_SUCCESSES_KEY, ())
        ],
        turn=_find_turn(events, context),
        get_unverified_results=lambda call_id: [
            item.response for item in list_results(since_bookmark) if item.id == call_id
        ],
        inserts_earlier_calls=True,  # calls of past turns are restored before the user's message
        is_first_request=True,  # only a new run adds a user message
        unverified_result_ids=find_denied_calls(events, since_bookmark),  # their results did not come from the tool
        list_calls=partial(list_calls, visible_events, context),
    )


def _list_parallel_calls(events: Sequence[Event], context: Context | None) -> list[FunctionCall]:
    if context is None:
        return []
    run_events = (event for event in events if event.invocation_id == context.invocation_id)
    return [call for event in run_events if event.branch != context.branch for call in event.get_function_calls()]


def _find_turn(events: Sequence[Event], context: Any) -> Turn | None:
    """Accepts a callback context, an invocation context or None."""
    ids = None
    if context is not None:
        options = context.run_config and context.run_config.custom_metadata
        ids = TurnIds.from_options(options, context.invocation_id, _find_exclusive_run(context))
    messages = [Message(classify_event(event), event.content.parts or []) for event in events if event.content]
    return find_current_turn(messages, _CONTENT_READER, ids)


_CONTENT_READER = ContentReader[list[Part]](
    text=lambda parts: "".join(map(get_text, parts)),
    attachments=lambda parts: [part for part in parts if part.inline_data or part.file_data],
)
