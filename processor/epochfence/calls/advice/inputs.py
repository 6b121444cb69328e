"""Load the facts from which rules.py advises a model after its tool call was aborted.

If `book` times out, a retry is safe only if the booking will be undone, or if the retry will be recognized as a
duplicate. Duplicate *requests* share one *call* in the log, and only the request that ran the tool has its `execution`
in memory. For the others, the facts come from the log.

A tool that `finishes` is not undone after a failure. It is retried, or its *lookup* searches the backend for
the lost result.
"""

from dataclasses import replace

from epochfence.calls.advice.rules import AbortedState, AdviceInputs, ErrorSummary
from epochfence.calls.advice.undoability import can_undo_automatically, is_standalone, read_nested_calls
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.repetition_rules import TAKEN_BACK
from epochfence.calls.request import Request, Services
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.tools import Tool
from epochfence.clients.tool_errors.declaration import strip_advice
from epochfence.errors import LogError
from epochfence.protocol.conventions import reason_codes
from epochfence.protocol.conventions.attempts import AttemptOutcome, Attempts, attempts_ledger


async def load_request_inputs(
    services: Services, request: Request, state: AbortedState, execution: ToolExecution | None
) -> AdviceInputs:
    """Return the facts about the call, plus what would happen if this request were repeated."""
    inputs = await load_call_inputs(services, request.tool, state, execution)
    if execution is None:
        inputs = replace(inputs, error=await _read_error(services.call_log, state))
    has_deduplication_key = request.identity.is_key
    if has_deduplication_key:
        return replace(inputs, deduplicates_repeats=True, reruns_if_no_effect=request.tool.lookup is not None)
    # Without a key, a duplicate must have the same conversation and parent call, and a retry may get a new parent.
    has_parent = request.outer is not None
    is_deduplicated = request.tool.finishes and request.conversation is not None and not has_parent
    return replace(
        inputs, deduplicates_repeats=is_deduplicated, is_standalone=execution is not None and is_standalone(execution)
    )


async def load_call_inputs(
    services: Services, tool: Tool, state: AbortedState, execution: ToolExecution | None = None
) -> AdviceInputs:
    """Return the facts about the call's effect, which are the same for all requests."""
    is_undone_success = state.reason == TAKEN_BACK
    if is_undone_success:
        return AdviceInputs()  # the rules advise from that reason alone
    call_log = services.call_log
    attempts = Attempts()
    if tool.finishes:
        attempts = await call_log.ledger(attempts_ledger(to_call_ref(state))).fetch_newest_entry() or attempts
    try:
        can_undo = await can_undo_automatically(services, tool, state, execution)
        lookup_found_nothing = await _has_lookup_ruled_out_effect(call_log, state, attempts)
    except LogError:
        can_undo = lookup_found_nothing = False  # the undo needs the same records, so it will be escalated
    return AdviceInputs(
        can_undo=can_undo,
        lookup_found_nothing=lookup_found_nothing,
        has_used_all_attempts=tool.finishes and not tool.has_attempt_after(attempts.started_count),
        is_rolled_back=attempts.outcome is AttemptOutcome.ROLLED_BACK,  # a rollback stopped the retries
        lands_within_ms=_compute_max_effect_delay_ms(tool, state),
        wait_timeout_ms=services.wait_timeout_ms,
    )


async def _has_lookup_ruled_out_effect(call_log: CallLog, state: AbortedState, attempts: Attempts) -> bool:
    """A lookup asks the backend only about the tool's own effect, so it proves nothing if the tool called others."""
    return attempts.outcome is AttemptOutcome.NO_EFFECT and not await read_nested_calls(call_log, state)


def _compute_max_effect_delay_ms(tool: Tool, state: AbortedState) -> int:
    """A backend may still act `settle_ms` after the tool's time is up."""
    if state.reason.startswith("deadline"):
        return tool.linger_ms + tool.settle_ms  # an overdue tool gets `linger_ms` more before the undo starts
    return tool.timeout_ms + tool.settle_ms


async def _read_error(call_log: CallLog, state: AbortedState) -> ErrorSummary | None:
    if not state.reason.startswith(reason_codes.ERROR_PREFIX):
        return None
    detail = await call_log.read_error_detail(state.call_id)
    return ErrorSummary(state.reason.removeprefix(reason_codes.ERROR_PREFIX), strip_advice(detail))
