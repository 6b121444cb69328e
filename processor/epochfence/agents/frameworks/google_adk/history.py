"""Describe a Google ADK session as a `History`, which is compared with the log to find tool calls lost in a crash.

Each comparison saves a *bookmark* (a log position) in the session state, so the next one needs only later events:

    user    "Book seat 12 and pay"      the bookmark is saved after this event
    model   search(), book(), pay()
    tool    search: "seat 12 is free"   answered
    tool    pay: denied by the user     answered, but the answer bypassed the tool

If the log has `book`, that call is restored to the session. If it has `pay`, another attempt ran it despite the denial.
"""

from collections.abc import Collection, Sequence
from functools import partial
from typing import Any

from epochfence.agents.frameworks.google_adk.events import (
    FOR_OTHER_AGENTS_KEY,
    RESTORED_SUCCESSES_KEY,
    find_turn,
    get_text,
    list_results,
)
from epochfence.agents.history.provider_messages import parse_arguments
from epochfence.agents.restoring import BOOKMARK, History
from epochfence.agents.scope.accessors import current_model_call
from epochfence.errors import extra

with extra("google-adk"):
    from google.adk import Context
    from google.adk.events import Event
    from google.genai.types import FunctionCall, FunctionResponse

_CONFIRMATION_TOOL = "adk_request_confirmation"


def build_history(
    conversation: str, events: list[Event], context: Context | None = None, tools: Collection[str] | None = None
) -> History:
    """Summarize what the model has seen. `context` and `tools` belong to the running agent, if there is one."""
    bookmark_index = max((i for i, event in enumerate(events) if BOOKMARK in event.actions.state_delta), default=None)
    new_results = list_results(events[bookmark_index:])
    # Calls of agents running in parallel are not lost, even if they have no answer yet.
    answered_or_parallel: list[Any] = [*new_results, *_list_parallel_calls(events, context)]
    # When a call is restored, the adapter adds an event to tell the other agents. It is kept from the calling agent.
    visible_events = [event for event in events if FOR_OTHER_AGENTS_KEY not in (event.custom_metadata or {})]
    visible_parts = [part for event in visible_events if event.content for part in event.content.parts or ()]
    all_metadata = [event.custom_metadata or {} for event in events]
    return History(
        conversation,
        bookmark=None if bookmark_index is None else events[bookmark_index].actions.state_delta[BOOKMARK],
        turn=find_turn(events, context),
        # What the model already knows, and must not be told twice.
        answered=[(item.id, item.name) for item in answered_or_parallel],
        said=[get_text(part) for part in visible_parts],
        successes=[call_id for metadata in all_metadata for call_id in metadata.get(RESTORED_SUCCESSES_KEY, ())],
        tool_call_ids={call.id or "" for event in events for call in event.get_function_calls()},
        list_calls=partial(list_calls, visible_events, context),
        # Answers to verify against the log.
        bypassed=_find_denied_calls(events, new_results),
        answers_to=lambda tool_call_id: [item.response for item in new_results if item.id == tool_call_id],
        # How to restore a lost call.
        tools=tools,
        keeps_ids=False,  # give it a new tool_call_id
        inserts_earlier_calls=True,  # if it predates the user's latest message, put it before that message
        # Enables the check for a resent user message. Safe on every request, as only a new agent run adds a message.
        # A sub-agent has no such check, and each of its requests would count as another sub-agent.
        begins_run=current_model_call() is None,
        run_key=None if context is None else get_run_key(context),
    )


def get_run_key(context: Context) -> tuple[str, str | None]:
    """Agents that hand over to each other share a branch, and parallel ones do not."""
    return context.invocation_id, context.branch


def list_calls(events: Sequence[Event], context: Context | None) -> list[tuple[str, str]]:
    """List (id, tool) for this agent's calls. Other agents' calls reach the model only as text."""
    agent_events = [event for event in events if context is not None and event.author == context.agent_name]
    return [(call.id or "", call.name or "") for event in agent_events for call in event.get_function_calls()]


def _list_parallel_calls(events: Sequence[Event], context: Context | None) -> list[FunctionCall]:
    if context is None:
        return []
    run_events = (event for event in events if event.invocation_id == context.invocation_id)
    return [call for event in run_events if event.branch != context.branch for call in event.get_function_calls()]


def _find_denied_calls(events: Sequence[Event], new_results: Sequence[FunctionResponse]) -> set[str]:
    decisions = [result for result in new_results if result.name == _CONFIRMATION_TOOL]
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
