"""The rules of finishing. A *try* is one start of the tool. A call is *in doubt* while a try may have an effect and no
answer is known.

1. A try that still runs is waited for. Its process shows that by a lease.
2. An answer ends the doubt: the answer of any try, or one that `lookup` finds.
3. Only a waiting caller begins a try, and only if the try cannot double the effect. Either the backend honours the
   idempotency key and still knows it, or `lookup` has found nothing after the last moment at which a request could
   land. No try begins before the time that the backend has named in `Retry-After`.
4. If nothing can end the doubt, the call is undone or needs an operator. The fence never guesses.
5. The first ending in the ledger is final, except that a call which is not kept can still be rolled back.
6. An `idempotent` tool that is undone in doubt has tries too. A repetition begins one only while the call is open, and
   only after the lease of the newest try has expired.

`next_step` decides for a waiting caller, and for the compensation of a call whose caller has left. The other functions
are the transitions of the ledger. Nothing here reads a clock or the log: all times come in as data.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from epochfence.protocol.conventions.tries import Ending, Tries

LEASE_MARGIN_MS = 2_000
"""Time after the end of a lease in which its renewal may still arrive."""
KEY_LIFETIME_MS = 23 * 3_600_000
"""The age of a call up to which the fence relies on its key. Many backends forget a key after 24 hours."""


class FinishOptions(NamedTuple):
    """The options of a tool that can end a doubt."""

    is_idempotent: bool
    has_lookup: bool
    has_undo: bool
    settle_ms: int


@dataclass(frozen=True, slots=True)
class Doubt:
    """The facts that one process has about a call."""

    tries: Tries
    now_ms: int
    has_answer: bool = False
    """An answer is in the log, or on its way there."""
    runs_here: bool = False
    """A try runs in this process, whatever its lease says."""
    may_try: bool = False
    """A caller waits here, so this process has the values and the right to run the tool."""
    opened_ms: int = 0
    """The time of the call's ToolCall. No request with its key is older."""
    has_tried: bool = False
    """This caller has begun a try."""
    try_at_ms: int = 0
    """The end of the pause between two tries with the same idempotency key."""
    look_at_ms: int = 0
    """The end of the pause between two lookups."""
    asked_ms: int = 0
    """The start of the newest lookup, whatever it gave."""
    found_nothing_ms: int = 0
    """The start of the newest lookup that found nothing."""
    has_started: bool = True
    """False if the call has resources, and the log shows no start of its tool."""
    has_inner_calls: bool = False


class NextAction(Enum):
    """The next action of a process for a call in doubt."""

    WAIT = auto()
    LOOK = auto()
    """Ask `lookup`."""
    RETRY = auto()
    """Begin a try with the same key, while an earlier try may have an effect. Its refusal ends no doubt."""
    RERUN = auto()
    """Begin a try after earlier ones that had no effect."""
    KEEP = auto()
    CLOSE = auto()
    """End the call as absent."""
    UNDO = auto()
    ASK_A_PERSON = auto()
    """The ledger stays open, so an answer that still comes is kept."""


class FinishingStep(NamedTuple):
    """An action. A WAIT lasts until `until_ms` or until there is news. None: only news ends it."""

    action: NextAction
    until_ms: int | None = None


_AFTER_ENDING = {
    Ending.KEPT: NextAction.KEEP,
    Ending.ABSENT: NextAction.CLOSE,
    Ending.DROPPED: NextAction.UNDO,
    Ending.TAKEN_BACK: NextAction.UNDO,
}


def next_step(options: FinishOptions, doubt: Doubt) -> FinishingStep:
    """The next step for a call that has not committed."""
    if doubt.tries.ending is not None:
        return FinishingStep(_AFTER_ENDING[doubt.tries.ending])
    if doubt.has_answer:
        return FinishingStep(NextAction.KEEP)
    is_running = doubt.runs_here or doubt.now_ms < lease_end_ms(doubt.tries)
    if not doubt.has_started:
        if is_running:
            return FinishingStep(NextAction.WAIT, lease_end_ms(doubt.tries))
        return FinishingStep(NextAction.CLOSE)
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
    """The actions that may still end the doubt, each with its time. A WAIT stands for the time of a new decision."""
    due = {}
    lands_until_ms = quiet_ms(doubt.tries, options.settle_ms)
    if options.has_lookup:
        due[NextAction.LOOK] = doubt.look_at_ms
        if not is_running and doubt.asked_ms < lands_until_ms:
            due[NextAction.LOOK] = min(doubt.look_at_ms, lands_until_ms)
    # A caller that takes over starts at once, because the try of the lease has most likely died with its process.
    is_its_turn = not is_running or not (doubt.has_tried or doubt.runs_here)
    is_key_known = options.is_idempotent and doubt.now_ms < doubt.opened_ms + KEY_LIFETIME_MS
    if is_key_known and doubt.may_try and is_its_turn:
        due[NextAction.RETRY] = max(doubt.try_at_ms, doubt.tries.retry_after_ms)
    if is_running and not doubt.runs_here:
        due[NextAction.WAIT] = lease_end_ms(doubt.tries)
    elif options.is_idempotent and not is_running and doubt.now_ms < lands_until_ms:
        due[NextAction.WAIT] = lands_until_ms  # a caller may still ask again
    return due


