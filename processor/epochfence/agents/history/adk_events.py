"""Read the events of a Google ADK session, and describe them as a `History` to compare with the log of tool calls.

A session's events are more than what the model sees. They include events that a rewind has discarded, those of other
agents, and placeholder results. They also include what the adapter has added: calls *restored* from the log after a
crash, and *notices*, which are texts that tell the model about a change such as a rollback.

Each comparison saves a *bookmark* (a log position) in the session state, so the next one needs only later results.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from epochfence.agents.history import restored_ids
from epochfence.agents.history import rules as history_rules
from epochfence.agents.history.provider_messages import parse_arguments
from epochfence.agents.history.rules import ContentReader, Message, MessageKind, ModelToolCall
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn
from epochfence.agents.restoring import BOOKMARK, History
from epochfence.agents.scope.adk_exclusive_runs import find_exclusive_run
from epochfence.errors import extra

with extra("google-adk"):
    from google.adk import Context
    from google.adk.events import Event
    from google.adk.sessions import Session
    from google.genai.types import Content, FunctionCall, FunctionResponse, Part

_ABORTED_ERROR_CODE = "INVOCATION_ABORTED"
"""Marks the results that ADK generates for a cancelled run's calls. They say nothing about the calls' effects."""
_CONFIRMATION_TOOL = "adk_request_confirmation"
IS_NOTICE_KEY = "epochfence_note"
FOR_OTHER_AGENTS_KEY = "epochfence_for_other_agents"
SUCCESSES_KEY = "epochfence_successes"
"""Event metadata: the call_ids of the successful calls whose results the event fills in."""


def drop_rewound(events: Sequence[Event]) -> list[Event]:
    """Filter out the events discarded by rewinds, which ADK leaves in the session."""
    retained: list[Event] = []
    start_by_invocation: dict[str, int] = {}
    for index, event in enumerate(events):
        start_by_invocation.setdefault(event.invocation_id, index)
        if (rewind_target := event.actions.rewind_before_invocation_id) in start_by_invocation:
            retained = drop_rewound(events[: start_by_invocation[rewind_target]])
        else:
            retained.append(event)
    return retained


def list_calls(events: Sequence[Event], context: Context | None) -> list[tuple[str, str]]:
    """List (id, tool) for this agent's calls. Other agents' calls reach the model only as text."""
    agent_events = [event for event in events if context is not None and event.author == context.agent_name]
    return [(call.id or "", call.name or "") for event in agent_events for call in event.get_function_calls()]


def _list_results(events: Sequence[Event]) -> list[FunctionResponse]:
    """Return the tool results, excluding placeholders for aborted or interrupted calls."""
    real_events = [event for event in events if event.error_code != _ABORTED_ERROR_CODE]
    results = [result for event in real_events for result in event.get_function_responses()]
    return [result for result in results if result.response != {"error": history_rules.get_placeholder_result()}]


def find_unanswered_calls(events: Sequence[Event], context: Context) -> list[ModelToolCall]:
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
    return [ModelToolCall(call.id or "", call.name or "", call.args or {}) for call in calls]


def _find_last_model_message(events: Sequence[Event], context: Context) -> int | None:
    invocation = context.get_invocation_context()
    origin = (context.agent_name, invocation.branch, invocation.isolation_scope, "model")
    for index, event in reversed(list(enumerate(events))):
        if event.content and (event.author, event.branch, event.isolation_scope, event.content.role) == origin:
            return index
    return None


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


def list_tagged_texts(session: Session, key: str) -> list[str]:
    events = [event for event in session.events if key in (event.custom_metadata or {})]
    return [_get_text(part) for event in events if event.content for part in event.content.parts or ()]


def _get_text(part: Part) -> str:
    if part.function_response is None:
        return part.text or ""
    return "\n".join(value for value in (part.function_response.response or {}).values() if isinstance(value, str))


def _classify_event(event: Event) -> MessageKind:
    if event.content is None or {IS_NOTICE_KEY, FOR_OTHER_AGENTS_KEY} & set(event.custom_metadata or ()):
        return MessageKind.OTHER
    return to_message(event.content, notices=()).kind


def ends_with_final_reply(events: Sequence[Event]) -> bool:
    last_event = next((event for event in reversed(events) if event.content or event.error_code), None)
    if last_event is None or last_event.error_code:
        return False
    return _classify_event(last_event) in (MessageKind.MODEL, MessageKind.ANSWER) and last_event.is_final_response()


def to_message(content: Content, notices: Collection[str]) -> Message[Content]:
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
        return Message(MessageKind.NOTE, build_text_content("user", text), note=text)
    kind = history_rules.classify_text(MessageKind.MODEL if content.role == "model" else MessageKind.USER, text)
    return Message(kind, content, note=text if kind is MessageKind.NOTE else "")


def build_text_content(role: str, text: str) -> Content:
    return Content(role="user" if role == "user" else "model", parts=[Part(text=text)])


def build_history(
    conversation: str, events: list[Event], context: Context | None = None, tools: Collection[str] | None = None
) -> History:
    """`context` and `tools` belong to the running agent, if there is one."""
    bookmark_index = max((i for i, event in enumerate(events) if BOOKMARK in event.actions.state_delta), default=None)
    since_bookmark = events[bookmark_index:]
    # Calls of agents running in parallel are not lost, even if they have no result yet.
    accounted_for: list[Any] = [*_list_results(since_bookmark), *_list_parallel_calls(events, context)]
    visible_events = [event for event in events if FOR_OTHER_AGENTS_KEY not in (event.custom_metadata or {})]
    visible_parts = [part for event in visible_events if event.content for part in event.content.parts or ()]
    restored_ids = [call_id for event in events for call_id in (event.custom_metadata or {}).get(SUCCESSES_KEY, ())]
    return History(
        conversation,
        bookmark=None if bookmark_index is None else events[bookmark_index].actions.state_delta[BOOKMARK],
        turn=find_turn(events, context),
        # What the model already knows, and must not be told twice.
        answered=[(item.id, item.name) for item in accounted_for],
        said=[_get_text(part) for part in visible_parts],
        successes=restored_ids,
        tool_call_ids={call.id or "" for event in events for call in event.get_function_calls()},
        list_calls=partial(list_calls, visible_events, context),
        # Results to verify against the log: one may say "denied" although the call was executed.
        bypassed=_find_denied_calls(events, since_bookmark),
        answers_to=lambda tool_call_id: [
            item.response for item in _list_results(since_bookmark) if item.id == tool_call_id
        ],
        # How to restore a lost call.
        tools=tools,
        keeps_ids=False,  # give it a new tool_call_id
        inserts_earlier_calls=True,  # if it predates the user's latest message, put it before that message
        # Enables the check for a resent user message. Safe on every request, as only a new agent run adds a message.
        begins_run=True,
    )


def build_rewind_history(conversation: str, events: list[Event]) -> History:
    """Describe the events that a rewind retains. Calls that are logged after them will be rolled back."""
    bookmark_indexes = [index for index, event in enumerate(events) if event.actions.state_delta.get(BOOKMARK)]
    message_events = [event for event in events[max(bookmark_indexes, default=0) :] if event.content]
    messages: list[Message[Any]] = []
    for event in message_events:
        calls = [ModelToolCall(call.id or "", call.name or "", arguments={}) for call in event.get_function_calls()]
        messages.append(Message(_classify_event(event), event, calls))
    # A rewind cuts just before a user message. Add a dummy one, so that trailing unanswered calls are retained.
    if messages and messages[-1].calls:
        messages.append(Message(MessageKind.USER, item=None))
    # The history is known to be complete only if ADK's Runner wrote it. Its invocation ids start with "e-".
    has_all_calls = all(event.invocation_id.startswith("e-") for event in message_events)
    return replace(build_history(conversation, events), messages=messages, has_all_calls=has_all_calls)


def _list_parallel_calls(events: Sequence[Event], context: Context | None) -> list[FunctionCall]:
    if context is None:
        return []
    run_events = (event for event in events if event.invocation_id == context.invocation_id)
    return [call for event in run_events if event.branch != context.branch for call in event.get_function_calls()]


def find_turn(events: Sequence[Event], context: Any) -> Turn | None:
    """Identify the user message being answered. `context` is a callback context, an invocation context or None."""
    ids = None
    if context is not None:
        options = context.run_config and context.run_config.custom_metadata
        ids = TurnIds.of_run(options, context.invocation_id, find_exclusive_run(context))
    messages = [Message(_classify_event(event), event.content.parts or []) for event in events if event.content]
    return find_current_turn(messages, _CONTENT_READER, ids)


_CONTENT_READER = ContentReader[list[Part]](
    text=lambda parts: "".join(map(_get_text, parts)),
    attachments=lambda parts: [part for part in parts if part.inline_data or part.file_data],
)
