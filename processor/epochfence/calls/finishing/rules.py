"""Pure rules for forward recovery (`in_doubt="finish"`): a timed-out payment is looked up or retried, not undone.

The payment may have gone through, so sending it again is safe in only two cases: the backend still honours its
idempotency key, or the user's `lookup` function finds no payment after the last request could *land* (take effect).
`RetryLoop`, for a waiting caller, and `Reconciler`, in the background, both ask `next_step` what to do.

Processes share a call's `Attempts` through the log. A running attempt renews a lease there. If its process dies:

    lease_until_ms                                      the lease expires
    lease_until_ms + LEASE_MARGIN_MS = lease_end_ms()   the attempt no longer counts as running
    lease_until_ms + settle_ms       = settled_at_ms()  its request can no longer land

Attempts that ended or were replaced can land until `lands_until_ms`, which `settled_at_ms` also covers. All timestamps
use the log's clock.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from epochfence.calls.finishing import attempt_state
from epochfence.calls.finishing.attempt_state import KEY_LIFETIME_MS, LEASE_MARGIN_MS, lease_end_ms
from epochfence.protocol.conventions.attempts import AttemptOutcome, Attempts


class RecoveryOptions(NamedTuple):
    is_idempotent: bool
    has_lookup: bool
    has_undo: bool
    settle_ms: int


@dataclass(frozen=True, slots=True)
class RecoveryInputs:
    """What one process knows about a call that may or may not have had an effect."""

    attempts: Attempts
    now_ms: int
    has_result: bool = False
    """A result is in the log or is being sent."""
    is_running_locally: bool = False
    """An attempt is running in this process, even if its lease has expired."""
    caller_can_retry: bool = False
    """A caller is waiting in this process, which therefore has the arguments and may run the tool."""
    opened_ms: int = 0
    """When the call was opened, which is the earliest use of its idempotency key."""
    has_attempted: bool = False
    """This caller has started an attempt."""
    backoff_until_ms: int = 0
    next_lookup_ms: int = 0
    last_lookup_ms: int = 0
    """When the latest lookup started, regardless of its outcome."""
    last_empty_lookup_ms: int = 0
    """When the latest lookup that found nothing started."""
    has_started: bool = True
    """False if the call must lock resources first, and the log has no record of its tool starting."""
    has_nested_calls: bool = False


class RecoveryAction(Enum):
    WAIT = auto()
    LOOKUP = auto()
    RETRY_IDEMPOTENT = auto()
    """Resend with the same key. An earlier attempt may have had an effect, so a refusal is inconclusive."""
    RETRY_AFTER_NO_EFFECT = auto()
    """Run the tool again, knowing that the earlier attempts had no effect."""
    KEEP = auto()
    """Accept the result and keep the effect."""
    CLOSE_NO_EFFECT = auto()
    """Close the call as having had no effect."""
    UNDO = auto()
    ESCALATE = auto()
    """Hand the call to an operator. No outcome is recorded, so a late result is still kept."""


class RecoveryStep(NamedTuple):
    """The next action. WAIT lasts until the call's state changes, or until `until_ms` if that is set."""

    action: RecoveryAction
    until_ms: int | None = None


_ACTION_BY_OUTCOME = {
    AttemptOutcome.KEPT: RecoveryAction.KEEP,
    AttemptOutcome.NO_EFFECT: RecoveryAction.CLOSE_NO_EFFECT,
    AttemptOutcome.UNKNOWN: RecoveryAction.UNDO,  # nobody could find out whether it had an effect
    AttemptOutcome.ROLLED_BACK: RecoveryAction.UNDO,
}


def next_step(options: RecoveryOptions, inputs: RecoveryInputs) -> RecoveryStep:
    """Choose the next step for a call whose outcome the processor has not committed."""
    if inputs.attempts.outcome is not None:
        return RecoveryStep(_ACTION_BY_OUTCOME[inputs.attempts.outcome])
    if inputs.has_result:
        return RecoveryStep(RecoveryAction.KEEP)
    is_running = inputs.is_running_locally or inputs.now_ms < lease_end_ms(inputs.attempts)
    if not inputs.has_started:
        if is_running:
            return RecoveryStep(RecoveryAction.WAIT, lease_end_ms(inputs.attempts))
        return RecoveryStep(RecoveryAction.CLOSE_NO_EFFECT)
    settled_ms = attempt_state.settled_at_ms(inputs.attempts, options.settle_ms)
    is_proven_absent = not is_running and options.has_lookup and inputs.last_empty_lookup_ms >= settled_ms
    if is_proven_absent:
        return _rerun_or_close(inputs)
    return _resolve_doubt(options, inputs, is_running=is_running)


