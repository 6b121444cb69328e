"""Build one-line updates that tell a model what has become of its calls.

The model was told that `book(seat=12)` is still running, and it has since succeeded. Or it saw a success that has since
been undone. It gets the update as a *note*, a text appended to a message: "book(seat=12) was undone (call 1a2b3c4d)".

The main agent gets all updates. A sub-agent is told only about the calls under it, going by their *path*: the model's
tool calls that led to them. If the sub-agent `travel` calls `book`, that call's path is (travel, book). The main
agent's own path is empty, and the sub-agent's is (travel). An agent's depth is the length of its path.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from epochfence.agents.history.call_descriptions import (
    format_redacted,
    format_result,
    format_tag,
    format_unredacted,
    to_missed_call,
)
from epochfence.agents.history.missed_calls import Audience, CallPath, PendingUpdate
from epochfence.agents.history.model_messages import describe_completion, describe_repeat, describe_retried_call
from epochfence.agents.scope.call_numbering import short_hash
from epochfence.agents.tool_options import FencedTool
from epochfence.calls import ledgers
from epochfence.calls.advice.texts import describe_rollback
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import parse_call_kind
from epochfence.calls.conversation.logged_calls import ConversationUpdates, LoggedCall
from epochfence.calls.ledgers.request_metadata import RequestView
from epochfence.clients.outcomes import Committed
from epochfence.wire.call_names import TRANSACTION


class _UpdateDraft(NamedTuple):
    """`render` turns a formatted call, such as `book(seat=12)`, into the update's text."""

    logged: LoggedCall
    render: Callable[[str], str]
    audience: Audience


async def fetch_pending_updates(
    call_log: CallLog,
    conversation: str,
    changes: ConversationUpdates,
    tools: Mapping[str, FencedTool],
    agent_path: CallPath,
) -> list[PendingUpdate]:
    """Return the updates that concern the agent at `agent_path`."""
    drafts = [
        *_draft_completions(completed=changes.ends, retried_ids=changes.made_again, agent_depth=len(agent_path)),
        *(_draft_rollback(rolled_back, Audience.EVERY, changes.made_again) for rolled_back in changes.taken_back),
        # A crash, say, kept these calls out of the history, so their undo matters only if it has a note about them.
        *(_draft_rollback(rolled_back, Audience.HAS_NOTE, set()) for rolled_back in changes.lost_and_undone),
    ]
    paths = await _fetch_paths(call_log, conversation, {draft.logged.call.call_id for draft in drafts})
    updates = list(_render_repeats(changes.repeats, tools, agent_path))
    for draft in drafts:
        call = draft.logged.call
        path = paths.get(call.call_id, ())
        if agent_path:  # a sub-agent
            if not _belongs_to_sub_agent(path, agent_path):
                continue
            # One tool may run several sub-agents, which share a path. Only the one that made the call is concerned.
            if draft.audience is Audience.EVERY:
                draft = draft._replace(audience=Audience.HAS_CALL)
        updates.append(_render_update(draft, tools.get(call.tool), path, depth=len(agent_path)))
    return updates


def describe_forgotten_calls(
    requests: list[ledgers.CallRequested], tools: Mapping[str, FencedTool]
) -> list[PendingUpdate]:
    """Return one note for each tool whose calls the history lacks, and the log has forgotten."""
    updates = []
    for name, request in {request.tool: request for request in requests}.items():
        mark = f"(old call {short_hash(request.call_id)[:8]})"
        note = (
            f"An earlier turn has called {tools[name].name if name in tools else name} too long ago for the details "
            f"to be known. It may have been done, so check before you do the same again. {mark}"
        )
        updates.append(PendingUpdate(request.call_id, None, mark, note, note, Audience.EVERY))
    return updates


def _render_repeats(
    repeats: list[ledgers.OutcomeReported], tools: Mapping[str, FencedTool], agent_path: CallPath
) -> Iterator[PendingUpdate]:
    for entry in repeats:
        assert entry.repeat is not None
        request = RequestView(entry.metadata or {})
        path = request.path
        if agent_path and not _belongs_to_sub_agent(path, agent_path):
            continue
        tool = tools.get(entry.tool or "")
        name = entry.tool if tool is None else tool.name
        tool_call_id = path[len(agent_path)].tool_call_id if path else request.step_tool_call[0]
        # A note that the history has is not sent again, so each repeat needs a mark of its own.
        mark = f"(repeat {short_hash(f'{entry.call_id} {entry.repeat.requester}')[:8]})"
        note = f"{describe_repeat(str(name), entry.repeat)} {mark}"
        audience = Audience.HAS_CALL if agent_path else Audience.EVERY
        yield PendingUpdate(entry.call_id, tool_call_id or None, mark, note, note, audience, is_repeat=True)


