"""Build one-line updates that tell a model what has become of its calls.

The model was told that `book(seat=12)` is still running, and it has since succeeded. Or it saw a success that has since
been undone. `missed_reader` finds such calls in the log (each is a `LoggedCall`), and then:

1. `draft_updates` chooses which to report, and the wording.
2. The reader fetches each call's *path*: the model's tool calls that led to it. If the main agent calls the sub-agent
   `travel`, which calls `book`, that is (travel, book). The main agent has depth 0, and `travel` depth 1.
3. `build_updates` renders those that concern one agent. An update's `Audience` says which chat histories get it: EVERY
   one, those that mention the call at all (HAS_CALL), or those with an earlier notice about it (HAS_NOTE).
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
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.conversations import ConversationUpdates, LoggedCall
from epochfence.clients.outcomes import Committed
from epochfence.protocol.conventions.relations import TRANSACTION


class _UpdateDraft(NamedTuple):
    """`render` turns a formatted call, such as `book(seat=12)`, into the update's text."""

    logged: LoggedCall
    render: Callable[[str], str]
    audience: Audience


def draft_updates(unseen: ConversationUpdates, depth: int) -> list[_UpdateDraft]:
    drafts = []
    for completed in unseen.ends:
        has_succeeded = isinstance(completed.state, Committed)
        # The failure of a nested call concerns only the tool that made it.
        if has_succeeded or not _is_nested_in_fenced_tool(completed, depth):
            drafts.append(_UpdateDraft(completed, _make_completion_formatter(completed, unseen), Audience.EVERY))
    drafts += [_draft_rollback(undone, Audience.EVERY) for undone in unseen.taken_back]
    # The history lacks these calls, so their undo matters only if an earlier notice has mentioned them.
    drafts += [_draft_rollback(undone, Audience.HAS_NOTE) for undone in unseen.lost_and_undone]
    return drafts


def build_updates(
    drafts: list[_UpdateDraft], tools: Mapping[str, FencedTool], paths: Mapping[str, CallPath], parent_path: CallPath
) -> list[PendingUpdate]:
    """Render the drafts for the agent at `parent_path`. `paths` is by call_id."""
    is_sub_agent = bool(parent_path)
    updates = []
    for draft in drafts:
        call = draft.logged.call
        path = paths.get(call.call_id, ())
        if is_sub_agent and not _belongs_to_sub_agent(path, parent_path):
            continue
        # One tool may run several sub-agents, which share a path. Only the one that made the call is concerned.
        if is_sub_agent and draft.audience is Audience.EVERY:
            draft = draft._replace(audience=Audience.HAS_CALL)
        updates.append(_render_update(draft, tools.get(call.tool), path, depth=len(parent_path)))
    return updates


def _render_update(draft: _UpdateDraft, tool: FencedTool | None, path: CallPath, depth: int) -> PendingUpdate:
    """Render each form in which the model may get the update: a notice, a tool result, or the whole call."""
    logged, render, audience = draft
    tool_call_id = path[depth].tool_call_id if path else None
    tag = format_tag(logged)  # such as "(call 1a2b3c4d)"
    # A notice may be appended to a user message, so it omits untrusted strings. A tool result may show them.
    notice = f"{render(format_redacted(logged, tool))} {tag}"
    tool_text = render(format_unredacted(logged, tool))
    success = None  # if the call itself can be added to the history, it replaces the notice
    if isinstance(logged.state, Committed) and logged.undo is None:
        success = replace(to_missed_call(logged, depth, tool), note=notice)
        tool_text += f" {format_result(logged.state)}"
    return PendingUpdate(logged.call.call_id, tool_call_id, tag, notice, f"{tool_text} {tag}", audience, success)


def _is_nested_in_fenced_tool(logged: LoggedCall, agent_depth: int) -> bool:
    """Whether another fenced tool lies between the agent and this call."""
    request = logged.request
    if request.has_tool_depth:  # the length of the path to the innermost fenced tool that encloses the call
        return request.tool_depth > agent_depth
    # The call has no path, so go by its parent. A transaction is logged as a parent too, but is not a tool.
    return request.parent_id is not None and parse_call_kind(request.parent_id) != TRANSACTION


def _make_completion_formatter(logged: LoggedCall, unseen: ConversationUpdates) -> Callable[[str], str]:
    if logged.call.call_id in unseen.made_again:
        return describe_retried_call
    return lambda call: describe_completion(call, logged.state, logged.facts)


def _draft_rollback(logged: LoggedCall, audience: Audience) -> _UpdateDraft:
    return _UpdateDraft(logged, lambda call: describe_rollback(call, logged.undo), audience)


def _belongs_to_sub_agent(path: CallPath, parent_path: CallPath) -> bool:
    """Compare paths by tool name rather than id, because a sub-agent may keep its history across runs."""
    if len(path) <= len(parent_path):
        return False
    return all(actual.name == expected.name for actual, expected in zip(path, parent_path, strict=False))
