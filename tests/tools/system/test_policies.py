"""The four policies over one workload: reproducible, fair, and what the trade-off says of each is what is measured."""

from __future__ import annotations

import json

import pytest

from epochfence.simulation.policies import (
    Approach,
    CallSample,
    PolicyMetrics,
    SimulatedToolRun,
    SimulatedUndo,
    WorkloadProfile,
    compare_policies,
    format_policy_name,
    generate_workload,
    measure,
)
from tests.support.processes.verbs import run_verb

SHAPE = WorkloadProfile()
PINNED = [
    (32, 13, 0, 1000, 41, 0, 0, 433, 2000, 2000),
    (0, 0, 0, 1000, 74, 33, 0, 493, 2433, 2801),
    (0, 0, 0, 1045, 0, 0, 0, 493, 2840, 4976),
    (0, 32, 32, 1045, 0, 0, 0, 493, 2840, 4976),
    (0, 0, 0, 1000, 0, 0, 7, 491, 6035, 48543),
]
FIRST = (
    SimulatedToolRun(effect_after_ms=545, result_after_ms=44, fails=False, lost=False, duplicated=False),
    SimulatedToolRun(effect_after_ms=485, result_after_ms=27, fails=False, lost=False, duplicated=False),
)


@pytest.fixture(scope="module")
def measured() -> dict[str, PolicyMetrics]:
    return {format_policy_name(one): one for one in compare_policies(7, 1_000)}


def test_a_seed_is_a_whole_run(measured: dict[str, PolicyMetrics]) -> None:
    """Pinned: a change here changes what every printed table said."""
    assert [tuple(one)[3:] for one in measured.values()] == PINNED
    assert generate_workload(7, 3, SHAPE)[0].executions[:2] == FIRST
    assert generate_workload(7, 3, SHAPE) != generate_workload(8, 3, SHAPE)


def test_fewer_calls_are_the_first_of_more() -> None:
    assert generate_workload(7, 50, SHAPE)[:10] == generate_workload(7, 10, SHAPE)


def test_the_described_trade_off_agrees_with_the_measurement(measured: dict[str, PolicyMetrics]) -> None:
    last, reject = measured["last writer"], measured["reject and compensate"]
    honoured, ignored = measured["replay, tool honours its key"], measured["replay, tool ignores its key"]
    wait = measured["wait"]
    assert last.ghosts > 0
    assert last.max_ms == SHAPE.deadline_ms
    assert {one.ghosts for one in (reject, honoured, ignored, wait)} == {0}
    assert reject.compensations > last.compensations
    assert (reject.contradictions, reject.double_effects) == (0, 0)
    assert reject.extra_compensations > 0
    assert honoured.tool_runs > reject.tool_runs == 1_000
    assert (honoured.contradictions, honoured.double_effects) == (0, 0)
    assert ignored.double_effects > 0
    assert wait.without_outcome > 0
    assert wait.max_ms is not None
    assert reject.max_ms is not None
    assert wait.max_ms > 2 * reject.max_ms
    assert reject.without_outcome == honoured.without_outcome == 0


# ---- one call, worked out by hand ---------------------------------------------------------------------------------


def one_call(
    *executions: SimulatedToolRun, compensations: tuple[SimulatedUndo, ...] = (SimulatedUndo(100, False),)
) -> CallSample:
    return CallSample(0, executions, compensations)


QUICK = SimulatedToolRun(400, 20, False, False, False)
LATE_ANSWER = SimulatedToolRun(400, 5_000, False, False, False)
LATE_EFFECT = SimulatedToolRun(5_000, 20, False, False, False)
LOST = SimulatedToolRun(400, 20, False, True, False)


def of(draw: CallSample, approach: Approach, honours_key: bool = True) -> PolicyMetrics:
    return measure([draw], SHAPE, approach, honours_key)


