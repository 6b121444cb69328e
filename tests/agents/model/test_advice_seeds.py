"""A model that does whatever a text permits. `python -m tests.support.black_box --obedient --show SEED` prints one."""

from collections import Counter
from functools import partial
from unittest import mock

import pytest

from epochfence.calls.advice.rules import Advice
from tests.support.black_box import obedient
from tests.support.black_box.obedient import CHECK, OTHER_WAY, RESEND, SAME_CALL

play_obedient = partial(obedient.play_obedient, hardships=())


def test_following_the_advice_neither_doubles_nor_loses_an_effect():
    scenarios = {seed: play_obedient(seed) for seed in (*range(30), 32, 133, 292, 375, 582)}
    assert {seed: scenario.faults for seed, scenario in scenarios.items() if scenario.faults} == {}
    retries = sum((scenario.retries for scenario in scenarios.values()), Counter())
    assert set(retries) == {SAME_CALL, OTHER_WAY, CHECK, RESEND}


@pytest.mark.parametrize(
    ("function", "result", "first_seed"),
    [
        ("texts.choose_advice", Advice.RETRY, 0),
        ("texts.choose_advice", Advice.REPEAT_UNCHANGED, 0),
        ("inputs._can_undo_nested_calls", True, 133),
        ("texts._format_duration", "0 s", 375),
    ],
)
def test_the_judge_notices_unsafe_advice(function, result, first_seed):
    with mock.patch(f"epochfence.calls.advice.{function}", return_value=result):
        assert any("doubled on advice" in dict(play_obedient(seed).faults) for seed in range(first_seed, 1_000))


@pytest.mark.parametrize(
    ("rule", "result", "kind", "first_seed"),
    [
        ("rules.resend_at_ms", 0, "doubled on advice", 292),
        ("duplicate_calls.DuplicateDetector.is_ready_for_resend", False, "a promised resend was not sent", 32),
    ],
)
def test_each_rule_for_resending_is_needed(rule, result, kind, first_seed):
    with mock.patch(f"epochfence.calls.finishing.{rule}", return_value=result):
        assert any(kind in dict(play_obedient(seed).faults) for seed in range(first_seed, 3_000, 5))
