"""A short run of `make chaos-conversations` on a file, and its judge."""

from pathlib import Path

import pytest

from tests.chaos.conversations.director import FRAMEWORKS, Plan, act
from tests.chaos.conversations.judge import Transcript, faults_of, faults_of_permits


def test_the_shop_holds_what_the_models_of_three_frameworks_have_read(tmp_path: Path) -> None:
    result = act(Plan(FRAMEWORKS, conversations=9, timeout_s=1.5, kill_every=9), tmp_path)
    assert (result.wrong, result.errors) == ({}, [])
    assert result.counts["kills"]
    assert result.counts["quick"], "no write has reached the shop"


ADDED = "added c1-1 with ticket 5."
TAKEN_BACK = 'add({"row": "cart 1", "item": "c1-1", "remark": ""}) was done and then taken back. It has been undone.'


@pytest.mark.parametrize(
    ("read", "rolled_back_to", "held", "with_a_person", "faults"),
    [
        ([ADDED], 0, [["c1-1", 5], ["c10-1", 6]], set(), []),
        ([ADDED], 0, [], set(), ["c1-1 is missing (ticket 5)"]),
        ([ADDED], 0, [], {"c1-1"}, ["c1-1 is missing (ticket 5)"]),
        ([], 0, [["c1-1", 5]], set(), ["c1-1 is unknown to the model (ticket 5)"]),
        ([], 0, [["c1-1", 5]], {"c1-1"}, []),
        ([ADDED, "added c1-1 with ticket 6."], 0, [["c1-1", 5], ["c1-1", 6]], set(), ["c1-1 was added twice"]),
        ([ADDED, TAKEN_BACK], 5, [], set(), []),
        ([ADDED], 5, [], set(), ["c1-1 is missing (ticket 5)"]),
        ([ADDED], 5, [["c1-1", 5]], set(), ["c1-1 has outlived a rollback (ticket 5)"]),
    ],
)
def test_the_judge_finds_each_kind_of_fault(read, rolled_back_to, held, with_a_person, faults) -> None:
    assert faults_of(Transcript("c1", read, rolled_back_to), {"cart 1": held}, with_a_person) == faults


@pytest.mark.parametrize(
    ("permits", "trips", "fault"),
    [
        ([["permit 0", 3]], [["c1-1-b", 4]], None),
        ([], [], None),
        ([], [["c1-1-b", 4]], "a trip needs ticket 3, which is missing"),
        ([["permit 0", 3]], [], "ticket 3 has outlived its last trip"),
    ],
)
def test_the_judge_finds_a_permit_that_is_missing_or_left(permits, trips, fault) -> None:
    rows = {"permit 0": permits, "c1-1 needs permit 0 with ticket 3": trips}
    assert faults_of_permits(rows, set()) == ({"permit 0": [fault]} if fault else {})


@pytest.mark.parametrize(
    ("discarded", "read", "held", "faults"),
    [
        ("c1-1", [], [], []),
        ("c1-1", [ADDED, TAKEN_BACK], [], []),
        ("c1-1", [ADDED], [["c1-1", 5]], ["c1-1 has outlived an edit (ticket 5)"]),
        ("c1-2", [ADDED, TAKEN_BACK], [], ["c1-1 is missing (ticket 5)"]),
    ],
)
def test_the_judge_finds_an_edit_that_has_undone_too_little_or_too_much(discarded, read, held, faults) -> None:
    assert faults_of(Transcript("c1", read, discarded=[discarded]), {"cart 1": held}, set()) == faults
