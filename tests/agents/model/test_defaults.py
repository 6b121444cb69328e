"""A slice of the black box. `python -m tests.support.black_box --defaults --show SEED` prints a scenario."""

from unittest import mock

import pytest

from tests.support.black_box.defaults.play import play_defaults


@pytest.mark.rotating
@pytest.mark.parametrize("first", range(0, 300, 20))
def test_the_backend_equals_what_each_caller_was_told(first):
    assert {seed: faults for seed in range(first, first + 20) if (faults := play_defaults(seed).faults)} == {}


@pytest.mark.parametrize("seed", [2693, 2771, 3462], ids=["beside the first attempt", "after a lost answer", "stopped"])
def test_a_request_that_joins_a_call_and_sends_it_again_is_a_repeat(seed):
    assert play_defaults(seed).faults == []


def test_a_repeat_that_a_crash_has_cut_off_is_restored_with_its_note():
    assert play_defaults(119).faults == []
    with mock.patch("epochfence.calls.conversation.updates.find_lost_repeat", return_value=None):
        assert "a repeat reads as a new effect" in dict(play_defaults(119).faults)