def _rerun_or_close(inputs: RecoveryInputs) -> RecoveryStep:
    if not inputs.caller_can_retry:
        return RecoveryStep(RecoveryAction.CLOSE_NO_EFFECT)
    if inputs.now_ms < inputs.attempts.retry_after_ms:  # the backend's Retry-After
        return RecoveryStep(RecoveryAction.WAIT, inputs.attempts.retry_after_ms)
    return RecoveryStep(RecoveryAction.RETRY_AFTER_NO_EFFECT)


def _resolve_doubt(options: RecoveryOptions, inputs: RecoveryInputs, *, is_running: bool) -> RecoveryStep:
    """Choose the earliest action that could reveal the outcome. If nothing can, undo or escalate rather than guess."""
    schedule = _schedule_actions(options, inputs, is_running=is_running)
    if schedule:
        action, due_ms = min(schedule.items(), key=lambda item: item[1])
        return RecoveryStep(action) if due_ms <= inputs.now_ms else RecoveryStep(RecoveryAction.WAIT, due_ms)
    if inputs.is_running_locally:
        return RecoveryStep(RecoveryAction.WAIT)
    can_undo = options.has_undo or inputs.has_nested_calls
    return RecoveryStep(RecoveryAction.UNDO if can_undo else RecoveryAction.ESCALATE)


def _schedule_actions(
    options: RecoveryOptions, inputs: RecoveryInputs, *, is_running: bool
) -> dict[RecoveryAction, int]:
    """Map each action that could still resolve the call to its due time."""
    due_ms_by_action = {
        RecoveryAction.LOOKUP: _schedule_lookup(options, inputs, is_running=is_running),
        RecoveryAction.RETRY_IDEMPOTENT: _schedule_retry(options, inputs, is_running=is_running),
        RecoveryAction.WAIT: _schedule_recheck(options, inputs, is_running=is_running),
    }
    return {action: due_ms for action, due_ms in due_ms_by_action.items() if due_ms is not None}


def _schedule_lookup(options: RecoveryOptions, inputs: RecoveryInputs, *, is_running: bool) -> int | None:
    if not options.has_lookup:
        return None
    settled_ms = attempt_state.settled_at_ms(inputs.attempts, options.settle_ms)
    if is_running or inputs.last_lookup_ms >= settled_ms:
        return inputs.next_lookup_ms
    return min(inputs.next_lookup_ms, settled_ms)  # the first lookup that can be conclusive skips the backoff


def _schedule_retry(options: RecoveryOptions, inputs: RecoveryInputs, *, is_running: bool) -> int | None:
    is_key_valid = options.is_idempotent and inputs.now_ms < inputs.opened_ms + KEY_LIFETIME_MS
    if not is_key_valid or not inputs.caller_can_retry:
        return None
    # A new caller does not wait for the lease: its holder has most likely died, and the key makes an overlap safe.
    is_new_caller = not inputs.has_attempted and not inputs.is_running_locally
    if is_running and not is_new_caller:
        return None
    return max(inputs.backoff_until_ms, inputs.attempts.retry_after_ms)


def _schedule_recheck(options: RecoveryOptions, inputs: RecoveryInputs, *, is_running: bool) -> int | None:
    """Return until when another process may still resolve the call."""
    if is_running:
        return None if inputs.is_running_locally else lease_end_ms(inputs.attempts)
    settled_ms = attempt_state.settled_at_ms(inputs.attempts, options.settle_ms)
    if options.is_idempotent and inputs.now_ms < settled_ms:
        return settled_ms  # a restarted caller may still arrive and retry
    return None


def reserved_until_ms(options: RecoveryOptions, backoff_until_ms: int) -> int:
    """Return the minimum `lands_until_ms` for a failed attempt that will be retried at `backoff_until_ms`.

    This keeps other processes from closing the call during the backoff. A tool with a lookup does not need it, because
    they then close the call only if it had no effect.
    """
    return backoff_until_ms + LEASE_MARGIN_MS if options.is_idempotent and not options.has_lookup else 0
