"""What a request gets when it meets a run that another request has started."""

import asyncio
from dataclasses import replace

import pytest

from epochfence.calls import TAKEN_BACK, Key, OuterCallEndedError, ledgers
from epochfence.calls.call_states import has_no_effect, is_settled
from epochfence.calls.keys.identity import build_run_id
from epochfence.calls.keys.step_identity import StepIdentity, StepSlots
from epochfence.calls.ledgers import RollbackStarted
from epochfence.calls.reruns.repetition_rules import (
    EarlierRun,
    RunAction,
    choose_action,
    is_final,
    is_permanent_failure,
    to_caller_outcome,
)
from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Kept,
    Permit,
    UnderWay,
)
from epochfence.protocol.events import ToolCall
from tests.support.logs.scripted_calls import FAILS, HANGS, REFUSES, Reply, of_type, scenario

DONE = Committed("a", 1, 1, b"")
REFUSED = Failed("a", 1, 1, b"sold out")
UNDOING = Compensating("a", 1, 2, "timeout")
UNDONE = Compensated("a", 1, 2, reason="timeout")
UNSETTLED = replace(UNDONE, unsettled=True)
ESCALATED = Escalated("a", 1, 2)
UNDER_WAY = UnderWay("a", 1, 2)
OPEN_UNDO = Permit("undo/a", 7, 3, "", 1, 0, "", False)


@pytest.mark.parametrize(
    ("state", "facts"),
    [
        (DONE, "over final"),
        (replace(DONE, unsettled=True), "final"),
        (REFUSED, "over absent final"),
        (replace(REFUSED, unsettled=True), "final"),
        (UNDONE, "over absent final"),
        (Cancelled("a"), "over absent final"),
        (Kept("a", 1, 2), "over final"),
        (UNSETTLED, ""),
        (UNDOING, ""),
        (ESCALATED, ""),
    ],
)
def test_which_states_end_a_call(state, facts):
    assert [is_settled(state), has_no_effect(state), is_final(state)] == [
        fact in facts for fact in ("over", "absent", "final")
    ]


@pytest.mark.parametrize(
    ("end", "step", "is_dead"),
    [
        (EarlierRun(DONE), "RETURN_OUTCOME", False),
        (EarlierRun(DONE, may_rerun=True), "RETURN_OUTCOME", False),
        (EarlierRun(DONE, is_expired=True), "REOPEN_RUN", False),
        (EarlierRun(DONE, UNDONE), "RETURN_OUTCOME", True),
        (EarlierRun(DONE, UNDONE, may_rerun=True), "CHECK_STEP", False),
        (EarlierRun(DONE, OPEN_UNDO, may_rerun=True), "WAIT_FOR_UNDO", False),
        (EarlierRun(DONE, ESCALATED, may_rerun=True), "RETURN_OUTCOME", True),
        (EarlierRun(REFUSED), "CHECK_STEP", False),
        (EarlierRun(REFUSED, has_later_effect=False), "NEXT_RUN", False),
        (EarlierRun(REFUSED, has_later_effect=True), "RETURN_OUTCOME", True),
        (EarlierRun(replace(REFUSED, payload=b'{"asks":1}')), "NEXT_RUN", False),
        (EarlierRun(replace(REFUSED, payload=b'{"not_started":true}')), "NEXT_RUN", False),
        (EarlierRun(replace(REFUSED, payload=b'{"same_as":"b"}')), "FOLLOW_DUPLICATE", False),
        (EarlierRun(UNDOING), "RETURN_OUTCOME", True),
        (EarlierRun(UNDOING, may_rerun=True, has_waited_for_undo=True), "RETURN_OUTCOME", False),
        (EarlierRun(UNSETTLED, may_rerun=True), "WAIT_FOR_UNDO", False),
        (EarlierRun(UNDONE, may_rerun=True, has_waited_for_undo=True, has_later_effect=False), "NEXT_RUN", False),
        (EarlierRun(UNDONE, may_rerun=True, has_later_effect=True), "RETURN_OUTCOME", True),
        (EarlierRun(ESCALATED, may_rerun=True), "RETURN_OUTCOME", True),
        (EarlierRun(UNDER_WAY), "RETURN_OUTCOME", False),
        (EarlierRun(UNDER_WAY, may_rerun=True), "RETURN_OUTCOME", False),
    ],
)
def test_the_step_after_a_run(end, step, is_dead):
    assert (choose_action(end), is_permanent_failure(end)) == (RunAction[step], is_dead)


