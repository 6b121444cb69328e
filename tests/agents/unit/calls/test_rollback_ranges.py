"""Which entries of a conversation a rollback covers, and when it joins an open one."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from epochfence.calls import UnknownConversationError, ledgers
from epochfence.calls.call_log import LedgerRecord
from epochfence.calls.ledgers import (
    CallRequested,
    CallRolledBack,
    CallWaiting,
    RollbackStarted,
    TurnMark,
)
from epochfence.calls.rollback.ranges import (
    RollbackRange,
    find_first_requests,
    find_original_request,
    load_scope,
    to_listed_call,
)
from epochfence.calls.rollback.rollbacks import select_after_call
from epochfence.conventions.relations import CONVERSATION_LABEL
from tests.support.logs.scripted_calls import HANGS, scenario


def request(call_id, agent="", **fields):
    return CallRequested(call_id, "book", agent, **fields)


async def enter(replica, *entries):
    for entry in entries:
        await replica.calls.log.ledger(ledgers.conversation("trip")).append(entry)


def test_another_replica_reads_the_whole_range():
    chosen = RollbackRange("trip", "a", 1, 5, 9, ("tool",), (2, 3))
    assert RollbackRange.from_json(chosen.to_json()) == chosen
    assert chosen.to_json() == (
        b'{"conversation": "trip", "after": "a", "incarnation": 1, "after_entry": 5, "until_entry": 9, '
        b'"asking": ["tool"], "earlier_entries": [2, 3]}'
    )
    assert list(filter(chosen.selects, range(7))) == [2, 3, 6]


@pytest.mark.parametrize(
    ("call_id", "tool", "labels", "belongs"),
    [
        ("a", "book", {CONVERSATION_LABEL: "trip"}, True),
        ("a", "mail", {CONVERSATION_LABEL: "trip"}, False),
        ("step/a", "book", {CONVERSATION_LABEL: "other"}, False),
        ("step/a", "book", {}, True),
        ("key/a", "book", {}, False),
    ],
)
def test_an_entry_covers_only_a_call_that_its_conversation_has_opened(call_id, tool, labels, belongs):
    listed = to_listed_call(LedgerRecord(1, 0, request(call_id)), "trip")
    assert listed.is_original_request(SimpleNamespace(call_id=call_id, tool=tool, labels=labels)) is belongs


def test_a_repeated_call_is_placed_by_the_entry_of_its_opening():
    entries = [LedgerRecord(number, number * 100, request("a")) for number in (1, 2, 3)]
    assert find_first_requests([LedgerRecord(0, 0, request("a", "other/")), *entries], "") == entries[:1]
    assert find_original_request(entries, 210, retention_ms=100) == (entries[1], True)


@scenario
async def test_a_kept_call_keeps_its_reruns_and_all_their_inner_calls(fleet):
    replica = await fleet.replica()
    kept = request("a"), request("rerun", rerun_of="a"), request("i", parent_id="rerun"), request("j", parent_id="i")
    await enter(replica, *kept, request("b"), request("foreign", "other/"), request("c"))
    chosen = await select_after_call(replica.calls.log, "", "trip", "a")
    await enter(replica, request("later"), CallRolledBack("c", "book", ""))
    scope = await load_scope(replica.calls.log, "", chosen)
    assert [(listed.call_id, listed.may_have_undo_call) for listed in scope.selected] == [("b", False), ("c", True)]


@scenario
async def test_the_conversation_of_another_agent_is_unknown(fleet):
    replica = await fleet.replica()
    await enter(replica, request("a", "other/"))
    with pytest.raises(UnknownConversationError):
        await replica.calls.rollback("trip")
    assert (await replica.calls.rollback_after_turn("trip", None, ())).undone == []
    assert fleet.states == {}


@pytest.mark.parametrize(("between", "earlier"), [("bb", ["first", "second"]), ("a", ["second"])])
@scenario
async def test_the_notes_of_a_rollback_count_until_one_of_its_calls_is_repeated(fleet, between, earlier):
    first, *later = (RollbackStarted(call_id, "") for call_id in ("first", "second", "own"))
    replica = await fleet.replica()
    await enter(replica, request("a"), first, *map(request, between), *later)
    assert (
        await load_scope(replica.calls.log, "", await select_after_call(replica.calls.log, "", "trip", None), "own")
    ).earlier_rollbacks == earlier


@pytest.mark.parametrize(
    ("first_supersedes", "between", "supersedes", "joins"),
    [
        (False, [], True, False),
        (True, [], True, True),
        (True, [TurnMark("turn", "", run_id="new")], True, False),
        (True, [TurnMark("turn", "", run_id="new")], False, True),
        (False, [CallWaiting("book", "")], False, False),
        (False, [request("b", "other/"), RollbackStarted("foreign", "other/")], False, True),
    ],
)
@scenario
async def test_an_open_rollback_is_joined_only_if_it_does_all_that_is_asked(
    fleet, first_supersedes, between, supersedes, joins
):
    replica = await fleet.replica()
    await replica.book("a")
    fleet.undo.replies = [HANGS]
    rollbacks = replica.calls._rollbacks._store
    chosen = await select_after_call(replica.calls.log, "", "trip", None)
    begun = await rollbacks.submit(chosen, "rollback/1", supersedes=first_supersedes)
    await enter(replica, *between)
    assert await rollbacks.find_matching_rollback(chosen, supersedes=supersedes) == (begun if joins else None)
    assert await rollbacks.find_matching_rollback(replace(chosen, requester_ids=("tool",))) is None


@scenario
async def test_a_call_between_the_choice_and_the_rollback_is_undone_too(fleet):
    replica = await fleet.replica()
    await replica.book("a")
    chosen = await select_after_call(replica.calls.log, "", "trip", None)
    await replica.book("b")
    await replica.calls._rollbacks.run(chosen)
    assert fleet.released == ["b", "a"]


@pytest.mark.parametrize(("log_age_s", "after", "is_complete"), [(59, None, True), (61, None, False), (61, "a", True)])
@scenario(retention_ms=60_000)
async def test_a_rollback_is_complete_unless_it_could_cover_forgotten_entries(fleet, log_age_s, after, is_complete):
    replica = await fleet.replica()
    await replica.book("first", conversation=None)
    await asyncio.sleep(log_age_s)
    for seat in "abc":
        await replica.start(seat)
    assert ((await replica.calls.rollback("trip", after=after)).complete_since is None) is is_complete


@scenario(retention_ms=60_000)
async def test_a_call_that_was_forgotten_before_the_rollback_is_logged_and_needs_no_operator(fleet):
    replica = await fleet.replica()
    await replica.book("a")
    await asyncio.sleep(61)
    assert len((await replica.calls.rollback("trip")).not_undone) == 1
    await asyncio.sleep(10)
    assert list(fleet.states.values()) == ["undone"]
    assert fleet.count_lines("a rollback has left an effect")
