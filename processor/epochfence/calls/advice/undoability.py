"""Predict whether an aborted call will be undone without an operator, so that the model is promised nothing false.

Two things must hold:

1. The tool has an undo function, and so has every tool that it called (its *nested calls*) with a possible effect.
2. The call's deduplication key has no earlier effect. If the payment "order-42" expires from the log and is requested
   again, the backend sees one id, so undoing the second payment could refund the first.
"""

from collections.abc import Mapping

from epochfence.calls.advice.rules import AbortedState
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import OpenedState, has_no_effect, parse_call_kind, to_call_ref
from epochfence.calls.request import Services
from epochfence.calls.run_state import ExecutionPhase, ToolExecution
from epochfence.calls.tools import Tool
from epochfence.calls.used_keys import has_earlier_effect
from epochfence.clients.outcomes import Cancelled, Escalated, UnderWay
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.relations import KEY_LABEL, RESUMED_FROM_LABEL, TRANSACTION


def is_standalone(execution: ToolExecution) -> bool:
    """Whether the call has one attempt and no nested calls, so that `execution` knows all that it did."""
    may_retry_elsewhere = execution.tool.finishes or execution.tool.idempotent  # in another process
    inherits_nested_calls = execution.lineage.call_id != execution.call_id  # it resumes a call that paused for input
    return not (may_retry_elsewhere or inherits_nested_calls or execution.has_nested_requests)


async def can_undo_automatically(
    services: Services, tool: Tool, state: AbortedState, execution: ToolExecution | None
) -> bool:
    """Decide from `execution`, the in-memory record of running the tool, if that suffices, or else from the log."""
    if execution is not None and is_standalone(execution):
        if execution.phase is ExecutionPhase.NOT_STARTED:
            return True
        return tool.undo is not None and not execution.key_has_earlier_effect
    if tool.undo is None:
        return False
    if not _is_undo_ahead(state):
        return True  # skip the reads below: in these states the advice does not depend on the prediction
    call_log = services.call_log
    labels = (await call_log.fetch_tool_call(*to_call_ref(state))).labels
    key_has_earlier_effect = KEY_LABEL in labels and await has_earlier_effect(call_log, to_call_ref(state))
    if key_has_earlier_effect:
        return False
    return await _can_undo_nested_calls(call_log, services.open_calls.tools, state, visited={state.call_id})


def _is_undo_ahead(state: AbortedState) -> bool:
    """False if the call is undone already, is with an operator (Escalated), or is being retried instead (UnderWay)."""
    return not (has_no_effect(state) or isinstance(state, Escalated | UnderWay))


async def read_nested_calls(call_log: CallLog, parent: OpenedState) -> list[ledgers.NestedCallEntry]:
    labels = (await call_log.fetch_tool_call(*to_call_ref(parent))).labels
    # A tool that stopped to ask for input resumes as a new call, which inherits the first one's list of nested calls.
    list_owner = labels.get(RESUMED_FROM_LABEL, str(to_call_ref(parent)))
    ledger = call_log.ledger(ledgers.nested_calls(list_owner))
    return [record.entry for record in await ledger.read_records(await ledger.fetch_head())]


async def _can_undo_nested_calls(
    call_log: CallLog, tools: Mapping[str, Tool], parent: OpenedState, visited: set[str]
) -> bool:
    for nested in await read_nested_calls(call_log, parent):
        # A keyed call can have several parents, and can even be nested in itself.
        if nested.call_id in visited:
            continue
        visited.add(nested.call_id)
        state = await call_log.fetch_state(nested.call_id)
        if isinstance(state, Cancelled) or has_no_effect(state):
            continue
        tool = tools.get(nested.tool)
        only_groups_calls = parse_call_kind(nested.call_id) == TRANSACTION
        has_undo = only_groups_calls or (tool is not None and tool.undo is not None)
        if not has_undo or isinstance(state, Escalated):
            return False
        if state is not None and not await _can_undo_nested_calls(call_log, tools, state, visited):
            return False
    return True
