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

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from epochfence.protocol.conventions.attempts import AttemptOutcome, Attempts

LEASE_MARGIN_MS = 2_000
"""Grace period for a renewal that arrives after the lease has expired."""
KEY_LIFETIME_MS = 23 * 3_600_000
"""How long an idempotency key is trusted. Many backends expire keys after 24 hours."""


class FinishOptions(NamedTuple):
    is_idempotent: bool
    has_lookup: bool
    has_undo: bool
    settle_ms: int


@dataclass(frozen=True, slots=True)
class FinishingInputs:
    """What one process knows about a call that may or may not have had an effect."""

    attempts: Attempts
    now_ms: int
    has_result: bool = False
    """A result is in the log or is being sent."""
    is_running_locally: bool = False
    """An attempt is running in this process, even if its lease has expired."""
    can_retry: bool = False
    """A caller is waiting in this process, which therefore has the arguments and may run the tool."""
    opened_ms: int = 0
    """When the call was opened, which is the earliest use of its idempotency key."""
    has_attempted: bool = False
    """This caller has started an attempt."""
    retry_at_ms: int = 0
    next_lookup_ms: int = 0
    last_lookup_ms: int = 0
    """When the latest lookup started, regardless of its outcome."""
    last_empty_lookup_ms: int = 0
    """When the latest lookup that found nothing started."""
    has_started: bool = True
    """False if the call must lock resources first, and the log has no record of its tool starting."""
    has_nested_calls: bool = False


class FinishingAction(Enum):
    WAIT = auto()
    LOOKUP = auto()
    RETRY = auto()
    """Resend with the same key. An earlier attempt may have had an effect, so a refusal is inconclusive."""
    RERUN = auto()
    """Run the tool again, knowing that the earlier attempts had no effect."""
    KEEP = auto()
    """Accept the result and keep the effect."""
    CLOSE = auto()
    """Close the call as having had no effect."""
    UNDO = auto()
    ESCALATE = auto()
    """Hand the call to an operator. No outcome is recorded, so a late result is still kept."""


class FinishingStep(NamedTuple):
    """The next action. WAIT lasts until the call's state changes, or until `until_ms` if that is set."""

    action: FinishingAction
    until_ms: int | None = None


_ACTION_BY_OUTCOME = {
    AttemptOutcome.KEPT: FinishingAction.KEEP,
    AttemptOutcome.NO_EFFECT: FinishingAction.CLOSE,
    AttemptOutcome.UNKNOWN: FinishingAction.UNDO,  # nobody could find out whether it had an effect
    AttemptOutcome.ROLLED_BACK: FinishingAction.UNDO,
}


def next_step(options: FinishOptions, inputs: FinishingInputs) -> FinishingStep:
    """Choose the next step for a call whose outcome the processor has not committed."""
    if inputs.attempts.outcome is not None:
        return FinishingStep(_ACTION_BY_OUTCOME[inputs.attempts.outcome])
    if inputs.has_result:
        return FinishingStep(FinishingAction.KEEP)
    is_running = inputs.is_running_locally or inputs.now_ms < lease_end_ms(inputs.attempts)
    if not inputs.has_started:
        if is_running:
            return FinishingStep(FinishingAction.WAIT, lease_end_ms(inputs.attempts))
        return FinishingStep(FinishingAction.CLOSE)
    settled_ms = settled_at_ms(inputs.attempts, options.settle_ms)
    is_proven_absent = not is_running and options.has_lookup and inputs.last_empty_lookup_ms >= settled_ms
    if is_proven_absent:
        return _rerun_or_close(inputs)
    return _resolve_doubt(options, inputs, is_running=is_running)


def _rerun_or_close(inputs: FinishingInputs) -> FinishingStep:
    if not inputs.can_retry:
        return FinishingStep(FinishingAction.CLOSE)
    if inputs.now_ms < inputs.attempts.retry_after_ms:  # the backend's Retry-After
        return FinishingStep(FinishingAction.WAIT, inputs.attempts.retry_after_ms)
    return FinishingStep(FinishingAction.RERUN)


