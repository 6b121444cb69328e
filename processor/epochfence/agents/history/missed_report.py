"""Turn the changes found in a conversation's log into the `Missed` report for a model.

The report has the calls that the chat history has lost, and one-line updates such as "book(seat=12) was undone".
"""

from collections.abc import Container, Mapping
from dataclasses import replace

from epochfence.agents.history.call_descriptions import to_missed_call
from epochfence.agents.history.missed_calls import Audience, CallPath, Missed, MissedCall
from epochfence.agents.history.pending_updates import fetch_pending_updates
from epochfence.agents.tool_options import FencedTool
from epochfence.calls.conversations import ConversationUpdates
from epochfence.calls.runtime import CallRuntime
from epochfence.clients.outcomes import Committed, Kept


async def report_changes(
    runtime: CallRuntime,
    tools: Mapping[str, FencedTool],
    conversation: str,
    changes: ConversationUpdates,
    agent_path: CallPath = (),
) -> Missed:
    """Build the report, and log that its outcomes were reported. `agent_path` has the calls around a sub-agent."""
    # The wording for an aborted call depends on further facts, such as whether its tool has an undo.
    changes.lost = [await runtime.add_facts(logged) for logged in changes.lost]
    changes.ends = [await runtime.add_facts(logged) for logged in changes.ends]

    calls = [to_missed_call(logged, len(agent_path), tools.get(logged.call.tool)) for logged in changes.lost]
    updates = await fetch_pending_updates(runtime.log, conversation, changes, tools, agent_path)

    updated_ids = {update.call_id for update in updates}
    ended = [logged for logged in changes.ends if logged.call.call_id in updated_ids]
    ended_with_effect = [logged for logged in ended if isinstance(logged.state, Committed | Kept)]
    await runtime.record_told(conversation, [*changes.lost, *ended_with_effect])

    return Missed(
        bookmark=changes.bookmark,
        calls=calls,
        news=updates,
        notes=[update.note for update in updates if update.audience is Audience.EVERY],
        # The others apply only to a history that contains their mark, such as "(call 1a2b3c4d)".
        corrections={update.mark: update.note for update in updates if update.audience is not Audience.EVERY},
    )


def flag_calls(report: Missed, *, earlier_turn_ids: Container[str], overridden_ids: Container[str]) -> Missed:
    """Flag the calls that predate the latest user message, or that the application closed with its own result."""

    def flag(call: MissedCall) -> MissedCall:
        return replace(call, is_earlier=call.call_id in earlier_turn_ids, is_closed=call.call_id in overridden_ids)

    updates = [replace(update, answered=update.answered and flag(update.answered)) for update in report.news]
    return replace(report, calls=list(map(flag, report.calls)), news=updates)
