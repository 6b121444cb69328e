"""Loads the `AdviceInputs` that determine what a model is advised to do after its call was aborted.

`run` is the in-memory state of the tool's execution, or None if another request started the tool. In the common case, a
single attempt in this process, it has everything needed and the log is not queried.
"""

from collections.abc import Mapping
from dataclasses import replace

from epochfence.calls.advice.rules import CallFacts, ErrorSummary, GivenUp
from epochfence.calls.call_log import CallLog, Opened, is_absent, kind_of, ref_of
from epochfence.calls.repetition_rules import TAKEN_BACK
from epochfence.calls.request import Request, Services
from epochfence.calls.run_state import Phase, Run
from epochfence.calls.tools import Tool
from epochfence.calls.used_keys import has_earlier_effect
from epochfence.clients.outcomes import Cancelled, Escalated, UnderWay
from epochfence.clients.tool_errors.declaration import strip_advice
from epochfence.errors import LogError
from epochfence.protocol.conventions import ledgers, remarks
from epochfence.protocol.conventions.relations import KEY, LINEAGE, TRANSACTION
from epochfence.protocol.conventions.tries import Ending, Tries, tries


async def read_for_request(services: Services, request: Request, state: GivenUp, run: Run | None) -> CallFacts:
    """Load the call's inputs, and add what would happen if this caller repeated its request."""
    facts = await read_for_call(services, request.tool, state, run)
    if run is None:
        facts = replace(facts, error=await _read_error(services.calls, state))
    if request.identity.is_key:
        return replace(facts, joins_equal_call=True, reruns_if_absent=request.tool.lookup is not None)
    # Duplicates are only detected within one conversation and parent call, and a retry may have a different parent.
    is_matched = request.tool.finishes and request.conversation is not None and request.outer is None
    return replace(facts, joins_equal_call=is_matched, is_standalone=run is not None and _is_standalone(run))


async def read_for_call(services: Services, tool: Tool, state: GivenUp, run: Run | None = None) -> CallFacts:
    """Load the inputs that are the same for every caller."""
    if state.reason == TAKEN_BACK:
        return CallFacts()
    attempts = Tries()
    if tool.finishes:
        attempts = await services.calls.ledger(tries(ref_of(state))).read_newest() or attempts
    try:
        can_undo = await _can_undo(services, tool, state, run)
        is_found_absent = attempts.ending is Ending.ABSENT and not await _read_inner_calls(services.calls, state)
    except LogError:
        can_undo = is_found_absent = False  # the undo needs the same records, so it will be escalated
    is_past_deadline = state.reason.startswith("deadline")
    return CallFacts(
        can_undo=can_undo,
        is_found_absent=is_found_absent,
        has_used_all_attempts=tool.finishes and not tool.has_attempt_after(attempts.begun),
        is_rolled_back=attempts.ending is Ending.TAKEN_BACK,
        lands_within_ms=tool.settle_ms + (tool.linger_ms if is_past_deadline else tool.timeout_ms),
        wait_timeout_ms=services.wait_timeout_ms,
    )


def _is_standalone(run: Run) -> bool:
    """Whether the call is known to consist of a single attempt without nested calls.

    Attempts in other processes may have made nested calls. So may an earlier run that paused for user input, in which
    case `run.lineage` refers to that run.
    """
    has_one_attempt = not (run.tool.finishes or run.tool.idempotent)
    return has_one_attempt and run.lineage.call_id == run.call_id and not run.has_inner_requests


async def _can_undo(services: Services, tool: Tool, state: GivenUp, run: Run | None) -> bool:
    calls = services.calls
    tools = services.unfinished.tools
    if run is not None and _is_standalone(run):
        return run.phase is Phase.NOT_STARTED or (tool.undo is not None and not run.shares_uuid)
    if tool.undo is None or is_absent(state) or isinstance(state, Escalated | UnderWay):
        return tool.undo is not None
    labels = (await calls.tool_call(*ref_of(state))).labels
    # The undo could also remove the effect of an expired call that had the same key.
    if KEY in labels and await has_earlier_effect(calls, ref_of(state)):
        return False
    return await _can_undo_inner_calls(calls, tools, state, {state.call_id})


async def _read_inner_calls(calls: CallLog, outer: Opened) -> list[ledgers.InnerCallEntry]:
    labels = (await calls.tool_call(*ref_of(outer))).labels
    ledger = calls.ledger(ledgers.inner(labels.get(LINEAGE, str(ref_of(outer)))))
    return [numbered.entry for numbered in await ledger.entries(await ledger.head())]


async def _can_undo_inner_calls(calls: CallLog, tools: Mapping[str, Tool], outer: Opened, visited: set[str]) -> bool:
    for inner in await _read_inner_calls(calls, outer):
        # A keyed call can have several parents, and can even be nested in itself.
        if inner.call_id in visited:
            continue
        visited.add(inner.call_id)
        state = await calls.state(inner.call_id)
        if isinstance(state, Cancelled) or is_absent(state):
            continue
        has_undo = kind_of(inner.call_id) == TRANSACTION or (inner.tool in tools and tools[inner.tool].undo is not None)
        if not has_undo or isinstance(state, Escalated):
            return False
        if state is not None and not await _can_undo_inner_calls(calls, tools, state, visited):
            return False
    return True


async def _read_error(calls: CallLog, state: GivenUp) -> ErrorSummary | None:
    """Read the tool error that aborted the call, or return None if it was aborted for another reason."""
    if not state.reason.startswith(remarks.ERROR):
        return None
    detail = await calls.read_error_detail(state.call_id)
    return ErrorSummary(state.reason.removeprefix(remarks.ERROR), strip_advice(detail))
