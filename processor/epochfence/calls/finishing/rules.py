"""Pure rules for forward recovery (`in_doubt="finish"`): a timed-out payment is looked up or retried, not undone.

The payment may have gone through, so `next_step` allows sending it again in only two cases:

- the backend still honours its idempotency key;
- the user's `lookup` function finds no payment after the call has *settled*: so much time (`settle_ms`) has passed
  that no request sent so far can still take effect.

Processes share a call's `Attempts` through an event log, whose clock all timestamps use. An attempt in another process
counts as running until its lease there ends.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.attempt_state import KEY_LIFETIME_MS, LEASE_MARGIN_MS, lease_end_ms
from epochfence.calls.ledgers.attempts import AttemptOutcome, Attempts


class RecoveryOptions(NamedTuple):
    is_idempotent: bool
    has_lookup: bool
    has_undo: bool
    settle_ms: int
    allows_resend: bool = False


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
    """This caller's own backoff. The backend's Retry-After ends at `attempts.retry_after_ms`."""
    next_lookup_ms: int = 0
    last_lookup_ms: int = 0
    """When the latest lookup started, regardless of its outcome."""
    last_empty_lookup_ms: int = 0
    """When the latest lookup that found nothing started."""
    has_started: bool = True
    """False if the call must lock resources first, and the log has no record of its tool starting."""
    has_nested_calls: bool = False
    """The tool has called other tools, which may have undos of their own."""
    is_restored: bool = False
    """The call was open at a recovery point. A missing record proves nothing, and its caller may rely on the effect."""


class RecoveryAction(Enum):
    WAIT = auto()  # an attempt is running, or the next action is not due yet
    LOOKUP = auto()
    RETRY_IDEMPOTENT = auto()  # an earlier attempt may have had an effect, but the key makes a retry safe
    RETRY_AFTER_NO_EFFECT = auto()  # a lookup found nothing after the call had settled
    KEEP = auto()  # a result exists, so accept it and keep the effect
    CLOSE_NO_EFFECT = auto()  # the tool never started, or it had no effect and no caller can retry
    UNDO = auto()  # no retry or lookup is left, or a rollback asks for it
    ESCALATE = auto()  # there is no undo either. No outcome is recorded, so a late result is still kept


class RecoveryStep(NamedTuple):
    """The next action. WAIT lasts until the call's state changes, or until `until_ms` if that is set."""

    action: RecoveryAction
    until_ms: int | None = None


OUTCOME_BY_ACTION = {
    RecoveryAction.KEEP: AttemptOutcome.KEPT,
    RecoveryAction.CLOSE_NO_EFFECT: AttemptOutcome.NO_EFFECT,
    RecoveryAction.UNDO: AttemptOutcome.UNKNOWN,  # nobody could find out whether it had an effect
}
"""What a process stores before it takes a final action, so that all others take the same one."""
_ACTION_BY_OUTCOME = {
    **{outcome: action for action, outcome in OUTCOME_BY_ACTION.items()},
    AttemptOutcome.ROLLED_BACK: RecoveryAction.UNDO,  # the effect is no longer wanted
}


def next_step(options: RecoveryOptions, inputs: RecoveryInputs) -> RecoveryStep:
    """Choose the next step for a call that has neither succeeded nor failed yet."""
    if inputs.attempts.outcome is not None:
        return RecoveryStep(_ACTION_BY_OUTCOME[inputs.attempts.outcome])
    if inputs.has_result:
        return RecoveryStep(RecoveryAction.KEEP)
    is_running = inputs.is_running_locally or inputs.now_ms < lease_end_ms(inputs.attempts)
    if not inputs.has_started:
        if inputs.is_restored:
            return RecoveryStep(RecoveryAction.ESCALATE)  # a lookup or retry would lack the lost state and locks
        if is_running:
            return RecoveryStep(RecoveryAction.WAIT, lease_end_ms(inputs.attempts))
        return RecoveryStep(RecoveryAction.CLOSE_NO_EFFECT)
    settled_ms = attempt_state.settled_at_ms(inputs.attempts, options.settle_ms)
    is_proven_absent = not is_running and options.has_lookup and inputs.last_empty_lookup_ms >= settled_ms
    if is_proven_absent:
        return _retry_or_close(inputs)
    return _resolve_doubt(options, inputs, is_running=is_running)


