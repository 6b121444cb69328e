"""A slice of tests/support/black_box. `python -m tests.support.black_box --show SEED` prints a failure."""

from functools import partial
from unittest import mock

import pytest

from epochfence.clients.tool_errors.returned_errors import ResultDeclaration
from tests.support.black_box.backend import Backend
from tests.support.black_box.hardships import ACCEPTED, LATE_LEASES, LATE_UNDOS, SMALL_CACHES
from tests.support.black_box.history import History
from tests.support.black_box.plan import COMBINATIONS, Plan
from tests.support.black_box.play import play, play_reused_ids
from tests.support.replicas.small_pools import CHECKS_BEFORE_WAITING

play_plain = partial(play, hardships=())
"""For seeds that were chosen for what their plain scenarios do."""


@pytest.mark.rotating
@pytest.mark.parametrize("first", range(0, 200, 20))
def test_the_backend_holds_what_the_conversations_were_told(first):
    assert {seed: faults for seed in range(first, first + 20) if (faults := play(seed).faults)} == {}


@pytest.mark.parametrize(
    "seed", [103, 999, 4381], ids=["a resource is held for ever", "only a tool gets an awaited answer", "a deadlock"]
)
def test_a_seed_that_has_found_a_fault(seed):
    assert play_plain(seed).faults == []


@pytest.mark.parametrize(
    "seed", [57, 74, 143], ids=["a last undo is untold", "a timer spins", "a key's undo is untold"]
)
def test_a_seed_whose_hardships_have_found_a_fault(seed):
    assert play(seed).faults == []


def test_consecutive_seeds_call_a_tool_with_every_combination_of_options():
    plans = map(Plan, range(5_000))
    assert {plan.tools[job.tool] for plan in plans for job in plan.jobs} == set(COMBINATIONS)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.rotating) for seed in range(1, 20))])
def test_a_seed_is_the_same_each_time(seed):
    assert play(seed).trace == play(seed).trace


async def undoes_nothing(*_):
    pass


async def undoes_everything(backend, *_):
    backend.rows.clear()


@pytest.mark.parametrize(
    ("fault", "kind"),
    [
        (mock.patch.object(Backend, "undo", undoes_nothing), "ghost write"),
        (mock.patch.object(Backend, "undo", undoes_everything), "told done, but missing"),
        (mock.patch.object(History, "read_missed", return_value=None), "outcome never told"),
    ],
)
def test_the_judge_notices(fault, kind):
    with fault:
        assert any(kind in dict(play(seed).faults) for seed in range(100))


@pytest.mark.parametrize(
    ("function", "fault", "first_seed"),
    [("tool", "passed as a success", 3), ("undo", "ghost write", 9), ("lookup", "passed as a success", 65)],
)
def test_each_rule_for_returned_errors_is_needed(function, fault, first_seed):
    assert play_plain(first_seed).faults == []
    with mock.patch.object(ResultDeclaration, f"check_{function}_result"):
        assert any(fault in str(play_plain(seed).faults) for seed in range(first_seed, 1_000, 7))


def request_time(lease, started_ms, ended_ms=None):
    return lease._requested_ms + lease.duration_ms


@pytest.mark.parametrize(
    ("rule", "mutant", "hardships", "seed"),
    [
        ("recovery.undos_in_flight.RecentUndos.find_in_flight", {"return_value": None}, [LATE_UNDOS], 5),
        ("undoing.undo_lease.UndoLease._lands_until_ms", {"new": request_time}, [LATE_UNDOS, LATE_LEASES], 56),
        ("undoing.undo_target.fetch_result_ms", {"return_value": 0}, [ACCEPTED], 49),
        ("recovery.open_calls.EvictionAwareDict.may_have_evicted", {"return_value": False}, [SMALL_CACHES], 309),
    ],
)
def test_each_rule_of_timing_is_needed(rule, mutant, hardships, seed):
    assert play(seed, hardships=hardships).faults == []
    with mock.patch(f"epochfence.calls.{rule}", **mutant):
        faults = (dict(play(one, hardships=hardships).faults) for one in range(seed, seed + 100))
        assert any(kinds.keys() & {"told done, but missing", "ghost write"} for kinds in faults)


def test_an_operator_may_resolve_a_call_at_any_moment():
    seeds = [*range(15), 344]
    assert {seed: faults for seed in seeds if (faults := play_plain(seed, has_operator=True).faults)} == {}


@pytest.mark.parametrize("function", CHECKS_BEFORE_WAITING)
def test_the_judge_notices_a_check_before_the_wait(function):
    with CHECKS_BEFORE_WAITING[function]():
        faults = (dict(play_plain(seed, has_operator=True).faults) for seed in range(300))
        assert any(f"the {function} of" in each.get("started after it was resolved", "") for each in faults)


@pytest.mark.parametrize("seed", [204, 617])
def test_a_call_must_wait_for_the_running_undo_of_a_resolved_one(seed):
    assert play_plain(seed, has_operator=True).faults == []
    with mock.patch("epochfence.calls.locks.resources.Resources._is_undo_in_flight", return_value=False):
        assert play_plain(seed, has_operator=True).faults


@pytest.mark.parametrize(
    "seed", [1819, 1982, 2825, *(pytest.param(seed, marks=pytest.mark.rotating) for seed in range(100))]
)
def test_reused_ids_merge_no_requests(seed):
    assert not play_reused_ids(seed).faults


@pytest.mark.parametrize(
    ("rule", "answer", "kind", "first_seed"),
    [
        ("keys.used_keys.try_record_start", True, "dropped untold", 0),
        ("lifecycle._choose_idempotency_key", "", "undo of another call's effect", 228),
        ("lifecycle.find_conflict", None, "dropped untold", 5),
    ],
)
def test_each_rule_for_reused_ids_is_needed(rule, answer, kind, first_seed):
    with mock.patch(f"epochfence.calls.{rule}", return_value=answer):
        assert any(kind in dict(play_reused_ids(seed).faults) for seed in range(first_seed, 300))