def _resolve_doubt(options: FinishOptions, inputs: FinishingInputs, *, is_running: bool) -> FinishingStep:
    """Choose the earliest action that could reveal the outcome. If nothing can, undo or escalate rather than guess."""
    schedule = _schedule_actions(options, inputs, is_running=is_running)
    if schedule:
        action, due_ms = min(schedule.items(), key=lambda item: item[1])
        return FinishingStep(action) if due_ms <= inputs.now_ms else FinishingStep(FinishingAction.WAIT, due_ms)
    if inputs.is_running_locally:
        return FinishingStep(FinishingAction.WAIT)
    can_undo = options.has_undo or inputs.has_nested_calls
    return FinishingStep(FinishingAction.UNDO if can_undo else FinishingAction.ESCALATE)


def _schedule_actions(
    options: FinishOptions, inputs: FinishingInputs, *, is_running: bool
) -> dict[FinishingAction, int]:
    """Map each action that could still resolve the call to its due time."""
    due_ms_by_action = {
        FinishingAction.LOOKUP: _schedule_lookup(options, inputs, is_running=is_running),
        FinishingAction.RETRY: _schedule_retry(options, inputs, is_running=is_running),
        FinishingAction.WAIT: _schedule_recheck(options, inputs, is_running=is_running),
    }
    return {action: due_ms for action, due_ms in due_ms_by_action.items() if due_ms is not None}


def _schedule_lookup(options: FinishOptions, inputs: FinishingInputs, *, is_running: bool) -> int | None:
    if not options.has_lookup:
        return None
    settled_ms = settled_at_ms(inputs.attempts, options.settle_ms)
    if is_running or inputs.last_lookup_ms >= settled_ms:
        return inputs.next_lookup_ms
    return min(inputs.next_lookup_ms, settled_ms)  # the first lookup that can be conclusive skips the backoff


def _schedule_retry(options: FinishOptions, inputs: FinishingInputs, *, is_running: bool) -> int | None:
    is_key_valid = options.is_idempotent and inputs.now_ms < inputs.opened_ms + KEY_LIFETIME_MS
    if not is_key_valid or not inputs.can_retry:
        return None
    # A new caller does not wait for the lease: its holder has most likely died, and the key makes an overlap safe.
    is_new_caller = not inputs.has_attempted and not inputs.is_running_locally
    if is_running and not is_new_caller:
        return None
    return max(inputs.retry_at_ms, inputs.attempts.retry_after_ms)


def _schedule_recheck(options: FinishOptions, inputs: FinishingInputs, *, is_running: bool) -> int | None:
    """Return until when another process may still resolve the call."""
    if is_running:
        return None if inputs.is_running_locally else lease_end_ms(inputs.attempts)
    settled_ms = settled_at_ms(inputs.attempts, options.settle_ms)
    if options.is_idempotent and inputs.now_ms < settled_ms:
        return settled_ms  # a restarted caller may still arrive and retry
    return None


def lease_end_ms(attempts: Attempts) -> int:
    """Return when the running attempt's process is presumed dead, or 0 if no attempt is running."""
    return attempts.lease_until_ms + LEASE_MARGIN_MS if attempts.lease_until_ms else 0


def settled_at_ms(attempts: Attempts, settle_ms: int) -> int:
    """Return the time after which no attempt's request can land, unless a lease is renewed."""
    running_settles_ms = attempts.lease_until_ms + settle_ms if attempts.lease_until_ms else 0
    return max(attempts.lands_until_ms, running_settles_ms)


def reserved_until_ms(options: FinishOptions, retry_at_ms: int) -> int:
    """Return the minimum `lands_until_ms` for a failed attempt that will be retried at `retry_at_ms`.

    This keeps other processes from closing the call during the backoff. A tool with a lookup does not need it, because
    they then close the call only if it had no effect.
    """
    return retry_at_ms + LEASE_MARGIN_MS if options.is_idempotent and not options.has_lookup else 0


