"""Adapter for Google's Agent Development Kit (ADK).

Suppose `book` succeeds, and the process dies before ADK stores the result. The model would book again. So `FencePlugin`
logs each call, and *restores* from the log what the session lacks. ADK calls its hooks in this order:

1. `before_run_callback` prepares a run with `exclusive=True`, which raises SupersededError once a newer one starts.
2. `before_agent_callback` restores the result if the session has only the call.
3. `before_model_callback` restores calls that are missing altogether, and adds a text *notice* about other changes,
   such as a rollback. It saves its position in the log as a *bookmark*, from which the next model request reads on.
4. `before_tool_callback` routes the call through `Fence.around`, which logs it. Steps 3 and 4 repeat.
5. `after_run_callback` logs that the user's message has its final reply, which ends the turn.

Agents can share a session, and ADK quotes one agent's events to the others as user text. Restored tool output must not
gain that authority, so `_append_event` hides it as a "thought", and the others get only a notice without it.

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

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from inspect import isawaitable
from typing import Any

from epochfence.agents import Fence, NotDone, restoring
from epochfence.agents.adapter import CallIdentity, MissedCall, ModelCall, current_model_call
from epochfence.agents.framework_tools import AdkInterrupt, build_unknown_tool_error
from epochfence.agents.history import ordering, restored_ids
from epochfence.agents.history import rules as history_rules
from epochfence.agents.history.provider_messages import parse_arguments
from epochfence.agents.history.rules import AskedCall, ContentReader, Message, MessageKind
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn, is_exclusive
from epochfence.agents.restoring import BOOKMARK, History, Restore, Restored
from epochfence.agents.tool_copies import route_adk_tool
from epochfence.agents.tool_options import find_fenced_tool
from epochfence.calls.exclusive_runs import ExclusiveRun, SupersededError
from epochfence.errors import extra

with extra("google-adk"):
    from google.adk import Context, Runner
    from google.adk.agents import BaseAgent, LlmAgent
    from google.adk.events import Event
    from google.adk.models import LlmRequest
    from google.adk.plugins import BasePlugin
    from google.adk.sessions import Session
    from google.adk.tools import BaseTool
    from google.adk.tools.base_toolset import BaseToolset
    from google.genai.types import Content, FunctionCall, FunctionResponse, Part

_ABORTED_ERROR_CODE = "INVOCATION_ABORTED"
"""Marks the results that ADK generates for a cancelled run's calls. They say nothing about the calls' effects."""
_CONFIRMATION_TOOL = "adk_request_confirmation"
_IS_NOTICE_KEY = "epochfence_note"
_FOR_OTHER_AGENTS_KEY = "epochfence_for_other_agents"
_SUCCESSES_KEY = "epochfence_successes"
"""Event metadata: the call_ids of the successful calls whose results the event fills in."""
_EXCLUSIVE_RUN_KEY = "epochfence_run"
"""Key in the private metadata shared by all copies of an invocation context."""
_HOOKS_RAISING_SUPERSEDED = ("run_before_agent_callback", "run_before_model_callback", "run_after_run_callback")
_NOTICE_FIELD = "note_from_the_program"
_PLACEHOLDER_SIGNATURE = b"skip_thought_signature_validator"
"""Gemini signs its tool calls, and accepts this documented value for calls that it did not generate."""


class FencePlugin(BasePlugin):
    """Fences the tools passed to `Fence.open`. Other tools run unfenced.

    Before each model request, it adds calls missing from the history and reports rollbacks. `restore="notes"` adds the
    calls as text, and `restore="nothing"` leaves the history unchanged.

    To identify a run's turn, set both `turn` and `after`, and optionally `exclusive`, in `RunConfig.custom_metadata`.
    """

    def __init__(self, fence: Fence, *, restore: Restore = "calls") -> None:
        super().__init__("epochfence")
        self._fence = fence
        self._restore = restoring.checked(restore)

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
        events = _drop_rewound(context.session.events)
        unanswered = _find_unanswered_calls(events, context)
        if not unanswered:
            return
        tools = {tool.name: tool for tool in await agent.canonical_tools(context)}
        history = replace(_build_history(context.session, events, context, tools), unanswered=unanswered)
        additions = await restoring.restored(self._fence, history)
        logged_calls = additions.in_place
        if not logged_calls:
            return
        parts = []
        for model_call, logged_call in additions.for_each(unanswered):
            if logged_call is None:
                result = {"error": history_rules.get_placeholder_result()}
            else:
                result = await _restore_result(logged_call, additions, context, tools)
            parts.append(_build_result_part(model_call.tool_call_id, model_call.name, result))
        successes = [call.call_id for call in logged_calls if call.error is None]
        await _append_event(Content(role="user", parts=parts), context, {_SUCCESSES_KEY: successes})
        # Needed even with a single agent: if a result were the last event, ADK would drop the user's message.
        await _notify_other_agents(logged_calls, context)

    async def before_model_callback(self, *, callback_context: Context, llm_request: LlmRequest) -> None:
        """Add missing calls and notices to the session and the request."""
        context = callback_context
        llm_request.contents = _prepare_agent_contents(llm_request.contents, context.session)
        events = _drop_rewound(context.session.events)
        history = _build_history(context.session, events, context, llm_request.tools_dict)
        additions = await restoring.restored(self._fence, history, self._restore)
        if self._restore == "nothing":
            return
        await _add_to_session_and_request(additions, context, llm_request)
        # An AgentTool copies its sub-agent's state to the parent session, which would overwrite the parent's bookmark.
        is_sub_agent = current_model_call() is not None
        if not is_sub_agent:
            context.state[BOOKMARK] = additions.bookmark

    async def after_run_callback(self, *, invocation_context: Any) -> None:
        """Record the end of the turn, if the run has given a final reply."""
        session = invocation_context.session
        events = _drop_rewound(session.events)
        message_events = [event for event in events if event.content or event.error_code]
        if self._restore == "nothing" or not message_events or message_events[-1].error_code:
            return
        last_event = message_events[-1]
        if _classify_event(last_event) in (MessageKind.MODEL, MessageKind.ANSWER) and last_event.is_final_response():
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
            await restoring.check_rewind(fence, _build_rewind_history(session, _drop_rewound(remaining)))
    await runner.rewind_async(user_id=user_id, session_id=session_id, rewind_before_invocation_id=before_invocation_id)
    session = await load_session()
    assert session is not None
    return await restoring.rollback_to(fence, _build_rewind_history(session, _drop_rewound(session.events)))


def _build_rewind_history(session: Session, events: list[Event]) -> History:
    """Describe the events that a rewind retains. Calls that are logged after them will be rolled back."""
    bookmark_indexes = [index for index, event in enumerate(events) if event.actions.state_delta.get(BOOKMARK)]
    message_events = [event for event in events[max(bookmark_indexes, default=0) :] if event.content]
    messages: list[Message[Any]] = []
    for event in message_events:
        calls = [AskedCall(call.id or "", call.name or "", arguments={}) for call in event.get_function_calls()]
        messages.append(Message(_classify_event(event), event, calls))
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
    call = ModelCall(
        identity,
        tool.name,
        tool_call_id,
        args,
        tool=fence.tool_of(tool),
        asks=(AdkInterrupt,),  # a result of this type requests user input, and means no effect
        turn=lambda: _find_turn(_drop_rewound(tool_context.session.events), tool_context),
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


def _drop_rewound(events: Sequence[Event]) -> list[Event]:
    """Filter out the events discarded by rewinds, which ADK leaves in the session."""
    retained: list[Event] = []
    start_by_invocation: dict[str, int] = {}
    for index, event in enumerate(events):
        start_by_invocation.setdefault(event.invocation_id, index)
        if (rewind_target := event.actions.rewind_before_invocation_id) in start_by_invocation:
            retained = _drop_rewound(events[: start_by_invocation[rewind_target]])
        else:
            retained.append(event)
    return retained


def _build_history(
    session: Session, events: list[Event], context: Context | None = None, tools: Collection[str] | None = None
) -> History:
    """Describe what the session already contains, so that `restoring` adds only what is missing.

    It matches the calls logged since the bookmark against `answered`, and repeats no notice that it finds in `said`.
    """
    bookmark_index = max((i for i, event in enumerate(events) if BOOKMARK in event.actions.state_delta), default=None)
    since_bookmark = events[bookmark_index:]
    accounted_for: list[Any] = _list_results(since_bookmark)
    # Calls of agents running in parallel are not missing, even if they have no result yet.
    if context is not None:
        for event in events:
            if event.invocation_id == context.invocation_id and event.branch != context.branch:
                accounted_for += event.get_function_calls()
    visible_events = [event for event in events if _FOR_OTHER_AGENTS_KEY not in (event.custom_metadata or {})]
    return History(
        conversation_of(session),
        bookmark=None if bookmark_index is None else events[bookmark_index].actions.state_delta[BOOKMARK],
        answered=[(item.id, item.name) for item in accounted_for],
        said=[_get_text(part) for event in visible_events if event.content for part in event.content.parts or ()],
        tool_call_ids={call.id or "" for event in events for call in event.get_function_calls()},
        tools=tools,
        keeps_ids=False,  # restored calls get new ids, which `is_restored_id` recognizes
        successes=[call_id for event in events for call_id in (event.custom_metadata or {}).get(_SUCCESSES_KEY, ())],
        turn=_find_turn(events, context),
        answers_to=lambda call_id: [item.response for item in _list_results(since_bookmark) if item.id == call_id],
        inserts_earlier_calls=True,  # calls of past turns are restored before the user's message
        begins_run=True,  # only a new run adds a user message
        bypassed=_find_denied_calls(events, since_bookmark),  # their results did not come from the tool
        list_calls=partial(_list_calls, visible_events, context),
    )


def _find_denied_calls(events: Sequence[Event], since_bookmark: Sequence[Event]) -> set[str]:
    decisions = [result for result in _list_results(since_bookmark) if result.name == _CONFIRMATION_TOOL]
    denied_ids = {decision.id for decision in decisions if not _is_confirmed(decision)}
    if not denied_ids:
        return set()
    confirmations = [call for event in events for call in event.get_function_calls() if call.id in denied_ids]
    return {(confirmation.args or {}).get("originalFunctionCall", {}).get("id") for confirmation in confirmations}


def _is_confirmed(decision: FunctionResponse) -> bool:
    """ADK's web client sends its decision as a JSON text."""
    fields = decision.response or {}
    if isinstance(fields.get("response"), str):
        fields = parse_arguments(fields["response"]) or {}
    return bool(fields.get("confirmed"))


