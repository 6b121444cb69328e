"""Load the *target* of an undo: the call whose effect is to be removed.

The processor's order to undo, the *dispatch*, names an aborted call, which is usually the target itself. But a success
is final in the log, so a rollback opens and aborts a separate *undo call*, whose target is that success.
"""

from dataclasses import dataclass, replace

from epochfence.calls.call_log import CallLog
from epochfence.calls.labels import get_user_labels
from epochfence.calls.request import Services
from epochfence.calls.rollback import NotUndoneReason
from epochfence.calls.tools import Effect, PersonNeeded
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.clients.compensator import CompensationRun
from epochfence.clients.token import FenceToken
from epochfence.errors import LogError
from epochfence.protocol.conventions.finishing import uses_forward_recovery
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.relations import LOCK_COUNT_LABEL, RESUMED_FROM_LABEL
from epochfence.protocol.conventions.start_election import MAX_START_WINDOW_MS


@dataclass(frozen=True, slots=True)
class UndoTarget:
    ref: CallRef
    effect: Effect
    labels: dict[str, str]
    occurred_ms: int
    may_have_nested_calls: bool = True
    has_succeeded: bool = False

    @property
    def locks_resources(self) -> bool:
        return LOCK_COUNT_LABEL in self.labels

    @property
    def finishes(self) -> bool:
        return uses_forward_recovery(self.labels)

    @property
    def nested_ledger_id(self) -> str:
        return self.labels.get(RESUMED_FROM_LABEL, str(self.ref))

    @property
    def is_resumed(self) -> bool:
        """Whether it continues after user input. It then inherits nested calls, even if its tool never starts."""
        return RESUMED_FROM_LABEL in self.labels

    def get_opened_ms(self, aborted_call: UnfinishedCall) -> int:
        """Return when the target was opened on the log's clock, or an upper bound if that is unknown."""
        if aborted_call.opened_at_ms is None or self.has_succeeded:  # for a success, `aborted_call` is the undo call
            return self.occurred_ms + MAX_START_WINDOW_MS
        return aborted_call.opened_at_ms


async def load_successful_target(services: Services, dispatch: CompensationRun) -> UndoTarget:
    success = await services.rollback.find_undo_target(CallRef(dispatch.call_id, dispatch.token.incarnation))
    if success is None:
        raise PersonNeeded(NotUndoneReason.EXPIRED.value)
    state, call, may_have_nested_calls = success
    # A backend may reject stale fencing tokens per call_id, so the undo's must be higher than the original call's.
    token = FenceToken(state.incarnation, state.epoch + dispatch.token.epoch)
    retargeted = replace(dispatch, call_id=state.call_id, token=token, evidence=state.payload)
    effect = _build_effect(retargeted, call.labels)
    ref = CallRef(state.call_id, state.incarnation)
    return UndoTarget(ref, effect, call.labels, call.occurred_at_ms, may_have_nested_calls, has_succeeded=True)


async def load_aborted_target(call_log: CallLog, dispatch: CompensationRun) -> UndoTarget:
    """Raises PersonNeeded if the ToolCall is unreadable: only it shows whether there is a saved state to restore."""
    ref = CallRef(dispatch.call_id, dispatch.token.incarnation)
    try:
        call = await call_log.fetch_tool_call(*ref)
    except LogError:
        raise PersonNeeded("the event that opened the call cannot be read any more") from None
    return UndoTarget(ref, _build_effect(dispatch, call.labels), call.labels, call.occurred_at_ms)


def _build_effect(dispatch: CompensationRun, labels: dict[str, str]) -> Effect:
    key = dispatch.call_idempotency_key
    arguments = dispatch.arguments or b""
    labels = get_user_labels(labels)
    result = dispatch.evidence
    return Effect(dispatch.call_id, arguments, key, result, before=None, labels=labels, is_last=True, run=dispatch)