def _draft_completions(completed: list[LoggedCall], retried_ids: set[str], agent_depth: int) -> list[_UpdateDraft]:
    drafts = []
    for logged in completed:
        has_succeeded = isinstance(logged.state, Committed)
        if not has_succeeded and _is_nested_in_fenced_tool(logged, agent_depth):
            continue  # the failure concerns only the tool that made the call
        if logged.call.call_id in retried_ids:
            drafts.append(_UpdateDraft(logged, describe_retried_call, Audience.EVERY))
        else:
            render = partial(describe_completion, outcome=logged.state, details=logged.facts)
            drafts.append(_UpdateDraft(logged, render, Audience.EVERY))
    return drafts


def _draft_rollback(logged: LoggedCall, audience: Audience, retried_ids: set[str]) -> _UpdateDraft:
    if logged.call.call_id in retried_ids:
        return _UpdateDraft(logged, describe_retried_call, audience)
    return _UpdateDraft(logged, lambda call: describe_rollback(call, logged.undo), audience)


async def _fetch_paths(call_log: CallLog, conversation: str, call_ids: set[str]) -> dict[str, CallPath]:
    """Return the path of each call's latest request, preferring one that did not go on to a rerun.

    A repeat of an undone key first requests the old call, but its answer is that of the next run.
    """
    paths: dict[str, CallPath] = {}
    if not call_ids:
        return paths
    ledger = call_log.ledger(ledgers.conversation(conversation))
    entries: Any = ledger.iter_newest_first(await ledger.fetch_head())
    wanted_ids = set(call_ids)
    reruns: list[tuple[str, CallPath]] = []  # the first run's call_id, and the path of the request
    async with aclosing(entries):
        async for record in entries:
            entry = record.entry
            if not isinstance(entry, ledgers.CallRequested):
                continue
            if entry.call_id in wanted_ids:
                paths[entry.call_id] = entry.path
                if (entry.rerun_of or entry.call_id, entry.path) not in reruns:
                    wanted_ids.remove(entry.call_id)
            if entry.rerun_of is not None:
                reruns.append((entry.rerun_of, entry.path))
            if not wanted_ids:
                break
    return paths


def _render_update(draft: _UpdateDraft, tool: FencedTool | None, path: CallPath, depth: int) -> PendingUpdate:
    """Render each form in which the model may get the update: a note, a tool result, or the whole call."""
    logged, render, audience = draft
    tool_call_id = path[depth].tool_call_id if path else None
    tag = format_tag(logged)  # such as "(call 1a2b3c4d)"
    # A note may be appended to a user message, so it omits untrusted strings. A tool result may show them.
    note = f"{render(format_redacted(logged, tool))} {tag}"
    tool_text = render(format_unredacted(logged, tool))
    call_to_insert = None
    if isinstance(logged.state, Committed) and logged.undo is None:  # a success that was not rolled back
        call_to_insert = replace(to_missed_call(logged, depth, tool), note=note)
        tool_text += f" {format_result(logged.state)}"
    return PendingUpdate(
        logged.call.call_id,
        tool_call_id,
        mark=tag,
        note=note,
        for_a_tool=f"{tool_text} {tag}",
        audience=audience,
        answered=call_to_insert,
    )


def _is_nested_in_fenced_tool(logged: LoggedCall, agent_depth: int) -> bool:
    """Whether another fenced tool lies between the agent and this call.

    If the main agent (depth 0) calls the fenced tool `plan_trip`, whose code calls `book`, `book` has tool_depth 1.
    """
    request = logged.request
    if request.has_tool_depth:
        return request.tool_depth > agent_depth
    # The call has no path, so go by its parent. A `fence.transaction` block is a parent too, but is not a tool.
    return request.parent_id is not None and parse_call_kind(request.parent_id) != TRANSACTION


def _belongs_to_sub_agent(path: CallPath, agent_path: CallPath) -> bool:
    """Compare paths by tool name rather than id, because a sub-agent may keep its history across runs."""
    if len(path) <= len(agent_path):
        return False
    return all(actual.name == expected.name for actual, expected in zip(path, agent_path, strict=False))
