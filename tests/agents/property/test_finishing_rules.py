"""The pure rules of finishing, on seeded random knowledge of a call."""

import random
from itertools import product

from epochfence.calls.attempts import attempt_state
from epochfence.calls.finishing import rules
from epochfence.calls.ledgers.attempts import AttemptOutcome, Attempts

TIMES_MS = [0, 1_000, 4_000, 10_000, 20_000, 25 * 3_600_000]
FLAGS = ("is_running_locally", "caller_can_retry", "has_attempted", "has_started", "has_nested_calls")
CLOCKS = ("now_ms", "opened_ms", "backoff_until_ms", "next_lookup_ms", "last_lookup_ms", "last_empty_lookup_ms")


def random_case(chance):
    options = rules.RecoveryOptions(*chance.choices([False, True], k=3), chance.choice([0, 5_000]))
    tries = Attempts(chance.randint(1, 3), *chance.choices(TIMES_MS, k=2), retry_after_ms=chance.choice(TIMES_MS))
    flags = {name: chance.random() < 0.5 for name in FLAGS}
    clocks = {name: chance.choice(TIMES_MS) for name in CLOCKS}
    return options, rules.RecoveryInputs(tries, **flags, **clocks)


def test_no_step_can_double_an_effect_or_hide_one():
    chance = random.Random(1)
    actions = {checked_action(*random_case(chance)) for _ in range(20_000)}
    assert actions == {
        "RETRY_IDEMPOTENT",
        "RETRY_AFTER_NO_EFFECT",
        "CLOSE_NO_EFFECT",
        "UNDO",
        "ESCALATE",
        "WAIT",
        "LOOKUP",
    }


def checked_action(options, doubt):
    action, until_ms = rules.next_step(options, doubt)
    may_still_land = doubt.last_empty_lookup_ms < attempt_state.settled_at_ms(doubt.attempts, options.settle_ms)
    is_proven_absent = options.has_lookup and not may_still_land and not doubt.is_running_locally
    assert (
        action.name not in ("RETRY_IDEMPOTENT", "RETRY_AFTER_NO_EFFECT")
        or doubt.now_ms >= doubt.attempts.retry_after_ms
    )
    match action.name:
        case "RETRY_IDEMPOTENT":
            assert doubt.caller_can_retry
            assert options.is_idempotent
            assert doubt.now_ms - doubt.opened_ms < 24 * 3_600_000
        case "RETRY_AFTER_NO_EFFECT":
            assert doubt.caller_can_retry
            assert is_proven_absent
        case "CLOSE_NO_EFFECT":
            assert is_proven_absent or not doubt.has_started
        case "UNDO" | "ESCALATE":
            assert not options.has_lookup
            assert not doubt.is_running_locally
            assert doubt.now_ms >= attempt_state.lease_end_ms(doubt.attempts)
        case "WAIT":
            assert doubt.is_running_locally or until_ms > doubt.now_ms, "a wait must end, and must not spin"
        case other:
            assert other == "LOOKUP"
            assert options.has_lookup
    return action.name


def test_the_first_ending_is_final_unless_a_dropped_call_is_taken_back():
    for first, second in product(AttemptOutcome, repeat=2):
        tries = attempt_state.set_outcome(attempt_state.set_outcome(Attempts(), first), second)
        is_overruled = first is AttemptOutcome.UNKNOWN and second is AttemptOutcome.ROLLED_BACK
        assert tries.outcome is (second if is_overruled else first)
        assert attempt_state.start_attempt(tries, 50_000, 5_000) == attempt_state.renew_lease(tries, 50_000) == tries
