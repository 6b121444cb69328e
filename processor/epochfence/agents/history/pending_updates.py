"""Build the one-line updates for calls that completed or were undone since the model last saw them.

`missed_reader` drafts the updates, fetches each call's *path* (the enclosing model tool calls, one more per sub-agent),
and then builds them. `Seen` is a logged call with its current state. In `Unseen`, `ends` has the completed calls,
`taken_back` the undone ones, and `made_again` the ids of those that were retried. `lost_and_undone` calls are missing
from the history, so their undo is reported only where a notice has mentioned them (`Audience.HAS_NOTE`).
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple

from epochfence.agents.history.call_descriptions import (
    format_redacted,
    format_result,
    format_tag,
    format_unredacted,
    to_missed_call,
)
from epochfence.agents.history.missed_calls import Audience, CallPath, PendingUpdate
from epochfence.agents.history.model_messages import describe_completion, describe_retried_call
from epochfence.agents.tool_options import FencedTool
from epochfence.calls.advice.texts import describe_rollback
from epochfence.calls.call_log import TRANSACTION, parse_call_kind
from epochfence.calls.conversations import Seen, Unseen
from epochfence.clients.outcomes import Committed


class _UpdateDraft(NamedTuple):
    """`render` turns a formatted call, such as `book(seat=12)`, into the update's text."""

    logged: Seen
    render: Callable[[str], str]
    audience: Audience


def draft_updates(unseen: Unseen, depth: int) -> list[_UpdateDraft]:
    """Draft an update for each completion and undo. `depth` is the reader's sub-agent nesting level."""
    completions = [logged for logged in unseen.ends if _should_report_completion(logged, depth)]
    return [
        *(_UpdateDraft(logged, _make_completion_formatter(logged, unseen), Audience.EVERY) for logged in completions),
        *(_UpdateDraft(logged, _make_undo_formatter(logged), Audience.EVERY) for logged in unseen.taken_back),
        *(_UpdateDraft(logged, _make_undo_formatter(logged), Audience.HAS_NOTE) for logged in unseen.lost_and_undone),
    ]


def build_updates(
    drafts: list[_UpdateDraft], tools: Mapping[str, FencedTool], paths: Mapping[str, CallPath], parent_path: CallPath
) -> list[PendingUpdate]:
    """Render the drafts that concern the agent at `parent_path`. `paths` has each call's path, by call_id."""
    depth = len(parent_path)
    updates = []
    for logged, render, audience in drafts:
        path = paths.get(logged.call.call_id, ())
        if parent_path and not _belongs_to_sub_agent(path, parent_path):
            continue
        if parent_path and audience is Audience.EVERY:
            audience = Audience.HAS_CALL  # one tool may run several sub-agents: tell only those that know the call
        tool = tools.get(logged.call.tool)
        tool_call_id = path[depth].tool_call_id if path else None
        tag = format_tag(logged)  # such as "(call 1a2b3c4d)"
        notice = f"{render(format_redacted(logged, tool))} {tag}"
        tool_text = render(format_unredacted(logged, tool))  # may be shown only inside a tool result
        success = None  # if the call itself can be added to the history, it replaces the notice
        if isinstance(logged.state, Committed) and logged.undo is None:
            success = replace(to_missed_call(logged, depth, tool), note=notice)
            tool_text += f" {format_result(logged.state)}"
        tool_text += f" {tag}"
        updates.append(PendingUpdate(logged.call.call_id, tool_call_id, tag, notice, tool_text, audience, success))
    return updates


def _should_report_completion(completed: Seen, depth: int) -> bool:
    """Always report successes. Skip failures nested in a fenced tool, since only that tool's code saw the call."""
    if isinstance(completed.state, Committed):
        return True
    request = completed.request
    if request.has_tool_depth:  # `tool_depth` is the path length at the innermost enclosing fenced tool
        return request.tool_depth <= depth
    return request.parent_id is None or parse_call_kind(request.parent_id) == TRANSACTION


def _make_completion_formatter(logged: Seen, unseen: Unseen) -> Callable[[str], str]:
    if logged.call.call_id in unseen.made_again:
        return describe_retried_call
    return lambda call: describe_completion(call, logged.state, logged.facts)


def _make_undo_formatter(logged: Seen) -> Callable[[str], str]:
    return lambda call: describe_rollback(call, logged.undo)


def _belongs_to_sub_agent(path: CallPath, parent_path: CallPath) -> bool:
    """Compare paths by tool name rather than id, because a sub-agent may keep its history across runs."""
    if len(path) <= len(parent_path):
        return False
    return all(actual.name == expected.name for actual, expected in zip(path, parent_path, strict=False))
