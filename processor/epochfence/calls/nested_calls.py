"""Handle the nested calls that a fenced tool makes: roll them back, attribute errors, and pause parent deadlines.

If `book_trip` books a flight and then raises NoEffect (a *refusal*), the flight must be undone before the log records
that `book_trip` did nothing.
"""

import asyncio
from collections.abc import Container, Iterator
from contextlib import aclosing, contextmanager

from epochfence.calls.request import Request, RunOutcome, Services
from epochfence.calls.rollback.wait_limits import RollbackParent
from epochfence.calls.run_opener import is_settled_or_escalated
from epochfence.calls.run_state import HEARTBEAT_INTERVAL_MS, ToolExecution
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Compensating, Running
from epochfence.errors import EpochfenceError
from epochfence.logger import Logger
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason

log = Logger()


class InnerCallsStandError(EpochfenceError):
    """A tool reported that it had no effect, but its nested calls could not be undone."""


def is_caused_by(error: BaseException, call_ids: Container[str]) -> bool:
    """Return whether the error, its causes or its group members carry the `outcome` of one of these calls."""
    errors = [error]
    for current in errors:
        if getattr(getattr(current, "outcome", None), "call_id", None) in call_ids:
            return True
        members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
        errors += [other for other in (current.__cause__, *members) if other is not None and other not in errors]
    return False


async def roll_back_nested_calls(services: Services, run: ToolExecution, refusal: NoEffect) -> None:
    """Undo the nested calls of a tool that raised NoEffect. Raise InnerCallsStandError if that is refused.

    A run that stopped to ask for input, or never started, leaves them for the next run to inherit.
    """
    if parse_no_effect_reason(refusal.payload).kind is not NoEffectKind.REFUSED:
        return
    # `lineage` names the list of nested calls, which a resumed run inherits from the run that asked for input.
    parent = RollbackParent(run.ref, str(run.lineage), is_resumed=run.lineage.call_id != run.call_id)
    # An earlier run may also have made nested calls, and so may another process if the tool has `in_doubt="finish"`.
    may_have_untracked_calls = parent.is_resumed or run.tool.finishes
    if not run.nested_call_ids and not may_have_untracked_calls:
        return
    rollback_result = await services.rollback.roll_back_nested_calls(parent, run.nested_call_ids)
    if rollback_result.error is not None:
        raise InnerCallsStandError(rollback_result.error.reason)


async def wait_for_nested_undo(services: Services, request: Request, outcome: RunOutcome) -> RunOutcome:
    """If an aborted call shares a resource with a parent, wait for its final undo. Return the latest outcome.

    Otherwise the parent's tool could resume and make a write that the undo then erases.
    """
    if request.outer is None or request.tool.undo is None or not isinstance(outcome, Compensating):
        return outcome
    conflicting_parents = [
        parent for parent in request.outer.chain if not parent.resources.isdisjoint(request.resources)
    ]
    if not conflicting_parents:
        return outcome
    deadline_s = asyncio.get_running_loop().time() + services.wait_timeout_ms / 1000
    states = services.call_log.watch_states(outcome.call_id, deadline_s, with_reason=True)
    with pause_deadlines(request.outer):
        async with aclosing(states):
            async for state in states:
                if state is not None and not isinstance(state, Running) and is_settled_or_escalated(state):
                    return state
    return outcome


@contextmanager
def pause_deadlines(parent: ToolExecution) -> Iterator[None]:
    """Pause the deadlines of `parent` and its ancestors while it waits for a nested call's undo.

    The processor's watchdog still applies each call's original timeout, so a long wait can abort them anyway.
    """
    open_runs = [run for run in parent.chain if not run.is_aborted]
    pause_task = asyncio.create_task(_keep_paused(open_runs))
    try:
        yield
    finally:
        pause_task.cancel()
    for run in open_runs:
        if run.is_aborted and run.cancel_task is None:  # not cancelled by its caller
            log.warning(
                "a call was given up while it waited for the undo of an inner call",
                call_id=run.call_id,
                what_to_do="if it timed out, raise its max_timeout to cover the nested call's timeout + settle",
            )


async def _keep_paused(runs: list[ToolExecution]) -> None:
    while True:
        for run in runs:
            run.pause()
        # Each pause lasts one heartbeat interval. Renew it halfway through.
        await asyncio.sleep(HEARTBEAT_INTERVAL_MS / 2_000)
