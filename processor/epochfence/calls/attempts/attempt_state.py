"""Pure functions on `Attempts`, the record that processes share of their attempts to execute one tool call.

A running attempt keeps renewing a lease. If its process dies, the request that it sent to the backend can still *land*
(take effect) for the tool's `settle_ms`:

    lease_until_ms                                      the lease expires
    lease_until_ms + LEASE_MARGIN_MS = lease_end_ms()   the attempt no longer counts as running
    lease_until_ms + settle_ms       = settled_at_ms()  its request can no longer land

The requests of attempts that have ended can land until `lands_until_ms`. Once there is an `outcome`, no attempt starts.
It is KEPT (a late result was accepted), NO_EFFECT, UNKNOWN or ROLLED_BACK. A success on time stores none.
Attempts are numbered from 1, and timestamps use the event log's clock.
"""

from dataclasses import replace

from epochfence.calls.ledgers.attempts import AttemptOutcome, Attempts

LEASE_MARGIN_MS = 2_000
"""Grace period for a renewal that arrives after the lease has expired."""
KEY_LIFETIME_MS = 23 * 3_600_000
"""How long an idempotency key is trusted. Many backends expire keys after 24 hours."""


def lease_end_ms(attempts: Attempts) -> int:
    """Return when the running attempt's process is presumed dead, or 0 if no attempt is running."""
    return attempts.lease_until_ms + LEASE_MARGIN_MS if attempts.lease_until_ms else 0


def settled_at_ms(attempts: Attempts, settle_ms: int) -> int:
    """Return the time after which no attempt's request can land, unless a lease is renewed."""
    running_settles_ms = attempts.lease_until_ms + settle_ms if attempts.lease_until_ms else 0
    return max(attempts.lands_until_ms, running_settles_ms)


def is_late_result_accepted(attempts: Attempts) -> bool:
    return attempts.outcome is AttemptOutcome.KEPT


def has_ended_without_result(attempts: Attempts) -> bool:
    return attempts.outcome not in (None, AttemptOutcome.KEPT)


# ---- updates to `Attempts`; each returns its input unchanged if it does not apply ------------------------------------


def start_attempt(attempts: Attempts, lease_until_ms: int, settle_ms: int) -> Attempts:
    if attempts.outcome is not None:
        return attempts
    return Attempts(attempts.started_count + 1, lease_until_ms, settled_at_ms(attempts, settle_ms))


def renew_lease(attempts: Attempts, lease_until_ms: int) -> Attempts:
    if attempts.outcome is not None:
        return attempts
    return replace(attempts, lease_until_ms=max(attempts.lease_until_ms, lease_until_ms))


def extend_effect_deadline(attempts: Attempts, lands_until_ms: int) -> Attempts:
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


def mark_no_effect(attempts: Attempts, attempt_number: int) -> Attempts:
    """Record that neither this attempt nor an earlier one had an effect. Ignored if a newer one has started."""
    return set_outcome(attempts, AttemptOutcome.NO_EFFECT) if attempt_number == attempts.started_count else attempts


def mark_given_up(attempts: Attempts, attempt_number: int) -> Attempts:
    """Stop trying to find out the outcome, unless a newer attempt has started and may still succeed."""
    return set_outcome(attempts, AttemptOutcome.UNKNOWN) if attempt_number == attempts.started_count else attempts


def set_outcome(attempts: Attempts, outcome: AttemptOutcome, result_seq: int | None = None) -> Attempts:
    """The first outcome is final, except that a rollback overrides UNKNOWN. `result_seq` locates a KEPT result."""
    overrides = outcome is AttemptOutcome.ROLLED_BACK and attempts.outcome is AttemptOutcome.UNKNOWN
    if attempts.outcome is not None and not overrides:
        return attempts
    return replace(attempts, outcome=outcome, result_seq=result_seq)


# ---- takeover: before an idempotent call times out, a new caller may replace a dead process's attempt ----------------


def takeover_allowed_at_ms(attempts: Attempts, *, age_ms: int) -> int | None:
    """Return from when a call of this age may be taken over. None means never."""
    return attempts.lease_until_ms if attempts.outcome is None and age_ms < KEY_LIFETIME_MS else None


def deadline_ms(attempts: Attempts, settle_ms: int) -> int:
    """Return when the latest takeover times out, or 0 if there was none.

    Only for calls without forward recovery, where every attempt after the first is a takeover. The deadline has no
    field of its own, but the takeover passes `deadline + settle_ms` to `extend_effect_deadline`.
    """
    return attempts.lands_until_ms - settle_ms if attempts.started_count > 1 else 0