@pytest.mark.parametrize(("approach", "outcome_ms"), [(Approach.LAST_WRITER, 420), (Approach.COMPENSATE, 480)])
def test_an_answer_in_time(approach: Approach, outcome_ms: int) -> None:
    done = of(one_call(QUICK), approach)
    assert (done.ghosts, done.contradictions, done.compensations, done.max_ms) == (0, 0, 0, outcome_ms)


def test_a_late_answer_is_a_ghost_of_the_last_writer_that_the_world_contradicts() -> None:
    done = of(one_call(LATE_ANSWER), Approach.LAST_WRITER)
    assert (done.ghosts, done.contradictions, done.compensations, done.max_ms) == (1, 1, 1, 2_000)


def test_a_late_answer_is_rejected_and_cleaned_up_again() -> None:
    # 30 dispatched, 2,000 the deadline, 30 the fence, 100 the compensation, 30 its commit; the clean-up is later.
    done = of(one_call(LATE_ANSWER), Approach.COMPENSATE)
    assert (done.ghosts, done.contradictions, done.compensations, done.max_ms) == (0, 0, 2, 2_190)


def test_an_effect_that_lands_after_the_compensation_is_undone() -> None:
    done = of(one_call(LATE_EFFECT), Approach.COMPENSATE)
    assert (done.contradictions, done.extra_compensations) == (0, 1)


@pytest.mark.parametrize(("honours_key", "doubled"), [(True, 0), (False, 1)])
def test_a_replay_has_one_effect_where_the_key_is_honoured(honours_key: bool, doubled: int) -> None:
    done = of(one_call(LATE_ANSWER, QUICK), Approach.REPLAY, honours_key)
    assert (done.tool_runs, done.double_effects, done.contradictions, done.compensations) == (2, doubled, doubled, 0)


def test_the_policy_wait_never_ends_after_a_lost_request() -> None:
    done = of(one_call(LOST), Approach.WAIT)
    assert (done.without_outcome, done.p50_ms, done.max_ms) == (1, None, None)
    assert of(one_call(LOST), Approach.COMPENSATE).without_outcome == 0


def test_a_compensation_that_fails_is_asked_again() -> None:
    fails_first = (SimulatedUndo(100, True), SimulatedUndo(100, False))
    done = of(one_call(LOST, compensations=fails_first), Approach.COMPENSATE)
    assert (done.compensations, done.extra_compensations, done.without_outcome) == (2, 1, 0)
    assert of(one_call(LOST, compensations=fails_first), Approach.LAST_WRITER).compensations == 2


# ---- the verb -----------------------------------------------------------------------------------------------------


def test_the_verb_prints_its_seed_first_and_then_the_table() -> None:
    done = run_verb("simulate", "--policies", "--seed", "7", "--calls", "200")
    assert done.returncode == 0, done.stderr
    head, columns, *rows = done.stdout.decode().splitlines()
    assert head == "seed=7 calls=200"
    assert columns == "policy".ljust(35) + " ghosts contra double   tool  comp.  extra  open   p50    p99     max"
    for row, one in zip(rows, compare_policies(7, 200), strict=False):
        assert row.startswith(format_policy_name(one))
        assert row.removeprefix(format_policy_name(one)).split() == [str(number) for number in tuple(one)[3:]]
    assert all(len(line) <= 120 for line in done.stdout.splitlines())


def test_the_verb_as_json() -> None:
    done = run_verb("simulate", "--policies", "--calls", "20", "--json")
    told = json.loads(done.stdout)
    assert (told["seed"], told["calls"]) == (1, 20)
    assert [one["approach"] for one in told["policies"]] == [one.approach for one in compare_policies(1, 20)]
    assert told["policies"][0].keys() == set(PolicyMetrics._fields)


@pytest.mark.parametrize("more", [["--all"], ["--control", "no-fence"], ["--template"], ["--inject", "happy_success"]])
def test_policies_go_with_no_trace(more: list[str]) -> None:
    done = run_verb("simulate", "--policies", *more)
    assert (done.returncode, done.stdout) == (2, b"")
    assert b"use --policies or --template alone" in done.stderr
