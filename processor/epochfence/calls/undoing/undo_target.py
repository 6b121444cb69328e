"""Load the *target* of an undo: the tool call whose effect is to be removed.

An undo begins with a *dispatch* from the log, which always names an aborted call. There are two cases:

1. `book` times out. The dispatch names `book`, which is the target: `load_aborted_target`.
2. `book` succeeds, and is rolled back later. A success cannot be aborted, so the rollback opens a placeholder call and
   aborts that. The dispatch names the placeholder, but the target is still `book`: `load_successful_target`.
"""

from dataclasses import dataclass, replace

from epochfence.calls.call_log import CallLog
from epochfence.calls.labels import get_user_labels
from epochfence.calls.recovery.unfinished_call import UnfinishedCall
from epochfence.calls.request import Services
from epochfence.calls.rollback.reports import NotUndoneReason
from epochfence.calls.rollback.settling import fetch_result_ms
from epochfence.calls.tools import Effect, PersonNeeded
from epochfence.clients.compensator import CompensationRun
from epochfence.clients.token import FenceToken
from epochfence.conventions.endings import uses_forward_recovery
from epochfence.conventions.relations import LOCK_COUNT_LABEL, RESUMED_FROM_LABEL
from epochfence.errors import LogError
from epochfence.wire.call_names import CallRef
from epochfence.wire.event_ids import MAX_START_WINDOW_MS


@dataclass(frozen=True, slots=True)
class UndoTarget:
    ref: CallRef
    effect: Effect
    """The argument for the tool's undo function."""
    labels: dict[str, str]
    """The options with which the call was made."""
    requested_at_ms: int
    """When the client asked to open the call. The log opened it slightly later."""
    may_have_nested_calls: bool = True
    has_succeeded: bool = False
    accepted_at_ms: int | None = None
    """When it succeeded, if its backend may apply a request after answering."""

    @property
    def locks_resources(self) -> bool:
        """Whether the call locks what it changes, such as a seat, and saves the old state for its undo."""
        return LOCK_COUNT_LABEL in self.labels

    @property
    def uses_forward_recovery(self) -> bool:
        """Whether a timeout leads to retries first, and to an undo only if they fail."""
        return uses_forward_recovery(self.labels)

    @property
    def nested_list_id(self) -> str:
        """A tool that pauses for user input is *resumed* as a new call, which inherits its list of nested calls."""
        return self.labels.get(RESUMED_FROM_LABEL, str(self.ref))

    def estimate_opened_ms(self, aborted_call: UnfinishedCall) -> int:
        """Return when the log opened the target. `aborted_call` is the call that the dispatch names.

        The final undo is scheduled from this time and must not come early. So if the time is unknown, assume that
        opening took as long as a client would allow before starting its tool.
        """
        if aborted_call.opened_at_ms is None or self.has_succeeded:  # for a success, it is only the placeholder
            return self.requested_at_ms + MAX_START_WINDOW_MS
        return aborted_call.opened_at_ms

    def may_have_expired(self, call_log: CallLog, *, extra_retention_ms: int) -> bool:
        """Whether the log may have deleted records about the call, so that their absence proves nothing."""
        age_ms = call_log.now_ms() - self.requested_at_ms
        return age_ms > call_log.info.guaranteed_retention_ms + extra_retention_ms


async def load_aborted_target(call_log: CallLog, dispatch: CompensationRun) -> UndoTarget:
    ref = CallRef(dispatch.call_id, dispatch.token.incarnation)
    try:
        opening_event = await call_log.fetch_tool_call(*ref)
    except LogError:
        # Without its labels, we cannot tell whether there is a saved state to restore.
        raise PersonNeeded("the event that opened the call cannot be read any more") from None
    labels = opening_event.labels
    return UndoTarget(ref, _build_undo_argument(dispatch, labels), labels, requested_at_ms=opening_event.occurred_at_ms)


async def load_successful_target(services: Services, dispatch: CompensationRun) -> UndoTarget:
    placeholder = CallRef(dispatch.call_id, dispatch.token.incarnation)
    found = await services.rollback.find_undo_target(placeholder)
    if found is None:
        raise PersonNeeded(NotUndoneReason.EXPIRED.value)
    success, opening_event, may_have_nested_calls = found
    tool = services.open_calls.tools[dispatch.tool]
    # A backend may reject stale fencing tokens per call_id, so the undo's must be higher than the target's.
    # An epoch is a per-call counter from 1. The sum thus exceeds the target's, and grows with each new dispatch.
    token = FenceToken(success.incarnation, success.epoch + dispatch.token.epoch)
    # The undo function must see the target's id and result, not the placeholder's.
    dispatch_for_target = replace(dispatch, call_id=success.call_id, token=token, evidence=success.payload)
    return UndoTarget(
        ref=CallRef(success.call_id, success.incarnation),
        effect=replace(_build_undo_argument(dispatch_for_target, opening_event.labels), is_rollback=True),
        labels=opening_event.labels,
        requested_at_ms=opening_event.occurred_at_ms,
        may_have_nested_calls=may_have_nested_calls,
        has_succeeded=True,
        accepted_at_ms=await fetch_result_ms(services.call_log, success) if tool.settles_after_answer else None,
    )


def _build_undo_argument(dispatch: CompensationRun, labels: dict[str, str]) -> Effect:
    return Effect(
        call_id=dispatch.call_id,
        arguments=dispatch.arguments or b"",
        idempotency_key=dispatch.call_idempotency_key,
        answer=dispatch.evidence,  # the tool's result, if any
        before=None,  # the saved old state is added later, once the tool can no longer start and save one
        labels=get_user_labels(labels),
        is_last=True,  # an undo may run several times, and each run before the last overrides this
        run=dispatch,
    )
