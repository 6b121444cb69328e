"""Describe a Google ADK session as a framework-independent `History`, to be compared with the log of tool calls.

The comparison finds the calls that a crash has lost, which are then *restored* to the session. Each comparison leaves a
*bookmark* (a log position) in the session state, so the next one needs only the results stored after it.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from epochfence.agents.history.adk_events import (
    FOR_OTHER_AGENTS_KEY,
    SUCCESSES_KEY,
    classify_event,
    find_denied_calls,
    get_text,
    list_calls,
    list_results,
)
from epochfence.agents.history.rules import AskedCall, ContentReader, Message, MessageKind
from epochfence.agents.history.turns import Turn, TurnIds, find_current_turn
from epochfence.agents.restoring import BOOKMARK, History
from epochfence.agents.scope.adk_exclusive_runs import find_exclusive_run
from epochfence.errors import extra

with extra("google-adk"):
    from google.adk import Context
    from google.adk.events import Event
    from google.genai.types import FunctionCall, Part


def build_history(
    conversation: str, events: list[Event], context: Context | None = None, tools: Collection[str] | None = None
) -> History:
    """`context` and `tools` belong to the running agent, if there is one."""
    bookmark_index = max((i for i, event in enumerate(events) if BOOKMARK in event.actions.state_delta), default=None)
    since_bookmark = events[bookmark_index:]
    # Calls of agents running in parallel are not lost, even if they have no result yet.
    accounted_for: list[Any] = [*list_results(since_bookmark), *_list_parallel_calls(events, context)]
    visible_events = [event for event in events if FOR_OTHER_AGENTS_KEY not in (event.custom_metadata or {})]
    visible_parts = [part for event in visible_events if event.content for part in event.content.parts or ()]
    restored_ids = [call_id for event in events for call_id in (event.custom_metadata or {}).get(SUCCESSES_KEY, ())]
    return History(
        conversation,
        bookmark=None if bookmark_index is None else events[bookmark_index].actions.state_delta[BOOKMARK],
        turn=find_turn(events, context),
        # What the model already knows, and must not be told twice.
        answered=[(item.id, item.name) for item in accounted_for],
        said=[get_text(part) for part in visible_parts],
        successes=restored_ids,
        tool_call_ids={call.id or "" for event in events for call in event.get_function_calls()},
        list_calls=partial(list_calls, visible_events, context),
        # Results to verify against the log: one may say "denied" although the call was executed.
        bypassed=find_denied_calls(events, since_bookmark),
        answers_to=lambda tool_call_id: [
            item.response for item in list_results(since_bookmark) if item.id == tool_call_id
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
        calls = [AskedCall(call.id or "", call.name or "", arguments={}) for call in event.get_function_calls()]
        messages.append(Message(classify_event(event), event, calls))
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
    messages = [Message(classify_event(event), event.content.parts or []) for event in events if event.content]
    return find_current_turn(messages, _CONTENT_READER, ids)


_CONTENT_READER = ContentReader[list[Part]](
    text=lambda parts: "".join(map(get_text, parts)),
    attachments=lambda parts: [part for part in parts if part.inline_data or part.file_data],
)
