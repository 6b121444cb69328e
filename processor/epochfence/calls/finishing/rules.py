"""Pure decision rules for forward recovery (`in_doubt="finish"`).

A call is *in doubt* while an attempt may have had an effect but no result is known. A request *lands* when it takes
effect at the backend, which can happen up to `settle_ms` after its timeout. `lookup` is the user's function that
searches the backend for the effect.

1. Wait for an attempt that is still running, as shown by its lease.
2. A result from any attempt, or from `lookup`, resolves the call.
3. Only a waiting caller starts an attempt, and only if it cannot duplicate the effect: either the backend still honours
   the idempotency key, or `lookup` found nothing after the last request could have landed. `Retry-After` is always
   respected.
4. If nothing can resolve the call, undo or escalate it. Never guess.
5. The first outcome in the attempt ledger is final, except that a rollback overrides DROPPED.
6. An `idempotent` tool that is undone when in doubt can also have several attempts. A repeated request starts one only
   while the call is open, and only after the latest lease has expired.

`RetryLoop` and `Reconciler` both call `next_step`. All timestamps use the log's clock.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from epochfence.protocol.conventions.tries import Ending, Tries

LEASE_MARGIN_MS = 2_000
"""Grace period for a renewal that arrives after the lease has expired."""
KEY_LIFETIME_MS = 23 * 3_600_000
"""How long an idempotency key is trusted. Many backends expire keys after 24 hours."""


class FinishOptions(NamedTuple):
    """The tool options that determine how a call in doubt can be resolved."""

    is_idempotent: bool
    has_lookup: bool
    has_undo: bool
    settle_ms: int


@dataclass(frozen=True, slots=True)
class Doubt:
    """What one process knows about a call in doubt."""

    tries: Tries
    now_ms: int
    has_answer: bool = False
    """A result is in the log or is being sent."""
    runs_here: bool = False
    """An attempt is running in this process, even if its lease has expired."""
    may_try: bool = False
    """A caller is waiting in this process, which therefore has the arguments and may run the tool."""
    opened_ms: int = 0
    """When the call was opened, which is the earliest use of its idempotency key."""
    has_tried: bool = False
    """This caller has started an attempt."""
    try_at_ms: int = 0
    """When the retry backoff ends."""
    look_at_ms: int = 0
    asked_ms: int = 0
    """When the latest lookup started, regardless of its outcome."""
    found_nothing_ms: int = 0
    """When the latest lookup that found nothing started."""
    has_started: bool = True
    """False if the call needs resources and the log has no record of its tool starting."""
    has_inner_calls: bool = False


class NextAction(Enum):
    WAIT = auto()
    LOOK = auto()
    RETRY = auto()
    """Resend with the same key. An earlier attempt may have had an effect, so a refusal is inconclusive."""
    RERUN = auto()
    """Run the tool again, knowing that the earlier attempts had no effect."""
    KEEP = auto()
    """Accept the result and keep the effect."""
    CLOSE = auto()
    """Close the call as having had no effect."""
    UNDO = auto()
    ASK_A_PERSON = auto()
    """Hand the call to an operator. No outcome is recorded, so a late result is still kept."""


class FinishingStep(NamedTuple):
    """The next action. WAIT lasts until the call's state changes, or until `until_ms` if that is set."""

    action: NextAction
    until_ms: int | None = None


_AFTER_ENDING = {
    Ending.KEPT: NextAction.KEEP,
    Ending.ABSENT: NextAction.CLOSE,
    Ending.DROPPED: NextAction.UNDO,
    Ending.TAKEN_BACK: NextAction.UNDO,
}


def next_step(options: FinishOptions, doubt: Doubt) -> FinishingStep:
    """Choose the next step for a call that has not committed."""
    if doubt.tries.ending is not None:
        return FinishingStep(_AFTER_ENDING[doubt.tries.ending])
    if doubt.has_answer:
        return FinishingStep(NextAction.KEEP)
    is_running = doubt.runs_here or doubt.now_ms < lease_end_ms(doubt.tries)
    if not doubt.has_started:
        if is_running:
            return FinishingStep(NextAction.WAIT, lease_end_ms(doubt.tries))
        return FinishingStep(NextAction.CLOSE)
    # A lookup that found nothing after the last request could have landed proves that there is no effect.
    if not is_running and options.has_lookup and doubt.found_nothing_ms >= quiet_ms(doubt.tries, options.settle_ms):
        if doubt.may_try and doubt.now_ms < doubt.tries.retry_after_ms:
            return FinishingStep(NextAction.WAIT, doubt.tries.retry_after_ms)
        return FinishingStep(NextAction.RERUN if doubt.may_try else NextAction.CLOSE)

    due = _due_actions(options, doubt, is_running=is_running)
    if not due and not doubt.runs_here:
        return FinishingStep(NextAction.UNDO if options.has_undo or doubt.has_inner_calls else NextAction.ASK_A_PERSON)
    if not due:
        return FinishingStep(NextAction.WAIT)
    action = min(due, key=due.__getitem__)
    if due[action] <= doubt.now_ms:
        return FinishingStep(action)
    return FinishingStep(NextAction.WAIT, due[action])