def _list_calls(events: Sequence[Event], context: Context | None) -> list[tuple[str, str]]:
    """List (id, tool) for this agent's calls. Other agents' calls reach the model only as text."""
    agent_events = [event for event in events if context is not None and event.author == context.agent_name]
    return [(call.id or "", call.name or "") for event in agent_events for call in event.get_function_calls()]


def _find_turn(events: Sequence[Event], context: Any) -> Turn | None:
    """Accepts a callback context, an invocation context or None."""
    ids = None
    if context is not None:
        options = context.run_config and context.run_config.custom_metadata
        ids = TurnIds.of_run(options, context.invocation_id, _find_exclusive_run(context))
    messages = [Message(_classify_event(event), event.content.parts or []) for event in events if event.content]
    return find_current_turn(messages, _CONTENT_READER, ids)


_CONTENT_READER = ContentReader[list[Part]](
    text=lambda parts: "".join(map(_get_text, parts)),
    attachments=lambda parts: [part for part in parts if part.inline_data or part.file_data],
)


def _classify_event(event: Event) -> MessageKind:
    if event.content is None or {_IS_NOTICE_KEY, _FOR_OTHER_AGENTS_KEY} & set(event.custom_metadata or ()):
        return MessageKind.OTHER
    return _to_message(event.content, notices=()).kind


