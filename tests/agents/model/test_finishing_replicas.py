"""Calls in doubt on two replicas. These tests try a part of the stops, and `make explore` tries all."""

from unittest import mock

import pytest

from epochfence.calls.attempts import attempt_state, finish_policy
from tests.support.replicas.finishing import Scene, explore, scenes


def wrong(runs):
    return [str(played) for played in runs if played.wrong]


@pytest.mark.rotating(one_in=4, each="mode")
@pytest.mark.parametrize("mode", ["finish", "undo"])
@pytest.mark.parametrize("part", range(4))
def test_the_backend_holds_what_the_model_has_read(mode, part):
    assert wrong(explore(scenes([mode])[::3][part::4], every=97)) == []


@pytest.mark.rotating
@pytest.mark.parametrize(
    "scene",
    [
        Scene("finish", "keys", False, "very slow", "insists"),
        Scene("finish", "keys", True, "very slow", "insists"),
        Scene("undo", "keys and search", True, "lost, then refused", "obeys"),
        Scene("finish", "search", False, "invalid", "rolls back at 1"),
    ],
    ids=[
        "an equal call takes over after a crash",
        "it had to wait for the first call",
        "a second start is refused",
        "a cancelled turn is not repeated",
    ],
)
def test_every_stop_of_a_scene(scene):
    assert wrong(explore([scene])) == []


def test_the_judge_notices_a_try_that_begins_while_a_request_can_land():
    with mock.patch.object(attempt_state, "settled_at_ms", return_value=0):
        assert wrong(explore([Scene("finish", "search", False, "answer lost", "obeys")], every=1_001))


def test_the_judge_notices_a_refusal_that_is_taken_for_the_whole_call():
    """The first request of the tool, or the first try of the call, has written."""
    second_request = Scene("finish", "keys", True, "second request invalid", "obeys")
    key_in_use = Scene("finish", "keys", True, "lost, then in use", "obeys")
    assert wrong(explore([second_request, key_in_use], every=11)) == []
    with mock.patch.object(attempt_state, "mark_given_up", attempt_state.mark_no_effect):
        assert wrong(explore([second_request], every=1_001))
    stop_waiting = finish_policy.FailureAction.STOP_WAITING
    with mock.patch.object(finish_policy, "choose_failure_action", return_value=stop_waiting):
        assert wrong(explore([key_in_use], every=1_001))