@pytest.mark.parametrize(
    ("end", "is_refused", "answer"),
    [
        (EarlierRun(UNSETTLED), False, UNSETTLED),
        (EarlierRun(UNSETTLED), True, Escalated("a", 1, 2, "timeout")),
        (EarlierRun(DONE, OPEN_UNDO), False, Compensating("a", 7, 3, TAKEN_BACK)),
        (EarlierRun(DONE, Compensated("undo/a", 7, 3, True)), True, Escalated("a", 7, 3, TAKEN_BACK)),
        *(
            (EarlierRun(DONE, kind("undo/a", 7, 3)), False, kind("a", 7, 3, reason=TAKEN_BACK))
            for kind in (Compensating, Compensated, Escalated, Kept)
        ),
    ],
)
def test_the_answer_has_the_callers_id_and_the_state_of_the_undo(end, is_refused, answer):
    given = to_caller_outcome(end, is_undo_refused=is_refused)
    assert (given, given.reason) == (answer, answer.reason)


@scenario
async def test_the_time_in_a_joined_finishing_call_is_not_part_of_the_wait_timeout(fleet):
    replica = await fleet.replica(in_doubt="finish", wait_timeout_ms=5_000)
    fleet.tool.replies = [replace(REFUSES, takes=8), Reply(2)]
    await replica.start("a", resources=["row"])
    joined = await replica.start("a", resources=["row"])
    await asyncio.sleep(4)
    await replica.book("b", resources=["row"])
    assert (type(await joined), fleet.seats) == (Committed, ["b", "a"])


