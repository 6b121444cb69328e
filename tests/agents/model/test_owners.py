"""A slice of the black box with users who share keys. `python -m tests.support.black_box --owners` plays all seeds."""

from functools import cache
from unittest import mock

import pytest

from tests.support.black_box.owners.play import play_owners

SHARE = range(100)
play = cache(play_owners)


@pytest.mark.parametrize("first", SHARE[::25])
def test_nobody_loses_what_is_theirs(first):
    assert {seed: faults for seed in range(first, first + 25) if (faults := play(seed).faults)} == {}


@pytest.mark.parametrize("words", ["a person leaves", "outside this conversation", "still holds it", "crashes"])
def test_the_share_draws(words):
    assert any(words in line for seed in SHARE for line in play(seed).trace)


@pytest.mark.parametrize(
    ("target", "replacement", "fault"),
    [
        ("locks.own_writes.WriteInDoubt.is_own", mock.Mock(return_value=True), "an undo erases an edit"),
        ("lifecycle.is_made_elsewhere", mock.AsyncMock(return_value=False), "a user reads another's result"),
        ("ledgers.holds._apply_repeat_request", mock.Mock(), "a promised ticket is gone"),
    ],
)
def test_a_missing_rule_is_found(target, replacement, fault):
    with mock.patch(f"epochfence.calls.{target}", replacement):
        assert any(kind == fault for seed in range(1_000) for kind, _ in play_owners(seed).faults)