def takeover_ms(tries: Tries, *, age_ms: int) -> int | None:
    """Rule 6: the time from which a repetition may begin the next try. None if no try may begin any more."""
    return tries.runs_until_ms if tries.ending is None and age_ms < KEY_LIFETIME_MS else None


def deadline_ms(tries: Tries, settle_ms: int) -> int:
    """Rule 6: the deadline of the newest try, which has a timeout of its own. 0 while there is only the first."""
    return tries.lands_until_ms - settle_ms if tries.begun > 1 else 0


def lease_end_ms(tries: Tries) -> int:
    """The time after which the process of the running try counts as dead. 0 if no try runs."""
    if not tries.runs_until_ms:
        return 0
    return tries.runs_until_ms + LEASE_MARGIN_MS


def quiet_ms(tries: Tries, settle_ms: int) -> int:
    """The time after which no request of any try can land, unless a lease is renewed."""
    of_running_try = 0
    if tries.runs_until_ms:
        of_running_try = tries.runs_until_ms + settle_ms
    return max(tries.lands_until_ms, of_running_try)


def held_for_retry_ms(options: FinishOptions, try_at_ms: int) -> int:
    """The least `lands_until_ms` of a failed try, whose caller sends the next request at `try_at_ms`.

    It keeps other processes from ending the call in that pause. With `lookup` they end only a call that is absent.
    """
    if options.has_lookup or not options.is_idempotent:
        return 0
    return try_at_ms + LEASE_MARGIN_MS


def may_stay(options: FinishOptions, ending: Ending | None) -> bool:
    """Whether an effect of a fenced call may stay, although nobody has given it up. An equal call would double it."""
    return ending in (None, Ending.KEPT) or (ending is Ending.DROPPED and not options.has_undo)


def will_be_closed(options: FinishOptions, ending: Ending | None) -> bool:
    """Whether a replica closes the call by itself, so that a repetition can run anew. An alert may be older."""
    return may_run_anew(options, ending) and (ending is Ending.ABSENT or options.has_undo)


def may_run_anew(options: FinishOptions, ending: Ending | None) -> bool:
    """Whether a repeated call runs anew, once the call is closed without an effect. Its work is still wanted then."""
    return ending is Ending.ABSENT or (ending is Ending.DROPPED and options.is_idempotent)


# ---- the transitions of the ledger. Each returns its argument if it changes nothing ---------------------------------


def begin_try(tries: Tries, lease_until_ms: int, settle_ms: int) -> Tries:
    """The state after a caller has taken the next try."""
    if tries.ending is not None:
        return tries
    return Tries(tries.begun + 1, lease_until_ms, quiet_ms(tries, settle_ms))


def renew_lease(tries: Tries, lease_until_ms: int) -> Tries:
    """The state after a sign of life of a running try."""
    if tries.ending is not None:
        return tries
    return replace(tries, runs_until_ms=max(tries.runs_until_ms, lease_until_ms))


def expect_request(tries: Tries, lands_until_ms: int) -> Tries:
    """The state after a running try has said until when its request can land."""
    if tries.ending is not None:
        return tries
    return replace(tries, lands_until_ms=max(tries.lands_until_ms, lands_until_ms))


def end_try(tries: Tries, number: int, lands_until_ms: int, retry_after_ms: int = 0) -> Tries:
    """The state after the try `number` has ended without an answer."""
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
    """The state after the try `number` was refused, and no earlier try has had an effect."""
    if number == tries.begun:
        return end(tries, Ending.ABSENT)
    return tries


def drop(tries: Tries, number: int) -> Tries:
    """The state after the try `number` has shown that the call cannot be finished. A newer try may still finish it."""
    if number == tries.begun:
        return end(tries, Ending.DROPPED)
    return tries


def end(tries: Tries, ending: Ending, answer_seq: int | None = None) -> Tries:
    """The state after a process has asked for an ending (rule 5)."""
    overrules = ending is Ending.TAKEN_BACK and tries.ending is Ending.DROPPED
    if tries.ending is not None and not overrules:
        return tries
    return replace(tries, ending=ending, answer_seq=answer_seq)
