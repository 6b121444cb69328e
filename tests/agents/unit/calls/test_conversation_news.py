"""A history learns each fact about a call once, and only if its caller has not learned it."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from epochfence.calls import Key, PersonNeeded, ledgers
from epochfence.calls.conversation.bookmarks import Bookmark
from epochfence.calls.conversation.listing import attach_parent_undo
from epochfence.calls.ledgers import InterimReported, OutcomeReported
from epochfence.calls.ledgers.request_metadata import IS_AWAITED
from epochfence.clients.operator import Operator
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Escalated, Kept
from epochfence.protocol.events import ToolCall
from epochfence.wire.call_names import KEY_PREFIX
from tests.support.logs.scripted_calls import FAILS, REFUSES, Reply, of_type, scenario

NEEDS_A_PERSON = Reply(error=lambda: PersonNeeded("it has shipped"))
AWAITED = InterimReported("a", "book", "")
NOT_DONE = replace(AWAITED, says_not_done=True)


class History:
    def __init__(self, replica):
        self.calls = replica.calls
        self.bookmark = None

    async def read(self, is_lost=lambda _: False):
        """The news, each as its list, its call and the state of the call or its undo."""
        self.news = news = await self.calls.unseen("trip", self.bookmark, is_lost)
        self.bookmark = news.bookmark
        await self.calls.record_told("trip", [await self.calls.add_facts(seen) for seen in news.lost])
        lists = "lost", "lost_and_undone", "taken_back", "ends"
        return [
            (name, seen.call.call_id, type(seen.undo or seen.state)) for name in lists for seen in getattr(news, name)
        ]


def lacks_all(fields):
    return True


async def enter(replica, *entries):
    for entry in entries:
        await replica.calls.log.ledger(ledgers.conversation("trip")).append(entry)


async def keep(replica, call_id):
    async for _ in Operator(replica.connection, "ada").keep(call_id):
        pass


@pytest.mark.parametrize("is_cancelled", [True, False])
@scenario
async def test_an_undo_is_news_only_if_the_caller_has_left_before_the_failure(fleet, is_cancelled):
    replica = await fleet.replica()
    history = History(replica)
    fleet.tool.replies = [replace(FAILS, takes=2)]
    caller = await replica.start("a")
    if is_cancelled:
        caller.cancel()
    await asyncio.sleep(2)
    assert await history.read() == []
    await asyncio.sleep(20)
    assert await history.read() == [("ends", "a", Compensated)] * is_cancelled
    assert (await history.read(), fleet.seats) == ([], [])


@pytest.mark.parametrize("is_cancelled", [True, False])
@scenario
async def test_a_repetition_delivers_the_end_unless_it_is_cancelled(fleet, is_cancelled):
    replica = await fleet.replica()
    fleet.tool.replies = [replace(FAILS, takes=2)]
    (await replica.start("a")).cancel()
    await asyncio.sleep(20)
    replica.delay(of_type(ToolCall, call_id="a"), 2)
    caller = await replica.start("a", note={"path": []})
    if is_cancelled:
        caller.cancel()
    await asyncio.sleep(2)
    assert await History(replica).read() == [("ends", "a", Compensated)] * is_cancelled


def awaited(**note):
    return replace(AWAITED, metadata=note)


def told(**note):
    return OutcomeReported("a", "", note)


@pytest.mark.parametrize(
    ("entries", "is_news"),
    [
        ([NOT_DONE, NOT_DONE], False),
        ([NOT_DONE, AWAITED], True),
        ([AWAITED, NOT_DONE], True),
        ([replace(AWAITED, agent="other/")], False),
        ([AWAITED, OutcomeReported("a", "", None)], True),
        ([awaited(path=[]), told(path=[])], False),
        ([awaited(path=[]), told(lost=True)], True),
        ([awaited(path=[]), told(inside=1)], True),
        ([awaited(inside=1), told(path=[])], False),
        ([awaited(path=[]), told()], True),
        ([AWAITED, told(inside=2)], False),
        ([awaited(path=[]), awaited(inside=1), told(inside=1)], True),
        ([awaited(inside=1), awaited(path=[]), told(inside=1)], True),
    ],
)
@scenario
async def test_an_end_is_news_while_any_caller_is_owed_it(fleet, entries, is_news):
    replica = await fleet.replica(settle_ms=0, timeout_ms=100)
    fleet.tool.replies = [FAILS]
    await replica.book("a", conversation=None)
    await asyncio.sleep(1)
    await enter(replica, *entries)
    assert await History(replica).read(lambda fields: "lost" in fields) == [("ends", "a", Compensated)] * is_news


@scenario
async def test_a_promised_undo_is_told_when_it_is_escalated_and_when_it_succeeds(fleet):
    replica = await fleet.replica()
    history = History(replica)
    fleet.tool.replies, fleet.undo.replies = [FAILS], [FAILS] * 100
    await replica.book("a")
    await asyncio.sleep(50)
    assert [await history.read() for _ in range(3)] == [[("ends", "a", Escalated)], [], []]
    fleet.undo.replies.clear()
    await asyncio.sleep(100)
    assert [await history.read() for _ in range(2)] == [[("ends", "a", Compensated)], []]


@pytest.mark.parametrize("told_by", ["its failure", "a repetition", "a restored answer"])
@scenario
async def test_an_escalation_that_the_model_expects_is_no_news_but_its_end_is(fleet, told_by):
    replica = await fleet.replica(**{"undo": None} if told_by == "its failure" else {})
    history = History(replica)
    fleet.tool.replies, fleet.undo.replies = [FAILS], [NEEDS_A_PERSON] * 100
    await replica.book("a")
    await asyncio.sleep(20)
    if told_by == "a repetition":
        assert isinstance(await replica.book("a"), Escalated)
    if told_by == "a restored answer":
        assert await history.read(lacks_all) == [("lost", "a", Escalated)]
    assert await history.read() == []
    await keep(replica, "a")
    assert [await history.read() for _ in range(2)] == [[("ends", "a", Kept)], []]


@scenario
async def test_a_call_that_is_restored_as_not_done_has_its_reason_and_is_not_told_again(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [FAILS]
    outcome = await replica.book("a")
    history = History(await fleet.replica())
    assert await history.read(lambda fields: fields[IS_AWAITED]) == [("lost", "a", Compensating)]
    assert history.news.lost[0].state.reason == outcome.reason
    await asyncio.sleep(20)
    assert await history.read() == []


@pytest.mark.parametrize(
    "other", ["is equal", "is earlier", "is refused", "is undone", "has another seat", "has another tool"]
)
@scenario
async def test_a_call_counts_as_made_again_only_by_a_later_equal_effect(fleet, other):
    replica = await fleet.replica()
    second = await fleet.replica(name="hold") if other == "has another tool" else replica
    if other == "is earlier":
        await second.book("b", "a")
    fleet.tool.replies = [REFUSES] * (2 if other == "is refused" else 1)
    await replica.book("a")
    await enter(replica, AWAITED)
    await second.book("b", "b" if other == "has another seat" else "a")
    if other == "is undone":
        await second.calls.undo("b")
    news = await replica.calls.unseen("trip", None, lambda _: False)
    assert (len(news.ends), news.made_again) == (1, {"a"} if other == "is equal" else set())


@pytest.mark.parametrize("is_lost", [True, False])
@scenario
async def test_a_rollback_is_told_at_its_start_and_at_its_end(fleet, is_lost):
    replica = await fleet.replica()
    history = History(replica)
    fleet.undo.replies = [Reply(5)]
    await replica.book("a")
    await enter(replica, AWAITED)
    await replica.calls.undo("a", wait=False)
    await asyncio.sleep(1)
    assert await history.read(lambda _: is_lost) == [("lost" if is_lost else "taken_back", "a", Compensating)]
    assert await history.read() == []
    await asyncio.sleep(5)
    assert [await history.read() for _ in range(2)] == [[("taken_back", "a", Compensated)], []]


@scenario
async def test_a_lost_call_without_an_effect_is_listed_only_if_it_had_succeeded(fleet):
    replica = await fleet.replica()
    fleet.tool.replies = [REFUSES]
    await replica.book("a")
    await enter(replica, AWAITED)
    await replica.book("b")
    await replica.calls.undo("b")
    assert await History(replica).read(lacks_all) == [("lost_and_undone", "b", Compensated)]


@scenario
async def test_only_the_undecided_request_is_asked_about_again(fleet):
    replica = await fleet.replica()
    history = History(replica)
    for seat in "ab":
        await replica.book(seat)
    assert await history.read(lambda fields: None if fields["call"] == "a" else False) == []
    assert [await history.read(lacks_all) for _ in range(2)] == [[("lost", "a", Committed)], []]


@scenario
async def test_a_lost_request_is_not_restored_if_another_has_got_the_answer(fleet):
    replica = await fleet.replica(in_doubt="finish")
    await replica.book("a", note={"lost": True})
    await replica.book("a", note={"path": []})
    assert await History(replica).read(lambda fields: "lost" in fields) == []


@pytest.mark.parametrize(
    ("first", "second", "listed"),
    [
        (False, True, "taken_back"),
        (None, False, "taken_back"),
        (None, True, "lost_and_undone"),
        (None, None, "lost_and_undone"),
    ],
)
@scenario
async def test_the_undo_of_a_key_is_told_if_the_history_knows_any_of_its_requests(fleet, first, second, listed):
    replica = await fleet.replica()
    history = History(replica)
    key = KEY_PREFIX + "a"
    await replica.book("a", identity=Key(key), note={"lost": True})
    await history.read(lambda _: first)
    await replica.book("a", identity=Key(key), note={"lost": second})
    await replica.calls.undo(key)
    assert await history.read(lambda fields: fields.get("lost")) == [(listed, key, Compensated)]


@scenario
async def test_a_lost_request_for_another_conversations_key_is_told_only_its_undo(fleet):
    replica = await fleet.replica()
    await replica.book("a", identity=Key("a"), conversation="other")
    await replica.book("a", identity=Key("a"))
    assert await History(replica).read(lacks_all) == []
    await replica.calls.undo("a")
    assert await History(replica).read(lacks_all) == [("taken_back", "a", Compensated)]


@scenario
async def test_a_success_shows_the_undo_of_a_transaction_two_levels_around_it(fleet):
    async def middle(call):
        return (await replica.book("a", outer=call.run)).payload

    replica = await fleet.replica()
    transaction = replica.calls.transaction("trip", 60_000)
    await transaction.begin("trip", None)
    await replica.book("middle", execute=middle, outer=transaction.outer)
    await replica.book("last", outer=transaction.outer)
    seen = (await replica.calls.calls_of("trip"))[2]
    assert (await attach_parent_undo(replica.calls.log, seen)).undo is None
    fleet.undo.replies = [Reply(5)]
    transaction.abort(ValueError())
    await asyncio.sleep(1)
    assert (await attach_parent_undo(replica.calls.log, seen)).undo.call_id == transaction.outer.call_id
    assert ("lost", "a", Compensating) in await History(replica).read(lambda fields: fields["call"] == "a")


@scenario
async def test_a_bookmark_includes_its_last_call(fleet):
    replica = await fleet.replica()
    history = History(replica)
    await replica.book("a")
    await history.read()
    await replica.book("b")
    await replica.calls.rollback("trip", bookmark=history.bookmark)
    assert fleet.seats == ["a"]


@pytest.mark.parametrize(
    ("change", "suffix", "read"),
    [
        ({}, "", Bookmark(9, [4], [6])),
        ({"count": 5}, "", Bookmark(5, [4], [5])),
        ({"name": "other"}, "", Bookmark()),
        ({"incarnation": 2}, "", Bookmark()),
        ({}, "/x", Bookmark()),
    ],
)
def test_a_bookmark_counts_only_within_its_own_ledger(change, suffix, read):
    head = {"name": "trip", "incarnation": 1, "count": 10}
    text = Bookmark(9, [4], [6]).format(SimpleNamespace(**head))
    assert Bookmark.parse(text + suffix, SimpleNamespace(**head | change)) == read
