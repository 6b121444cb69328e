"""Build the ToolCall event that opens a fenced call, with its idempotency key and labels."""

import os

from epochfence.calls.call_log import CallLog
from epochfence.calls.identity import Identity
from epochfence.calls.request import Request
from epochfence.calls.run_state import Lineage
from epochfence.clients import tracing
from epochfence.clients.start_rights import new_opening_id
from epochfence.protocol.conventions import relations
from epochfence.protocol.conventions.finishing import UndoAvailability
from epochfence.protocol.conventions.ledgers import fit_into_label
from epochfence.protocol.events import ToolCall
from epochfence.protocol.vocabulary import Orphans, Policy

_RANDOM_BYTES = 7


def build_opening_event(
    call_log: CallLog,
    request: Request,
    identity: Identity,
    run_number: int,
    lineage: Lineage | None,
    idempotency_key: str | None,
) -> ToolCall:
    """Build the ToolCall for one run of a call. A call runs again only if its earlier runs left no effect.

    `lineage` is the earlier run whose nested calls this one inherits. `idempotency_key` overrides the default.
    """
    call_id = identity.run_id(run_number)
    tool = request.tool
    return ToolCall(
        event_id=new_opening_id(call_log.answer_timeout_ms, recovers_forward=tool.finishes),
        call_id=call_id,
        tool=tool.name,
        arguments=request.arguments,
        idempotency_key=_choose_idempotency_key(call_id, identity) if idempotency_key is None else idempotency_key,
        timeout_ms=tool.timeout_in_log_ms,
        policy=Policy.COMPENSATE,
        orphans=Orphans.COMPENSATE,
        max_epochs=tool.max_epochs,
        runner=call_log.source,
        source=call_log.source,
        occurred_at_ms=call_log.connection.now_ms(),
        labels=_build_labels(request, identity, run_number, lineage),
    )


def _choose_idempotency_key(call_id: str, identity: Identity) -> str:
    """Return the key by which the backend deduplicates the call.

    - A business key uses its call_id, which stays the same even after the call expires from the log.
    - A random (minted) id is unique, so it uses the processor's default, which is based on the incarnation.
    - Any other id can be reused by an unrelated call, in another log even with the same incarnation. It gets a random
      suffix, stored in the event so that replicas of every release agree on it.
    """
    if identity.is_key:
        return call_id
    if identity.is_minted:
        return ""
    return f"{call_id}@{int.from_bytes(os.urandom(_RANDOM_BYTES))}"


def _build_labels(request: Request, identity: Identity, run_number: int, lineage: Lineage | None) -> dict[str, str]:
    labels = {**request.labels, **tracing.get_span_labels()}
    if request.conversation is not None:
        labels[relations.CONVERSATION_LABEL] = fit_into_label(request.conversation)
    if request.outer is not None:
        labels[relations.PARENT_LABEL] = request.outer.lineage.call_id
    if request.resources:
        labels[relations.LOCK_COUNT_LABEL] = str(len(request.resources))
    if lineage is not None:
        labels[relations.RESUMED_FROM_LABEL] = fit_into_label(str(lineage))
    if identity.is_key:
        labels[relations.KEY_LABEL] = identity.first_id
        labels[relations.KEY_RUN_LABEL] = str(run_number)
    if request.tool.finishes:
        labels[relations.FORWARD_RECOVERY_LABEL] = (
            UndoAvailability.NO_UNDO if request.tool.undo is None else UndoAvailability.UNDO
        ).value
    return labels
