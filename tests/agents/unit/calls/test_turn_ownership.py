"""Which chat turn a call belongs to, and which exclusive run owns a conversation."""

import asyncio
from dataclasses import replace

import pytest

from epochfence.calls import ledgers
from epochfence.calls.call_log import LedgerRecord
from epochfence.calls.conversation.exclusive_runs import ExclusiveRun, SupersededError, read_unsuperseded_records
from epochfence.calls.conversation.turn_order import TurnOrder, validate_turn_id
from epochfence.calls.ledgers import CallRequested, CallRolledBack, RollbackStarted, TurnMark
from epochfence.errors import UsageError
from tests.support.logs.scripted_calls import scenario


def turn(name, after=None, **fields):
    return TurnMark(name, "", after, **fields)


def call(call_id="x", **note):
    return CallRequested(call_id, "book", "", metadata=note)


def order_of(entries):
    return TurnOrder([LedgerRecord(number, 0, entry) for number, entry in enumerate(entries, 1)], "")


def of_other_agent(entry):
    return replace(entry, agent="other/")


A, B, END_OF_A = turn("a"), turn("b"), turn("a", is_end=True)
BY_MODEL = call(path=[])
UNDO = CallRolledBack("x", "book", "")
REQUESTS_AFTER_A = {
    "a model's call after the end": ([A, END_OF_A, BY_MODEL], {3}),
    "a program's call after the end": ([A, END_OF_A, call()], set()),
    "a resumed run after the end": ([A, END_OF_A, call(path=[], turn_id="resumed")], set()),
    "a retry after the end": ([A, END_OF_A, A, BY_MODEL], set()),
    "the end of an older turn": ([B, A, turn("b", is_end=True, is_declared=True), BY_MODEL], set()),
    "an end alone": ([END_OF_A], None),
    "a declared end alone": ([replace(END_OF_A, is_declared=True)], set()),
    "a declared id without a mark": ([A, call(turn_id="b", declared=True)], {2}),
    "a late call of an older turn": ([B, A, call(turn_id="b", declared=True)], set()),
    "another agent's turn": ([A, of_other_agent(B), call()], set()),
    "another agent's call": ([A, B, of_other_agent(call())], set()),
    "adopted by a later turn": ([A, call(), call("y"), turn("b", adopted_call_ids=("x",))], {2}),
    "adopted by the kept turn": ([B, call(), turn("a", adopted_call_ids=("x",)), turn("b", "a")], set()),
    "repeated by the kept turn": ([A, B, call(), call(turn_id="a")], set()),
    "repeated by a later turn": ([A, call(), B, call()], {4}),
    "undone before the kept turn": ([turn("b", "a"), call(), UNDO, A], set()),
    "undone after the kept turn": ([turn("b", "a"), call(), A, UNDO], {2}),
    "requested after its undo": ([turn("b", "a"), UNDO, call(), A], {3}),
    "a kept turn without a mark": ([turn("b", "a"), call()], {2}),
    "an end does not reorder": ([B, call(), A, turn("b", "a", is_end=True)], set()),
    "a retry reorders": ([B, call(), A, turn("b", "a")], {2}),
    "a cycle": ([turn("b", "a"), call(), turn("a", "b")], {2}),
    "a turn after itself": ([turn("a", "a"), call()], set()),
}


@pytest.mark.parametrize("case", REQUESTS_AFTER_A)
def test_the_requests_after_a_turn(case):
    entries, numbers = REQUESTS_AFTER_A[case]
    assert order_of(entries).find_requests_after("a") == numbers


@pytest.mark.parametrize(
    ("entries", "numbers"), [([call()], None), ([call(), A, call(), A], {3}), ([A, END_OF_A, BY_MODEL, B], {3})]
)
def test_the_requests_of_all_turns_begin_with_the_first_turn(entries, numbers):
    assert order_of(entries).find_requests_after(None) == numbers


@pytest.mark.parametrize(
    ("entries", "has_ids"),
    [
        ([BY_MODEL, A], False),
        ([call(), turn("a", is_declared=True)], True),
        ([A, BY_MODEL, B], True),
        ([A, BY_MODEL, call(), turn("b", is_declared=True)], False),
        ([turn("a", is_declared=True), BY_MODEL, B, turn("c", is_declared=True)], True),
    ],
)
def test_ids_are_complete_unless_a_model_has_called_before_them(entries, has_ids):
    assert order_of(entries).has_ids_from_start == has_ids


@pytest.mark.parametrize("unfit", [True, "", 1.0, None])
def test_zero_is_a_turn_id_unlike(unfit):
    assert validate_turn_id("turn", 0) == "0"
    with pytest.raises(UsageError):
        validate_turn_id("turn", unfit)


@pytest.mark.parametrize("after", range(7))
@scenario
async def test_a_superseded_request_is_dropped_wherever_the_reading_begins(fleet, after):
    ledger = (await fleet.replica()).calls.log.ledger(ledgers.conversation("trip"))
    old, new = call(run="old"), call(run="new")
    for entry in (turn("a", run_id="old"), old, turn("b", run_id="new"), call(), old, new, of_other_agent(old)):
        head = await ledger.append(entry)
    valid = await read_unsuperseded_records(ledger, head, after, "", None)
    assert [entry.number for entry in valid] == [number for number in range(after + 1, 8) if number != 5]


@pytest.mark.parametrize(
    ("between", "is_superseded"), [(B, False), (turn("b", run_id="new"), True), (RollbackStarted("r", "", True), True)]
)
@scenario
async def test_a_run_writes_its_end_only_while_it_is_current(fleet, between, is_superseded):
    log, run = (await fleet.replica()).calls.log, ExclusiveRun()
    ledger = log.ledger(ledgers.conversation("trip"))
    await run.begin(log, "trip", A)
    await ledger.append(between)
    assert await run.begin(log, "trip", A) is None
    (end,) = await asyncio.gather(run.append_if_current(lambda _: asyncio.sleep(0, END_OF_A)), return_exceptions=True)
    assert isinstance(end, SupersededError) == is_superseded
    assert await ledger.fetch_newest_entry() == (between if is_superseded else END_OF_A)


@scenario(retention_ms=60_000)
async def test_a_run_is_superseded_although_its_conversation_was_forgotten(fleet):
    log, run = (await fleet.replica()).calls.log, ExclusiveRun()
    await run.begin(log, "trip", A)
    await asyncio.sleep(ledgers.conversation("trip").min_keep_ms / 1000 + ledgers.OPEN_CALL_KEEP_MS / 1000 + 120)
    await log.fetch_state("other")
    assert (await ExclusiveRun().begin(log, "trip", B)).count == 1
    with pytest.raises(SupersededError):
        await run.check()
    with pytest.raises(SupersededError):
        run.raise_if_ended()
