"""Format, for a model, the changes to its tool calls that its chat history does not show.

A *lost* call, whose result never reached the history, is described in full. A call whose state has changed since the
model saw it gets a one-line *update*, such as "book(seat=12) was undone".

A call's *path* lists the model tool calls that led to it: [plan_trip, book] if the sub-agent behind `plan_trip` called
`book`. `parent_path` selects the agent to report to: [] for the main agent, [plan_trip] for that sub-agent.
"""

from collections.abc import Mapping
from contextlib import aclosing
from typing import Any

from epochfence.agents.history.call_descriptions import to_missed_call
from epochfence.agents.history.missed_calls import Audience, CallPath, Missed
from epochfence.agents.history.pending_updates import build_updates, draft_updates
from epochfence.agents.tool_options import FencedTool
from epochfence.calls.conversations import ConversationUpdates
from epochfence.calls.runtime import CallRuntime
from epochfence.clients.outcomes import Committed, Kept
from epochfence.protocol.conventions import ledgers


async def report_changes(
    runtime: CallRuntime,
    tools: Mapping[str, FencedTool],
    conversation: str,
    changes: ConversationUpdates,
    parent_path: CallPath = (),
) -> Missed:
    """Format the changes, and record in the log that the model is being told of them."""
    # Load what the wording for an aborted call depends on, such as whether its tool has an undo.
    changes.lost = [await runtime.add_facts(logged) for logged in changes.lost]
    changes.ends = [await runtime.add_facts(logged) for logged in changes.ends]

    calls = [to_missed_call(logged, len(parent_path), tools.get(logged.call.tool)) for logged in changes.lost]
    drafts = draft_updates(changes, len(parent_path))
    paths = await _fetch_paths(runtime, conversation, {draft.logged.call.call_id for draft in drafts})
    updates = build_updates(drafts, tools, paths, parent_path)

    updated_ids = {update.call_id for update in updates}
    completed = [logged for logged in changes.ends if logged.call.call_id in updated_ids]
    in_effect = [logged for logged in completed if isinstance(logged.state, Committed | Kept)]
    await runtime.record_told(conversation, [*changes.lost, *in_effect])

    # A notice is always shown. A correction is shown only if the history has its tag, such as "(call 1a2b3c4d)".
    notices = [update.note for update in updates if update.audience is Audience.EVERY]
    corrections = {update.mark: update.note for update in updates if update.audience is not Audience.EVERY}
    return Missed(changes.bookmark, calls, notices, corrections, updates)


async def _fetch_paths(runtime: CallRuntime, conversation: str, call_ids: set[str]) -> dict[str, CallPath]:
    """Return the path of each call's latest request."""
    paths: dict[str, CallPath] = {}
    if not call_ids:
        return paths
    ledger = runtime.log.ledger(ledgers.conversation(conversation))
    entries: Any = ledger.iter_newest_first(await ledger.fetch_head())
    async with aclosing(entries):
        async for record in entries:
            entry = record.entry
            if isinstance(entry, ledgers.CallRequested) and entry.call_id in call_ids:
                paths.setdefault(entry.call_id, entry.path)
            if len(paths) == len(call_ids):
                break
    return paths