def _due_actions(options: FinishOptions, doubt: Doubt, *, is_running: bool) -> dict[NextAction, int]:
    """Map each action that could still resolve the call to its due time. WAIT marks a time to re-evaluate."""
    due = {}
    lands_until_ms = quiet_ms(doubt.tries, options.settle_ms)
    if options.has_lookup:
        due[NextAction.LOOK] = doubt.look_at_ms
        if not is_running and doubt.asked_ms < lands_until_ms:
            due[NextAction.LOOK] = min(doubt.look_at_ms, lands_until_ms)
    # A caller that takes over does not wait for the lease to expire, because its holder has most likely died.
    is_its_turn = not is_running or not (doubt.has_tried or doubt.runs_here)
    is_key_known = options.is_idempotent and doubt.now_ms < doubt.opened_ms + KEY_LIFETIME_MS
    if is_key_known and doubt.may_try and is_its_turn:
        due[NextAction.RETRY] = max(doubt.try_at_ms, doubt.tries.retry_after_ms)
    if is_running and not doubt.runs_here:
        due[NextAction.WAIT] = lease_end_ms(doubt.tries)
    elif options.is_idempotent and not is_running and doubt.now_ms < lands_until_ms:
        # A caller may still repeat the request.
        due[NextAction.WAIT] = lands_until_ms
    return due


def takeover_ms(tries: Tries, *, age_ms: int) -> int | None:
    """Return when a repeated request may start the next attempt, or None if it never may (rule 6)."""
    return tries.runs_until_ms if tries.ending is None and age_ms < KEY_LIFETIME_MS else None


def deadline_ms(tries: Tries, settle_ms: int) -> int:
    """Return the deadline of the latest retry, which has its own timeout, or 0 if there is none (rule 6)."""
    return tries.lands_until_ms - settle_ms if tries.begun > 1 else 0


def lease_end_ms(tries: Tries) -> int:
    """Return when the running attempt's process is presumed dead, or 0 if no attempt is running."""
    if not tries.runs_until_ms:
        return 0
    return tries.runs_until_ms + LEASE_MARGIN_MS


def quiet_ms(tries: Tries, settle_ms: int) -> int:
    """Return the time after which no attempt's request can land, unless a lease is renewed."""
    of_running_try = 0
    if tries.runs_until_ms:
        of_running_try = tries.runs_until_ms + settle_ms
    return max(tries.lands_until_ms, of_running_try)


def held_for_retry_ms(options: FinishOptions, try_at_ms: int) -> int:
    """Return the minimum `lands_until_ms` for a failed attempt that will be retried at `retry_at_ms`.

    This keeps other processes from closing the call during the backoff. A tool with a lookup does not need it, because
    they then close the call only if it had no effect.
    """
    if options.has_lookup or not options.is_idempotent:
        return 0
    return try_at_ms + LEASE_MARGIN_MS


def may_stay(options: FinishOptions, ending: Ending | None) -> bool:
    """Whether a fenced call may leave an effect that has not been rolled back, which a repeat would duplicate."""
    return ending in (None, Ending.KEPT) or (ending is Ending.DROPPED and not options.has_undo)


def will_be_closed(options: FinishOptions, ending: Ending | None) -> bool:
    """Whether a replica will close the call, even if it is escalated now, so that a repeat can run it again."""
    return may_run_anew(options, ending) and (ending is Ending.ABSENT or options.has_undo)


def may_run_anew(options: FinishOptions, ending: Ending | None) -> bool:
    """Whether the work is still wanted, so that a repeat runs again once the call is closed without an effect."""
    return ending is Ending.ABSENT or (ending is Ending.DROPPED and options.is_idempotent)


# ---- ledger state transitions; each returns its input unchanged if it does not apply ---------------------------------


def begin_try(tries: Tries, lease_until_ms: int, settle_ms: int) -> Tries:
    if tries.ending is not None:
        return tries
    return Tries(tries.begun + 1, lease_until_ms, quiet_ms(tries, settle_ms))


def renew_lease(tries: Tries, lease_until_ms: int) -> Tries:
    if tries.ending is not None:
        return tries
    return replace(tries, runs_until_ms=max(tries.runs_until_ms, lease_until_ms))


def expect_request(tries: Tries, lands_until_ms: int) -> Tries:
    if tries.ending is not None:
        return tries
    return replace(tries, lands_until_ms=max(tries.lands_until_ms, lands_until_ms))


def end_try(tries: Tries, number: int, lands_until_ms: int, retry_after_ms: int = 0) -> Tries:
    """Record that an attempt ended without a result. If it is the latest one, release the lease."""
    if tries.ending is not None:
        return tries
    ended = replace(
        tries,
        lands_until_ms=max(tries.lands_until_ms, lands_until_ms),
        retry_after_ms=max(tries.retry_after_ms, retry_after_ms),
    )
    if number == tries.begun:
        return replace(ended, runs_until_ms=0)
    return ended


def refuse(tries: Tries, number: int) -> Tries:
    """Record that neither this attempt nor an earlier one had an effect. Ignored if a newer one has started."""
    if number == tries.begun:
        return end(tries, Ending.ABSENT)
    return tries


def drop(tries: Tries, number: int) -> Tries:
    """Abandon forward recovery, unless a newer attempt has started and may still succeed."""
    if number == tries.begun:
        return end(tries, Ending.DROPPED)
    return tries


def end(tries: Tries, ending: Ending, answer_seq: int | None = None) -> Tries:
    """Set the final outcome, unless there already is one (rule 5)."""
    overrules = ending is Ending.TAKEN_BACK and tries.ending is Ending.DROPPED
    if tries.ending is not None and not overrules:
        return tries
    return replace(tries, ending=ending, answer_seq=answer_seq)
