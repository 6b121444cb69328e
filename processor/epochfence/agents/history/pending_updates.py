"""Build one-line updates that tell a model what has become of its calls.

The model was told that `book(seat=12)` is still running, and it has since succeeded. Or it saw a success that has since
been undone. `missed_reader` finds such calls in the log (each is a `Seen`), and then:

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
from epochfence.calls.call_log import TRANSACTION, parse_call_kind
from epochfence.calls.conversations import Seen, Unseen
from epochfence.clients.outcomes import Committed


class _UpdateDraft(NamedTuple):
    """`render` turns a formatted call, such as `book(seat=12)`, into the update's text."""

    logged: Seen
    render: Callable[[str], str]
    audience: Audience


def draft_updates(unseen: Unseen, depth: int) -> list[_UpdateDraft]:
    completions = [logged for logged in unseen.ends if _should_report_completion(logged, depth)]
    return [
        *(_UpdateDraft(logged, _make_completion_formatter(logged, unseen), Audience.EVERY) for logged in completions),
        *(_UpdateDraft(logged, _make_undo_formatter(logged), Audience.EVERY) for logged in unseen.taken_back),
        # The history lacks these calls, so their undo matters only if an earlier notice has mentioned them.
        *(_UpdateDraft(logged, _make_undo_formatter(logged), Audience.HAS_NOTE) for logged in unseen.lost_and_undone),
    ]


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
        if is_sub_agent and draft.audience is Audience.EVERY:  # one tool may run several, each with its own history
            draft = draft._replace(audience=Audience.HAS_CALL)
        updates.append(_render_update(draft, tools.get(call.tool), path, depth=len(parent_path)))
    return updates


def _render_update(draft: _UpdateDraft, tool: FencedTool | None, path: CallPath, depth: int) -> PendingUpdate:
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


def _should_report_completion(completed: Seen, depth: int) -> bool:
    """Report successes, but not failures inside another fenced tool, since only that tool's code saw the call."""
    if isinstance(completed.state, Committed):
        return True
    request = completed.request
    if request.has_tool_depth:  # only calls with a path have it
        is_fenced_tool_between_agent_and_call = request.tool_depth > depth
        return not is_fenced_tool_between_agent_and_call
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
