"""Link an undo call to its *target*, the successful call that it rolls back.

A success (`Committed`) is final, so its undo is logged as a separate call, which any process may have to run.
`build_undo_call` names the target in that call's labels, and `read_undo_target` follows them back.

Call ids can be reused after they expire. So the labels also have the target's *incarnation*: the log offset of the
event that opened it.
"""

from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.labels import get_user_labels
from epochfence.clients.outcomes import Cancelled, Committed
from epochfence.conventions import relations
from epochfence.conventions.relations import CONVERSATION_LABEL
from epochfence.errors import LogError
from epochfence.protocol.events import MAX_TIMEOUT_MS, ToolCall
from epochfence.wire.call_names import UNDOES_LABEL, CallRef, fit_into_label, get_undo_target, to_undo_id


class SuccessfulCall(NamedTuple):
    state: Committed
    call: ToolCall
    may_have_nested_calls: bool = True


def build_undo_call(call: ToolCall, success: Committed, order: relations.Order) -> ToolCall:
    labels = get_user_labels(call.labels)
    if CONVERSATION_LABEL in call.labels:
        labels[CONVERSATION_LABEL] = call.labels[CONVERSATION_LABEL]
    labels[UNDOES_LABEL] = call.call_id
    labels[relations.ORDER_LABEL] = fit_into_label(str(order))
    if success.seq:
        labels[relations.SUCCESS_LABEL] = str(success.seq)
    key = call.idempotency_key or str(to_call_ref(success))
    return replace(call, call_id=to_undo_id(call.call_id), idempotency_key=key, labels=labels)


async def read_undo_target(call_log: CallLog, undo: CallRef) -> SuccessfulCall | None:
    with suppress(LogError):
        labels = (await call_log.fetch_tool_call(*undo)).labels
        call_id = get_undo_target(undo.call_id, labels) or undo.call_id
        seq = relations.parse_success_seq(labels)
        if seq is None:  # the label that locates the successful decision is optional
            state = await call_log.fetch_state(call_id)
        else:
            state = await call_log.fetch_state_at(call_id, seq)
        order = relations.parse_undo_order(labels)
        if isinstance(state, Committed) and (order is None or order.incarnation == state.incarnation):
            return SuccessfulCall(state, await call_log.fetch_tool_call(call_id, state.incarnation))
    return None


async def is_id_reused(call_log: CallLog, target: SuccessfulCall) -> bool:
    """Whether the target has expired, and a new call has taken its id."""
    if call_log.is_within_retention(target.call.occurred_at_ms):
        return False
    current = await call_log.fetch_state(target.call.call_id)
    if current is None or isinstance(current, Cancelled):
        return False
    return current.incarnation != target.state.incarnation


# ---- markers ---------------------------------------------------------------------------------------------------------
# Keep a successful call from being undone twice after the record of its undo has expired.
#
# The undo of a success is logged as a call of its own, the *undo call*, and expires like any finished call. A stalled
# rollback can still find the success later, through a saved log position, and would undo it again. So starting an undo
# also sets a long-lived marker. It is stored as an empty ledger (an append-only list), and is set by closing that. The
# marker is set only if the log `expires_by_time`.

_CLOCK_SKEW_MS = 24 * 3600 * 1000
_MARKER_LIFETIME_MS = MAX_TIMEOUT_MS + ledgers.OPEN_CALL_KEEP_MS + _CLOCK_SKEW_MS
"""Outlasts the positions that a parent saves of its nested calls: its longest run (30 days), plus their lifetime."""


async def mark_undo_started(call_log: CallLog, success: CallRef) -> None:
    if call_log.info.expires_by_time:
        await call_log.ledger(ledgers.undo_opened(success)).close(keep_ms=_MARKER_LIFETIME_MS)


async def has_undo_call(call_log: CallLog, call_id: str) -> bool:
    return await call_log.fetch_state(to_undo_id(call_id)) is not None


async def has_expired_undo(call_log: CallLog, success: CallRef) -> bool:
    """Whether the call has a marker but no undo call. That undo is complete, since only finished calls expire."""
    if await has_undo_call(call_log, success.call_id):
        return False
    if not await call_log.ledger(ledgers.undo_opened(success)).is_closed():
        return False
    # Check again: the undo call may have been opened between the two queries.
    return not await has_undo_call(call_log, success.call_id)
