"""Loads the `AdviceInputs` that determine what a model is advised to do after its call was aborted.

`run` is the in-memory state of the tool's execution, or None if another request started the tool. In the common case, a
single attempt in this process, it has everything needed and the log is not queried.
"""

from collections.abc import Mapping
from dataclasses import replace

from epochfence.calls.advice.rules import AbortedState, AdviceInputs, ErrorSummary
from epochfence.calls.call_log import CallLog, OpenedState, has_no_effect, parse_call_kind, to_call_ref
from epochfence.calls.repetition_rules import TAKEN_BACK
from epochfence.calls.request import Request, Services
from epochfence.calls.run_state import Run, RunPhase
from epochfence.calls.tools import Tool
from epochfence.calls.used_keys import has_earlier_effect
from epochfence.clients.outcomes import Cancelled, Escalated, UnderWay
from epochfence.clients.tool_errors.declaration import strip_advice
from epochfence.errors import LogError
from epochfence.protocol.conventions import ledgers, reason_codes
from epochfence.protocol.conventions.attempts import AttemptOutcome, Attempts, attempts_ledger
from epochfence.protocol.conventions.relations import KEY_LABEL, LINEAGE_LABEL, TRANSACTION


async def load_request_inputs(
    services: Services, request: Request, state: AbortedState, run: Run | None
) -> AdviceInputs:
    """Load the call's inputs, and add what would happen if this caller repeated its request."""
    inputs = await load_call_inputs(services, request.tool, state, run)
    if run is None:
        inputs = replace(inputs, error=await _read_error(services.call_log, state))
    if request.identity.is_key:  # the call has a deduplication key
        return replace(inputs, deduplicates_repeats=True, reruns_if_no_effect=request.tool.lookup is not None)
    # Duplicates are only detected within one conversation and parent call, and a retry may have a different parent.
    is_deduplicated = request.tool.finishes and request.conversation is not None and request.outer is None
    return replace(inputs, deduplicates_repeats=is_deduplicated, is_standalone=run is not None and _is_standalone(run))


async def load_call_inputs(services: Services, tool: Tool, state: AbortedState, run: Run | None = None) -> AdviceInputs:
    """Load the inputs that are the same for every caller."""
    if state.reason == TAKEN_BACK:  # it succeeded and was rolled back
        return AdviceInputs()
    call_log = services.call_log
    attempts = Attempts()
    if tool.finishes:  # in doubt, it is retried or looked up instead of undone
        attempts = await call_log.ledger(attempts_ledger(to_call_ref(state))).fetch_newest_entry() or attempts
    try:
        can_undo = await _can_undo(services, tool, state, run)
        has_no_direct_effect = attempts.outcome is AttemptOutcome.NO_EFFECT
        lookup_found_nothing = has_no_direct_effect and not await _read_nested_calls(call_log, state)
    except LogError:
        can_undo = lookup_found_nothing = False  # the undo needs the same records, so it will be escalated
    is_past_deadline = state.reason.startswith("deadline")
    return AdviceInputs(
        can_undo=can_undo,
        lookup_found_nothing=lookup_found_nothing,
        has_used_all_attempts=tool.finishes and not tool.has_attempt_after(attempts.started_count),
        is_rolled_back=attempts.outcome is AttemptOutcome.ROLLED_BACK,
        lands_within_ms=tool.settle_ms + (tool.linger_ms if is_past_deadline else tool.timeout_ms),
        wait_timeout_ms=services.wait_timeout_ms,
    )


def _is_standalone(run: Run) -> bool:
    """Whether the call is known to consist of a single attempt without nested calls.

    Attempts in other processes may have made nested calls. So may an earlier run that paused for user input, in which
    case `run.lineage` refers to that run.
    """
    has_one_attempt = not (run.tool.finishes or run.tool.idempotent)
    return has_one_attempt and run.lineage.call_id == run.call_id and not run.has_nested_requests


async def _can_undo(services: Services, tool: Tool, state: AbortedState, run: Run | None) -> bool:
    call_log = services.call_log
    if run is not None and _is_standalone(run):
        # `shares_uuid`: the undo could also remove the effect of an expired call that had the same key.
        return run.phase is RunPhase.NOT_STARTED or (tool.undo is not None and not run.shares_uuid)
    if tool.undo is None or has_no_effect(state) or isinstance(state, Escalated | UnderWay):  # UnderWay: finishing
        return tool.undo is not None
    labels = (await call_log.fetch_tool_call(*to_call_ref(state))).labels
    if KEY_LABEL in labels and await has_earlier_effect(call_log, to_call_ref(state)):  # `shares_uuid`, from the log
        return False
    return await _can_undo_nested_calls(call_log, services.open_calls.tools, state, visited={state.call_id})


async def _read_nested_calls(call_log: CallLog, parent: OpenedState) -> list[ledgers.NestedCallEntry]:
    labels = (await call_log.fetch_tool_call(*to_call_ref(parent))).labels
    ledger = call_log.ledger(ledgers.nested_calls(labels.get(LINEAGE_LABEL, str(to_call_ref(parent)))))
    return [record.entry for record in await ledger.read_records(await ledger.fetch_head())]


async def _can_undo_nested_calls(
    call_log: CallLog, tools: Mapping[str, Tool], parent: OpenedState, visited: set[str]
) -> bool:
    for nested in await _read_nested_calls(call_log, parent):
        # A keyed call can have several parents, and can even be nested in itself.
        if nested.call_id in visited:
            continue
        visited.add(nested.call_id)
        state = await call_log.fetch_state(nested.call_id)
        if isinstance(state, Cancelled) or has_no_effect(state):
            continue
        tool = tools.get(nested.tool)
        has_undo = parse_call_kind(nested.call_id) == TRANSACTION or (tool is not None and tool.undo is not None)
        if not has_undo or isinstance(state, Escalated):
            return False
        if state is not None and not await _can_undo_nested_calls(call_log, tools, state, visited):
            return False
    return True


async def _read_error(call_log: CallLog, state: AbortedState) -> ErrorSummary | None:
    """Read the tool error that aborted the call, or return None if it was aborted for another reason."""
    if not state.reason.startswith(reason_codes.ERROR_PREFIX):
        return None
    detail = await call_log.read_error_detail(state.call_id)
    return ErrorSummary(state.reason.removeprefix(reason_codes.ERROR_PREFIX), strip_advice(detail))
