"""Detect whether an agent step (one model message) moved on after one of its calls failed.

If booking hotel A failed and the step booked hotel B instead, a replay of the step must not book A too. The order of
the calls comes from the conversation's ledger, an append-only list of its requests in the log.
"""

from epochfence.calls.call_log import CallLog, TypedLedger
from epochfence.calls.call_states import OpenedState
from epochfence.calls.keys.identity import Identity
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Cancelled
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry
from epochfence.protocol.conventions.relations import CONVERSATION_LABEL
from epochfence.protocol.events import ToolCall

_MAX_CLOCK_SKEW_MS = 60_000


async def has_later_effect(log: CallLog, failed: OpenedState, identity: Identity, conversation: str | None) -> bool:
    """Return whether a call made after `failed` in the same step may have an effect."""
    if not identity.step or conversation is None:
        return False
    failed_call = await log.fetch_tool_call(failed.call_id, failed.incarnation)
    label = ledgers.fit_into_label(conversation)
    if failed_call.labels.get(CONVERSATION_LABEL, label) != label:
        return False  # the step only repeated another conversation's keyed call
    if CONVERSATION_LABEL not in failed_call.labels:
        # Release 0.2.0 listed its calls in no ledger, so check whether the step's next call exists.
        return identity.next_in_step is not None and await log.fetch_state(identity.next_in_step) is not None
    ledger = log.ledger(ledgers.conversation(conversation))
    head = await ledger.fetch_head()
    for call_id in await _read_later_call_ids(ledger, head, failed_call, identity.step):
        state = await log.fetch_state(call_id)
        if isinstance(state, Cancelled | None) or not await log.may_have_effect(call_id):
            continue  # Cancelled means that the call never opened
        call = await log.fetch_tool_call(call_id, state.incarnation)
        if call.occurred_at_ms >= failed_call.occurred_at_ms and call.labels.get(CONVERSATION_LABEL) == label:
            return True
    return False


async def _read_later_call_ids(
    ledger: TypedLedger[ConversationEntry], head: LedgerHead, failed_call: ToolCall, step: str
) -> list[str]:
    """Return the ids of the calls that `step` first requested after `failed_call`."""
    requests: list[CallRequested] = []
    async for record in ledger.iter_newest_first(head):
        if record.at_ms < failed_call.occurred_at_ms - _MAX_CLOCK_SKEW_MS:
            break
        if isinstance(record.entry, CallRequested):
            requests.append(record.entry)
    requests.reverse()
    opening_step = next((request.step for request in requests if request.call_id == failed_call.call_id), None)
    if opening_step != step:  # another step opened the call, and this one only repeated its key
        return []
    ordered_ids = list(dict.fromkeys(request.call_id for request in requests if request.step == step))
    return ordered_ids[ordered_ids.index(failed_call.call_id) + 1 :]