def _list_results(events: Sequence[Event]) -> list[FunctionResponse]:
    """Return the tool results, excluding placeholders for aborted or interrupted calls."""
    real_events = [event for event in events if event.error_code != _ABORTED_ERROR_CODE]
    results = [result for event in real_events for result in event.get_function_responses()]
    return [result for result in results if result.response != {"error": history_rules.get_placeholder_result()}]


def _find_last_model_message(events: Sequence[Event], context: Context) -> int | None:
    invocation = context.get_invocation_context()
    origin = (context.agent_name, invocation.branch, invocation.isolation_scope, "model")
    for index, event in reversed(list(enumerate(events))):
        if event.content and (event.author, event.branch, event.isolation_scope, event.content.role) == origin:
            return index
    return None


def _find_unanswered_calls(events: Sequence[Event], context: Context) -> list[AskedCall]:
    """Return the calls without a result in the agent's last message, if the user has sent a message since.

    Otherwise the run is resuming, and ADK retries these calls itself. Long-running calls may still be pending.
    """
    index = _find_last_model_message(events, context)
    if index is None:
        return []
    event, *later_events = events[index:]
    user_events = [later for later in later_events if later.author == "user"]
    if not any(later.content and not later.get_function_responses() for later in user_events):
        return []
    excluded_ids = {result.id for result in _list_results(later_events)} | set(event.long_running_tool_ids or ())
    calls = [call for call in event.get_function_calls() if call.id not in excluded_ids]
    return [AskedCall(call.id or "", call.name or "", call.args or {}) for call in calls]


