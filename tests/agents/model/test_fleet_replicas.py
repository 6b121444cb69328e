"""The explorers with a second replica whose view lags, or which starts from a snapshot when the first one stops."""

from unittest import mock

import pytest

from epochfence.engine import task
from epochfence.protocol.snapshot import to_snapshot_mark
from epochfence.protocol.vocabulary import EventType
from epochfence.testing.memory import MemoryConnection
from tests.support.replicas import finishing
from tests.support.replicas.explore import explore, play

SECONDS = ["lagging", "new"]


def broken(runs):
    return [str(played) for played in runs if not played.keeps_the_promise]


@pytest.mark.rotating(one_in=2, each="scene")
@pytest.mark.parametrize("second", SECONDS)
@pytest.mark.parametrize(
    ("scene", "every"),
    [("retry-elsewhere", 2), ("resource-lost", 9), ("key-lost", 9), ("nested-slow", 23), ("rollback-in-flight", 17)],
)
def test_the_shop_holds_what_the_callers_were_told(scene, every, second):
    assert broken(explore(scene, ["crash"], every, second)) == []


@pytest.mark.rotating(one_in=2)
@pytest.mark.parametrize("second", SECONDS)
def test_finishing_and_escalated_calls(second):
    runs = finishing.explore(finishing.scenes()[::37], every=61, second=second)
    assert [str(played) for played in runs if played.wrong] == []


def test_the_explorer_notices_a_call_that_starts_on_a_stale_view():
    with mock.patch.object(MemoryConnection, "committed_ends", return_value={}):
        assert any("the shop lacks it" in fault for fault in play("retry-elsewhere", second="lagging").wrong)


def test_the_explorer_notices_a_snapshot_without_a_middle_decision():
    def without_lost_answers(decision):
        return 0 if decision.event is EventType.RESULT and decision.dispatch else to_snapshot_mark(decision)

    if not task.__file__.endswith(".py"):
        pytest.skip("compiled code cannot be patched")
    with mock.patch.object(task, "to_snapshot_mark", without_lost_answers):
        assert any("a start from the snapshot" in fault for fault in play("plain-lost", second="new").wrong)