def effect_may_remain(options: FinishOptions, outcome: AttemptOutcome | None) -> bool:
    """Whether an aborted call may leave an effect that running the tool again would duplicate."""
    return outcome in (None, AttemptOutcome.KEPT) or (outcome is AttemptOutcome.UNKNOWN and not options.has_undo)


def closes_automatically(options: FinishOptions, outcome: AttemptOutcome | None) -> bool:
    """Whether a replica will close the call, even if it is escalated now, so that the tool can run again."""
    return can_rerun(options, outcome) and (outcome is AttemptOutcome.NO_EFFECT or options.has_undo)


def can_rerun(options: FinishOptions, outcome: AttemptOutcome | None) -> bool:
    """Whether the work is still wanted, so that a new request runs it once the call is closed without an effect."""
    return outcome is AttemptOutcome.NO_EFFECT or (outcome is AttemptOutcome.UNKNOWN and options.is_idempotent)


# ---- updates to `Attempts`; each returns its input unchanged if it does not apply ------------------------------------


def start_attempt(attempts: Attempts, lease_until_ms: int, settle_ms: int) -> Attempts:
    if attempts.outcome is not None:
        return attempts
    return Attempts(attempts.started_count + 1, lease_until_ms, settled_at_ms(attempts, settle_ms))


def renew_lease(attempts: Attempts, lease_until_ms: int) -> Attempts:
    if attempts.outcome is not None:
        return attempts
    return replace(attempts, lease_until_ms=max(attempts.lease_until_ms, lease_until_ms))


def extend_landing_time(attempts: Attempts, lands_until_ms: int) -> Attempts:
    if attempts.outcome is not None:
        return attempts
    return replace(attempts, lands_until_ms=max(attempts.lands_until_ms, lands_until_ms))


def end_attempt(attempts: Attempts, attempt_number: int, lands_until_ms: int, retry_after_ms: int = 0) -> Attempts:
    """Record that an attempt ended without a result. If it is the latest one, release the lease."""
    if attempts.outcome is not None:
        return attempts
    updated = replace(
        attempts,
        lands_until_ms=max(attempts.lands_until_ms, lands_until_ms),
        retry_after_ms=max(attempts.retry_after_ms, retry_after_ms),
    )
    return replace(updated, lease_until_ms=0) if attempt_number == attempts.started_count else updated


def mark_refused(attempts: Attempts, attempt_number: int) -> Attempts:
    """Record that neither this attempt nor an earlier one had an effect. Ignored if a newer one has started."""
    return set_outcome(attempts, AttemptOutcome.NO_EFFECT) if attempt_number == attempts.started_count else attempts


def mark_dropped(attempts: Attempts, attempt_number: int) -> Attempts:
    """Stop trying to find out the outcome, unless a newer attempt has started and may still succeed."""
    return set_outcome(attempts, AttemptOutcome.UNKNOWN) if attempt_number == attempts.started_count else attempts


def set_outcome(attempts: Attempts, outcome: AttemptOutcome, result_seq: int | None = None) -> Attempts:
    """Set the outcome. The first one is final, except that a rollback overrides UNKNOWN."""
    overrides = outcome is AttemptOutcome.ROLLED_BACK and attempts.outcome is AttemptOutcome.UNKNOWN
    if attempts.outcome is not None and not overrides:
        return attempts
    return replace(attempts, outcome=outcome, result_seq=result_seq)


# ---- idempotent tools without forward recovery -----------------------------------------------------------------------


def takeover_ms(attempts: Attempts, *, age_ms: int) -> int | None:
    """Return when a new caller may *take over*, replacing a dead process's attempt with its own. None means never."""
    return attempts.lease_until_ms if attempts.outcome is None and age_ms < KEY_LIFETIME_MS else None


def deadline_ms(attempts: Attempts, settle_ms: int) -> int:
    """Return when the latest takeover times out, or 0 if there was none.

    The deadline has no field of its own, but a takeover stores `lands_until_ms = deadline + settle_ms`.
    """
    return attempts.lands_until_ms - settle_ms if attempts.started_count > 1 else 0
