"""The state of a run in its process: its deadline, and what it inherits from the runs around it."""

import asyncio

import pytest

from epochfence.calls import OuterCallEndedError, Tool
from epochfence.calls.keys.identity import build_run_id
from epochfence.calls.nested_calls import is_caused_by
from epochfence.calls.run_state import ExecutionEvent, ExecutionPhase, ToolExecution
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Cancelled, Committed
from tests.support.logs.scripted_calls import FAILS, REFUSES, Reply, about, now, scenario


def open_run(outer=None, record=lambda _: None, **options):
    run = ToolExecution(Tool("book", None, 10_000, **options), "a", outer, record)
    run.mark_opened(1, None)
    return run


@pytest.mark.parametrize("end", ["is_aborted", "has_transaction_exited"])
@pytest.mark.parametrize("depth", range(3))
@scenario
async def test_no_call_opens_within_a_run_that_is_over_at_any_depth(fleet, depth, end):
    replica = await fleet.replica()
    run = open_run(open_run(open_run()))
    first = await replica.book("first", outer=run)
    setattr(run.chain[depth], end, True)
    with pytest.raises(OuterCallEndedError):
        await replica.book("second", outer=run)
    assert await replica.book("first", outer=run) == first
    assert fleet.seats == list(fleet.states) == ["first"]


@pytest.mark.parametrize(
    ("events", "phase"),
    [
        ("ABORTED PREPARED", "NOT_STARTED"),
        ("REFUSED PREPARED", "NOT_STARTED"),
        ("PREPARED ABORTED RETURNED", "SUCCEEDED"),
        ("PREPARED ABORTED REFUSED", "NO_EFFECT"),
        ("PREPARED RAISED", "IN_DOUBT"),
        ("PREPARED RESULT_LOST RETURNED", "SUCCEEDED"),
        ("PREPARED RESULT_LOST REFUSED", "NO_EFFECT"),
        ("PREPARED RESULT_LOST RAISED", "IN_DOUBT"),
        ("PREPARED RESULT_LOST ABORTED RETURNED", "IN_DOUBT"),
    ],
)
@scenario
async def test_a_run_stays_given_up_whatever_its_tool_does(fleet, events, phase):
    run = open_run()
    for event in events.split():
        run.apply(ExecutionEvent[event])
    assert (run.phase, run.is_late) == (ExecutionPhase[phase], "ABORTED" in events)


@pytest.mark.parametrize(
    ("in_doubt", "seconds", "flag", "is_unwanted", "paused_s"),
    [
        ("undo", 9, None, False, 2),
        ("undo", 10, None, True, 0),
        ("undo", 0, "is_aborted", True, 0),
        ("finish", 11, None, False, 2),
        ("finish", 0, "is_aborted", True, 0),
        ("finish", 0, "has_final_outcome", True, 2),
    ],
)
@scenario
async def test_only_a_finishing_run_goes_on_after_its_deadline(fleet, in_doubt, seconds, flag, is_unwanted, paused_s):
    run = open_run(in_doubt=in_doubt)
    await asyncio.sleep(seconds)
    if flag:
        setattr(run, flag, True)
    assert run.is_too_late_to_start == is_unwanted
    run.pause()
    assert run.deadline.paused_s == about(paused_s)


@pytest.mark.parametrize(
    ("steps", "deadline_s", "recorded"),
    [
        ({1: "pause", 2: "pause"}, 13, [1, 2]),
        ({1: "pause", 6: "pause"}, 14, [1, 6]),
        ({0: "pause", 1: "heartbeat"}, 12, [0]),
        ({1: "pause", 9: "heartbeat"}, 17, [1, 9]),
        (dict.fromkeys(range(1, 5), "heartbeat"), 14, [2, 4]),
        ({11: "heartbeat"}, 10, []),
    ],
)
@scenario
async def test_pauses_and_heartbeats_add_up(fleet, steps, deadline_s, recorded):
    times = []
    run = open_run(record=lambda _: times.append(now()), max_timeout_ms=15_000)
    for at_s, step in steps.items():
        await asyncio.sleep(at_s - now())
        getattr(run, step)()
    await asyncio.sleep(0)
    assert [run.deadline_s, *times] == about([deadline_s, *recorded])


@scenario
async def test_the_reach_of_future_heartbeats_ends_at_max_timeout(fleet):
    run = open_run(max_timeout_ms=15_000)
    assert [run.deadline.latest_s(within_s) for within_s in (4, 6)] == about([14, 15])


def test_an_inner_failure_is_found_in_causes_and_groups_but_not_in_a_context():
    inner, wrapped, unrelated = ValueError(), ValueError(), ValueError()
    inner.outcome = Cancelled("a")
    wrapped.__cause__ = unrelated.__context__ = inner
    inner.__cause__ = wrapped
    group = ExceptionGroup("", [unrelated, wrapped])
    assert [is_caused_by(error, {"a"}) for error in (inner, wrapped, group, unrelated)] == [True, True, True, False]
    assert not is_caused_by(group, {"b"})


@pytest.mark.parametrize("last", [FAILS, REFUSES], ids=["fails", "refuses"])
@pytest.mark.parametrize("second", [b'{"asks":1}', b'{"not_started":true}'])
@scenario
async def test_the_inner_calls_from_before_a_question_go_with_the_last_run(fleet, second, last):
    async def ask(call):
        await replica.book("inner", outer=call.run)
        raise NoEffect(b'{"asks":1}')

    replica = await fleet.replica()
    await replica.book("a", execute=ask)
    fleet.tool.replies = [Reply(error=lambda: NoEffect(second), lands=None), last]
    await replica.book("a")
    assert fleet.seats == ["inner"]
    await replica.book("a")
    await asyncio.sleep(20)
    assert fleet.seats == []


@scenario
async def test_the_run_after_a_refusal_has_inner_calls_of_its_own(fleet):
    async def execute(call):
        owners.append((call.run.lineage.call_id, call.run.is_rerun))
        raise NoEffect(b'{"asks":1}' if len(owners) == 1 else b"sold out")

    replica, owners = await fleet.replica(), []
    for _ in range(3):
        await replica.book("a", execute=execute)
    assert owners == [("a", False), ("a", False), (build_run_id("a", 2), True)]


@pytest.mark.parametrize(("row", "options", "waits_s"), [("row", {}, 15), ("other", {}, 0), ("row", {"undo": None}, 0)])
@scenario
async def test_a_nested_tool_waits_only_for_an_undo_on_a_resource_around_it(fleet, row, options, waits_s):
    async def outer(call):
        return (await replica.book("middle", execute=middle, outer=call.run)).payload

    async def middle(call):
        await replica.book("inner", outer=call.run, resources=[row])
        return b""

    replica = await fleet.replica(**options)
    fleet.tool.replies = [FAILS]
    outcome = await replica.book("outer", execute=outer, resources=["row"])
    assert (type(outcome), now()) == (Committed, about(waits_s))