def _retry_or_close(inputs: RecoveryInputs) -> RecoveryStep:
    if not inputs.caller_can_retry:
        return RecoveryStep(RecoveryAction.CLOSE_NO_EFFECT)
    if inputs.now_ms < inputs.attempts.retry_after_ms:
        return RecoveryStep(RecoveryAction.WAIT, inputs.attempts.retry_after_ms)
    return RecoveryStep(RecoveryAction.RETRY_AFTER_NO_EFFECT)


def _resolve_doubt(options: RecoveryOptions, inputs: RecoveryInputs, *, is_running: bool) -> RecoveryStep:
    """Choose the earliest action that could reveal the outcome. If nothing can, undo or escalate rather than guess."""
    due_ms_by_action = {
        RecoveryAction.LOOKUP: _schedule_lookup(options, inputs, is_running=is_running),
        RecoveryAction.RETRY_IDEMPOTENT: _schedule_retry(options, inputs, is_running=is_running),
        RecoveryAction.WAIT: _schedule_recheck(options, inputs, is_running=is_running),
    }
    schedule = {action: due_ms for action, due_ms in due_ms_by_action.items() if due_ms is not None}
    if schedule:
        action, due_ms = min(schedule.items(), key=lambda item: item[1])
        return RecoveryStep(action) if due_ms <= inputs.now_ms else RecoveryStep(RecoveryAction.WAIT, due_ms)
    if inputs.is_running_locally:
        return RecoveryStep(RecoveryAction.WAIT)
    can_undo = (options.has_undo or inputs.has_nested_calls) and not inputs.is_restored
    return RecoveryStep(RecoveryAction.UNDO if can_undo else RecoveryAction.ESCALATE)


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
    """Return until when other processes must leave a call open for its caller's next retry, or 0 if they need not.

    With a lookup they need not, because they then close the call only if it had no effect.
    """
    return backoff_until_ms + LEASE_MARGIN_MS if options.is_idempotent and not options.has_lookup else 0


def effect_may_remain(options: RecoveryOptions, outcome: AttemptOutcome | None) -> bool:
    if outcome is AttemptOutcome.ROLLED_BACK:  # an equal call is then new, unless the model was told that it only waits
        return options.allows_resend and not options.has_undo
    return outcome in (None, AttemptOutcome.KEPT) or (outcome is AttemptOutcome.UNKNOWN and not options.has_undo)


def needs_resend(options: RecoveryOptions, outcome: AttemptOutcome | None, *, has_attempts_left: bool) -> bool:
    """Whether only a new call can repeat an escalated one. A retry with the same idempotency key is safer."""
    can_retry = options.is_idempotent and has_attempts_left and outcome is None
    return effect_may_remain(options, outcome) and not can_retry


def is_ready_for_resend(options: RecoveryOptions, inputs: RecoveryInputs) -> bool:
    """Whether a check of the backend is conclusive for an escalated call: nothing runs, and no request can land."""
    outcome = inputs.attempts.outcome
    is_kept = outcome is AttemptOutcome.KEPT or (outcome is None and inputs.has_result)
    is_in_doubt = effect_may_remain(options, outcome) and not is_kept
    return is_in_doubt and not inputs.is_running_locally and inputs.now_ms >= resend_at_ms(options, inputs.attempts)


def resend_at_ms(options: RecoveryOptions, attempts: Attempts) -> int:
    return max(attempt_state.settled_at_ms(attempts, options.settle_ms), lease_end_ms(attempts))


def can_rerun(options: RecoveryOptions, outcome: AttemptOutcome | None) -> bool:
    """Whether the tool may be called afresh after an aborted call, such as a charge that timed out.

    outcome       meaning                          may a charge remain?       rerun once the call is closed?
    None          still being determined           yes                        no
    KEPT          a late result was accepted       yes                        no
    NO_EFFECT     the card was not charged         no                         yes
    UNKNOWN       nobody could find out            unless there is an undo    if the tool is idempotent
    ROLLED_BACK   the charge is no longer wanted   no                         no
    """
    return outcome is AttemptOutcome.NO_EFFECT or (outcome is AttemptOutcome.UNKNOWN and options.is_idempotent)


def can_rerun_without_operator(options: RecoveryOptions, outcome: AttemptOutcome | None) -> bool:
    """A call closes without an operator if there is nothing to undo, or if the tool has an undo."""
    return can_rerun(options, outcome) and (outcome is AttemptOutcome.NO_EFFECT or options.has_undo)
