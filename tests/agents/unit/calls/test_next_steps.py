"""The next step of an undo, of a call in doubt and of a failed attempt, for each fact that changes it."""

import pytest

from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.retry_rules import FailedInvocation, choose_failure_action
from epochfence.calls.finishing import rules
from epochfence.calls.finishing.rules import (
    RecoveryInputs,
    RecoveryOptions,
    can_rerun,
    can_rerun_without_operator,
    effect_may_remain,
)
from epochfence.calls.ledgers.attempts import AttemptOutcome, Attempts
from epochfence.calls.undoing.rules import UndoInputs, UndoStage, next_step, schedule_stages
from epochfence.clients.tool_errors.classification import AttemptVerdict

PLAIN = RecoveryOptions(is_idempotent=False, has_lookup=False, has_undo=False, settle_ms=5)
IDEMPOTENT = PLAIN._replace(is_idempotent=True)
LOOKUP = PLAIN._replace(has_lookup=True)


def removal_of(facts):
    return UndoInputs(
        **{"now_ms": 50, "has_undo": True, "has_lookup": True, "settle_ms": 5, "deadline_ms": 100} | facts
    )


@pytest.mark.parametrize(
    ("facts", "times"),
    [
        ({"tool_ended_ms": 200}, [0, None, 205]),
        ({"other_attempts_settled_at_ms": 104}, [0, None, 105]),
        ({"other_attempts_settled_at_ms": 106}, [0, None, 106]),
        ({"linger_until_ms": 200}, [200, None, 200]),
        ({"linger_until_ms": 200, "tool_ended_ms": 10}, [0, None, 105]),
        ({"linger_until_ms": 20, "head_start_ms": 1, "is_effect_found": True}, [21, 0, 106]),
        ({"tool_ended_ms": 10, "deadline_ms": 5_010}, [0, None, 5_015]),
        ({"tool_ended_ms": 10, "deadline_ms": 5_011}, [0, 15, 5_016]),
        ({"tool_ended_ms": 10, "deadline_ms": 5_011, "has_undo": False, "is_effect_found": True}, [None, None, 5_016]),
        ({"has_result": True, "linger_until_ms": 200, "head_start_ms": 1}, [0, None, 0]),
        ({"has_result": True, "other_attempts_settled_at_ms": 70}, [0, None, 70]),
        ({"has_result": True, "other_attempts_settled_at_ms": 70, "settles_after_result": True}, [0, None, 105]),
        ({"has_result": True, "other_attempts_settled_at_ms": 200, "settles_after_result": True}, [0, None, 200]),
    ],
)
def test_the_times_of_an_undos_stages(facts, times):
    assert list(map(schedule_stages(removal_of(facts)).get, UndoStage)) == times


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({"had_no_effect": True, "has_undo": False, "has_lookup": False}, "DONE"),
        ({"had_no_effect": True, "has_result": True}, "RUN FINAL"),
        ({"has_undo": False, "has_result": True}, "ESCALATE"),
        ({"has_undo": False, "is_effect_found": True}, "ESCALATE"),
        ({"has_undo": False, "next_lookup_ms": 50}, "LOOKUP"),
        ({"now_ms": 105}, "RUN FINAL"),
        ({"completed_stage": 1, "is_effect_found": True}, "RUN INTERMEDIATE"),
        ({"completed_stage": 1, "next_lookup_ms": 50}, "LOOKUP"),
        ({"completed_stage": 1, "next_lookup_ms": 51}, "WAIT 51 of 105"),
        ({"completed_stage": 1, "next_lookup_ms": 106}, "WAIT 105 of 105"),
        ({"completed_stage": 2, "next_lookup_ms": 0}, "WAIT 105 of 105"),
        ({"completed_stage": 1, "next_lookup_ms": 0, "has_lookup": False}, "WAIT 105 of 105"),
        (
            {"completed_stage": 1, "next_lookup_ms": 0, "has_result": True, "other_attempts_settled_at_ms": 70},
            "WAIT 70 of 70",
        ),
        ({"next_lookup_ms": 0, "linger_until_ms": 60}, "WAIT 60 of 105"),
    ],
)
def test_the_next_step_of_an_undo(facts, expected):
    step = next_step(removal_of(facts))
    details = {"RUN": f" {step.stage.name}", "WAIT": f" {step.until_ms} of {step.final_stage_ms}"}
    assert step.action.name + details.get(step.action.name, "") == expected