@scenario
async def test_a_cancelled_repetition_begins_no_further_run(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [replace(REFUSES, takes=8)]
    await replica.start("a")
    (await replica.start("a")).cancel()
    await asyncio.sleep(30)
    assert (fleet.seats, list(fleet.states)) == ([], ["a"])


@scenario
async def test_a_key_that_is_cancelled_while_it_waits_for_an_undo_ends_at_once(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [FAILS]
    await replica.book("a", identity=Key("a"))
    (await replica.start("a", identity=Key("a"))).cancel()
    await asyncio.sleep(1)
    assert replica.calls.running() == []


@pytest.mark.parametrize(("agent", "kind", "seats"), [("", OuterCallEndedError, []), ("other/", Committed, ["a"])])
@scenario
async def test_a_key_that_waits_for_an_undo_is_stopped_by_a_rollback_of_its_agent(fleet, agent, kind, seats):
    replica = await fleet.replica()
    fleet.tool.replies = [FAILS]
    await replica.book("a", identity=Key("a"))
    waiting = await replica.start("a", identity=Key("a"))
    await replica.calls.log.ledger(ledgers.conversation("trip")).append(RollbackStarted("rollback/1", agent))
    (end,) = await asyncio.gather(waiting, return_exceptions=True)
    assert (type(end), fleet.seats) == (kind, seats)


@scenario
async def test_a_rollback_from_before_the_wait_stops_no_call(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [Reply(), Reply(5)]
    await replica.book("old")
    await replica.calls.rollback("trip")
    await replica.start("a", resources=["row"])
    await replica.book("b", resources=["row"])
    assert fleet.seats == ["a", "b"]


@pytest.mark.parametrize(("is_repeated", "kind", "seats"), [(False, Compensating, []), (True, Committed, ["a"])])
@scenario
async def test_a_request_takes_back_only_the_success_that_it_has_started(fleet, is_repeated, kind, seats):
    replica = await fleet.replica()
    if is_repeated:
        fleet.tool.replies = [Reply(5)]
        await replica.start("a")
    ended = await replica.calls.take_back(await replica.calls.run(replica.request("a")))
    await asyncio.sleep(1)
    assert (type(ended.outcome), ended.outcome.call_id, fleet.seats) == (kind, "a", seats)
    assert is_repeated or ended.outcome.reason == TAKEN_BACK


@scenario
async def test_a_request_for_another_call_does_not_keep_a_cancelled_one_alive(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [Reply(5)] * 2
    first = await replica.start("a", undo_if_cancelled=True)
    await replica.start("b")
    first.cancel()
    await asyncio.sleep(30)
    assert (fleet.seats, fleet.released) == (["b"], ["a"])


def new_step():
    """A function that gives the identity of a seat's call in a new try of the step."""
    slots = StepSlots("step/{}".format, "step", merges_duplicates=False)
    return lambda seat: StepIdentity(slots, seat, lambda call: call.arguments == seat.encode())


@scenario
async def test_a_steps_call_that_is_cancelled_while_it_opens_is_not_taken_for_the_next(fleet):
    replica, step = await fleet.replica(), new_step()
    replica.delay(of_type(ToolCall, call_id="step/0"), 3)
    first = await replica.start("a", identity=step("a"), undo_if_cancelled=True)
    await replica.start("b", identity=step("b"))
    first.cancel()
    await asyncio.sleep(30)
    assert fleet.seats == ["b"]


@scenario
async def test_equal_calls_of_a_reordered_step_get_their_slots_once_and_in_order(fleet):
    replica = await fleet.replica()
    for seats, slots in [("aab", "012"), ("baaa", "2013")]:
        step = new_step()
        assert [(await replica.book(seat, identity=step(seat))).call_id[-1] for seat in seats] == list(slots)
    assert (fleet.seats, fleet.count_lines("new arguments")) == (list("aaba"), 0)


@pytest.mark.parametrize(
    "other",
    [
        "stands",
        "is earlier",
        "is undone",
        "is refused",
        "is of another step",
        "is another conversation's",
        "is an old key",
    ],
)
@scenario
async def test_only_a_later_effect_of_its_own_step_keeps_a_refusal(fleet, other):
    async def book(seat, step="1", **options):
        return await replica.book(seat, identity=Key(seat, step=step), **options)

    replica = await fleet.replica()
    if other == "is earlier":
        await book("b")
    if other == "is an old key":
        await book("b", "0")
        await asyncio.sleep(1)
    fleet.tool.replies = [REFUSES] * (2 if other == "is refused" else 1)
    await book("a")
    if other == "is another conversation's":
        await book("b", conversation="other")
    await book("b", "2" if other == "is of another step" else "1")
    if other == "is undone":
        await replica.calls.undo("b")
    outcome = await book("a")
    assert (type(outcome), "a" in fleet.seats) == ((Failed, False) if other == "stands" else (Committed, True))


@scenario
async def test_a_step_that_has_retried_a_refusal_gets_the_retrys_answer(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [REFUSES]
    outcomes = [await replica.book(seat, identity=Key(seat, step="1")) for seat in "aaba"]
    assert (outcomes[3], fleet.seats) == (outcomes[1], ["a", "b"])


@pytest.mark.parametrize(("first_try", "seats"), [("a", ["a"]), ("ab", ["b"])])
@scenario
async def test_for_a_call_in_no_ledger_the_next_slot_shows_that_its_step_has_gone_on(fleet, first_try, seats):
    """Release 0.2.0 stored its calls without a conversation."""
    replica, step = await fleet.replica(), new_step()
    fleet.tool.replies = [REFUSES]
    for seat in first_try:
        await replica.book(seat, identity=step(seat), conversation=None)
    await replica.book("a", identity=new_step()("a"))
    assert fleet.seats == seats


@pytest.mark.parametrize(("runs", "call_id"), [(1, "new"), (2, build_run_id("old", 1))])
@scenario
async def test_an_earlier_id_of_a_key_counts_if_any_of_its_runs_stands(fleet, runs, call_id):
    replica = await fleet.replica()
    fleet.tool.replies = [REFUSES]
    for _ in range(runs):
        await replica.book("a", identity=Key("old"))
    outcome = await replica.book("a", identity=Key("new", earlier=["old"]))
    assert (outcome.call_id, fleet.seats) == (call_id, ["a"])


@pytest.mark.parametrize("is_running", [True, False])
@scenario
async def test_a_repetition_learns_why_a_call_on_a_busy_resource_was_given_up(fleet, is_running):
    replica = await fleet.replica()
    fleet.tool.replies = [HANGS if is_running else FAILS]
    first = await replica.book("a", resources=["row"])
    second = await (await fleet.replica()).book("a", resources=["row"])
    assert second.reason == first.reason != "unknown"