async def _add_to_session_and_request(additions: Restored, context: Context, request: LlmRequest) -> None:
    # Some providers require a model message between a tool result and a user message.
    filler = _build_text_content("model", history_rules.BRIDGE)
    # History trimming would mistake a stored user message for the start of a turn.
    notice = _build_text_content("model", additions.note)
    notice_texts = {additions.note, *_list_tagged_texts(context.session, _IS_NOTICE_KEY)} - {""}
    to_message = partial(_to_message, notices=notice_texts)
    new_contents = [filler] if ordering.needs_bridge(map(to_message, request.contents)) else []
    if additions.note:
        new_contents.append(notice)
    for call in additions.calls:
        result = await _restore_result(call, additions, context, request.tools_dict)
        new_contents += _build_call_contents(call, result)

    for content in new_contents:
        await _append_event(content, context, {_IS_NOTICE_KEY: True} if content is notice else None)
    current_turn_calls = [call for call in additions.calls if not call.is_earlier]
    await _notify_other_agents(current_turn_calls, context)

    # ADK has already built this request, so it lacks the events that were just appended.
    messages = map(to_message, [*request.contents, *new_contents])
    arranged = ordering.arrange_messages(messages, to_message(filler), _build_text_content)
    request.contents = [_to_content(message) for message in arranged]


async def _append_event(content: Content, context: Context, metadata: dict[str, Any] | None) -> None:
    stored = content.model_copy(deep=True)
    for part in stored.parts or ():
        if part.function_call or part.function_response:
            part.thought = True
    invocation = context.get_invocation_context()
    origin = {
        "invocation_id": invocation.invocation_id,
        "branch": invocation.branch,
        "isolation_scope": invocation.isolation_scope,
    }
    event = Event(author=context.agent_name, content=stored, custom_metadata=metadata, **origin)
    await invocation.session_service.append_event(context.session, event)


async def _notify_other_agents(calls: Sequence[MissedCall], context: Context) -> None:
    if calls:
        notice = history_rules.build_notice([call.note for call in calls])
        await _append_event(_build_text_content("model", notice), context, {_FOR_OTHER_AGENTS_KEY: True})


def _prepare_agent_contents(contents: Sequence[Content], session: Session) -> list[Content]:
    """Remove notices meant for other agents, and clear the thought flags set by `_append_event`."""
    foreign_notices = _list_tagged_texts(session, _FOR_OTHER_AGENTS_KEY)
    retained = []
    for content in contents:
        parts = content.parts or []
        if content.role == "model" and len(parts) == 1 and parts[0].text in foreign_notices:
            continue
        if any(map(_is_disguised_as_thought, parts)):
            content = Content(role=content.role, parts=[part.model_copy(update={"thought": None}) for part in parts])
        retained.append(content)
    return retained


def _is_disguised_as_thought(part: Part) -> bool:
    is_restored_call = part.function_call is not None and restored_ids.is_restored_id(part.function_call.id)
    return bool(part.thought and (is_restored_call or part.function_response))


