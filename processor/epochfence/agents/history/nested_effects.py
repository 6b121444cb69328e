"""Tell the model of a failed tool's surviving nested calls.

If `plan_trip` books a flight and then fails on the hotel, the model sees only the failure (`NotDone`). Unless the
message mentions the flight, the model would retry `plan_trip` and book it twice. An error of the tool's own
cannot be extended, so it is recorded, and the flight is restored like a lost call.
"""

from epochfence.agents.history.call_descriptions import format_redacted, format_tag
from epochfence.agents.history.missed_calls import CallPath
from epochfence.agents.history.missed_reader import MissedCallsReader
from epochfence.agents.history.model_messages import NotDone, append_nested_effects
from epochfence.agents.scope.call_sites import CallScope
from epochfence.agents.tool_options import FencedTool
from epochfence.calls import ledgers
from epochfence.calls.conversation.listing import attach_parent_undo, fetch_calls
from epochfence.calls.conversation.logged_calls import LoggedCall
from epochfence.clients.outcomes import Committed, Escalated
from epochfence.conventions.endings import uses_forward_recovery


def may_have_nested_effects(scope: CallScope) -> bool:
    """Return whether the model call at `scope` may have made a fenced call besides the one that failed."""
    model_call = scope.model_tool_calls[-1]  # the innermost one
    # `request_count` counts the fenced calls within it. `tool` is None unless it is known to be fenced itself.
    return model_call.request_count > 1 or (model_call.request_count == 1 and model_call.call.tool is None)


def may_hide_nested_effects(scope: CallScope, error: Exception | None) -> bool:
    """Return whether the model call's own outcome may leave out a fenced call that it has made."""
    model_call = scope.model_tool_calls[-1]
    lacks_report = model_call.has_failed_sub_agent or model_call.unfinished_sub_agents or model_call.has_unread_notes
    has_failure = model_call.has_failed or bool(lacks_report)
    return has_failure and not isinstance(error, model_call.call.asks) and may_have_nested_effects(scope)


async def describe_nested_effects(reader: MissedCallsReader, scope: CallScope, error: NotDone) -> NotDone:
    """Return `error`, extended with the nested calls that stay in effect. Run it on the fence's event loop."""
    conversation = scope.conversation()
    if conversation is None:
        return error
    failed_id = None if error.outcome is None else error.outcome.call_id
    done, in_doubt = await _fetch_nested_effects(reader, conversation, scope.path, failed_id)
    if not done and not in_doubt:
        return error
    return append_nested_effects(error, scope.model_tool_calls[-1].call.name, done, in_doubt)


async def record_failure(reader: MissedCallsReader, scope: CallScope) -> None:
    """It is in the log because the model's next request may come from another process."""
    conversation = scope.conversation()
    site_id = scope.path[-1].site_id
    if conversation is not None and site_id:
        ledger = reader.runtime.log.ledger(ledgers.conversation(conversation))
        await ledger.append(ledgers.ModelCallFailed(site_id, reader.agent))


async def _fetch_nested_effects(
    reader: MissedCallsReader, conversation: str, path: CallPath, failed_id: str | None
) -> tuple[list[str], list[str]]:
    """Describe the calls nested under `path` that will not be undone. Return (succeeded, in doubt)."""
    call_log = reader.runtime.log
    nested = await fetch_calls(call_log, reader.agent, conversation, lambda request: request.path[: len(path)] == path)
    done = []
    in_doubt = []
    for logged in nested:
        tool = reader.tools.get(logged.call.tool)
        is_failed_tool = logged.request.is_direct and logged.request.path == path  # direct: called by the model
        if is_failed_tool or tool is None or not logged.may_stand:
            continue
        call = f"{format_redacted(logged, tool)} {format_tag(logged)}"
        if isinstance(logged.state, Committed):  # a success stays, unless it has an undo that a rollback will run
            if tool.undo is None or (await attach_parent_undo(call_log, logged)).undo is None:
                done.append(call)
        elif logged.call.call_id != failed_id and _may_keep_effect(logged, tool):
            in_doubt.append(call)
    return done, in_doubt


def _may_keep_effect(logged: LoggedCall, tool: FencedTool) -> bool:
    """Return whether the effect of a call without a result may never be undone."""
    # With forward recovery, a call is retried to completion instead of undone, unless its parent call is undone.
    may_be_kept = uses_forward_recovery(logged.call.labels) and logged.request.parent_id is None
    return tool.undo is None or may_be_kept or isinstance(logged.state, Escalated)
