"""Apply an operator's word that a call has no effect any more to its inner calls too.

A transaction has wired money, which has no undo, and is escalated. An operator recalls the wire, and closes the
transaction with `resolve --no-effect`. If the log still had the wire as done, a retry would get its old result, and
nothing would be paid. So each inner call that the log has as done, and whose undo has not begun, is dealt with first:

    it has an undo    the outer call is not closed. A retry of its undo runs that one
    it has none       it is recorded as undone by hand, which frees its key

An inner call in any other state has an undo under way or an escalation of its own, and is left to that. One that
another transaction or tool still relies on stays, as it does in a rollback.
"""

from contextlib import suppress

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.ledgers.holds import ORIGINAL_CALLER
from epochfence.calls.rollback.announcements import UndoAnnouncer
from epochfence.calls.rollback.holding import HoldsLedger
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.plan_types import LoadedCall, RollbackScope, ScopeKind
from epochfence.calls.rollback.reports import NotUndoneReason
from epochfence.calls.rollback.undo_requests import open_dummy_call
from epochfence.calls.rollback.undo_targets import SuccessfulCall, build_undo_call, mark_undo_started, read_undo_target
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.operator import OperatorRequests
from epochfence.clients.outcomes import Committed, Escalated, Kept, Permit
from epochfence.clients.round_trip import new_id
from epochfence.conventions.endings import is_from_agent_library
from epochfence.conventions.relations import PARENT_LABEL, Order
from epochfence.errors import EpochfenceError, LogError
from epochfence.wire.call_names import is_undo
from epochfence.wire.event_ids import ReasonCode


async def close_inner_calls(call_log: CallLog, call_id: str, note: str, reviewed_epoch: int | None = None) -> None:
    """Call it before a call is closed without an effect. Raises EpochfenceError if an inner call needs its undo."""
    state = await call_log.fetch_state(call_id)
    if not isinstance(state, Escalated) or isinstance(state, Kept) or reviewed_epoch not in (None, state.epoch):
        return
    outer = await _read_outer_call(call_log, state)
    if outer is None or not (is_from_agent_library(outer.call) or PARENT_LABEL in outer.call.labels):
        return
    for inner in await _list_calls_without_undo(call_log, outer):
        await record_undone(call_log, inner, note, call_log.source)


async def _read_outer_call(call_log: CallLog, state: Escalated) -> LoadedCall | None:
    """The inner calls of an undo call are those of the success that it rolls back."""
    if is_undo(state.call_id):
        target = await read_undo_target(call_log, to_call_ref(state))
        return None if target is None else LoadedCall(target.state, target.call)
    with suppress(LogError):  # retention has deleted the event, and the inner calls have expired with it
        return LoadedCall(state, await call_log.fetch_tool_call(*to_call_ref(state)))
    return None


async def _list_calls_without_undo(call_log: CallLog, outer: LoadedCall) -> list[SuccessfulCall]:
    """Return the inner calls to record, at any depth."""
    scope = RollbackScope(ScopeKind.NESTED_CALLS, outer.nested_ledger_id)
    found = []
    for step in await PlanLoader(call_log, scope, is_preview=True).load_steps():
        inner = step.loaded
        if inner is None or not isinstance(inner.state, Committed):
            continue
        if not await call_log.is_still_in_effect(inner.state):
            continue
        if step.blocker is None:
            raise EpochfenceError(
                f"call {outer.call.call_id!r} is not closed, because the undo of its inner call {step.call_id!r} has "
                "not run. Resolve it without --no-effect, which runs that undo, or with --keep if the effects stay"
            )
        if step.blocker.reason is NotUndoneReason.NO_UNDO and not await _has_other_holder(call_log, inner):
            found += await _list_calls_without_undo(call_log, inner)
            found.append(SuccessfulCall(inner.state, inner.call))
    return found


async def _has_other_holder(call_log: CallLog, inner: LoadedCall) -> bool:
    """A call without an undo keeps all its holds, so ask whether a holder still has an effect."""
    holds = await HoldsLedger(call_log, inner, is_preview=True).update()
    for holder in holds.holders - {ORIGINAL_CALLER}:
        if await call_log.may_have_effect(holder.call_id) is not False:
            return True
    return False


async def record_undone(call_log: CallLog, success: SuccessfulCall, note: str, name: str) -> None:
    """Open the success's undo call, and close it in an epoch whose dispatch no agent runs."""
    requests = OperatorRequests(call_log.connection, name, call_log.answer_timeout_ms)
    reason = requests.format_reason(ReasonCode.UNDONE_BY_HAND, note)
    undo_call = build_undo_call(success.call, success.state, Order(success.state.incarnation, entry=0, group=""))
    holds = await HoldsLedger(call_log, LoadedCall(success.state, success.call), is_preview=True).update()
    await UndoAnnouncer(call_log, "", {success.call.call_id: holds}).ensure_announced(success.call)
    with CallSubscription(call_log.connection, undo_call.call_id, with_reason=False) as subscription:
        if not isinstance(await open_dummy_call(call_log, undo_call, subscription), Permit):
            return  # another operator was first
    await mark_undo_started(call_log, to_call_ref(success.state))
    with call_log.connection.watch(undo_call.call_id) as watch:
        opened = await requests.query_state(watch, undo_call.call_id)
        fenced = await requests.start_epoch(watch, opened.decision, ReasonCode.OPERATOR_EPOCH)
        await requests.close_call(watch, fenced.decision, reason, new_id())