def _get_text(part: Part) -> str:
    if part.function_response is None:
        return part.text or ""
    return "\n".join(value for value in (part.function_response.response or {}).values() if isinstance(value, str))


def _build_text_content(role: str, text: str) -> Content:
    return Content(role="user" if role == "user" else "model", parts=[Part(text=text)])


def _list_tagged_texts(session: Session, key: str) -> list[str]:
    events = [event for event in session.events if key in (event.custom_metadata or {})]
    return [_get_text(part) for event in events if event.content for part in event.content.parts or ()]


def _to_message(content: Content, notices: Collection[str]) -> Message[Content]:
    """Convert ADK content to the framework-independent form that `ordering` sorts.

    Only texts in `notices`, which the fence stored, are given the user role. The model cannot gain it by imitating one.
    """
    parts = content.parts or []
    tool_parts: list[Any] = [part.function_call or part.function_response for part in parts]
    for part in tool_parts:
        if part is not None and restored_ids.is_restored_id(part.id):
            return Message(restored_ids.classify_restored_id(part.id), content)
    if any(part.function_response for part in parts):
        return Message(MessageKind.ANSWER, content)
    text = (parts[0].text or "") if len(parts) == 1 else ""
    if text in notices:
        return Message(MessageKind.NOTE, _build_text_content("user", text), note=text)
    kind = history_rules.classify_text(MessageKind.MODEL if content.role == "model" else MessageKind.USER, text)
    return Message(kind, content, note=text if kind is MessageKind.NOTE else "")


def _to_content(message: Message[Content]) -> Content:
    """Convert back to ADK content, including the notice that `ordering` attached to the message.

    In a tool result it becomes a field, because providers other than Gemini would take a text part for a user message.
    """
    content = message.item
    parts = list(message.item.parts or ())
    if not message.note or message.kind is MessageKind.NOTE:
        return content
    if message.kind is MessageKind.USER:
        return Content(role=content.role, parts=[*parts, Part(text=f"\n\n{message.note}")])
    index = max(index for index, part in enumerate(parts) if part.function_response)
    result: Any = parts[index].function_response
    with_notice = result.model_copy(update={"response": {**(result.response or {}), _NOTICE_FIELD: message.note}})
    parts[index] = parts[index].model_copy(update={"function_response": with_notice})
    return Content(role=content.role, parts=parts)


async def _restore_result(
    call: MissedCall, additions: Restored, context: Context, tools: Mapping[str, BaseTool]
) -> Any:
    if call.error is not None:
        return {"error": str(call.error)}
    try:
        return await _run_output_hooks(call, tools[call.name], context.get_invocation_context())
    except Exception as error:  # noqa: BLE001 - a callback may raise anything
        restoring.warn_hook_failed(call, error)
        return additions.left_out(call)  # describes the call without its unfiltered result


async def _run_output_hooks(call: MissedCall, tool: BaseTool, invocation: Any) -> Any:
    """Pass a restored result through `after_tool_callback` as ADK does: plugins first, and the first value wins."""
    hook_kwargs = {"tool": tool, "tool_context": Context(invocation, function_call_id=call.tool_call_id)}
    plugins = invocation.plugin_manager
    result = await plugins.run_after_tool_callback(tool_args=call.arguments, result=call.answer, **hook_kwargs)
    for callback in invocation.agent.canonical_after_tool_callbacks:
        if result is not None:
            break
        result = callback(args=call.arguments, tool_response=call.answer, **hook_kwargs)
        if isawaitable(result):
            result = await result
    return call.answer if result is None else result


def _build_call_contents(call: MissedCall, result: Any) -> list[Content]:
    function_call = FunctionCall(id=call.tool_call_id, name=call.name, args=dict(call.arguments))
    return [
        Content(role="model", parts=[Part(function_call=function_call, thought_signature=_PLACEHOLDER_SIGNATURE)]),
        Content(role="user", parts=[_build_result_part(call.tool_call_id, call.name, result)]),
    ]


def _build_result_part(tool_call_id: str, name: str, result: Any) -> Part:
    response = result if isinstance(result, dict) else {"result": result}
    return Part(function_response=FunctionResponse(id=tool_call_id, name=name, response=response))