@pytest.mark.parametrize(
    ("options", "tries", "facts", "expected"),
    [
        (PLAIN, Attempts(outcome=AttemptOutcome.ROLLED_BACK), {"has_result": True}, ("UNDO", None)),
        (PLAIN, Attempts(outcome=AttemptOutcome.NO_EFFECT), {"has_result": True}, ("CLOSE_NO_EFFECT", None)),
        (PLAIN, Attempts(lands_until_ms=90), {"caller_can_retry": True}, ("ESCALATE", None)),
        (PLAIN, Attempts(), {"has_nested_calls": True}, ("UNDO", None)),
        (PLAIN, Attempts(), {"is_running_locally": True}, ("WAIT", None)),
        (
            IDEMPOTENT,
            Attempts(lands_until_ms=90),
            {"is_running_locally": True, "caller_can_retry": True},
            ("WAIT", None),
        ),
        (IDEMPOTENT, Attempts(lease_until_ms=90), {"caller_can_retry": True}, ("RETRY_IDEMPOTENT", None)),
        (IDEMPOTENT, Attempts(), {"caller_can_retry": True, "has_started": False}, ("CLOSE_NO_EFFECT", None)),
        (
            LOOKUP,
            Attempts(),
            {"is_running_locally": True, "caller_can_retry": True, "last_empty_lookup_ms": 40},
            ("LOOKUP", None),
        ),
        (LOOKUP, Attempts(lease_until_ms=10), {"last_empty_lookup_ms": 40, "next_lookup_ms": 60}, ("WAIT", 60)),
        (LOOKUP, Attempts(retry_after_ms=90), {}, ("CLOSE_NO_EFFECT", None)),
    ],
)
def test_the_next_step_of_a_call_in_doubt(options, tries, facts, expected):
    step = rules.next_step(options, RecoveryInputs(tries, 50, **facts))
    assert (step.action.name, step.until_ms) == expected


@pytest.mark.parametrize(
    ("options", "stays", "runs_anew", "is_closed"),
    [
        (PLAIN, True, False, False),
        (IDEMPOTENT, True, True, False),
        (PLAIN._replace(has_undo=True), False, False, False),
        (IDEMPOTENT._replace(has_undo=True), False, True, True),
    ],
)
def test_only_the_future_of_a_dropped_call_depends_on_its_tool(options, stays, runs_anew, is_closed):
    def future(ending):
        return [rule(options, ending) for rule in (effect_may_remain, can_rerun, can_rerun_without_operator)]

    assert future(AttemptOutcome.UNKNOWN) == [stays, runs_anew, is_closed]
    assert future(None) == future(AttemptOutcome.KEPT) == [True, False, False]
    assert future(AttemptOutcome.NO_EFFECT) == [False, True, True]
    assert future(AttemptOutcome.ROLLED_BACK) == [False, False, False]


def test_only_a_rollback_of_a_dropped_call_changes_an_ending():
    ended = [Attempts(outcome=ending, result_seq=7) for ending in AttemptOutcome]
    changes = [
        (tries.outcome, later)
        for tries in ended
        for later in AttemptOutcome
        if attempt_state.set_outcome(tries, later) != tries
    ]
    assert changes == [(AttemptOutcome.UNKNOWN, AttemptOutcome.ROLLED_BACK)]


def test_the_request_that_can_land_last_decides_when_a_call_is_quiet():
    assert [attempt_state.settled_at_ms(Attempts(2, runs_ms, 100), 5) for runs_ms in (0, 94, 96)] == [100, 100, 101]
    assert [attempt_state.deadline_ms(Attempts(begun, 0, 100), 5) for begun in (1, 2)] == [0, 95]
    assert rules.reserved_until_ms(IDEMPOTENT._replace(has_lookup=True), 7) == 0


@pytest.mark.parametrize(
    ("verdict", "facts", "without_lookup", "with_lookup"),
    [
        ("NO_EFFECT", "can_wait_out_lag is_permanent", "FAIL", "FAIL"),
        ("NO_EFFECT", "can_wait_out_rate_limit is_last", "FAIL", "FAIL"),
        ("REFUSED", "can_wait_out_lag", "REPEAT", "GIVE_UP"),
        ("REFUSED", "can_wait_out_lag is_last", "GIVE_UP", "GIVE_UP"),
        ("REFUSED", "can_wait_out_lag is_permanent is_earlier_attempt_in_doubt", "GIVE_UP", "GIVE_UP"),
        ("REFUSED", "is_earlier_attempt_in_doubt", "STOP_WAITING", "LOOKUP_ONLY"),
        ("REFUSED", "is_earlier_attempt_in_doubt is_last", "STOP_WAITING", "STOP_WAITING"),
        ("IN_DOUBT", "can_wait_out_lag can_wait_out_rate_limit", "CONTINUE", "CONTINUE"),
        ("IN_DOUBT", "is_last is_permanent", "GIVE_UP", "GIVE_UP"),
    ],
)
def test_the_reaction_to_a_failed_attempt(verdict, facts, without_lookup, with_lookup):
    failed = FailedInvocation(
        AttemptVerdict[verdict], *(name in facts.split() for name in FailedInvocation._fields[1:])
    )
    assert [choose_failure_action(failed, has_lookup=has).name for has in (False, True)] == [
        without_lookup,
        with_lookup,
    ]
