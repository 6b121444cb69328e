"""Build the ToolCall event that opens a fenced call, with its idempotency key and labels."""

import os

from epochfence.calls.call_log import CallLog
from epochfence.calls.keys.identity import Identity
from epochfence.calls.request import Request
from epochfence.calls.reruns.run_sequence import RunSequence
from epochfence.clients import tracing
from epochfence.clients.start_rights import new_opening_id
from epochfence.protocol.conventions import relations
from epochfence.protocol.conventions.finishing import UndoAvailability
from epochfence.protocol.conventions.ledgers import fit_into_label
from epochfence.protocol.events import MAX_TIMEOUT_MS, ToolCall
from epochfence.protocol.vocabulary import Orphans, Policy

_RANDOM_BYTES = 7
_DEFAULT_IDEMPOTENCY_KEY = ""


def build_opening_event(
    call_log: CallLog, request: Request, runs: RunSequence, idempotency_key: str | None, allowance_ms: int
) -> ToolCall:
    """Build the ToolCall for the current run of the call. `idempotency_key` overrides the default."""
    identity = runs.identity
    call_id = identity.run_id(runs.number)
    tool = request.tool
    return ToolCall(
        # The id tells other replicas how long this sender waits for the log, and so whether it may be gone.
        event_id=new_opening_id(call_log.answer_timeout_ms, recovers_forward=tool.finishes),
        call_id=call_id,
        tool=tool.name,
        arguments=request.arguments,
        idempotency_key=_choose_idempotency_key(call_id, identity) if idempotency_key is None else idempotency_key,
        timeout_ms=min(tool.timeout_in_log_ms + allowance_ms, MAX_TIMEOUT_MS),
        policy=Policy.COMPENSATE,
        orphans=Orphans.COMPENSATE,
        max_epochs=tool.max_epochs,
        runner=call_log.source,
        source=call_log.source,
        occurred_at_ms=call_log.connection.now_ms(),
        labels=_build_labels(request, runs),
    )


def _choose_idempotency_key(call_id: str, identity: Identity) -> str:
    """Return the key by which the backend deduplicates the call.

    - An id made from a deduplication key is used as it is, so it stays the same after the call expires from the log.
    - A randomly minted id is unique. The server's default will do, which is based on the call's offset in the log.
    - Any other id, such as "msg-7", can be reused by an unrelated call, in another log even at the same offset. It gets
      a random suffix, stored in the event so that replicas of every release agree on it.
    """
    if identity.is_key:
        return call_id
    if identity.is_minted:
        return _DEFAULT_IDEMPOTENCY_KEY
    return f"{call_id}@{int.from_bytes(os.urandom(_RANDOM_BYTES))}"


def _build_labels(request: Request, runs: RunSequence) -> dict[str, str]:
    labels = {**request.labels, **tracing.get_span_labels()}
    if request.conversation is not None:
        labels[relations.CONVERSATION_LABEL] = fit_into_label(request.conversation)
    if (parent := request.outer) is not None:
        labels[relations.PARENT_LABEL] = parent.lineage.call_id  # its original id, even if it has resumed
    if request.resources:
        labels[relations.LOCK_COUNT_LABEL] = str(len(request.resources))
    if runs.resumed_from is not None:  # an earlier run stopped to ask for user input
        labels[relations.RESUMED_FROM_LABEL] = fit_into_label(str(runs.resumed_from))
    if runs.identity.is_key:
        labels[relations.KEY_LABEL] = runs.identity.first_id
        labels[relations.KEY_RUN_LABEL] = str(runs.number)
    if request.tool.finishes:
        availability = UndoAvailability.NO_UNDO if request.tool.undo is None else UndoAvailability.UNDO
        labels[relations.FORWARD_RECOVERY_LABEL] = availability.value
    return labels
